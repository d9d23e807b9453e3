"""Hidden folders for unfinished files. Each names its process, so that a later writer removes those of killed ones."""

import logging
import os
import re
import secrets
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from midway_hub._utils.files.deletion import delete_tree

ABANDONED_AFTER = 24 * 3600  # seconds without a write, after which a process on another host counts as dead
ENTRIES_PER_WRITE = 100  # directory entries that the search for leftovers may read per write, on average
NAME_BYTES = 40  # of the target's name that a scratch folder's name repeats

_HOST = re.sub(r"[^A-Za-z0-9.-]", "_", socket.gethostname()) or "host"
_PROCESS = secrets.token_hex(4)  # tells this process from an earlier one with the same id, as containers have them
_SCRATCH = re.compile(r"\.(.*\.)?midway-hub-(?P<host>.+)-(?P<pid>\d+)-(?P<process>[0-9a-f]{8})-[^-]+", re.DOTALL)

logger = logging.getLogger("midway_hub")


@contextmanager
def scratch_folder(target: Path) -> Iterator[Path]:
    """Create a hidden folder beside `target`, and delete it after the block. Leftovers there are removed first."""
    schedule = _schedule(target.parent.absolute(), os.getpid())
    schedule.writes_until_search -= 1
    if schedule.writes_until_search < 0:
        schedule.writes_until_search = remove_leftovers(target.parent) // ENTRIES_PER_WRITE

    name = os.fsencode(target.name)[:NAME_BYTES].decode("utf-8", "ignore")
    folder = target.with_name(f".{name}.midway-hub-{_HOST}-{os.getpid()}-{_PROCESS}-{secrets.token_hex(3)}.partial")
    try:
        folder.mkdir()
        yield folder
    finally:
        delete_tree(folder)


def remove_leftovers(folder: Path, *, warn: bool = False) -> int:
    """Remove the scratch folders of dead processes, and return how many entries the folder has.

    With `warn`, a warning names those that stay because their process ran on another host.
    """
    count = 0
    with suppress(OSError), os.scandir(folder) as entries:  # it may be missing, or writable but not readable
        for entry in entries:
            count += 1
            with suppress(OSError):  # another process has removed it
                if entry.name.startswith("."):
                    _remove_if_abandoned(Path(entry.path), warn=warn)
    return count


def _remove_if_abandoned(path: Path, *, warn: bool) -> None:
    owner = _SCRATCH.fullmatch(path.name)
    if owner is None:
        return
    if owner["host"] == _HOST:
        pid = int(owner["pid"])
        is_alive = owner["process"] == _PROCESS if pid == os.getpid() else _is_running(pid)
        if not is_alive:
            delete_tree(path)
    elif time.time() - max(each.lstat().st_mtime for each in (path, *path.iterdir())) > ABANDONED_AFTER:
        delete_tree(path)
    elif warn:
        logger.warning("%s belongs to a process on %s; delete it if that process has ended", path, owner["host"])


def _is_running(pid: int) -> bool:
    """Return whether a process exists, and is not a killed one that its parent has yet to collect."""
    import psutil  # which torch.hub does not require

    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return psutil.pid_exists(pid)


@dataclass
class _Schedule:
    """A large folder is searched less often, so that the time to fill it stays linear in its files."""

    writes_until_search: int = 0


@lru_cache(maxsize=1024)
def _schedule(folder: Path, pid: int) -> _Schedule:
    return _Schedule()
