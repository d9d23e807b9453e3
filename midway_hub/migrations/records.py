"""What earlier releases recorded about a model, in heads, classifiers and the folders of results."""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from safetensors import SafetensorError, safe_open

from midway_hub._utils.files.json import load_json

RESIZING = "position_resizing"
DEFAULTS_OF_UNNAMED_HEADS = ("midway_dinov2_v2", "midway_dinov2_v3")


def upgrade_reads(recorded: Mapping[str, Sequence[str]], current: Mapping[str, list[str]]) -> dict[str, Sequence[str]]:
    """Complete the hashes that a head or a classifier recorded. Without `position_resizing`, it takes the network's."""
    return {RESIZING: current.get(RESIZING, []), **recorded}


def upgrade_model_path(stored: str, located: str) -> str:
    """Return `located`, unless a path was stored as it was typed: relative to the working directory, not the file."""
    return stored if not Path(located).exists() and Path(stored).exists() else located


def model_of_unnamed_head(credited: Iterable[str]) -> str | None:
    """Return the default checkpoint among those that a head credits, if its configuration does not name its model."""
    return next((name for name in credited if name in DEFAULTS_OF_UNNAMED_HEADS), None)


def model_of_unnamed_index(folder: Path) -> str:
    """Return the model that an index stores only in its finished table; empty if there is none."""
    file = folder / "windows.safetensors"
    with suppress(OSError, ValueError, KeyError, TypeError, SafetensorError), safe_open(file, "numpy") as table:
        return str(load_json(table.metadata()["model"]))
    return ""
