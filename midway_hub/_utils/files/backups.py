"""Move files aside before they are written again, in case they contain a user's work."""

import filecmp
import itertools
import logging
import os
import shutil
import threading
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from midway_hub._utils.files.atomic import whole_file
from midway_hub._utils.files.deletion import delete_files
from midway_hub._utils.files.json import read_json, write_json
from midway_hub._utils.files.names import name_with_suffix
from midway_hub._utils.messages import some_of

logger = logging.getLogger("midway_hub")

BACKUP_SUFFIX = ".replaced"  # of a folder with earlier versions of outputs, which are not inputs
MAX_ANNOUNCED = 10  # files that a block names as it moves them; it sums up the others at its end

_folders_lock = threading.Lock()  # so that no thread removes an empty folder to which another is moving a file


class Backup:
    """Keeps the files that a `with` block replaces: `out/a.npy` moves to `out.replaced/1/a.npy`.

    A later version of the same file gets the next number. When the block ends, a file that was not written again moves
    back, and one that equals its replacement is deleted. A warning says where a file is as soon as it is moved, since
    a process that is killed never reaches the end of the block.

    Args:
        output: The output folder or file. The backups are beside it, so that its listing does not change. If that
            place is read-only or on another volume than a file, they are in a hidden folder `.replaced` instead.
        overwrite: Move nothing, because the user has asked to replace the files.
    """

    def __init__(self, output: Path, *, overwrite: bool = False) -> None:
        self._output = output
        self.overwrite = overwrite
        self._moved: dict[Path, Path] = {}
        self._is_entered = False

    def __enter__(self) -> Self:
        self._is_entered = True
        return self

    def __exit__(self, *error: object) -> None:
        kept = []
        for index, (file, backup) in enumerate(self._moved.items()):
            with suppress(OSError):
                if not os.path.lexists(file):
                    _move(backup, file)
                if not os.path.lexists(backup) or filecmp.cmp(file, backup, shallow=False):
                    with _folders_lock:
                        delete_files(self._place_of(file)[0], [backup])
                    continue
            if index >= MAX_ANNOUNCED:
                kept.append(f"{file} to {backup}")
        if kept:
            logger.warning("moved %s before writing it again", some_of(kept, 3))

    def move(self, file: Path) -> Path | None:
        """Move a file aside, unless it is missing or empty. Outside a `with` block, it stays there without a warning.

        Returns:
            Its new path, if it was moved.

        Raises:
            FileExistsError: It cannot be moved, and so must not be replaced.
        """
        if self.overwrite or not file.is_file():
            return None
        folder, name = self._place_of(file)
        try:
            if not file.stat().st_size:
                return None
            candidates = (folder / str(number) / name for number in itertools.count(1))
            backup = next(path for path in candidates if not os.path.lexists(path))
            with _folders_lock:
                backup.parent.mkdir(parents=True, exist_ok=True)
                _move(file, backup)
            self._moved[file] = backup
            if self._is_entered and len(self._moved) <= MAX_ANNOUNCED:
                logger.warning("moved %s to %s, where it stays if a different file takes its place", file, backup)
        except OSError as error:
            if file.exists():  # otherwise another process has just moved it
                raise FileExistsError(
                    f"{file} was not replaced: it may have been edited, and it cannot be moved to {folder} "
                    f"({error.strerror or error}). Move or delete it, and run the command again"
                ) from error
        return self._moved.get(file)

    def write_json(self, file: Path, value: dict[str, Any]) -> None:
        """Write a JSON file unless it has this value already. Any other version is moved aside."""
        with suppress(OSError, ValueError):
            if read_json(file) == value:
                return
        self.move(file)
        write_json(file, value)

    def _place_of(self, file: Path) -> tuple[Path, Path]:
        """Return the folder for the backups of a file, and its path below the numbered folders in there."""
        file = file.parent.resolve() / file.name
        output = self._output.resolve()
        volume = _volume_of(file.parent)  # a container loses what is not on a mounted volume

        if _volume_of(output.parent) == volume and os.access(output.parent, os.W_OK):
            common = next(filter(output.is_relative_to, file.parents), file.anchor)
            return output.parent / name_with_suffix(output.name, BACKUP_SUFFIX, output.parent), file.relative_to(common)
        parent = output if output in file.parents and _volume_of(output) == volume else file.parent
        return parent / BACKUP_SUFFIX, file.relative_to(parent)


def _volume_of(folder: Path) -> Path:
    """Return the mount point of a resolved folder."""
    return next(filter(os.path.ismount, (folder, *folder.parents)), Path(folder.anchor))


def _move(source: Path, target: Path) -> None:
    try:
        source.rename(target)
    except OSError:  # as between two file systems
        if not os.access(source.parent, os.W_OK):
            raise
        with whole_file(target) as partial:
            shutil.copyfile(source, partial)
        source.unlink()
