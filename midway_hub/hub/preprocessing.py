"""Find the preprocessing settings of a checkpoint without its weights."""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from midway_hub._utils.files import load_json
from midway_hub.hub.connection import WeightsNotFoundError
from midway_hub.hub.local_files import beside
from midway_hub.hub.registered import Bundled, Composed, Published
from midway_hub.hub.repository import Repository, commit_of
from midway_hub.hub.resolution import locate
from midway_hub.hub.weight_files import CONFIG, MODEL_TYPE, PREPROCESSOR, check_safetensors, read_object
from midway_hub.registry import IMAGENET_MEAN, IMAGENET_STD

PATCH_SIZE = 16  # the default of `MidwayConfig`


@dataclass(frozen=True)
class Preprocessor:
    """The preprocessing settings of a checkpoint.

    Attributes:
        file: Its `preprocessor_config.json`; if None, `image_mean` and `image_std` apply.
        patch_size: The network's patch size; None for a processor that was saved on its own.
    """

    file: Path | None
    patch_size: int | None
    image_mean: tuple[float, float, float] = IMAGENET_MEAN
    image_std: tuple[float, float, float] = IMAGENET_STD


def resolve_preprocessor(
    name_or_path: str | os.PathLike[str],
    *,
    revision: str | None = None,
    cache_dir: str | os.PathLike[str] | None = None,
    local_files_only: bool = False,
    token: str | bool | None = None,
) -> Preprocessor:
    """Find a checkpoint's preprocessing settings without downloading its weights.

    A registered checkpoint uses the registry's normalisation, so nothing is downloaded for it. Arguments and errors are
    those of `resolve`; the folder or `.json` file of a saved processor is also accepted.
    """
    location = locate(name_or_path, revision, cache_dir, local_files_only, token)
    while isinstance(location, Composed):
        location = location.base

    # A registry name
    if isinstance(location, Bundled):
        location = location.open().directory
    elif isinstance(location, Published):
        published = location.fetch_safetensors() if location.overridden else None
        if published is None:  # the authors' `.pth` files have no preprocessing settings
            patch_size = location.entry.architecture.get("patch_size", PATCH_SIZE)
            return Preprocessor(None, patch_size, location.entry.mean, location.entry.std)
        location = published

    # A Hub repository
    if isinstance(location, Repository):
        file = location.fetch_if_published(PREPROCESSOR)
        pinned = location if file is None else replace(location, revision=commit_of(file))
        config = pinned.fetch(CONFIG) if file is None else pinned.fetch_if_published(CONFIG)
        return Preprocessor(file, _patch_size(read_object(config) if config else None))

    # A local folder or file
    folder = location if location.is_dir() else location.parent
    values = read_object(folder / CONFIG) if (folder / CONFIG).is_file() else None
    if location.is_file() and location.suffix == ".json":
        return Preprocessor(location, _patch_size(values))
    file = beside(folder)
    if location.is_file():
        metadata = check_safetensors(location)
        with contextlib.suppress(ValueError):  # invalid metadata is reported when the weights are loaded
            values = values or load_json(metadata.get("config", "{}"))
    elif file is None and values is None:
        contents = ", ".join(sorted(path.name for path in folder.iterdir())) or "nothing"
        raise WeightsNotFoundError(
            f"{folder} is not a saved processor or network: it has neither {PREPROCESSOR} nor {CONFIG}. It contains: "
            f"{contents}. Pass the folder that save_pretrained() wrote."
        )
    return Preprocessor(file, _patch_size(values))


def _patch_size(config: dict[str, Any] | None) -> int | None:
    """Return the patch size in a Midway Network's configuration; None for other models."""
    if not config or config.get("model_type") != MODEL_TYPE:
        return None
    patch_size = config.get("patch_size", PATCH_SIZE)
    return patch_size if isinstance(patch_size, int) and patch_size > 0 else None
