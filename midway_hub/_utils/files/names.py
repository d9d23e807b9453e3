"""Derive file names that stay within the length limit of the file system, and relative paths."""

import hashlib
import os
from contextlib import suppress
from pathlib import Path

MAX_NAME_BYTES = 255  # on the common file systems; some allow fewer
MAX_EXTENSION_BYTES = 16  # anything longer after a name's last dot does not count as its extension
HASH_DIGITS = 10


def name_with_suffix(name: str, suffix: str, folder: Path) -> str:
    """Append a suffix to a file name, as in `clip.mp4.safetensors`, and shorten it if it is too long for a folder.

    A shortened name keeps its beginning and its extension, with a hash of the whole name between them:
    `BEGINNING~0123456789.mp4.safetensors`. The result is deterministic.
    """
    limit = _max_name_bytes(folder)
    if len(os.fsencode(name + suffix)) <= limit:
        return name + suffix

    extension = Path(name).suffix
    if len(os.fsencode(extension)) > MAX_EXTENSION_BYTES:
        extension = ""
    tail = "~" + hashlib.sha256(os.fsencode(name)).hexdigest()[:HASH_DIGITS] + extension + suffix
    stem_bytes = max(0, limit - len(os.fsencode(tail)))
    return os.fsencode(name.removesuffix(extension))[:stem_bytes].decode("utf-8", "ignore") + tail


def relative_name(path: Path, folder: Path) -> str:
    """Name a path relative to a folder, so that both can be moved together."""
    with suppress(ValueError):
        return path.relative_to(folder).as_posix()
    with suppress(ValueError):  # they are on different drives
        return Path(os.path.relpath(path.resolve(), folder.resolve())).as_posix()
    return str(path.absolute())


def _max_name_bytes(folder: Path) -> int:
    """Return the length in bytes of the longest file name that a folder allows."""
    try:
        return min(MAX_NAME_BYTES, os.pathconf(folder, "PC_NAME_MAX"))
    except AttributeError, OSError, ValueError:  # not on Windows; no such folder yet; unknown to the system
        return MAX_NAME_BYTES
