"""Listing a user's folders, by one rule for the whole package.

Hidden files are skipped, as are the files of operating systems, network drives and archivers (`@eaDir`, `__MACOSX`,
`Thumbs.db`). Links to folders are followed. An unreadable folder is skipped with a warning.
"""

import logging
import os
from errno import EACCES
from pathlib import Path

from midway_hub._utils.files.backups import BACKUP_SUFFIX

logger = logging.getLogger("midway_hub")

_SYSTEM_FILES = {
    *("@eadir", "#recycle", "#snapshot", "@recycle", "@recently-snapshot", "@tmp"),  # Synology, QNAP
    *("$recycle.bin", "recycler", "system volume information", "desktop.ini", "thumbs.db", "ehthumbs.db"),
    *("__macosx", "icon\r", "network trash folder", "temporary items", "lost+found", "__pycache__"),
}
_MAX_LISTED_LINKS = 10  # in a warning


def is_hidden(name: str) -> bool:
    """Return whether a file or folder of that name is hidden, belongs to the system, or contains our backups."""
    return name.startswith(".") or name.endswith(BACKUP_SUFFIX) or name.casefold() in _SYSTEM_FILES


def entries(folder: Path) -> list[os.DirEntry[str]]:
    """Return the visible entries of a folder, sorted by name; none if the folder does not exist.

    Broken links and an unreadable folder are skipped with a warning.
    """
    try:
        with os.scandir(folder) as scan:
            visible = sorted((entry for entry in scan if not is_hidden(entry.name)), key=lambda entry: entry.name)
        if not os.access(folder, os.X_OK):  # its names can be read, and nothing else
            raise PermissionError(EACCES, os.strerror(EACCES))
    except FileNotFoundError, NotADirectoryError:
        return []
    except OSError as error:
        logger.warning("skipped folder %s: %s", folder, error.strerror)
        return []
    broken = dict.fromkeys(entry.name for entry in visible if entry.is_symlink() and not os.access(entry, os.F_OK))
    if broken:
        logger.warning("%s: skipped %d broken links: %s", folder, len(broken), ", ".join([*broken][:_MAX_LISTED_LINKS]))
    return [entry for entry in visible if entry.name not in broken]


def folders(folder: Path) -> list[str]:
    """Return the sorted names of the subfolders; none if the folder does not exist."""
    return [entry.name for entry in entries(folder) if entry.is_dir()]


def files_below(folder: Path, *, links_last: bool = False) -> list[Path]:
    """Return all files in a folder and those below it; a folder that is reached twice counts once.

    Args:
        links_last: Follow links last, so that a folder that also has a link to it is listed under its own name.
    """
    files: list[Path] = []
    visited: set[str] = set()
    pending = [folder]
    linked: list[Path] = []
    while pending or linked:
        current = (pending or linked).pop()
        real = os.path.realpath(current)
        if real in visited:
            continue
        visited.add(real)
        for entry in reversed(entries(current)):
            if not entry.is_dir():
                files.append(current / entry.name)
            elif links_last and entry.is_symlink():
                linked.append(current / entry.name)
            else:
                pending.append(current / entry.name)
    return files
