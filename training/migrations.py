"""What runs and evaluation folders of earlier releases recorded, so that they resume as they began."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from midway_hub.training.data.segmentation.classes import CITYSCAPES
from midway_hub.training.evaluation.loop import stored_protocol


def ignored_class_file(out: Path | None, options: Mapping[str, Any]) -> bool:
    """Return whether an evaluation folder read label maps by the user's `options` alone, as it did by default."""
    data = {} if out is None else stored_protocol(out).get("data", {})
    has_default_classes = data.get("classes") == list(CITYSCAPES.names)
    return data.get("encoding", "auto") != "auto" and ("classes" in options or has_default_classes)


def scored_classes(out: Path | None, classes: Sequence[str]) -> bool:
    """Return whether an evaluation folder has scores for these classes. Their names once could differ from a head's."""
    return out is not None and stored_protocol(out).get("classes") == list(classes)
