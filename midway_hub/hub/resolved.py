"""The record of a checkpoint's local files."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from midway_hub.hub.weight_files import Shape, digest, weight_files


@dataclass(frozen=True)
class Resolved:
    """Checked local files that a network can be loaded from."""

    directory: Path  # folder with `config.json` and the weights, as transformers expects them
    source: str  # where they came from, in words
    name: str  # registry name, repository id, or name of the folder or file
    commit: str | None  # commit of the Hub repository, or None for local files
    sha256: dict[str, str]  # checksum of each weight file, by file name; and of attached heads and their settings
    converted: bool = False  # whether the weights were converted from the authors' `.pth`
    shapes: dict[str, Shape] = field(default_factory=dict, repr=False)  # shape of every tensor by its name
    heads: dict[str, dict[str, Any]] = field(default_factory=dict)  # of a composition: as `LoadReport.heads`
    variant: str | None = None  # which of the folder's weights, such as `fp16` for `model.fp16.safetensors`
    kind: str = ""  # as in `LoadReport`
    location: str = ""  # what `from_pretrained` takes to load them, if that is not `name`

    def hashed(self, root: Path) -> Resolved:
        """Return a copy with `sha256` filled in; digests are cached in `root`, the result of `own_cache`."""
        paths = weight_files(self.directory, self.variant)
        return replace(self, sha256={path.name: digest(path, root) for path in paths})
