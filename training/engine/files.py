"""Files of a run: whole or not there, whatever happens meanwhile; and what in them differs from what is asked for."""

import errno
import json
import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from midway_hub.media.files import sync
from midway_hub.training.engine.settings import MAY_CHANGE

_NO_SPACE = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}


class DiskFullError(OSError):
    """Nothing more can be written: the disk is full, or a quota or size limit is reached."""


class ConfigurationChangedError(ValueError):
    """A run directory is asked to resume with another configuration, or with other data."""


def write_bytes(path: Path, data: bytes | memoryview) -> None:
    """Write a new file and have it on the disk before returning."""
    with path.open("wb") as file:
        file.write(data)
    sync(path)


def replace_text(path: Path, text: str) -> None:
    """Replace a file's content so that a reader, or a crash, sees the old one or the new one."""
    beside = path.with_name(f".{path.name}.partial")
    try:
        write_bytes(beside, text.encode())
        beside.replace(path)
        sync(path.parent)
    except OSError as error:
        beside.unlink(missing_ok=True)
        raise as_disk_full(error, path.parent) from error


def replace_json(path: Path, value: Any) -> None:
    replace_text(path, json.dumps(value, indent=2) + "\n")


def as_disk_full(error: OSError, folder: Path) -> OSError:
    """Return the error, as a `DiskFullError` that says what to do if that is what it means."""
    if error.errno not in _NO_SPACE or isinstance(error, DiskFullError):
        return error
    free = shutil.disk_usage(folder).free / 2**20
    return DiskFullError(
        error.errno,
        f"{error.strerror}: {folder} has {free:.0f} MiB free. Free space there (or raise the quota or file size limit) "
        "and start the same command again: it goes on from the last checkpoint",
    )


def differences(old: Any, new: Any, key: str = "") -> dict[str, tuple[Any, Any]]:
    """Return the dotted keys whose values differ, each with the old and the new one (None where there is none)."""
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        found: dict[str, tuple[Any, Any]] = {}
        for name in [*old, *(name for name in new if name not in old)]:
            found |= differences(old.get(name), new.get(name), f"{key}.{name}" if key else str(name))
        return found
    return {} if old == new else {key: (old, new)}


def refuse_changes(
    differing: Mapping[str, tuple[Any, Any]], may_change: Iterable[str] = (), *, what: str, where: Path
) -> None:
    """Raise a `ConfigurationChangedError` that lists what changed, but for what is at or below a key that may.

    The engine's keys that do not say what is computed may always.
    An item of a list is found at its number: `data.parts.0.root`.
    """
    changed = _essential(differing, (*MAY_CHANGE, *may_change))
    if not changed:
        return
    lines = "\n".join(f"  {key}: {_shown(old)} -> {_shown(new)}" for key, (old, new) in changed.items())
    raise ConfigurationChangedError(
        f"{where} holds a run of another {what} (there -> asked for now):\n{lines}\n"
        "Take these values back to go on with it, or give the new ones a run directory of their own"
    )


def _essential(differing: Mapping[str, tuple[Any, Any]], free: tuple[str, ...]) -> dict[str, tuple[Any, Any]]:
    def may_change(key: str, old: Any, new: Any) -> bool:
        if any(key == name or key.startswith(f"{name}.") for name in free):
            return True
        if not (isinstance(old, list) and isinstance(new, list) and len(old) == len(new)):
            return False
        return not _essential(differences(dict(enumerate(old)), dict(enumerate(new)), key), free)

    return {key: values for key, values in differing.items() if not may_change(key, *values)}


def _shown(value: Any) -> str:
    text = json.dumps(value)
    return text if len(text) <= 200 else f"{text[:200]}..."
