"""One inference path for Python, the commands and the web app: clip -> `predict` -> stream of results -> writer.

The top-level functions are in `functions`. The names here run jobs over many files, as the commands do, and read their
outputs. They are imported on first use, so that reading an output does not need torch.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from midway_hub.inference.feature_files import FeatureTable, StorageError, load_features, read_metadata
    from midway_hub.inference.flow import FlowEstimate, FlowOptions, estimate_flow
    from midway_hub.inference.jobs.clip_embeddings import extract_clip_embeddings
    from midway_hub.inference.jobs.embeddings import extract_embeddings
    from midway_hub.inference.jobs.features import extract_features, extract_motion
    from midway_hub.inference.jobs.flow import run_flow_job
    from midway_hub.inference.jobs.lerobot import extract_lerobot
    from midway_hub.inference.jobs.records import OutputExistsError
    from midway_hub.inference.jobs.runner import Extraction, Failure, Progress, Written
    from midway_hub.inference.jobs.segmentation import run_segmentation_job
    from midway_hub.inference.labels import SegmentOptions
    from midway_hub.inference.motion_files import MotionTable, load_motion
    from midway_hub.inference.streaming import MotionStream, StreamOutput
    from midway_hub.media.clip import Reading
    from midway_hub.media.sources import (
        FlowSource,
        Source,
        Sources,
        find_flow_sources,
        find_motion_sources,
        find_sources,
    )
    from midway_hub.models.devices import choose_device
    from midway_hub.visualization.flow import FlowStyle
    from midway_hub.visualization.labels import LabelStyle
    from midway_hub.visualization.tracks import TrackStyle, point_colours

_NAMES = {
    "inference.feature_files": "FeatureTable StorageError load_features read_metadata",
    "inference.flow": "FlowEstimate FlowOptions estimate_flow",
    "inference.jobs.clip_embeddings": "extract_clip_embeddings",
    "inference.jobs.embeddings": "extract_embeddings",
    "inference.jobs.features": "extract_features extract_motion",
    "inference.jobs.flow": "run_flow_job",
    "inference.jobs.lerobot": "extract_lerobot",
    "inference.jobs.records": "OutputExistsError",
    "inference.jobs.runner": "Extraction Failure Progress Written",
    "inference.jobs.segmentation": "run_segmentation_job",
    "inference.labels": "SegmentOptions",
    "inference.motion_files": "MotionTable load_motion",
    "inference.streaming": "MotionStream StreamOutput",
    "media.clip": "Reading",
    "media.sources": "FlowSource Source Sources find_flow_sources find_motion_sources find_sources",
    "models.devices": "choose_device",
    "visualization.flow": "FlowStyle",
    "visualization.labels": "LabelStyle",
    "visualization.tracks": "TrackStyle point_colours",
}
_HOME = {name: module for module, names in _NAMES.items() for name in names.split()}
__all__: list[str] = sorted(_HOME)


def __getattr__(name: str) -> Any:
    if name not in _HOME:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"midway_hub.{_HOME[name]}"), name)
