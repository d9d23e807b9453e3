"""Find the preprocessing settings of a checkpoint without its weights."""

import os
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from midway_hub.hub.errors import WeightsNotFoundError
from midway_hub.hub.published import repository_of
from midway_hub.hub.repository import Repository
from midway_hub.hub.sources import locate
from midway_hub.hub.weight_files import CONFIG, MODEL_TYPE, PREPROCESSOR, is_pickle, read_object
from midway_hub.registry import RegistryEntry, bundled_folder, get_entry

PATCH_SIZE = 16  # the default of `MidwayConfig`


class Preprocessing(NamedTuple):
    """What is known of a checkpoint's preprocessing."""

    file: Path | None  # its `preprocessor_config.json`, if it has one
    patch_size: int | None  # None unless it is a Midway Network
    entry: RegistryEntry | None  # None unless it is registered; for a composition, the entry of its base


def find_preprocessor(name_or_path: str | os.PathLike[str], revision: str | None, **access: Any) -> Preprocessing:
    """Find the settings of a checkpoint, or of a processor that was saved on its own; arguments are as for `locate`.

    Raises:
        WeightsNotFoundError: A folder contains neither a processor nor a network. The errors of `locate` and of
            `Repository.fetch` are passed on.
    """
    source = locate(name_or_path, revision, **access)
    if isinstance(source, Path):
        return _find_on_disk(source)
    if isinstance(source, Repository):
        return _find_in_repository(source)

    while source.base is not None:
        source = get_entry(source.base)
    if is_pickle(str(source.filename)):  # the authors' files have no settings
        return Preprocessing(file=None, patch_size=source.architecture.get("patch_size", PATCH_SIZE), entry=source)
    if source.bundled:
        return _find_on_disk(bundled_folder(source), source)
    return _find_in_repository(repository_of(source, **access), source)


def _find_in_repository(repository: Repository, entry: RegistryEntry | None = None) -> Preprocessing:
    """Fetch the settings beside an entry's weights, or else from the repository's root, both from one commit."""
    folder = PurePosixPath() if entry is None else PurePosixPath(str(entry.filename)).parent
    file = repository.fetch_if_published(str(folder / PREPROCESSOR))
    fetch = repository.fetch if file is None else repository.pinned_to(file).fetch_if_published
    return Preprocessing(file=file, patch_size=_patch_size(fetch(str(folder / CONFIG))), entry=entry)


def _find_on_disk(path: Path, entry: RegistryEntry | None = None) -> Preprocessing:
    """Find the settings in a folder, in a JSON file, or beside a file of weights."""
    folder = path if path.is_dir() else path.parent
    file = path if path.is_file() and path.suffix == ".json" else folder / PREPROCESSOR
    if not file.is_file() and not (folder / CONFIG).is_file():
        contents = ", ".join(sorted(path.name for path in folder.iterdir())) or "nothing"
        raise WeightsNotFoundError(
            f"{folder} is not a saved processor or network: it has neither {PREPROCESSOR} nor {CONFIG}. It contains: "
            f"{contents}. Pass the folder that save_pretrained() wrote."
        )
    return Preprocessing(file=file if file.is_file() else None, patch_size=_patch_size(folder / CONFIG), entry=entry)


def _patch_size(file: Path | None) -> int | None:
    """Return the patch size in a Midway Network's `config.json`; None for other models."""
    config = read_object(file) if file is not None and file.is_file() else {}
    patch_size = config.get("patch_size", PATCH_SIZE) if config.get("model_type") == MODEL_TYPE else None
    return patch_size if isinstance(patch_size, int) and patch_size > 0 else None
