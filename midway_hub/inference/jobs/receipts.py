"""Receipts: what a job has written for each source, from which input and with which request.

A receipt is a hidden file of JSON lines. The first has the request and the input. Each further one is added after its
files are safe, and the last says that the source is finished.

A file counts as unchanged while its size and times are. Otherwise its checksum decides.
"""

import hashlib
import json
import logging
import os
import zlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

from midway_hub._utils.reuse import describe_mismatch, files_identity, is_sample_proof
from midway_hub.inference.jobs.truncation import is_readable
from midway_hub.media.files import IS_WINDOWS, explain_full_disk, whole_file
from midway_hub.media.finding import files_in

RECEIPTS = ".receipts"  # a folder among the outputs
CHUNK_BYTES = 2**20
KEPT_ENTRIES = 2  # that a receipt has in memory while it is not in use

logger = logging.getLogger("midway_hub")


class _Entry(NamedTuple):
    """An output file as it was written."""

    size: int  # bytes
    times: str
    checksum: int
    variant: str


class _Listing(NamedTuple):
    """The files of a receipt, by their paths relative to the output folder."""

    entries: dict[str, _Entry]  # all that were written
    outputs: list[str]  # those with which the source was finished


class Receipt:
    """The receipt of one source.

    Args:
        folder: The job's output folder.
        name: The source's name in it.
        inputs: The source's files; a folder stands for its images.
        request: What all of its outputs depend on besides these, as JSON values.
        selection: Which outputs are asked for, such as the formats. A later run may ask for more.

    Attributes:
        trusts_unlisted: Whether a readable file that the receipt lacks is known to be of this request and input. The
            job sets it, since earlier releases recorded that in other ways.
    """

    def __init__(
        self, folder: Path, name: str, inputs: Sequence[Path], request: Mapping[str, Any], selection: str = ""
    ) -> None:
        self.trusts_unlisted = False
        self.inputs = [file for path in inputs for file in (files_in(path) if path.is_dir() else [path])]
        self._folder = folder
        self._file = folder.joinpath(RECEIPTS, f".{hashed_name(name)}")
        self._name = name
        self._request = request
        self._selection = selection
        self._stamp = _stamp(self.inputs)

        self._stored, self._listing = self._read()
        self._drop_long_listing()
        stored_request = self._stored.pop("request", None)
        self._exists = stored_request is not None
        self._has_request = self._exists and (
            stored_request == request or not describe_mismatch(stored_request, request)
        )

    # Reading

    @cached_property
    def has_same_input(self) -> bool:
        """Whether the receipt is of an input with the same contents."""
        if not self._exists or not self._stamp:
            return False
        if self._stored["stamp"] == self._stamp:
            return True
        if self._contents is None or self._stored["contents"] != self._contents:
            return False
        if self._has_request:
            self._append({"stamp": self._stamp, "contents": self._contents})  # so that it is read only once
            self._drop_long_listing()
        return True

    @property
    def may_be_copy(self) -> bool:
        """Whether an input with other times counts as the same, given that its `files_identity` is."""
        return self.has_same_input if self._exists else all(map(is_sample_proof, self.inputs))

    @property
    def is_current(self) -> bool:
        """Whether the receipt is of this request and this input."""
        return self._has_request and self.has_same_input

    @property
    def summary(self) -> Mapping[str, Any]:
        """What was passed to `finish`."""
        return self._stored.get("summary", {})

    def is_finished(self, besides: Iterable[Path] = ()) -> bool:
        """Return whether all outputs were written, and all `besides` some are as they were then."""
        if not self.is_current or self._stored.get("finished") != self._selection:
            return False
        are_intact = all(map(self._is_intact, set(self._listing.outputs) - set(map(self._key, besides))))
        self._drop_long_listing()
        return are_intact

    def lists(self, path: Path) -> bool:
        """Return whether a file was written for this request and input, whatever has become of it."""
        return self.is_current and self._key(path) in self._listing.entries

    def has(self, path: Path, variant: str = "") -> bool:
        """Return whether a file is there and intact; `variant` is as for `add`. One that is not listed is read."""
        if self.lists(path):
            is_intact = self._listing.entries[self._key(path)].variant == variant and self._is_intact(self._key(path))
        elif not self.trusts_unlisted or self._replaces_outputs:
            return False
        elif is_intact := is_readable(path):
            self.add({path: variant})
        if not is_intact and path.exists():
            logger.info("%s is damaged or outdated, and will be written again", path)
        return is_intact

    def edited(self) -> list[Path]:
        """Return the outputs that were changed on purpose: unlike damaged ones, they are valid at another size."""
        resized = []
        for key, entry in (
            self._listing.entries.items() if self.is_current and self._stored.get("finished") is not None else ()
        ):
            with suppress(OSError):  # it is lost
                if (self._folder / key).stat().st_size != entry.size:
                    resized.append(self._folder / key)
        return [*filter(is_readable, resized)]

    # Writing

    def start_over(self) -> None:
        """Disregard all outputs so far. The stored receipt is replaced when the first new one is added."""
        self._has_request = False
        self.trusts_unlisted = False

    def release(self) -> None:
        """Note that outputs are about to be written, so that a run which is killed leaves none that look edited."""
        if self._exists:
            self._append({"finished": None})

    def add(self, files: Mapping[Path, str]) -> None:
        """Record files that are safe on the disk, each with its *variant*: what only this file depends on."""
        if not self.is_current:
            self._begin()
        entries = {}
        for path, variant in files.items():
            status = path.stat()
            key = self._key(path)
            known = self._listing.entries.get(key)
            if known is None or (known.size, known.times, known.variant) != (status.st_size, _times(status), variant):
                entries[key] = _Entry(status.st_size, _times(status), _checksum(path), variant)
        self._append({"files": entries, "finished": None})

    def finish(self, files: Iterable[Path], **summary: Any) -> None:
        """Record that these files, which have been added, are all outputs of the source."""
        self._append({"finished": self._selection, "outputs": [*map(self._key, files)], "summary": summary})
        self._drop_long_listing()

    # Helpers

    @property
    def _replaces_outputs(self) -> bool:
        """Whether there may be files of another request or input."""
        return self._stored["replaces"] if self.is_current else self._exists

    @cached_property
    def _contents(self) -> str | None:
        """A hash of the whole input; None if that cannot be read, or has changed since this job first saw it."""
        with suppress(OSError):
            checksums = [(file.name, file.stat().st_size, _checksum(file)) for file in self.inputs]
            if _stamp(self.inputs) == self._stamp:
                return hashed_name(repr(checksums))
        return None

    def _begin(self) -> None:
        self._stored = {
            "source": self._name,
            "stamp": self._stamp,
            "contents": self._contents,
            "replaces": self._exists,
        }
        self._listing = _Listing({}, [])
        self._file.parent.mkdir(exist_ok=True)
        with whole_file(self._file, durable=False) as partial:
            partial.write_text(json.dumps({**self._stored, "request": self._request}), encoding="ascii")
        self._exists = self._has_request = self.has_same_input = True

    def _append(self, line: dict[str, Any]) -> None:
        with explain_full_disk(self._folder), self._file.open("ab") as file:
            file.write(f"\n{json.dumps(line)}".encode())
        _apply(line, self._stored, self._listing)

    def _read(self) -> tuple[dict[str, Any], _Listing]:
        stored: dict[str, Any] = {}
        listing = _Listing({}, [])
        with suppress(FileNotFoundError, NotADirectoryError):
            for line in self._file.read_bytes().splitlines():
                with suppress(ValueError, TypeError, AttributeError):  # it was cut off
                    _apply(json.loads(line), stored, listing)
        return stored, listing

    @cached_property
    def _listing(self) -> _Listing:
        return self._read()[1]

    def _drop_long_listing(self) -> None:
        """Free the list of files until it is needed again. A job has all of its receipts, and flow a file per frame."""
        if len(self._listing.entries) > KEPT_ENTRIES:
            del self._listing

    def _is_intact(self, key: str) -> bool:
        entry = self._listing.entries.get(key)
        path = self._folder / key
        try:
            status = path.stat()
            if entry is None or status.st_size != entry.size:
                return False
            if _times(status) == entry.times:
                return True
            if _checksum(path) != entry.checksum:
                return False
        except OSError:
            return False
        self._append({"files": {key: entry._replace(times=_times(status))}})
        return True

    def _key(self, path: Path) -> str:
        return relative_name(path, self._folder)


def relative_name(path: Path, folder: Path) -> str:
    """Name a path relative to a folder, so that both can be moved together."""
    with suppress(ValueError):
        return path.relative_to(folder).as_posix()
    with suppress(ValueError):  # they are on different drives
        return Path(os.path.relpath(path.resolve(), folder.resolve())).as_posix()
    return str(path.absolute())


def hashed_name(text: str) -> str:
    """Return a file name that stands for any text."""
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:32]


def _apply(line: dict[str, Any], stored: dict[str, Any], listing: _Listing) -> None:
    """Add a line of a receipt to what the lines before it have said."""
    listing.entries.update({key: _Entry(*entry) for key, entry in line.pop("files", {}).items()})
    if "outputs" in line:
        listing.outputs[:] = line.pop("outputs")
    stored |= line


def _times(status: os.stat_result) -> str:
    return f"{status.st_mtime_ns} {status.st_ctime_ns}"  # programs can restore the first, but not the second


def _stamp(files: Sequence[Path]) -> str:
    """Return a hash that changes whenever the files may have; empty if one is missing."""
    try:
        stamps = [(file.name, (status := file.stat()).st_size, _times(status)) for file in files]
    except OSError:
        return ""
    return hashed_name(repr(stamps) + (files_identity(files) if IS_WINDOWS else ""))  # whose ctime is the creation


def _checksum(path: Path) -> int:
    checksum = 0
    with path.open("rb", buffering=0) as file:
        while chunk := file.read(CHUNK_BYTES):
            checksum = zlib.crc32(chunk, checksum)
    return checksum
