"""Whether input files are the ones that a result was made from. A folder stands for its images."""

import os
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from midway_hub._utils.files.atomic import IS_WINDOWS
from midway_hub._utils.files.hashes import file_crc, hashed_name, sampled_hash
from midway_hub.media.finding import files_in

DECODING_REVISION = 3
"""Goes up when some file gives other pixels or times. `migrations.revisions` then has to say which files do."""


class InputFiles:
    """The files of one source of a job. Their `checksum` identifies them.

    Attributes:
        files: In the order of the checksum.
        stamp: A hash of their sizes and times, which only saves reading them again; empty if one is missing.
    """

    def __init__(self, paths: Iterable[Path]) -> None:
        self.files = _with_images(paths)
        self.stamp = _stamp(self.files)

    @cached_property
    def checksum(self) -> str | None:
        """A hash of their names and contents; None if they cannot be read, or have changed since the `stamp`."""
        return None if self._checksums is None else hashed_name(repr(self._checksums))

    def checksum_if_named(self, name: str) -> str | None:
        """Return the `checksum` that a single file had under another name; None for several files."""
        if self._checksums is None or len(self._checksums) != 1:
            return None
        ((_, size, crc),) = self._checksums
        return hashed_name(repr([(name, size, crc)]))

    @property
    def content_checksum(self) -> str | None:
        """As `checksum`, but without the names, so that it recognises a renamed file."""
        return None if self._checksums is None else hashed_name(repr([(size, crc) for _, size, crc in self._checksums]))

    @cached_property
    def _checksums(self) -> list[tuple[str, int, int]] | None:
        with suppress(OSError):
            checksums = [(file.name, file.stat().st_size, file_crc(file)) for file in self.files]
            if _stamp(self.files) == self.stamp:
                return checksums
        return None


def files_identity(paths: Iterable[str | Path]) -> str:
    """Return the `sampled_hash` of a dataset, which would take too long to read in full before a run."""
    return sampled_hash(_with_images(map(Path, paths)))


def file_times(status: os.stat_result) -> str:
    """Return the times of a file's last changes. Programs can restore the first, but not the second."""
    return f"{status.st_mtime_ns} {status.st_ctime_ns}"


def _with_images(paths: Iterable[Path]) -> list[Path]:
    return [file for path in paths for file in (files_in(path) if path.is_dir() else [path])]


def _stamp(files: list[Path]) -> str:
    try:
        stamps = [(file.name, (status := file.stat()).st_size, file_times(status)) for file in files]
    except OSError:
        return ""
    return hashed_name(repr(stamps) + (sampled_hash(files) if IS_WINDOWS else ""))  # whose ctime is the creation
