"""A temporary stand-in for a cache that cannot be written, as in a container with a read-only home."""

import atexit
import functools
import logging
import os
import shutil
import tempfile
from pathlib import Path

logger = logging.getLogger("midway_hub")


def is_writable(folder: Path) -> bool:
    """Return whether files can be created in a folder, which need not exist yet."""
    folder = folder.absolute()
    existing = next((each for each in (folder, *folder.parents) if os.access(each, os.F_OK)), None)
    return existing is not None and existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)


@functools.cache
def temporary_cache() -> Path:
    """Return a folder that is deleted when the process ends."""
    root = Path(tempfile.mkdtemp(prefix="midway_hub_"))
    atexit.register(shutil.rmtree, root, ignore_errors=True)
    return root


def writable_cache(folder: Path) -> Path:
    """Return a cache folder if it is writable; otherwise a temporary one, with a warning the first time."""
    return folder if is_writable(folder) else _stand_in(folder)


@functools.cache
def _stand_in(folder: Path) -> Path:
    logger.warning(
        "The cache %s is not writable, so downloads are kept only until this process ends. To keep them, set HF_HOME "
        "to a writable folder.",
        folder,
    )
    os.environ.setdefault("HF_XET_CACHE", str(temporary_cache() / "xet"))  # the Hub's downloader writes there too
    return temporary_cache() / folder.name
