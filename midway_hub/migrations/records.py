"""What earlier releases recorded about a model, in heads, classifiers and the folders of results."""

from collections.abc import Mapping, Sequence
from pathlib import Path

RESIZING = "position_resizing"


def upgrade_reads(recorded: Mapping[str, Sequence[str]], current: Mapping[str, list[str]]) -> dict[str, Sequence[str]]:
    """Complete the hashes that a head or a classifier recorded. Without `position_resizing`, it takes the network's."""
    return {RESIZING: current.get(RESIZING, []), **recorded}


def upgrade_model_path(stored: str, located: str) -> str:
    """Return `located`, unless a path was stored as it was typed: relative to the working directory, not the file."""
    return stored if not Path(located).exists() and Path(stored).exists() else located
