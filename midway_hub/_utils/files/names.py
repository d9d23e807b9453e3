"""Names of files that are made from other names, none longer than the file system takes."""

import hashlib
import os
from contextlib import suppress
from pathlib import Path

USUAL_LIMIT = 255  # bytes of a name on the common file systems; some take fewer


HASH_DIGITS = 10


LONGEST_ENDING = 16  # bytes up to which what follows a name's last dot is its ending


def fitting(name: str, ending: str, folder: Path) -> str:
    """Append an ending to a name: `clip.mp4.safetensors`; where a folder does not take names of that length, shortened.

    A shortened name keeps its beginning and its own ending, and a hash of the whole between them:
    `BEGINNING~0123456789.mp4.safetensors`. The same name always becomes the same.
    """
    limit = _limit(folder)
    if len(os.fsencode(name + ending)) <= limit:
        return name + ending
    own = Path(name).suffix
    if len(os.fsencode(own)) <= LONGEST_ENDING:
        ending, stem = own + ending, name.removesuffix(own)
    else:
        stem = name
    kept = "~" + hashlib.sha256(os.fsencode(name)).hexdigest()[:HASH_DIGITS] + ending
    room = max(0, limit - len(os.fsencode(kept)))
    return os.fsencode(stem)[:room].decode("utf-8", "ignore") + kept


def relative_name(path: Path, folder: Path) -> str:
    """Name a path relative to a folder, so that both can be moved together."""
    with suppress(ValueError):
        return path.relative_to(folder).as_posix()
    with suppress(ValueError):  # they are on different drives
        return Path(os.path.relpath(path.resolve(), folder.resolve())).as_posix()
    return str(path.absolute())


def _limit(folder: Path) -> int:
    """Bytes of the longest name in a folder."""
    try:
        return min(USUAL_LIMIT, os.pathconf(folder, "PC_NAME_MAX"))
    except AttributeError, OSError, ValueError:  # not on Windows; no such folder yet; unknown to the system
        return USUAL_LIMIT
