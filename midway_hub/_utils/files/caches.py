"""A temporary stand-in for a cache that cannot be written, as in a container with a read-only home."""

import functools
import logging
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from midway_hub._utils.files import deletion

logger = logging.getLogger("midway_hub")

DELETE_AT_END_OF_INPUT = """
import pathlib, runpy, sys
delete_tree = runpy.run_path(sys.argv[1])["delete_tree"]
root = pathlib.Path(sys.argv[2])
sys.stdin.read()
delete_tree(root, own_root=root)
"""

_IMPORTING_PID = os.getpid()
_roots: dict[Path, os.stat_result] = {}  # that this process has made, or has inherited by a fork
_cleaners: list[subprocess.Popen[bytes]] = []  # a running process warns if its object is dropped


def is_writable(folder: Path) -> bool:
    """Return whether files can be created in a folder, which need not exist yet."""
    folder = folder.absolute()
    existing = next((each for each in (folder, *folder.parents) if os.access(each, os.F_OK)), None)
    return existing is not None and existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)


def temporary_cache() -> Path:
    """Return a private folder that is deleted when the process that made it ends.

    A forked child shares its parent's folder as long as that exists.
    """
    return next(filter(_is_intact, [*_roots]), None) or _make_root()


def writable_cache(folder: Path) -> Path:
    """Return a cache folder if it is writable; otherwise a temporary one, with a warning the first time."""
    if is_writable(folder):
        return folder
    _warn_once(folder)
    root = temporary_cache()
    xet_cache = os.environ.get("HF_XET_CACHE")  # the Hub's downloader writes there too
    if xet_cache is None or Path(xet_cache).parent in _roots:
        os.environ["HF_XET_CACHE"] = str(root / "xet")
    return root / folder.name


def _make_root() -> Path:
    from multiprocessing import parent_process, util

    # Unlike atexit, this runs in workers too, only in the process that registered it, and after its children ended.
    root = Path(tempfile.mkdtemp(prefix="midway_hub_"))
    _roots[root] = root.lstat()
    util.Finalize(None, deletion.delete_tree, (root,), {"own_root": root}, exitpriority=-1)

    # Leaving `with Pool()` kills the workers. A small process notices that, because its input is then closed.
    is_worker = parent_process() is not None or os.getpid() != _IMPORTING_PID
    if is_worker and not getattr(sys, "frozen", False):
        command = [sys.executable, "-I", "-S", "-c", DELETE_AT_END_OF_INPUT, deletion.__file__, str(root)]
        _cleaners.append(subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True))
    return root


def _is_intact(root: Path) -> bool:
    """Return whether a folder is still the private one that was made. Once it is deleted, anybody can take its name."""
    try:
        status = root.lstat()
    except OSError:
        return False
    return (status.st_uid, status.st_mode) == (_roots[root].st_uid, _roots[root].st_mode)


@functools.cache
def _warn_once(folder: Path) -> None:
    logger.warning(
        "The cache %s is not writable, so downloads are kept only until this process ends. To keep them, set HF_HOME "
        "to a writable folder.",
        folder,
    )
