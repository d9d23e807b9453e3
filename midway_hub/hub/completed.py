"""This project's organisation on the Hub, and where the authors' checkpoints are kept once they have heads."""

import os
import shutil
from pathlib import Path

from midway_hub._utils.files.atomic import whole_folder
from midway_hub.hub.cache import own_cache
from midway_hub.registry import UnknownModelError, suggest

# `make configure` sets it; the variable MIDWAY_HUB_ORGANISATION replaces it, even if that is empty.
ORGANISATION = ""
HEAD_FOLDER = "segmentation_head"  # in the repository of a completed checkpoint: that head alone, a small download
TRIAL = "overrides.json"  # in a completed checkpoint whose training was changed; `publish` refuses it


def completed_folder(name: str, cache_dir: str | os.PathLike[str] | None = None) -> Path:
    """Return the local folder for a name in `registry.COMPLETED`. It need not exist."""
    return own_cache(cache_dir) / "completed" / name


def own_repository(name: str) -> str | None:
    """Return this project's Hub repository for a checkpoint; None if no organisation is set."""
    organisation = os.environ.get("MIDWAY_HUB_ORGANISATION", ORGANISATION)
    return f"{organisation}/{name}" if organisation else None


def completed_repository(name: str) -> str:
    """Return the Hub repository that such a name is loaded from if there is no local folder.

    Raises:
        UnknownModelError: No organisation is set. Whoever owned a placeholder account would choose the weights.
    """
    repository = own_repository(name)
    if repository is None:
        raise UnknownModelError(f"{name} has not been made on this machine. {suggest(name)}")
    return repository


def install_completed(name: str, checkpoint: Path) -> Path:
    """Copy a completed checkpoint into the cache, in place of an earlier one, and return its folder."""
    folder = completed_folder(name)
    with whole_folder(folder) as partial:
        shutil.copytree(checkpoint, partial, dirs_exist_ok=True)
    return folder
