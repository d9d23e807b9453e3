"""Atomic writes, JSON records and how two of them differ, and names that fit a file system."""

import errno
import hashlib
import json
import os
import re
import secrets
import shutil
import stat
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import IO, Any

from midway_hub._utils.deletion import OWN_HIDDEN_NAME, delete_tree
from midway_hub._utils.scratch import scratch_folder

IS_WINDOWS = os.name == "nt"  # where a file that is open or mapped cannot be replaced, renamed or deleted

MAX_NESTING = 100  # levels of lists and objects in JSON; code that walks more could exhaust the stack

_seek_lock = threading.Lock()


class DamagedFileError(ValueError):
    """A file is not as it was written, as after a power cut; the message names it and says what to do."""


def load_json(text: str | bytes) -> Any:
    """Parse any JSON value; a ValueError refuses what is malformed, or nested deeper than `MAX_NESTING`."""
    with suppress(RecursionError):
        value = json.loads(text)
        level: list[Any] = [[value]]
        for _ in range(MAX_NESTING + 1):
            children = (node.values() if isinstance(node, dict) else node for node in level)
            level = [child for each in children for child in each if isinstance(child, (dict, list))]
            if not level:
                return value
    raise ValueError(f"it is nested too deeply, by more than {MAX_NESTING} levels")


def read_json(path: Path, remedy: str = "", *, keys: Iterable[str] = ()) -> dict[str, Any]:
    """Read a JSON object that has these keys; `remedy` says what to do when it is damaged, and ends the error.

    Raises:
        DamagedFileError: It holds no JSON object, or one without a key.
    """
    refuse_irregular(path)
    return parse_json(path.read_bytes(), path, remedy, keys)


def parse_json(raw: bytes, place: Path | str, remedy: str = "", keys: Iterable[str] = ()) -> dict[str, Any]:
    """Parse what `read_json` reads; errors call it by its `place`."""
    try:
        value = load_json(raw)
    except ValueError as error:
        raise damaged(place, _what_is_wrong(raw, error), remedy) from None
    return need_keys(value, place, remedy, keys)


def need_keys(value: Any, path: Path | str, remedy: str, keys: Iterable[str] = ()) -> dict[str, Any]:
    """Return what a file holds, if that is a mapping with these keys; a DamagedFileError says that it is none."""
    if not isinstance(value, dict):
        actual = "nothing" if value is None else f"a {type(value).__name__}"
        raise damaged(path, f"it contains {actual} instead of a mapping", remedy)
    missing = [key for key in keys if key not in value]
    if missing:
        raise damaged(path, f"it has no {' and no '.join(map(repr, missing))}", remedy)
    return value


def damaged(path: Path | str, seen: str, remedy: str) -> DamagedFileError:
    return DamagedFileError(f"{path} is damaged: {seen}" + (f"; {remedy}" if remedy else "."))


def _what_is_wrong(raw: bytes, error: Exception) -> str:
    if not raw.strip():
        return "it is empty"
    if not raw.strip(b"\0"):
        return f"it contains only zeros ({len(raw)} bytes)"
    if isinstance(error, UnicodeDecodeError):
        return f"invalid UTF-8 at byte {error.start}"
    if raw.startswith((b"\xff", b"\xfe")):  # which json decodes as UTF-16 or UTF-32
        return "invalid UTF-8 at byte 0"
    if isinstance(error, json.JSONDecodeError):
        return f"line {error.lineno}, column {error.colno}: {error.msg}"
    return str(error)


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
            f"{path} is {kind}; expected a regular file. Save its contents with `cat {path} > FILE` and pass that file"
        )


def read_at(file: IO[bytes], size: int, offset: int) -> bytes:
    """Read bytes at an offset, from a file that threads or forked processes may share."""
    if hasattr(os, "pread"):
        return os.pread(file.fileno(), size, offset)
    with _seek_lock:
        position = file.tell()
        file.seek(offset)
        data = file.read(size)
        file.seek(position)
    return data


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
    except (AttributeError, OSError, ValueError):  # not on Windows; no such folder yet; unknown to the system
        return USUAL_LIMIT


# Atomic writes: a reader, or a crash of the machine, sees the old content or the new.


class DiskFullError(OSError):
    """The disk is full, or a quota or size limit is reached."""


@contextmanager
def explain_full_disk(folder: Path) -> Iterator[None]:
    """Turn an error that means a lack of space in `folder` into a `DiskFullError` that says what to do."""
    try:
        yield
    except Exception as error:
        code = _lack_of_space(error)
        if code is None or isinstance(error, DiskFullError):
            raise
        raise DiskFullError(
            code,
            f"{os.strerror(code)}: {folder} has {shutil.disk_usage(folder).free / 2**20:.0f} MiB free. Free space "
            "there (or raise the quota or file size limit) and run the same command again",
        ) from error


def _lack_of_space(error: Exception) -> int | None:
    """Return the error number if an error means a lack of space. safetensors says so only in its text."""
    code = error.errno if isinstance(error, OSError) else None
    if stated := re.search(r"\(os error (\d+)\)", str(error)):
        code = int(stated[1])
    return code if code in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG) else None


def sync(path: Path) -> None:
    """Flush a file, or the names in a folder, to the disk."""
    is_writable = path.is_file() and os.access(path, os.W_OK)
    try:
        # In text mode, Windows deletes a last byte of 0x1A from a file that is opened for writing
        descriptor = os.open(path, (os.O_RDWR if is_writable else os.O_RDONLY) | getattr(os, "O_BINARY", 0))
    except PermissionError:
        if path.is_dir():  # Windows cannot open a folder
            return
        raise
    try:
        os.fsync(descriptor)
    except OSError as error:
        if is_writable or error.errno != errno.EBADF:  # Windows flushes only what is open for writing
            raise
    finally:
        os.close(descriptor)


def need_folder(path: Path) -> None:
    """Raise a FileNotFoundError where there is no folder to write a file into."""
    if not path.parent.is_dir():
        raise FileNotFoundError(f"cannot write {path.name}: there is no folder {path.parent}. Create it first")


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


def apply_umask(path: Path) -> None:
    """Give a new `.safetensors` file the permissions of any new file. Its library lets only the owner read it."""
    with suppress(OSError):  # not every file system has permissions
        if stat.S_IMODE(path.lstat().st_mode) != stat.S_IRUSR | stat.S_IWUSR:
            return
        probe = path.with_name(f".mode.{secrets.token_hex(4)}.partial")  # reading the umask would change it
        probe.touch()
        try:
            shutil.copymode(probe, path)
        finally:
            probe.unlink()


def publish(partial: Path, path: Path) -> None:
    """Give a finished file or folder its name, once it is on the disk."""
    sync(partial)
    partial.replace(path)
    sync(path.parent)


@contextmanager
def whole_file(path: Path, *, durable: bool = True) -> Iterator[Path]:
    """Yield a path in a `scratch_folder` to write to; it replaces `path` if the block succeeds, else it is deleted.

    It has no extension, so that no pattern finds an unfinished file: tell libraries the format. Files of a cache that
    notices damage need not be `durable`, that is, flushed to the disk.
    """
    need_folder(path)
    with explain_full_disk(path.parent):
        with scratch_folder(path) as scratch:
            partial = scratch / "unfinished"
            yield partial
            if path.suffix == ".safetensors":
                apply_umask(partial)
            if durable:
                sync(partial)
            partial.replace(path)
        if durable:
            sync(path.parent)


@contextmanager
def whole_folder(path: Path) -> Iterator[Path]:
    """Yield a hidden folder to write files into; it replaces `path` if the block succeeds, else it is deleted."""
    path = Path(os.path.realpath(path))  # a link to a folder stays one
    old = path.with_name(f".{path.name}.{secrets.token_hex(4)}.old")
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        with explain_full_disk(path.parent), scratch_folder(path) as partial:
            yield partial
            for file in partial.iterdir():
                if file.suffix == ".safetensors":
                    apply_umask(file)
                sync(file)
            if path.exists():
                path.rename(old)
            publish(partial, path)
    finally:
        if old.exists() and not path.exists():
            old.rename(path)
        delete_tree(old)


def remove_partials(folder: Path, name: str = ".*", *, older_than: float | None = None) -> None:
    """Delete what killed processes left of `whole_file` and `whole_folder`, by the pattern that its name starts with.

    The caller owns the folder, or spares files of other writers by their age in seconds.
    """
    for path in folder.glob(f"{name}.partial*"):
        if not OWN_HIDDEN_NAME.fullmatch(path.name):
            continue
        with suppress(OSError):  # another process may have deleted it
            if older_than is None or time.time() - path.stat().st_mtime > older_than:
                delete_tree(path) if path.is_dir() else path.unlink()


def write_text(path: Path, text: str) -> None:
    """Write a text file atomically."""
    with whole_file(path) as partial:
        partial.write_text(text, encoding="utf-8", errors="backslashreplace")  # file names may hold surrogates


def write_json(path: Path, value: Any) -> None:
    """Write a JSON file atomically."""
    write_text(path, json.dumps(value, indent=2, ensure_ascii=False) + "\n")


def delete_oldest(files: Iterable[Path], room: int, *, spare: Callable[[Path], bool] = lambda path: False) -> int:
    """Delete the least recently used files until all take no more than `room` bytes; return what they take then.

    Those that `spare` names stay.
    """
    entries = []
    for path in files:
        with suppress(OSError):  # another process may have deleted it
            status = path.stat()
            entries.append((status.st_mtime_ns, status.st_size, path))
    held = sum(size for _, size, _ in entries)
    for _, size, path in sorted(entries):
        if held <= room:
            break
        if not spare(path):
            with suppress(PermissionError) if IS_WINDOWS else nullcontext():  # it is open; a later call deletes it
                path.unlink(missing_ok=True)
            held -= size
    return held


# Whether a request is the one that a record was written for


def as_json(values: Any) -> Any:
    """Return values as they are read back from a JSON file, with lists for tuples."""
    return json.loads(json.dumps(values))


def flatten(nested: Mapping[str, Any], separator: str = ".") -> dict[str, Any]:
    """Join the keys of nested mappings: `{"a": {"b": 1}}` becomes `{"a.b": 1}`."""
    flat: dict[str, Any] = {}
    for name, value in nested.items():
        if isinstance(value, Mapping) and value:
            flat.update({f"{name}{separator}{inner}": leaf for inner, leaf in flatten(value, separator).items()})
        else:
            flat[str(name)] = value
    return flat


def differences(old: Any, new: Any, key: str = "") -> dict[str, tuple[Any, Any]]:
    """Return the dotted keys whose values differ, each with the old and the new one (None where there is none)."""
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        differing: dict[str, tuple[Any, Any]] = {}
        for name in [*old, *(name for name in new if name not in old)]:
            differing |= differences(old.get(name), new.get(name), f"{key}.{name}" if key else str(name))
        return differing
    return {} if old == new else {key: (old, new)}


def changes(record: Mapping[str, Any], request: Mapping[str, Any]) -> str:
    """Say how a request differs from the record of an earlier one, key by key; empty where they are the same."""
    differing = differences(record, as_json(request)).items()
    return some_of([f"{key} was {shown(old, 70)}, now {shown(new, 70)}" for key, (old, new) in differing], 8, "; ")


# Values from files of strangers, written so that they fit into a message.


def some_of(names: Sequence[str], most: int = 5, separator: str = ", ") -> str:
    """Join the first names, and say how many more there are."""
    return separator.join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def shown(value: object, limit: int = 60) -> str:
    """Write a value as Python does, shortened to `limit` characters."""
    try:
        text = repr(value)
    except ValueError:  # Python refuses to write whole numbers of thousands of digits
        text = f"an {type(value).__name__} that is too long to print"
    return text if len(text) <= limit else f"{text[:limit]}..."


def hash_file(path: Path, *, git: bool = False) -> str:
    """Compute a file's sha256 or git blob id."""
    with path.open("rb") as file:
        if not git:
            return hashlib.file_digest(file, "sha256").hexdigest()
        content = file.read()
    return hashlib.sha1(f"blob {len(content)}\0".encode() + content, usedforsecurity=False).hexdigest()
