"""Open the user's own checkpoint files, which are never changed or removed."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
from pathlib import Path

from midway_hub._utils.caches import temporary_cache
from midway_hub._utils.files import DamagedFileError, parse_json, refuse_irregular, write_text
from midway_hub.hub.connection import CorruptWeightsError, WeightsNotFoundError
from midway_hub.hub.resolved import Resolved
from midway_hub.hub.weight_files import (
    CONFIG,
    HEADS,
    PREPROCESSOR,
    SEGMENTER_TYPE,
    WEIGHTS,
    check_directory,
    check_model_type,
    check_safetensors,
    is_pickle,
    link_or_copy,
    read_object,
    stored_type,
)
from midway_hub.registry import MOTION_SEGMENTER, is_name, list_models, weights_folder

logger = logging.getLogger("midway_hub")

_SHARD = re.compile(r"-\d{5}-of-\d{5}\.safetensors$")


def open_local(path: Path, root: Path, variant: str | None = None) -> Resolved:
    """Check a folder or a single safetensors file without hashing it; errors are those of `resolve`."""
    if path.is_dir() and path.name in list_models():
        logger.info("loading the directory %s instead of the registered checkpoint %s", path.absolute(), path.name)
    if variant is not None and not path.is_dir():
        raise ValueError(f"variant={variant!r} chooses among the files of a folder, but {path} is a file. Omit it.")
    try:
        folder, kind = (path, "directory") if path.is_dir() else (_open_file(path, root), "file")
        return Resolved(
            directory=folder,
            source=f"{kind} {path}",
            kind=kind,
            location=str(path),
            name=path.name,
            commit=None,
            sha256={},
            shapes=check_directory(folder, variant),
            variant=variant,
        )
    except (CorruptWeightsError, DamagedFileError) as error:
        raise CorruptWeightsError(f"{error} The file was not modified; copy or save it again.") from error


def _open_file(path: Path, root: Path) -> Path:
    """Check a single safetensors file, and return a folder that transformers can load it from.

    The configuration is a `config.json` next to the file, or JSON under `config` in its metadata. Unless its own folder
    can be loaded as it is, the file is linked in `root`, or in a temporary folder if `root` is read-only.
    """
    refuse_irregular(path)
    if is_pickle(path.name):
        raise ValueError(
            f"{path} is a pickled checkpoint, which can run code when it is loaded. Convert it safely with "
            f"`midway-hub convert {path} -o OUT`, then load OUT."
        )
    if path.suffix != ".safetensors":
        raise ValueError(f"{path} is not a .safetensors file. Pass one, or the folder that save_pretrained() wrote.")
    if _SHARD.search(path.name):
        raise ValueError(f"{path.name} is one of several shards. Pass the folder that contains them all: {path.parent}")

    # Find the configuration.
    metadata = check_safetensors(path)
    config_path = path.parent / CONFIG
    refuse_irregular(config_path)
    if config_path.is_file():
        config = read_object(config_path)
        where = str(config_path)
    elif "config" in metadata:
        where = f"The 'config' in the metadata of {path}"
        config = parse_json(metadata["config"].encode(), where)
    else:
        raise WeightsNotFoundError(
            f"{path} has no configuration: there is no {CONFIG} next to it, and no 'config' in its metadata. Copy the "
            f"network's {CONFIG} into {path.parent}."
        )
    check_model_type(config, where, path.parent)
    if config_path.is_file() and path.name == WEIGHTS:
        return path.parent

    # Link the file into a folder of the cache, under the name that transformers expects.
    path = path.absolute()
    text = json.dumps(config)
    name = hashlib.sha256(f"{path}\0{text}".encode()).hexdigest()[:32]
    try:
        return _stage_file(root / "files" / name, path, text)
    except OSError as error:
        logger.debug("%s cannot be written (%s): %s is linked in a temporary folder", root, error, path)
        return _stage_file(temporary_cache() / name, path, text)


def _stage_file(folder: Path, path: Path, config: str) -> Path:
    """Fill a folder with a configuration and a link to, or copy of, a weight file, as transformers expects."""
    weights = folder / WEIGHTS
    config_path = folder / CONFIG
    if weights.exists() and weights.samefile(path) and config_path.read_text(encoding="utf-8") == config:
        return folder
    folder.mkdir(parents=True, exist_ok=True)
    write_text(config_path, config)
    link_or_copy(path, weights)
    return folder


def checked_heads(folder: Path) -> Path | None:
    if not (folder / HEADS).is_file():
        return None
    check_safetensors(folder / HEADS)
    return folder / HEADS


def beside(directory: Path, source: str | os.PathLike[str] | None = None) -> Path | None:
    """Return the `preprocessor_config.json` of a checkpoint that was resolved, or None.

    Args:
        directory: The folder that it is loaded from.
        source: The name or path that was resolved. If it is a single weight file, its folder is searched first.
    """
    file = Path(source or directory).expanduser()
    folders = [file.parent, directory] if file.is_file() and not is_name(source) else [directory]
    return next((folder / PREPROCESSOR for folder in folders if (folder / PREPROCESSOR).is_file()), None)


def segmenter_folder(name: str | Path) -> Path:
    """Return the folder of a motion segmenter: a path, or that of the bundled `motion_segmenter_pico`."""
    return weights_folder() / MOTION_SEGMENTER if str(name) == MOTION_SEGMENTER else Path(name)


def is_segmenter(folder: str | Path) -> bool:
    """Return whether a folder contains a motion segmenter."""
    return stored_type(folder) == SEGMENTER_TYPE
