"""The records that loading gives a model: where its weights came from, and what it was like then."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

import torch
from torch import Tensor

from midway_hub.hub.sources import Resolved


@dataclass(frozen=True, kw_only=True)
class LoadReport(Resolved):
    """Where the weights of a network came from, and how they were loaded.

    Attributes:
        source: Description of the source: a registry name, Hub repo, directory, file or encoder.
        directory: The local folder that was read.
        commit: Commit of the Hub repo, if it came from one.
        sha256: Checksum of each weights file, by file name; and of attached heads and their settings.
        heads: Attached heads by task: their `source`, `commit`, `sha256`, and the `settings` that were overridden.
        dtype: Precision of the weights.
        precision: The precision as text; for `dtype="best"`, with the reason for the choice and its effect on accuracy.
        missing: Keys the network has and the file lacks (empty unless `strict=False`).
        unexpected: Keys the file has and the network lacks (likewise).
        seconds: Time from the call to the network being ready; 0 in a copy.
    """

    dtype: torch.dtype
    precision: str
    missing: tuple[str, ...]
    unexpected: tuple[str, ...]
    seconds: float = field(default=0.0, compare=False)

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "seconds": 0.0}  # so that caches which hash a pickle, as `datasets.map` does, are reused


@dataclass(frozen=True, kw_only=True, eq=False)
class LoadedState:
    """What a model was like when it was loaded. A model that was built in memory has the defaults.

    Attributes:
        samples: A sample of the weights of each part, by its name; None for a part that was replaced.
        processor: The settings of the base's image processor, without those of an adapter.
        classes: Those of the checkpoint's classifier or segmentation head, if it has one.
        licence: The checkpoint's; None if it has none, or a part was replaced or attached.
        adapter_files: The files of the processors that came with an adapter, by the attribute that they set.
        cache_dir: As `from_pretrained` got it. Default heads need it, since they are loaded on first use.
        local_files_only: Likewise.
        default_heads: The names of those that `with_default_head` has added, by task.
    """

    samples: Mapping[str, Tensor | None] = field(default_factory=dict)
    processor: Mapping[str, Any] | None = None
    classes: tuple[str, ...] | None = None
    licence: str | None = None
    adapter_files: Mapping[str, Path] = field(default_factory=dict)
    cache_dir: str | Path | None = None
    local_files_only: bool = False
    default_heads: Mapping[str, str] = field(default_factory=dict)

    def with_sample(self, part: str, sample: Tensor | None) -> Self:
        """Return a copy for a model in which a part was replaced: by loaded weights with this sample, or by others."""
        return replace(self, samples={**self.samples, part: sample}, licence=None)
