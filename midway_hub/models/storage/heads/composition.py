"""Checkpoints that consist of parts: a network and attached heads, laid out as the shards of one checkpoint.

The folder is created in the cache on first use. A part's file is linked if all of its tensors are used; otherwise the
used tensors are copied. This lets transformers, and anything else that takes a folder, load a composition.
"""

import json
import shutil
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from midway_hub._utils.files.hashes import hashed_name
from midway_hub._utils.files.json import write_json
from midway_hub._utils.version import __version__
from midway_hub.hub.cache import derived_folder, digest, link_or_copy
from midway_hub.hub.sources import Resolved
from midway_hub.hub.weight_files import CONFIG, CONVERSION, GOLDEN, INDEX, PREPROCESSOR, read_header, weight_files
from midway_hub.registry import RegistryEntry, bundled_folder


def open_composition(entry: RegistryEntry, base: Resolved, heads: Sequence[Resolved], root: Path) -> Resolved:
    """Join the files of an entry's base and heads, in a folder below `root`.

    Raises:
        ValueError: A head does not fit the base.
    """
    files = replace(base, name=entry.name)
    for source, head in zip(entry.heads, heads, strict=True):
        files = files.with_head(str(source.task), head, source.settings)

    copied = (base.directory / PREPROCESSOR, base.directory / CONVERSION, bundled_folder(entry) / GOLDEN)
    small_files = [path for path in copied if path.is_file()]
    configs = [part.directory / CONFIG for part in (base, *heads)]
    inputs = [__version__, files.sha256, {str(path): digest(path, root) for path in (*configs, *small_files)}]
    name = f"composed/{entry.name}/{hashed_name(json.dumps(inputs))}"
    return replace(files, directory=derived_folder(root, name, partial(_write, entry, base, heads, small_files)))


def _write(
    entry: RegistryEntry, base: Resolved, heads: Sequence[Resolved], small_files: Sequence[Path], folder: Path
) -> None:
    from safetensors.torch import load_file, save_file  # a finished folder needs no torch

    from midway_hub.models.storage.heads.parts import composed_config

    composed_config(base, list(zip(entry.heads, heads, strict=True))).to_json_file(folder / CONFIG)
    for path in small_files:
        shutil.copyfile(path, folder / path.name)

    # Each tensor comes from the head that replaces its module, or else from the base.
    owners = {f"{source.task}_head": head for source, head in zip(entry.heads, heads, strict=True)}
    shards: dict[Path, list[str]] = {}
    for part in (base, *heads):
        for path in weight_files(part.directory):
            if keys := [key for key in read_header(path).shapes if owners.get(key.partition(".")[0], base) == part]:
                shards[path] = keys

    weight_map: dict[str, str] = {}
    for number, (path, keys) in enumerate(shards.items(), start=1):
        shard = folder / f"model-{number:05d}-of-{len(shards):05d}.safetensors"
        tensors = load_file(path)
        if len(keys) == len(tensors):
            link_or_copy(path, shard)
        else:
            save_file({key: tensors[key] for key in keys}, shard, metadata={"format": "pt"})
        weight_map |= dict.fromkeys(keys, shard.name)
    write_json(folder / INDEX, {"metadata": {}, "weight_map": weight_map})
