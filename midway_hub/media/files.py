"""Writing files whole, reading back what was written, and names that fit a file system."""

import hashlib
import json
import os
import stat
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any


class DamagedFileError(ValueError):
    """A file is not as it was written, as after a power cut; the message names it and says what to do."""


def read_json(path: Path, remedy: str, *, keys: Iterable[str] = ()) -> dict[str, Any]:
    """Read a JSON object that has these keys; `remedy` says what to do when it is damaged, and ends the error.

    Raises:
        DamagedFileError: It holds no JSON object, or one without a key.
    """
    raw = path.read_bytes()
    try:
        value = json.loads(raw.decode())
    except (ValueError, RecursionError) as error:
        raise damaged(path, _what_is_wrong(raw, error), remedy) from None
    return need_keys(value, path, remedy, keys)


def need_keys(value: Any, path: Path, remedy: str, keys: Iterable[str] = ()) -> dict[str, Any]:
    """Return what a file holds, if that is a mapping with these keys; a DamagedFileError says that it is none."""
    if not isinstance(value, dict):
        seen = "nothing" if value is None else f"a {type(value).__name__}"
        raise damaged(path, f"it holds {seen}, no mapping", remedy)
    missing = [key for key in keys if key not in value]
    if missing:
        raise damaged(path, f"it has no {' and no '.join(map(repr, missing))}", remedy)
    return value


def damaged(path: Path, seen: str, remedy: str) -> DamagedFileError:
    return DamagedFileError(f"{path} is damaged: {seen}; {remedy}")


def _what_is_wrong(raw: bytes, error: Exception) -> str:
    if not raw.strip():
        return "it is empty"
    if not raw.strip(b"\0"):
        return f"it is {len(raw)} zero bytes"
    if isinstance(error, UnicodeDecodeError):
        return f"byte {error.start} is no UTF-8 text"
    if isinstance(error, json.JSONDecodeError):
        return f"line {error.lineno}, column {error.colno}: {error.msg}"
    return "it is nested too deeply"


# What is given as a file is a file: a FIFO or a device has no end, and opening one may wait for ever.

_KINDS = {
    stat.S_IFIFO: "a named pipe (FIFO)",
    stat.S_IFCHR: "a device",
    stat.S_IFBLK: "a block device",
    stat.S_IFSOCK: "a socket",
}


class IrregularFileError(OSError):
    """A path names a pipe, a device or a socket where a file is wanted."""


def refuse_irregular(path: str | os.PathLike[str]) -> None:
    """Raise an IrregularFileError for a pipe, a device or a socket; folders and missing files are for the caller."""
    path = Path(path)
    try:
        kind = _KINDS.get(stat.S_IFMT(path.stat().st_mode))
    except (OSError, ValueError):  # no such file, or a name that cannot be one: whoever opens it says so
        return
    if kind is not None:
        raise IrregularFileError(
            f"{path} is {kind}; wanted a regular file. Write what it gives to a file, and pass that: "
            f"`cat {path} > FILE`"
        )


def safetensors_header(arrays: Mapping[str, tuple[str, Iterable[int], int]], metadata: Mapping[str, str]) -> bytes:
    """Return what begins a safetensors file, whose library would want all arrays in memory at once.

    `arrays` gives type code, shape and size in bytes of each, in the order in which they follow.
    """
    header: dict[str, object] = {"__metadata__": dict(metadata)}
    end = 0
    for name, (code, shape, size) in arrays.items():
        start, end = end, end + size
        header[name] = {"dtype": code, "shape": [*shape], "data_offsets": [start, end]}
    text = json.dumps(header, ensure_ascii=False, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


# Names of files that are made from other names, none longer than the file system takes.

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


def _limit(folder: Path) -> int:
    """Bytes of the longest name in a folder."""
    try:
        return min(USUAL_LIMIT, os.pathconf(folder, "PC_NAME_MAX"))
    except (AttributeError, OSError, ValueError):  # not on Windows; no such folder yet; unknown to the system
        return USUAL_LIMIT


# What is written survives a crash of the machine.


def sync(path: Path) -> None:
    """Have the operating system write a file, or the names in a folder, to the disk before going on."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def need_folder(path: Path) -> None:
    """Raise a FileNotFoundError where there is no folder to write a file into."""
    if not path.parent.is_dir():
        raise FileNotFoundError(f"there is no folder {path.parent} to write {path.name} into")


def need_empty(folder: Path) -> None:
    """Raise a FileExistsError where there is something already, other than an empty folder."""
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise FileExistsError(f"{folder} is not empty; choose another folder or remove it first")


@contextmanager
def no_empty_folder(path: Path) -> Iterator[None]:
    """Remove `path`, and the folders above it, if the block makes them and ends with nothing in them."""
    missing = [folder for folder in (path, *path.parents) if not folder.exists()]
    try:
        yield
    finally:
        for folder in missing:
            with suppress(OSError):  # it holds something, or was not made
                folder.rmdir()


@contextmanager
def whole_file(path: Path) -> Iterator[Path]:
    """Yield a path beside `path`, of the same ending, to write to; it takes that name when the block ends well, or is
    deleted. Raises a FileNotFoundError where there is no folder for it.
    """
    need_folder(path)
    ours = f"{os.getpid()}-{threading.get_ident():x}"  # no other thread or process writes there
    beside = path.with_name(fitting(f".{path.stem}", f".{ours}.partial{path.suffix}", path.parent))
    try:
        yield beside
        sync(beside)
        beside.replace(path)
        sync(path.parent)
    finally:
        beside.unlink(missing_ok=True)


def write_json(path: Path, value: Mapping[str, Any]) -> None:
    """Write a JSON file that is whole or not there."""
    text = json.dumps(value, indent=4, ensure_ascii=False) + "\n"
    with whole_file(path) as beside:
        beside.write_text(text, encoding="utf-8", errors="backslashreplace")  # file names may hold surrogates


# Values from files of strangers, written so that they fit into a message.


def some_of(names: Sequence[str], most: int = 5) -> str:
    """Join the first names, and say how many more there are."""
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def shown(value: object, limit: int = 60) -> str:
    """Write a value as Python does, shortened to `limit` characters."""
    try:
        text = repr(value)
    except ValueError:  # Python refuses to write whole numbers of thousands of digits
        text = f"an {type(value).__name__} that is too long to write"
    return text if len(text) <= limit else f"{text[:limit]}..."
