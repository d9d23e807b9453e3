"""The record of where a network's weights came from."""

from dataclasses import dataclass, field
from typing import Any

import torch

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
