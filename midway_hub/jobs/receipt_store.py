"""Where the receipts of an output folder are kept.

While a process works, each source that it writes has a *journal* in the folder `.receipts`: a file of JSON lines that
survives a kill. When the process ends, it folds all journals into two archives, and removes that folder.

- The folder's record, if it has one, gets what holds for any copy of the folder: requests, sizes and checksums.
- The user's cache gets the same, and the times of the files. It only saves reading the files again.
"""

import base64
import json
import os
import zlib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from huggingface_hub.utils import WeakFileLock

from midway_hub._utils.files.atomic import delete_oldest, explain_full_disk, remove_partials, whole_file
from midway_hub._utils.files.hashes import NAME_DIGITS, hashed_name
from midway_hub._utils.files.json import read_json, write_json
from midway_hub._utils.files.reuse import describe_mismatch
from midway_hub.hub.cache import own_cache
from midway_hub.jobs.records import ARCHIVE, record_lock
from midway_hub.migrations.segmentation_folders import upgrade_request

RECEIPTS = ".receipts"  # the folder of journals, among the outputs
CACHE_BYTES = 2**30  # for the archives of all folders
DAMAGE = (OSError, ValueError, KeyError, zlib.error)  # which counts as having no receipt


class Entry(NamedTuple):
    """An output file as it was written."""

    size: int  # bytes
    times: str
    checksum: int
    variant: str


@dataclass
class ReceiptData:
    """The contents of one receipt. Files are named relative to the output folder."""

    request: str = ""  # its key in the store; empty if there is no receipt
    stamp: str = ""  # of the input's sizes and times
    contents: str | None = None  # the checksum of the input
    revision: int = 0  # of the decoding that the input was read with; 0 if that is not recorded
    adopted: bool = False  # whether it lists files that were found, and so may have been edited before
    finished: str | None = None  # the selection with which the source was finished
    summary: dict[str, Any] = field(default_factory=dict)
    files: dict[str, Entry] = field(default_factory=dict)  # all that were written
    outputs: list[str] = field(default_factory=list)  # those with which the source was finished

    def update(self, line: Mapping[str, Any]) -> None:
        """Apply a line of a journal, which adds to `files` and replaces any other field."""
        for key, (size, times, checksum, variant) in _mapping(_mapping(line).get("files", {}), list, Entry).items():
            self.files[key] = Entry(size, times, checksum, variant)
        vars(self).update({key: line[key] for key in vars(self).keys() & line.keys() - {"files"}})


class _Packed(NamedTuple):
    """A compressed receipt. A job has one for each source, and that of flow lists a file for each frame."""

    request: str
    body: str
    times: str = ""

    @classmethod
    def of(cls, data: ReceiptData) -> _Packed:
        files = sorted(data.files.items())
        body: dict[str, Any] = vars(data) | {
            "stamp": "",
            "files": {key: entry._replace(times="") for key, entry in files},
        }
        return cls(body.pop("request"), _compress(body), _compress([data.stamp, *(entry.times for _, entry in files)]))

    def unpack(self) -> ReceiptData:
        body = _decompress(self.body)
        if self.times:
            body["stamp"], *times = _decompress(self.times)
            for entry, value in zip(body["files"].values(), times, strict=True):
                entry[Entry._fields.index("times")] = value
        data = ReceiptData(self.request)
        data.update(body)
        return data


class ReceiptStore:
    """The receipts of one output folder, by the names of their sources.

    Args:
        folder: The output folder.
        request: What all outputs of the job depend on besides their sources, as JSON values.
        record: The name of the folder's record; None if each output contains its own request.

    Attributes:
        request: The key of the job's request.
    """

    def __init__(self, folder: Path, request: Mapping[str, Any], record: str | None = None) -> None:
        self.folder = folder
        self.record = None if record is None else folder / record
        self._requests: dict[str, Mapping[str, Any]] = {}
        self._changed: dict[str, _Packed] = {}
        self._folded: dict[str, _Packed] = {}  # earlier changes, which the archives lack without write access
        self.request = self._add_request(request)

    def get(self, name: str) -> ReceiptData:
        """Return a copy of a source's receipt, which is empty if there is none."""
        with suppress(*DAMAGE):
            data = (self._changed.get(name) or self._folded.get(name) or self._loaded[name]).unpack()
            if self._is_own(data.request):
                data.request = self.request
            return data
        return ReceiptData()

    def put(self, name: str, data: ReceiptData) -> None:
        """Keep a receipt in memory, for `fold`."""
        self._changed[name] = _Packed.of(data)

    def write_journal(self, name: str, data: ReceiptData, line: Mapping[str, Any] | None) -> None:
        """Append a line that has been applied to `data`. With None, or without a journal, write all of `data`."""
        journal = self.folder / RECEIPTS / f".{hashed_name(name)}"
        if line is not None:
            with suppress(FileNotFoundError), explain_full_disk(self.folder), journal.open("r+b") as file:
                file.seek(0, os.SEEK_END)
                file.write(f"\n{json.dumps(line)}".encode())
                return

        text = json.dumps({**vars(data), "source": name, "request": self._requests[data.request]})
        while True:
            with explain_full_disk(self.folder), suppress(FileExistsError):
                journal.parent.mkdir()
            try:
                with whole_file(journal, durable=False) as partial:
                    partial.write_text(text, encoding="ascii")
                return
            except FileNotFoundError:  # a process that has just ended removed the folder
                if journal.parent.is_file() or journal.parent.is_symlink():
                    raise

    def fold(self, *, is_shared: bool = False) -> None:
        """Move the journals and the changes to the archives; `is_shared` says that other processes may do so too.

        A process that still works starts its journal anew. A folder without write access stays as it is.
        """
        journals = self.folder / RECEIPTS
        if self._changed or journals.is_dir():
            is_writable = os.access(self.folder, os.W_OK)
            with record_lock(self.record if is_shared else None):
                files = self._journals()
                changed = self._read_journals(files) | self._changed
                if is_writable and self.record is not None and self.record.is_file():
                    self._update_record(self.record, changed)
                with suppress(OSError):
                    self._update_cache(changed)
                for file in files if is_writable else ():
                    with suppress(OSError):  # another process has removed it, or has it open on Windows
                        file.unlink()
            with suppress(OSError):  # another process still uses it
                remove_partials(journals)
                journals.rmdir()
        if is_shared:  # other processes may have ended since
            vars(self).pop("_loaded", None)
        self._folded |= self._changed
        self._changed = {}

    # Reading

    @cached_property
    def _loaded(self) -> dict[str, _Packed]:
        journals = self._read_journals(self._journals())  # first, since another process may fold them meanwhile
        cached = self._read_archive(self._cache)
        if self.record is None:
            return cached | journals

        recorded = self._read_archive(self.record)
        timed = {name: packed for name, packed in cached.items() if recorded.get(name) == packed._replace(times="")}
        return recorded | timed | journals

    @property
    def _cache(self) -> Path:
        return own_cache(None) / "receipts" / f"{hashed_name(str(self.folder.resolve()))}.json"

    def _journals(self) -> list[Path]:
        with suppress(OSError):
            return [path for path in (self.folder / RECEIPTS).iterdir() if len(path.name) == 1 + NAME_DIGITS]
        return []

    def _read_journals(self, files: list[Path]) -> dict[str, _Packed]:
        receipts = {}
        for file in files:
            with suppress(*DAMAGE):
                first, *lines = file.read_bytes().splitlines()
                header = _mapping(json.loads(first))
                data = ReceiptData()
                data.update(header | {"request": self._add_request(_mapping(header["request"]))})
                for line in lines:
                    with suppress(*DAMAGE):  # it was cut off
                        data.update(json.loads(line))
                receipts[str(header["source"])] = _Packed.of(data)
        return receipts

    def _read_archive(self, file: Path) -> dict[str, _Packed]:
        with suppress(*DAMAGE):
            archive = _mapping(read_json(file)[ARCHIVE])
            self._requests |= _mapping(archive["requests"], dict)
            fields = {name: text.split() for name, text in _mapping(archive["sources"], str).items()}
            receipts = {name: _Packed(*values) for name, values in fields.items() if len(values) in (2, 3)}
            return {name: packed for name, packed in receipts.items() if packed.request in self._requests}
        return {}

    def _add_request(self, request: Mapping[str, Any]) -> str:
        key = hashed_name(json.dumps(request, sort_keys=True))
        self._requests[key] = request
        return key

    def _is_own(self, key: str) -> bool:
        own = self._requests[self.request]
        return key == self.request or not describe_mismatch(upgrade_request(self._requests[key]), own)

    # Writing

    def _update_record(self, record: Path, changed: Mapping[str, _Packed]) -> None:
        recorded = self._read_archive(record)
        updated = recorded | {name: packed._replace(times="") for name, packed in changed.items()}
        if updated != recorded:
            write_json(record, read_json(record) | self._archive(updated))

    def _update_cache(self, changed: Mapping[str, _Packed]) -> None:
        file = self._cache
        file.parent.mkdir(parents=True, exist_ok=True)
        with WeakFileLock(file.parent / ".lock"), whole_file(file, durable=False) as partial:
            partial.write_text(json.dumps(self._archive({**self._read_archive(file), **changed})), encoding="ascii")
        delete_oldest(file.parent.glob("*.json"), CACHE_BYTES, spare=file.__eq__)

    def _archive(self, receipts: Mapping[str, _Packed]) -> dict[str, Any]:
        requests = {key: self._requests[key] for key in sorted({packed.request for packed in receipts.values()})}
        sources = {name: " ".join(packed).strip() for name, packed in sorted(receipts.items())}
        return {ARCHIVE: {"requests": requests, "sources": sources}}


def _mapping(value: Any, *types: type) -> dict[str, Any]:
    """Return stored data if it is a mapping, with values of some types if any are given; else raise a ValueError."""
    if not isinstance(value, dict) or (types and not all(isinstance(each, types) for each in value.values())):
        raise ValueError("the receipt is damaged")
    return value


def _compress(value: Any) -> str:
    return base64.b64encode(zlib.compress(json.dumps(value).encode())).decode()


def _decompress(text: str) -> Any:
    return json.loads(zlib.decompress(base64.b64decode(text)))
