"""Tell the path of a checkpoint from its name."""

from __future__ import annotations

import os
import re
from pathlib import Path

from midway_hub._utils.urls import without_secrets
from midway_hub.hub.connection import WeightsNotFoundError
from midway_hub.hub.weight_files import is_pickle
from midway_hub.registry import best_first, is_completed_name, is_name, list_models, of_file

_PATH_PREFIX = re.compile(r"[./~\\]|[A-Za-z]:[\\/]|file:")


def as_path(name_or_path: str | os.PathLike[str], subfolder: str | os.PathLike[str] | None = None) -> Path | None:
    """Return the argument as a local path, or None if it is a name. Errors are those of `resolve`."""
    if not isinstance(name_or_path, (str, os.PathLike)):
        raise TypeError(f"Expected a name or a path, got {type(name_or_path).__name__}.")
    text = os.fspath(name_or_path)
    if not text.strip():
        names = ", ".join(best_first(list_models()))
        raise ValueError(f"Expected a name or a path, got {text!r}. Registered names: {names}.")
    if "://" in text:
        raise ValueError(
            f"{without_secrets(text)!r} is a URL. Pass a Hub repository as 'owner/name', or download the file and pass "
            "its path."
        )
    path = Path(text).expanduser()
    if subfolder and (path / subfolder).is_dir():
        return path / subfolder
    if is_name(name_or_path) or is_completed_name(name_or_path):
        return None
    if path.exists():
        if subfolder:
            raise WeightsNotFoundError(f"{path} has no subfolder {os.fspath(subfolder)!r}.")
        return path

    # A revision may contain slashes, as in `owner/name@refs/pr/1`.
    name, at, revision = text.partition("@")
    is_file = revision.lower().endswith(".safetensors")
    if not isinstance(name_or_path, str) or looks_like_path(name if at and not is_file else text):
        raise missing_path(path)
    return None


def looks_like_path(text: str) -> bool:
    """Return whether a string has the form of a path rather than a name."""
    deep = text.count("/") > 1 or "\\" in text or text.endswith("/")
    is_file = text.lower().endswith((".safetensors", ".json")) or is_pickle(text)
    return deep or is_file or _PATH_PREFIX.match(text) is not None


def missing_path(path: Path) -> WeightsNotFoundError:
    """Return the error for a path that does not exist; it names the first missing component."""
    full = path.expanduser().absolute()
    existing = next((parent for parent in full.parents if parent.exists()), full.anchor)
    message = f"There is no file or folder {path}: {full.relative_to(existing).parts[0]} was not found in {existing}."
    if name := of_file(path.name):
        message += f" To download that checkpoint, use its registry name, {name!r}."
    return WeightsNotFoundError(message)
