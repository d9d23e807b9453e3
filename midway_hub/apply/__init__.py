"""A network over people's files: features, motion, flow, classes and tracks of images and videos, written as files.

What `midway-hub features`, `motion`, `flow`, `segment`, `track` and `propagate` do. Every output appears whole or not
at all, and the next run skips those that are finished. Names are loaded when first used, so that reading an output's
metadata needs no torch.
"""

from typing import TYPE_CHECKING, Any

from midway_hub import _import

if TYPE_CHECKING:
    from midway_hub.apply.estimates import FlowEstimate, MotionStream, clip_flow, flow_between, labels_of
    from midway_hub.apply.feature_files import FeatureTable, StorageError, load_features, read_metadata
    from midway_hub.apply.features import extract_features, extract_motion
    from midway_hub.apply.flow_files import FlowLook, write_flow_folder, write_pair_flow, write_video_flow
    from midway_hub.apply.label_files import LabelLook, write_image_labels, write_label_folder, write_video_labels
    from midway_hub.apply.lerobot import extract_lerobot
    from midway_hub.apply.runner import Extraction, Failure, OutputExistsError, Progress, Written, choose_device
    from midway_hub.apply.sources import (
        FlowSource,
        Source,
        Sources,
        find_flow_sources,
        find_motion_sources,
        find_sources,
    )
    from midway_hub.apply.tracks import TrackLook, point_colours, write_video_tracks

_NAMES = {
    "estimates": "FlowEstimate MotionStream clip_flow flow_between labels_of",
    "feature_files": "FeatureTable StorageError load_features read_metadata",
    "features": "extract_features extract_motion",
    "flow_files": "FlowLook write_flow_folder write_pair_flow write_video_flow",
    "label_files": "LabelLook write_image_labels write_label_folder write_video_labels",
    "lerobot": "extract_lerobot",
    "runner": "Extraction Failure OutputExistsError Progress Written choose_device",
    "sources": "FlowSource Source Sources find_flow_sources find_motion_sources find_sources",
    "tracks": "TrackLook point_colours write_video_tracks",
}
_HOME = {name: module for module, names in _NAMES.items() for name in names.split()}
__all__: list[str] = sorted(_HOME)


def __getattr__(name: str) -> Any:
    if name not in _HOME:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(_import(f"{__name__}.{_HOME[name]}"), name)
