"""Checkpoints that consist of parts: a network and attached heads, laid out as the shards of one checkpoint.

The folder is created in the cache on first use. A part's file is linked if all of its tensors are used; otherwise the
used tensors are copied. This lets transformers, and anything else that takes a folder, load a composition.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from operator import methodcaller
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from midway_hub._utils.caches import temporary_cache
from midway_hub._utils.files import whole_file, write_json, write_text
from midway_hub._utils.version import __version__
from midway_hub.hub.weight_files import (
    CONFIG,
    CONVERSION,
    GOLDEN,
    INDEX,
    PREPROCESSOR,
    digest,
    link_or_copy,
    read_header,
    read_note,
    weight_files,
)
from midway_hub.registry import HeadSource, RegistryEntry, bundled_folder

if TYPE_CHECKING:
    from midway_hub.config import MidwayConfig
    from midway_hub.hub.resolved import Resolved
    from midway_hub.models.load_report import LoadReport

MANIFEST = "composition.json"  # the sha256 of every other file of the folder; written last

Provenance = TypeVar("Provenance", "Resolved", "LoadReport")


def record_head(provenance: Provenance, task: str, part: Resolved, settings: Mapping[str, Any]) -> Provenance:
    """Add an attached head to the record of where a network came from.

    Args:
        provenance: The network's record.
        task: The head's task.
        part: The files that the head was read from.
        settings: The values of its configuration that were overridden.

    Returns:
        A copy with the head in `heads`, and the checksums of its file and of its settings in `sha256`.
    """
    if task in part.heads:  # the source is a composition itself
        head = dict(part.heads[task])
    else:
        checksums = [checksum for name, checksum in sorted(part.sha256.items()) if name.endswith(".safetensors")]
        checksum = checksums[0] if len(checksums) == 1 else _sha256(checksums)
        head = {"source": part.source, "commit": part.commit, "sha256": checksum, "settings": {}}
    head["settings"] = {**head["settings"], **settings}

    sha256 = {**provenance.sha256, f"{task} head": head["sha256"]}
    sha256.pop(f"{task} head settings", None)
    if head["settings"]:
        sha256[f"{task} head settings"] = _sha256(head["settings"])
    return replace(provenance, sha256=sha256, heads={**provenance.heads, task: head})


@dataclass(frozen=True)
class Composition:
    """A registry entry with the verified files of its parts."""

    entry: RegistryEntry
    base: Resolved
    heads: Sequence[tuple[HeadSource, Resolved]]

    def folder(self, root: Path) -> Path:
        """Return the checkpoint's folder, and make it if it is missing or damaged.

        Args:
            root: The result of `own_cache`. If it is read-only, the folder is temporary.

        Raises:
            ValueError: A head does not fit the base.
        """
        name = Path("composed", self.entry.name, self._fingerprint())
        try:
            return self._ensure(root / name, root)
        except OSError:
            return self._ensure(temporary_cache() / name, root)

    def _fingerprint(self) -> str:
        """Hash everything that the folder's contents depend on, including the paths that it links to."""
        parts = [self.base, *(part for _, part in self.heads)]
        small_files = [*self._small_files(), *(part.directory / CONFIG for part in parts)]
        inputs = {
            "version": __version__,
            "parts": [(str(part.directory), part.sha256) for part in parts],
            "heads": [(source.task, dict(source.settings)) for source, _ in self.heads],
            "files": [hashlib.sha256(path.read_bytes()).hexdigest() for path in small_files],
        }
        return _sha256(inputs)[:32]

    def _small_files(self) -> list[Path]:
        """List the files that are copied as they are."""
        paths = [
            self.base.directory / PREPROCESSOR,
            self.base.directory / CONVERSION,
            bundled_folder(self.entry) / GOLDEN,
        ]
        return [path for path in paths if path.is_file()]

    def _ensure(self, folder: Path, root: Path) -> Path:
        """Write the folder unless its files match its manifest."""
        manifest = read_note(folder / MANIFEST)
        checksums = {name: digest(folder / name, root) for name in manifest if (folder / name).is_file()}
        if not manifest or checksums != manifest:
            names = self._write(folder)
            write_json(folder / MANIFEST, {name: digest(folder / name, root) for name in names})
        return folder

    def _write(self, folder: Path) -> list[str]:
        """Write the files, each atomically, so that processes may do so at the same time; return their names."""
        config = self._config()
        folder.mkdir(parents=True, exist_ok=True)
        write_text(folder / CONFIG, config.to_json_string())
        small_files = self._small_files()
        for path in small_files:
            with whole_file(folder / path.name) as partial:
                partial.write_bytes(path.read_bytes())

        shards = list(self._shards())
        weight_map: dict[str, str] = {}
        for number, (path, keys) in enumerate(shards, start=1):
            name = f"model-{number:05d}-of-{len(shards):05d}.safetensors"
            _write_shard(path, keys, folder / name)
            weight_map |= dict.fromkeys(keys, name)
        write_json(folder / INDEX, {"metadata": {}, "weight_map": weight_map})

        return [CONFIG, INDEX, *(path.name for path in small_files), *dict.fromkeys(weight_map.values())]

    def _config(self) -> MidwayConfig:
        """Check that the heads fit the base, and return the configuration with them."""
        from midway_hub.models.parts import Trunk, attached_config, read_heads  # a finished folder needs no torch

        heads = [head for source, files in self.heads for head in read_heads(source, files)]
        return attached_config(Trunk.of_checkpoint(self.base, without_heads=[head.task for head in heads]), heads)

    def _shards(self) -> Iterator[tuple[Path, list[str]]]:
        """Yield the weight files of the parts, each with the names of the tensors that are used."""
        replaced = tuple(f"{source.task}_head." for source, _ in self.heads)
        yield from _select(self.base, lambda key: not key.startswith(replaced))
        for source, part in self.heads:
            yield from _select(part, methodcaller("startswith", f"{source.task}_head."))


def _select(part: Resolved, is_used: Callable[[str], bool]) -> Iterator[tuple[Path, list[str]]]:
    for path in weight_files(part.directory):
        if keys := list(filter(is_used, read_header(path).shapes)):
            yield path, keys


def _write_shard(source: Path, keys: Sequence[str], target: Path) -> None:
    """Write the tensors `keys` of `source` to `target`, or link the file if all of its tensors are used."""
    from safetensors.torch import load_file, save_file

    if len(keys) == len(read_header(source).shapes):
        link_or_copy(source.absolute(), target)
        return
    tensors = load_file(source)
    with whole_file(target) as partial:
        save_file({key: tensors[key] for key in keys}, partial, metadata={"format": "pt"})


def _sha256(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True, default=repr).encode()).hexdigest()
