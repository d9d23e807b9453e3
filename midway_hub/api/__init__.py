"""One call per task, from files or frames to arrays. `midway_hub` offers the five functions at its top level."""

from midway_hub.api.functions import embed, flow, motion, segment, track
from midway_hub.api.results import FlowResult, SegmentationResult, TrackResult

__all__ = ["FlowResult", "SegmentationResult", "TrackResult", "embed", "flow", "motion", "segment", "track"]
