"""One call for each step of inference that tests repeat: a prediction, a writer or a job, with plain keywords.

Unlike everywhere else, `size=None` means the original size in the functions for flow and tracks.
"""

from collections import ChainMap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import torch

from midway_hub._utils.progress import Progress, no_progress
from midway_hub.inference import flow, masks, moving, tracking, writers
from midway_hub.inference.comparison import Comparison, supported_options
from midway_hub.inference.drawing.flow import DEFAULT_LOOK as FLOW_LOOK
from midway_hub.inference.drawing.flow import FlowStyle
from midway_hub.inference.drawing.labels import DEFAULT_LOOK as LABEL_LOOK
from midway_hub.inference.drawing.labels import LabelStyle
from midway_hub.inference.drawing.tracks import DEFAULT_LOOK as TRACK_LOOK
from midway_hub.inference.drawing.tracks import TrackStyle
from midway_hub.inference.flow import FlowEstimate, FlowOptions
from midway_hub.inference.inputs import first_frames, open_clip
from midway_hub.inference.keyframes import Segmenter
from midway_hub.inference.labels import SegmentOptions, Slide
from midway_hub.inference.loading import Estimator
from midway_hub.inference.segmentation import write_segmentation
from midway_hub.inference.sizes import Size
from midway_hub.inference.writers import Facts, StrPath
from midway_hub.jobs.flow import run_flow_job
from midway_hub.jobs.segmentation import run_segmentation_job
from midway_hub.media.clip import Reading, VideoClip
from midway_hub.media.outputs import check_places
from midway_hub.media.sources import Source
from midway_hub.models.batching import Batcher
from midway_hub.models.heads.flow import Tile
from midway_hub.models.motion_segmenter import MotionSegmenter
from midway_hub.models.network import MidwayNetwork
from midway_hub.tracking.point_options import TrackOptions
from midway_hub.tracking.points import checked_points
from midway_hub.tracking.propagation import Encoder
from midway_hub.tracking.propagation_protocols import PropagationProtocol
from midway_hub.tracking.segmenter_masks import SHORT_SIDE

Estimators = Mapping[str, tuple[Estimator, Mapping[str, Any]]]


# Flow


def _flow_options(
    size: Any = "default",
    tile: Tile = "default",
    overlap: float | None = None,
    updates: int | None = None,
    both: bool = False,
) -> FlowOptions:
    return FlowOptions({"default": None, None: "original"}.get(size, size), updates, both, tile, overlap)


def clip_flow(
    net: Estimator,
    frames: Iterable[Any],
    *,
    size: Any = "default",
    tile: Tile = "default",
    overlap: float | None = None,
    updates: int | None = None,
    both: bool = False,
) -> Iterator[FlowEstimate]:
    """Estimate the flow between consecutive frames; see `midway_hub.flow`."""
    return flow.estimate_flow(net, frames, _flow_options(size, tile, overlap, updates, both))


def flow_between(
    net: Estimator,
    frames: Sequence[Any],
    *,
    size: Any = "default",
    tile: Tile = "default",
    overlap: float | None = None,
    updates: int | None = None,
) -> np.ndarray:
    """Return the flow (H, W, 2) from one frame to another; see `midway_hub.flow`."""
    (estimate,) = clip_flow(net, frames, size=size, tile=tile, overlap=overlap, updates=updates)
    return estimate.flow


def write_pair_flow(
    net: Estimator,
    images: Sequence[StrPath],
    out: StrPath,
    *,
    kitti: bool = False,
    picture: StrPath | None = None,
    look: FlowStyle = FLOW_LOOK,
    stretch: bool = False,
    **estimation: Any,
) -> Facts:
    """Write the flow between two image files; see `FlowResult.save`."""
    options = _flow_options(**estimation)
    pair = open_clip(list(images), Reading(stretch=stretch))
    results = flow.predict(net, pair, options)
    return writers.write_flow_pair(
        results, pair.files, out, look, bidirectional=options.bidirectional, kitti=kitti, preview=picture
    )


def write_video_flow(
    net: Estimator,
    video: StrPath,
    out: StrPath,
    *,
    every: int = 1,
    reader: str = "auto",
    stretch: bool = False,
    look: FlowStyle = FLOW_LOOK,
    workers: int = 1,
    progress: Progress = no_progress,
    **estimation: Any,
) -> Facts:
    """Write the flow of a clip as a video; see `FlowResult.save`. `workers` is ignored: torch's threads decide."""
    options = _flow_options(**estimation)
    if options.bidirectional:
        raise ValueError(f"backward flow and occlusions are separate files, but {out} is one video; name a folder")
    with (
        VideoClip.open(video, Reading(every, reader=reader, stretch=stretch)) as clip,
        closing(flow.predict_ahead(net, clip, options)) as results,
    ):
        return writers.write_flow_video(results, first_frames(clip, "flow"), out, look, progress)


def write_flow_folder(net, sources, out, **keywords):
    """Run the flow job with the default options."""
    return run_flow_job(net, sources, out, FlowOptions(), Reading(), **keywords)


def options_by_kind(nets: Mapping[str, Estimator], asked: Mapping[str, Any]) -> Estimators:
    """Check the options of `clip_flow` for a comparison, and give every estimator those that it takes."""
    Comparison(nets, _flow_options(**asked))
    return {
        name: (net, {key: value for key, value in asked.items() if key in supported_options(net)})
        for name, net in nets.items()
    }


def _comparison(estimators: Estimators) -> Comparison:
    options = ChainMap(*(dict(asked) for _, asked in estimators.values()))
    return Comparison({name: net for name, (net, _) in estimators.items()}, _flow_options(**options))


def compare_video(
    estimators: Estimators,
    video: StrPath,
    out: StrPath,
    *,
    largest: float | None = None,
    progress: Progress = no_progress,
    **reading: Any,
) -> Facts:
    """Write the flow of several estimators as a video; see `Comparison.write_video`."""
    with VideoClip.open(video, Reading(**reading)) as clip:
        return _comparison(estimators).write_video(clip, out, largest=largest, progress=progress)


# Features


# Segmentation


def clip_labels(
    net: MidwayNetwork,
    frames: Iterable[Any],
    *,
    keyframes: int | None = None,
    size: Size = None,
    slide: Slide = "default",
) -> Iterator[np.ndarray]:
    """Yield the classes (H, W) of consecutive frames; see `midway_hub.segment`."""
    batcher = Batcher.for_frames(frames, net.device, None, [net])
    segmenter = Segmenter(net, SegmentOptions(size, slide, keyframes), batcher)
    clip = segmenter.checked(open_clip(iter(frames), stream=True))
    return (labels for _, (labels, _) in batcher.map_clip(segmenter, clip))


def labels_of(net: MidwayNetwork, frame: Any, *, size: Size = None, slide: Slide = "default") -> np.ndarray:
    """Return the classes (H, W) of one frame; see `midway_hub.segment`."""
    return next(clip_labels(net, [frame], keyframes=1, size=size, slide=slide))


def write_video_labels(
    net: MidwayNetwork,
    video: StrPath,
    out: StrPath,
    *,
    labels_out: StrPath | None = None,
    every: int = 1,
    keyframes: int | None = None,
    reader: str = "auto",
    stretch: bool = False,
    look: LabelStyle = LABEL_LOOK,
    progress: Progress = no_progress,
    **estimation: Any,
) -> Facts:
    """Write the classes of a clip; see `SegmentationResult.save`."""
    source = Source((Path(video),), "", "video")
    options = SegmentOptions(keyframes=keyframes, **estimation)
    reading = Reading(every, reader=reader, stretch=stretch)

    return write_segmentation(net, source, out, options, reading, labels_out=labels_out, look=look, progress=progress)


def write_label_folder(net, sources, out, *, keyframes=None, **keywords):
    """Run the segmentation job with the default options."""
    return run_segmentation_job(net, sources, out, SegmentOptions(keyframes=keyframes), Reading(), **keywords)


def write_propagated(
    encode: Encoder,
    source: StrPath,
    labels: StrPath,
    out: StrPath,
    *,
    protocol: PropagationProtocol,
    binary_masks: bool = False,
    start: int = 0,
    every: int = 1,
    fps: float | None = None,
    reader: str = "auto",
    stretch: bool = False,
    look: LabelStyle = LABEL_LOOK,
    device: torch.device | str = "cpu",
    progress: Progress = no_progress,
) -> Facts:
    """Write the objects of one frame, propagated through a clip; see `midway_hub.propagate`."""
    check_places([labels], [out])
    options = masks.PropagateOptions(labels, binary_masks)
    with VideoClip.open(source, Reading(every, start, reader=reader, stretch=stretch)) as clip:
        results = masks.propagate_mask(encode, clip, options, protocol, device=device, model="")
        return {
            **writers.write_objects(results, clip, out, look, fps=fps, progress=progress),
            "protocol": protocol.name,
        }


def write_moving(
    net: MotionSegmenter,
    video: StrPath,
    out: StrPath,
    *,
    estimator: Estimator,
    short_side: int = SHORT_SIDE,
    every: int = 1,
    reader: str = "auto",
    stretch: bool = False,
    progress: Progress = no_progress,
) -> Facts:
    """Write the moving objects of a video to a folder; see `midway_hub.segment_motion`."""
    options = moving.MovingOptions(short_side)
    with VideoClip.open(video, Reading(every, reader=reader, stretch=stretch)) as clip:
        return moving.write_moving_objects(net, estimator, clip, out, options, progress)


# Tracks


def write_video_tracks(
    net: MidwayNetwork,
    video: StrPath,
    out: StrPath | None,
    *,
    points: Sequence[Sequence[float]] | np.ndarray | None = None,
    grid: int | None = None,
    mask: StrPath | np.ndarray | None = None,
    query_frames: int | Sequence[int] | np.ndarray = 0,
    backward: bool = False,
    tracks_out: StrPath | None = None,
    every: int = 1,
    size: int | None = 224,
    reader: str = "auto",
    stretch: bool = False,
    look: TrackStyle = TRACK_LOOK,
    progress: Progress = no_progress,
    encoder: Any = None,
    **options: Any,
) -> Facts:
    """Track points through a clip and write where they are; see `midway_hub.track`."""
    check_places([mask] if isinstance(mask, str | Path) else [], (out, tracks_out))
    queries = None if points is None else checked_points(points)
    frames: Any = query_frames  # one for all points, or one each
    side: Size = "original" if size is None else size
    tracked = tracking.TrackingOptions(queries, grid, mask, frames, backward, side, TrackOptions(**options), encoder)
    with VideoClip.open(video, Reading(every, reader=reader, stretch=stretch)) as clip:
        results = tracking.predict(net, clip, tracked)
        return writers.write_tracks(results, clip, out, look, tracks_out=tracks_out, progress=progress)
