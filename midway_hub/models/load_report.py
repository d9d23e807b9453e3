"""The record of where a network's weights came from."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch


@dataclass(frozen=True)
class LoadReport:
    """Where the weights of a network came from.

    Attributes:
        source: Description of the source: a registry name, Hub repo, directory or file.
        directory: The local folder that was read.
        commit: Commit of the Hub repo, if it came from one.
        sha256: Checksum of each weights file, by file name; and of attached heads and their settings.
        dtype: Current precision of the weights.
        precision: The precision as text; for `dtype="best"`, with the reason for the choice and its effect on accuracy.
        missing: Keys the network has and the file lacks (empty unless `strict=False`).
        unexpected: Keys the file has and the network lacks (likewise).
        seconds: Time from the call to the network being ready; 0 in a copy.
        heads: Attached heads by task: their `source`, `commit`, `sha256`, and the `settings` that were overridden.
        kind: `registry name`, `Hub repo`, `directory`, `file` or `encoder`.
        name: The name or path, as `from_pretrained` takes it.
    """

    source: str
    directory: Path
    commit: str | None
    sha256: Mapping[str, str]
    dtype: torch.dtype
    precision: str
    missing: tuple[str, ...]
    unexpected: tuple[str, ...]
    seconds: float = field(compare=False)
    heads: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    kind: str = ""
    name: str = ""

    @property
    def is_local(self) -> bool:
        """Whether `name` is a path."""
        return self.kind in ("directory", "file")

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "seconds": 0.0}  # so that caches which hash a pickle, as `datasets.map` does, are reused


def split_source(source: str) -> dict[str, str]:
    """Return the `kind` and the `name` in the `source` of a report; empty for any other text."""
    parts = re.match(r"(?P<kind>registry name|Hub repo|directory|file|encoder) (?P<name>.*)", source, re.DOTALL)
    return parts.groupdict() if parts else {}
