"""Find the preprocessing settings of a checkpoint without its weights."""

import os
from pathlib import Path
from typing import Any

from midway_hub.hub.errors import WeightsNotFoundError
from midway_hub.hub.published import repository_of
from midway_hub.hub.repository import Repository
from midway_hub.hub.sources import locate
from midway_hub.hub.weight_files import CONFIG, MODEL_TYPE, PREPROCESSOR, is_pickle, read_object
from midway_hub.registry import RegistryEntry, bundled_folder, get_entry

PATCH_SIZE = 16  # the default of `MidwayConfig`


def find_preprocessor(
    name_or_path: str | os.PathLike[str], revision: str | None, **access: Any
) -> tuple[Path | None, int | None, RegistryEntry | None]:
    """Find the settings of a checkpoint, or of a processor that was saved on its own; arguments are as for `locate`.

    Returns:
        The `preprocessor_config.json`, the network's patch size, and the registry entry; each is None if there is none.
    """
    source = locate(name_or_path, revision, **access)
    entry = source if isinstance(source, RegistryEntry) else None
    while entry is not None and entry.base is not None:
        entry = get_entry(entry.base)

    subfolder = ""
    if entry is not None and is_pickle(str(entry.filename)):  # the authors' files have no settings
        return None, entry.architecture.get("patch_size", PATCH_SIZE), entry
    if entry is not None:
        source = bundled_folder(entry) if entry.bundled else repository_of(entry, **access)
        subfolder = "".join(str(entry.filename).rpartition("/")[:2])

    if isinstance(source, Repository):
        file = source.fetch_if_published(subfolder + PREPROCESSOR)
        fetch = source.fetch if file is None else source.pinned_to(file).fetch_if_published
        return file, _patch_size(fetch(subfolder + CONFIG)), entry

    assert isinstance(source, Path)
    folder = source if source.is_dir() else source.parent
    file = source if source.is_file() and source.suffix == ".json" else folder / PREPROCESSOR
    if not file.is_file() and not (folder / CONFIG).is_file():
        contents = ", ".join(sorted(path.name for path in folder.iterdir())) or "nothing"
        raise WeightsNotFoundError(
            f"{folder} is not a saved processor or network: it has neither {PREPROCESSOR} nor {CONFIG}. It contains: "
            f"{contents}. Pass the folder that save_pretrained() wrote."
        )
    return file if file.is_file() else None, _patch_size(folder / CONFIG), entry


def _patch_size(file: Path | None) -> int | None:
    """Return the patch size in a Midway Network's `config.json`; None for other models."""
    config = read_object(file) if file is not None and file.is_file() else {}
    patch_size = config.get("patch_size", PATCH_SIZE) if config.get("model_type") == MODEL_TYPE else None
    return patch_size if isinstance(patch_size, int) and patch_size > 0 else None
