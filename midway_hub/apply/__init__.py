"""Apply a network to files: features, motion, flow, segmentation and tracks of images and clips.

These functions do what `midway-hub features`, `motion`, `flow`, `segment` and `track` do. Every output is written
atomically, and the next run skips those that are finished. Names are imported on first use, so that reading an output
does not need torch.
"""

from typing import TYPE_CHECKING, Any

from midway_hub import _import

if TYPE_CHECKING:
    from midway_hub.apply.feature_files import FeatureTable, StorageError, load_features, read_metadata
    from midway_hub.apply.features import extract_features, extract_motion
    from midway_hub.apply.flow import FlowEstimate, clip_flow, flow_between
    from midway_hub.apply.flow_colours import FlowLook
    from midway_hub.apply.flow_folder import write_flow_folder
    from midway_hub.apply.flow_outputs import write_pair_flow, write_video_flow
    from midway_hub.apply.jobs import Extraction, Failure, Progress, Written
    from midway_hub.apply.keyframes import clip_labels
    from midway_hub.apply.label_folder import write_label_folder
    from midway_hub.apply.label_outputs import LabelLook, write_image_labels, write_video_labels
    from midway_hub.apply.labels import labels_of
    from midway_hub.apply.lerobot import extract_lerobot
    from midway_hub.apply.motion_files import MotionTable, load_motion
    from midway_hub.apply.sources import (
        FlowSource,
        Source,
        Sources,
        find_flow_sources,
        find_motion_sources,
        find_sources,
    )
    from midway_hub.apply.streaming import MotionStream, StreamOutput
    from midway_hub.apply.tracks import TrackLook, point_colours, write_video_tracks
    from midway_hub.apply.writing import OutputExistsError
    from midway_hub.models.devices import choose_device

_NAMES = {
    "apply.feature_files": "FeatureTable StorageError load_features read_metadata",
    "apply.features": "extract_features extract_motion",
    "apply.flow": "FlowEstimate clip_flow flow_between",
    "apply.flow_colours": "FlowLook",
    "apply.flow_folder": "write_flow_folder",
    "apply.flow_outputs": "write_pair_flow write_video_flow",
    "apply.jobs": "Extraction Failure Progress Written",
    "apply.keyframes": "clip_labels",
    "apply.label_folder": "write_label_folder",
    "apply.label_outputs": "LabelLook write_image_labels write_video_labels",
    "apply.labels": "labels_of",
    "apply.lerobot": "extract_lerobot",
    "apply.motion_files": "MotionTable load_motion",
    "apply.sources": "FlowSource Source Sources find_flow_sources find_motion_sources find_sources",
    "apply.streaming": "MotionStream StreamOutput",
    "apply.tracks": "TrackLook point_colours write_video_tracks",
    "apply.writing": "OutputExistsError",
    "models.devices": "choose_device",
}
_HOME = {name: module for module, names in _NAMES.items() for name in names.split()}
__all__: list[str] = sorted(_HOME)


def __getattr__(name: str) -> Any:
    if name not in _HOME:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(_import(f"midway_hub.{_HOME[name]}"), name)
