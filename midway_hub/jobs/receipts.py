"""Receipts: what a job has written for each source, from which input and with which request.

A file counts as unchanged while its size and times are. Otherwise its checksum decides. `receipt_store` keeps them.
In a folder without a record, the outputs carry their own checksums, and a receipt only saves verifying them again.
"""

import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path, PurePosixPath
from typing import Any

from midway_hub._utils.files.backups import Backup
from midway_hub._utils.files.hashes import file_crc
from midway_hub._utils.files.names import relative_name
from midway_hub._utils.messages import some_of
from midway_hub.jobs.receipt_store import Entry, ReceiptData, ReceiptStore
from midway_hub.jobs.truncation import is_readable
from midway_hub.media.checksums import verify_checksum
from midway_hub.media.identity import DECODING_REVISION, InputFiles, file_times

KEPT_ENTRIES = 2  # that a receipt has in memory while it is not in use
DISCARDED = Entry(size=-1, times="", checksum=0, variant="")  # of a file that is about to be replaced


class Receipt:
    """The receipt of one source. Only writing outputs needs write access, and several threads may do that at once.

    Args:
        store: The receipts of the job's output folder.
        name: The source's name in it.
        inputs: The source's files.
        selection: Which outputs are asked for, such as the formats. A later run may ask for more.

    Attributes:
        exists: Whether the source has a receipt, of whichever request and input.
        revision: That of the decoding, as the receipt stated it when it was read; 0 if it had none.
        has_same_input: Whether the receipt is of an input with the same checksum.
        has_other_input: Whether it is of one with another checksum. It may have none.
        adopts_files: Whether readable files that the receipt lacks are known to be of this request and input.
    """

    def __init__(self, store: ReceiptStore, name: str, inputs: InputFiles, selection: str = "") -> None:
        self.inputs = inputs
        self._store = store
        self._name = name
        self._selection = selection
        self._lock = threading.RLock()
        self._outdated: dict[str, Entry] = {}  # files that it listed before it discarded them
        self._is_changed = False  # since the store last got it
        self._is_journaled = False  # whether its journal has every change
        self._is_verified = False  # whether `is_finished` has held since the last change

        data = self._data
        self.exists = bool(data.request)
        self.revision = data.revision
        self._has_request = data.request == store.request
        self.has_same_input = bool(inputs.stamp) and data.stamp == inputs.stamp
        if not self.has_same_input and store.record and data.contents and data.contents == inputs.checksum:
            self.has_same_input = True
            if self._has_request:
                self._change({"stamp": inputs.stamp})  # so that it is read only once
        self.has_other_input = not self.has_same_input and data.contents is not None
        self.adopts_files = self.is_current and data.adopted
        self.put_away()

    # Reading

    @property
    def is_current(self) -> bool:
        """Whether the receipt is of this request and this input."""
        return self._has_request and self.has_same_input

    @property
    def summary(self) -> Mapping[str, Any]:
        """What was passed to `finish`."""
        return self._data.summary

    def is_finished(self) -> bool:
        """Return whether all outputs were written, and are as they were then."""
        if self.is_current and not self._is_verified:
            self._is_verified = self._data.finished == self._selection and all(map(self._is_intact, self._data.outputs))
            self.put_away()
        return self.is_current and self._is_verified

    def lists(self, path: Path) -> bool:
        """Return whether a file was written for this request and input, whatever has become of it."""
        return self.is_current and self._key(path) in self._data.files

    def has(self, path: Path, variant: str = "") -> bool:
        """Return whether a file can stay, as it is intact or edited. `variant` is as for `add`."""
        if self.lists(path):
            key = self._key(path)
            return self._data.files[key].variant == variant and (self._is_intact(key) or self._is_edited(key))
        if self._is_copy(path):
            self._change(self._line_of({path: variant}))
        elif self.adopts_files and is_readable(path):
            self._change(self._line_of({path: variant}) | {"adopted": True})
        return self.lists(path)

    def edited(self) -> list[Path]:
        """Return the outputs that were changed on purpose."""
        return [self._store.folder / key for key in self._data.files if self.is_current and self._is_edited(key)]

    def is_edited(self, path: Path) -> bool:
        """Return whether a file is one of `edited`."""
        return self.lists(path) and self._is_edited(self._key(path))

    def foreign(self, paths: Iterable[Path]) -> list[Path]:
        """Return those readable files that are no copies of a finished source's outputs, and that it does not list."""
        if not self.is_current or self._data.finished is None:
            return []
        return [path for path in paths if not self.lists(path) and not self._is_copy(path) and is_readable(path)]

    # Writing

    def start_over(self) -> None:
        """Disregard all outputs so far."""
        self._has_request = self.adopts_files = False

    def forget_input(self) -> None:
        """Record that the outputs may be replaced although their input has changed, in case this run is interrupted."""
        self._data.update({"stamp": "", "contents": None})
        self._store.write_journal(self._name, self._data, None)
        self._is_changed = True
        self.put_away()

    def discard(self, paths: Iterable[Path] = ()) -> None:
        """Note that files are about to be written, so that a killed run leaves none that look valid or edited."""
        listed = {self._key(path): DISCARDED for path in paths if self.lists(path)}
        if not self._data.adopted:
            self._outdated |= {key: self._data.files[key] for key in (listed if self.is_current else self._data.files)}
        if listed or (self._store.record and self.exists and not (self.is_current and self._data.finished is None)):
            self._write({"files": listed, "finished": None})

    @contextmanager
    def writing(self, files: Mapping[Path, str], backup: Backup) -> Iterator[None]:
        """Discard some files, and add them after the block. Those that may have been edited go to the backup."""
        with backup:
            for path in files:
                if not backup.overwrite and path.is_file() and not self._is_as_written(path):
                    backup.move(path)
            with self._lock:
                self.discard(files)
            yield
        self.add(files)

    def accept(self, path: Path) -> None:
        """Finish with one file that the caller has verified."""
        self._change(self._line_of({path: ""}))
        self.finish([path])

    def add(self, files: Mapping[Path, str]) -> None:
        """Record files that are safe on the disk, each with its *variant*: what only this file depends on."""
        self._write(self._line_of(files))

    def finish(self, files: Iterable[Path], **summary: Any) -> None:
        """Record that these files, which it lists, are all outputs of the source."""
        line = {"finished": self._selection, "outputs": [*map(self._key, files)], "summary": summary}
        (self._write if self._is_journaled else self._change)(line)
        self.put_away()

    def put_away(self) -> None:
        """Hand any changes to the store, and free a long list of files until it is needed again."""
        self._outdated.clear()
        vars(self).pop("_checksums", None)
        if self._is_changed:
            self._store.put(self._name, self._data)
            self._is_changed = False
        if "_data" in vars(self) and len(self._data.files) > KEPT_ENTRIES:
            del self._data

    # Helpers

    @cached_property
    def _data(self) -> ReceiptData:
        return self._store.get(self._name)

    @cached_property
    def _checksums(self) -> set[tuple[str, int]]:
        """Of its files by name, but for the source's main output: an overlay has the name of its label map."""
        files = self._data.files
        return {(PurePosixPath(key).name, files[key].checksum) for key in files.keys() - {self._name}}

    def _is_copy(self, path: Path) -> bool:
        """Return whether a file is one that it lists in another folder, as after label maps were moved."""
        can_be_listed = self.is_current and self._store.record is not None and path.is_file()
        return can_be_listed and (path.name, file_crc(path)) in self._checksums

    def _line_of(self, files: Mapping[Path, str]) -> dict[str, Any]:
        entries = {}
        for path, variant in files.items():
            status = path.stat()
            checksum = file_crc(path) if self._store.record else 0
            entries[self._key(path)] = Entry(status.st_size, file_times(status), checksum, variant)
        return {"files": entries, "finished": None}

    def _change(self, line: Mapping[str, Any]) -> None:
        """Apply a line in memory. A receipt of another request or input is replaced."""
        with self._lock:
            if not self.is_current:
                inputs = self.inputs
                self._data = ReceiptData(self._store.request, inputs.stamp, inputs.checksum, DECODING_REVISION)
                self.exists = self._has_request = self.has_same_input = True
            self._data.update(line)
            self._is_changed = True
            self._is_journaled = self._is_verified = False

    def _write(self, line: Mapping[str, Any]) -> None:
        with self._lock:
            can_append = self._is_journaled and self.is_current
            self._change(line)
            self._store.write_journal(self._name, self._data, line if can_append else None)
            self._is_journaled = True

    def _is_intact(self, key: str) -> bool:
        entry = self._data.files.get(key, DISCARDED)
        path = self._store.folder / key
        try:
            status = path.stat()
            if status.st_size != entry.size:
                return False
            if file_times(status) == entry.times:
                return True
            if not self._store.record or file_crc(path) != entry.checksum:
                return False
        except OSError:
            return False
        self._change({"files": {key: entry._replace(times=file_times(status))}})
        return True

    def _is_as_written(self, path: Path) -> bool:
        """Return whether a file is provably unchanged, whichever request it was written for."""
        if not self._store.record:
            return verify_checksum(path) == "intact"
        key = self._key(path)
        entry = self._outdated.get(key) or self._data.files.get(key, DISCARDED)
        return not self._data.adopted and entry.size == path.stat().st_size and entry.checksum == file_crc(path)

    def _is_edited(self, key: str) -> bool:
        """Unlike a damaged file, an edited one is valid at another size, or passes the checksums of a PNG."""
        entry = self._data.files[key]
        path = self._store.folder / key
        if entry == DISCARDED or not path.is_file():
            return False
        is_changed = not self._is_intact(key) if path.suffix == ".png" else path.stat().st_size != entry.size
        return is_changed and is_readable(path)

    def _key(self, path: Path) -> str:
        return relative_name(path, self._store.folder)


def describe_edits(files: Sequence[Path]) -> str:
    """Say why files that somebody has edited are not written again."""
    return (
        f"{some_of([*map(str, files)])}: edited, or not written by this command; move it elsewhere, or replace it with "
        "--overwrite (overwrite=True)"
    )
