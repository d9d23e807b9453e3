"""The five top-level functions: `flow`, `segment`, `track`, `embed` and `motion`."""

import logging
import os
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain
from numbers import Integral
from typing import Any, Literal, TypedDict, Unpack, overload

import numpy as np
from torch import Tensor

from midway_hub.analysis.tracking import MAX_SIZE, track_points
from midway_hub.api.collecting import stack, stack_or_list, with_progress
from midway_hub.api.inputs import FrameSource, SingleImage, StreamedFrame, VideoFile, open_pairs, open_source
from midway_hub.api.models import Device, Model, get_fitted_network, get_flow_estimator, get_network
from midway_hub.api.queries import query_points
from midway_hub.api.results import FlowResult, SegmentationResult, TrackResult
from midway_hub.apply.embeddings import clip_embeddings, clip_motion
from midway_hub.apply.flow import clip_flow
from midway_hub.apply.frames import as_pixels
from midway_hub.apply.keyframes import clip_labels, keyframe_interval
from midway_hub.apply.labels import LabelSize
from midway_hub.apply.tracks import check_among_frames
from midway_hub.apply.writing import Progress
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.network import MidwayNetwork
from midway_hub.processing import MidwayImageProcessor
from midway_hub.registry import FLOW_MODEL

DEFAULT_SIDE = 224  # short side in pixels of the network's input for tracks, embeddings and motion latents
BATCH = 8  # frames per forward pass of the encoder

Size = int | Literal["original"] | None

logger = logging.getLogger("midway_hub")


# The options by name, for the overloads that tell type checkers what `stream` returns.
class CommonOptions(TypedDict, total=False):
    device: Device
    size: Size
    every: int
    stretch: bool
    progress: bool | Progress


class Options(CommonOptions, total=False):
    model: Model


class FlowOptions(CommonOptions, total=False):
    model: Model | FlowPeer


class SegmentOptions(Options, total=False):
    examples: str | os.PathLike[str] | None
    keyframes: int | None


@overload
def flow(
    source: Any, target: Any = None, *, stream: Literal[False] = False, **options: Unpack[FlowOptions]
) -> FlowResult: ...
@overload
def flow(
    source: Any, target: Any = None, *, stream: Literal[True], **options: Unpack[FlowOptions]
) -> Iterator[FlowResult]: ...
def flow(
    source: Any,
    target: Any = None,
    *,
    model: Model | FlowPeer = None,
    device: Device = None,
    size: Size = None,
    every: int = 1,
    stretch: bool = False,
    stream: bool = False,
    progress: bool | Progress = True,
) -> FlowResult | Iterator[FlowResult]:
    """Estimate the optical flow between two images, or between consecutive frames of a video.

    Args:
        source: The first image, or a clip. An image is a path, a URL, a PIL image, an array (H, W, 3) or a tensor
            (3, H, W), uint8 or float in [0, 1]. A clip is a video file or URL, a folder of frames, a list or iterator
            of images, an array (T, H, W, 3) or a tensor (T, 3, H, W).
        target: The second image, if `source` is an image.
        model: A checkpoint's name or path, a loaded `MidwayNetwork`, or a baseline such as `"dis"`. Default:
            `midway_pico_flow_v2`. A model is loaded once and kept for later calls.
        device: Such as `"cpu"` or `"cuda:1"`; default: the fastest available.
        size: Short side of the network's input in pixels, or `"original"`; default: what suits the model. Results are
            always in pixels of the input.
        every: Use every k-th frame of a clip.
        stretch: Map the range of values that the frames use to the full scale, for thermal and microscopy footage.
        stream: Return an iterator of one result per pair, which needs constant memory.
        progress: Report progress on stderr if the call takes more than a few seconds. Or a function to call after every
            frame with the task's name, the frames that are done, and their total (0: unknown).

    Returns:
        A result whose `flow` is (H, W, 2) for two images, and (T-1, H, W, 2) for a clip.

    Raises:
        MemoryError: The result is too large for memory; use `stream=True`.
        OSError: A file or the model cannot be read or downloaded.
        ValueError: There are fewer than two frames, their sizes differ, or an option is invalid.

    Examples:
        >>> mh.flow("a.png", "b.png").flow.shape
        (480, 640, 2)
    """
    short_side: int | Literal["default"] | None = "default" if size is None else _short_side(size)
    frames = open_pairs(source, target, task="flow", every=every, stream=stream, stretch=stretch)
    net, name = get_flow_estimator(model, device)

    waiting = deque[StreamedFrame]()
    estimates = clip_flow(net, _queued(frames, frames, waiting) if stream else frames, size=short_side)
    estimates = with_progress(estimates, "flow", _pairs(frames), progress)
    if stream:
        return (
            FlowResult(flow=each.flow, reliable=np.array(not each.out_of_reach), **_origin(name, waiting.popleft()))
            for each in estimates
        )

    reliable: list[bool] = []

    def fields() -> Iterator[np.ndarray]:
        for estimate in estimates:
            reliable.append(not estimate.out_of_reach)
            yield estimate.flow

    flows = stack(fields(), _pairs(frames))
    if not all(reliable) and not callable(progress):  # a caller that reports progress reports this too
        which = "this pair" if len(reliable) == 1 else f"{reliable.count(False)} of {len(reliable)} pairs"
        logger.warning("The flow of %s is probably wrong (a cut, or very large motion); see result.reliable.", which)
    index = slice(None) if target is None else (0, ...)
    return FlowResult(
        flow=flows[index], reliable=np.array(reliable)[index], model=name, _source=frames, _has_time_axis=target is None
    )


@overload
def segment(
    source: Any, *, stream: Literal[False] = False, **options: Unpack[SegmentOptions]
) -> SegmentationResult: ...
@overload
def segment(
    source: Any, *, stream: Literal[True], **options: Unpack[SegmentOptions]
) -> Iterator[SegmentationResult]: ...
def segment(
    source: Any,
    *,
    model: Model = None,
    examples: str | os.PathLike[str] | None = None,
    keyframes: int | None = None,
    device: Device = None,
    size: Size = None,
    every: int = 1,
    stretch: bool = False,
    stream: bool = False,
    progress: bool | Progress = True,
) -> SegmentationResult | Iterator[SegmentationResult]:
    """Classify every pixel of an image, of several images or of a video.

    Args:
        source: An image or a clip, as for `flow`. The images of a list or a folder may differ in size; those of a
            folder are taken in the natural order of their names.
        model: A checkpoint's name or path, or a loaded `MidwayNetwork`. Default: `midway_dinov2`, with COCO-Stuff's 27
            groups; if its encoder cannot be downloaded, `midway_pico` with a warning.
        examples: A folder of labelled images or an annotation tool's export, as for `fit_examples`. A head for its
            classes is fitted on the model's encoder, and used instead of the model's own.
        keyframes: Run the encoder on every N-th frame and at cuts, and carry its scores to the other frames by optical
            flow; 1 runs it on every frame. Default: automatic for a video file, and 1 for other sources.
        device: As for `flow`.
        size: As for `flow`.
        every: Use every k-th frame of a clip.
        stretch: As for `flow`.
        stream: Return an iterator of one result per frame, which needs constant memory.
        progress: As for `flow`. False also hides the summary of the examples' classes.

    Returns:
        A result whose `labels` are (H, W) for an image and (T, H, W) for a clip, with `names` by class number.

    Raises:
        MemoryError: The result is too large for memory; use `stream=True`.
        MissingHeadError: The model has no segmentation head, and there are no `examples`.
        OSError: A file or the model cannot be read or downloaded.
        ValueError: An image, the examples or an option are invalid.

    Examples:
        >>> result = mh.segment("street.jpg")
        >>> result.names[result.labels[0, 0]]
        'sky'
    """
    short_side: LabelSize = None if size is None else _short_side(size) or "original"
    frames = open_source(source, every=every, stream=stream, stretch=stretch, any_names=True)
    if examples is None:
        net, name = get_network(model, device)
    else:
        net, name = get_fitted_network(model, device, examples, verbose=bool(progress))
    if keyframes is None:
        keyframes = keyframe_interval(net, every=every) if isinstance(frames, VideoFile) else 1

    waiting = deque[StreamedFrame]()
    maps = clip_labels(
        net, _queued(frames, frames, waiting) if stream else frames, keyframes=keyframes, size=short_side
    )
    maps = with_progress(maps, "segment", frames.count, progress)
    head = net.segmentation_head.config
    if stream:
        return (SegmentationResult(labels=each, _head=head, **_origin(name, waiting.popleft())) for each in maps)

    labels = (stack if isinstance(frames, VideoFile) else stack_or_list)(maps, frames.count)
    is_clip = not isinstance(frames, SingleImage)
    return SegmentationResult(
        labels=labels if is_clip else labels[0], model=name, _head=head, _source=frames, _has_time_axis=is_clip
    )


@overload
def track(
    source: Any, points: Any = None, *, stream: Literal[False] = False, **options: Unpack[Options]
) -> TrackResult: ...
@overload
def track(
    source: Any, points: Any = None, *, stream: Literal[True], **options: Unpack[Options]
) -> Iterator[TrackResult]: ...
def track(
    source: Any,
    points: Any = None,
    *,
    model: Model = None,
    device: Device = None,
    size: Size = None,
    every: int = 1,
    stretch: bool = False,
    stream: bool = False,
    progress: bool | Progress = True,
) -> TrackResult | Iterator[TrackResult]:
    """Track points through a video.

    Args:
        source: A clip, as for `flow`.
        points: (N, 2), x and y in pixels of the first frame; (N, 3), x, y and the frame that the point is given in; a
            CSV file or a data frame with the columns x, y and optionally frame; a mask of the first frame (an array
            (H, W), a PIL image or an image file), in which about 64 points are placed; or the number of points per row
            of a grid. Default: a grid of 10 points per row.
        model: A checkpoint's name or path, or a loaded `MidwayNetwork`. Default: `midway_dinov2`; if its encoder cannot
            be downloaded, `midway_pico_flow_v2` with a warning.
        device: As for `flow`.
        size: Short side in pixels that points are tracked at, or `"original"`, which is most accurate; default: 224.
        every: Use every k-th frame. The frames in `points` count all frames, and must be multiples of it.
        stretch: As for `flow`.
        stream: Return an iterator of one result per frame, which needs constant memory.
        progress: As for `flow`.

    Returns:
        A result with `tracks` (T, N, 2) in pixels of the input, and `visible` (T, N).

    Raises:
        MemoryError: The result is too large for memory; use `stream=True`.
        OSError: A file or the model cannot be read or downloaded.
        ValueError: There are fewer than two frames, a point is outside the video, or an option is invalid.

    Examples:
        >>> mh.track("clip.mp4", [(120, 80), (300, 95)]).tracks.shape
        (250, 2, 2)
    """
    short_side = _short_side(size)
    frames = open_source(source, every=every, stream=stream, stretch=stretch)
    if frames.count == 1:
        raise ValueError("track needs a video or several frames, got one image")

    # The first frame gives the size of a grid.
    rest = iter(frames)
    first = next(rest, None)
    if first is None:
        raise ValueError("track needs a video or several frames, got an empty iterator")
    start, query_frames = query_points(points, (first.shape[-2], first.shape[-1]))
    check_among_frames(query_frames, frames.length or int(query_frames.max()) + 1, every)
    net, name = get_network(model, device, fallback=FLOW_MODEL)

    waiting = deque[StreamedFrame]()
    clip = _queued(chain([first], rest), frames, waiting) if stream else chain([first], rest)
    steps = track_points(net, clip, start, query_frames=query_frames // every, size=short_side)
    steps = with_progress(steps, "track", frames.count, progress)
    if stream:
        return (
            TrackResult(
                tracks=step.positions,
                visible=~step.lost,
                confidence=step.confidence,
                **_origin(name, waiting.popleft()),
            )
            for step in steps
        )

    rows = stack((np.column_stack([step.positions, step.confidence, step.lost]) for step in steps), frames.count)
    return TrackResult(
        tracks=rows[..., :2].copy(),
        visible=rows[..., 3] == 0,
        confidence=rows[..., 2].copy(),
        model=name,
        _source=frames,
        _has_time_axis=True,
    )


@overload
def embed(source: Any, *, stream: Literal[False] = False, **options: Unpack[Options]) -> np.ndarray: ...
@overload
def embed(source: Any, *, stream: Literal[True], **options: Unpack[Options]) -> Iterator[np.ndarray]: ...
def embed(
    source: Any,
    *,
    model: Model = None,
    device: Device = None,
    size: Size = None,
    every: int = 1,
    stretch: bool = False,
    stream: bool = False,
    progress: bool | Progress = True,
) -> np.ndarray | Iterator[np.ndarray]:
    """Compute one embedding per image or frame: the encoder's CLS token.

    Args:
        source: An image, several images or a clip, as for `segment`.
        model: A checkpoint's name or path, an encoder such as `"dinov2_base"`, or a loaded `MidwayNetwork`. Default:
            `midway_dinov2`; if its encoder cannot be downloaded, `midway_pico` with a warning.
        device: As for `flow`.
        size: Short side of the network's input in pixels, or `"original"`; default: 224.
        every: Use every k-th frame of a clip.
        stretch: As for `flow`.
        stream: Return an iterator of one array (D,) per frame, which needs constant memory.
        progress: As for `flow`.

    Returns:
        (T, D) float32, or (D,) for one image; not normalised to unit length.

    Raises:
        MemoryError: The result is too large for memory; use `stream=True`.
        OSError: A file or the model cannot be read or downloaded.
        ValueError: An image or an option is invalid.

    Examples:
        >>> mh.embed("clip.mp4").shape
        (250, 384)
    """
    frames = open_source(source, every=every, stream=True, stretch=stretch, any_names=True)  # no frame is kept
    net, _ = get_network(model, device)
    embeddings = clip_embeddings(net, frames, _processor(net, size), batch=_batch(frames, stream))
    embeddings = with_progress(embeddings, "embed", frames.count, progress)
    if stream:
        return embeddings
    stacked = stack(embeddings, frames.count)
    return stacked[0] if isinstance(frames, SingleImage) else stacked


@overload
def motion(
    source: Any, target: Any = None, *, stream: Literal[False] = False, **options: Unpack[Options]
) -> np.ndarray: ...
@overload
def motion(
    source: Any, target: Any = None, *, stream: Literal[True], **options: Unpack[Options]
) -> Iterator[np.ndarray]: ...
def motion(
    source: Any,
    target: Any = None,
    *,
    model: Model = None,
    device: Device = None,
    size: Size = None,
    every: int = 1,
    stretch: bool = False,
    stream: bool = False,
    progress: bool | Progress = True,
) -> np.ndarray | Iterator[np.ndarray]:
    """Infer the motion latents of the finest level between two images, or between consecutive frames of a video.

    Args:
        source: The first image, or a clip, as for `flow`.
        target: The second image, if `source` is an image.
        model: A checkpoint's name or path, or a loaded `MidwayNetwork`. Default: `midway_dinov2`; if its encoder cannot
            be downloaded, `midway_pico` with a warning.
        device: As for `flow`.
        size: Short side of the network's input in pixels, or `"original"`; default: 224.
        every: Use every k-th frame of a clip.
        stretch: As for `flow`.
        stream: Return an iterator of one array (M, D) per pair, which needs constant memory.
        progress: As for `flow`.

    Returns:
        (T-1, M, D) float32 for M motion tokens of width D, or (M, D) for two images.

    Raises:
        MemoryError: The result is too large for memory; use `stream=True`.
        OSError: A file or the model cannot be read or downloaded.
        ValueError: There are fewer than two frames, their sizes differ, the model has no dynamics, or an option is
            invalid.

    Examples:
        >>> mh.motion("clip.mp4").shape
        (249, 256, 4)
    """
    frames = open_pairs(source, target, task="motion", every=every, stream=True, stretch=stretch)  # no frame is kept
    net, _ = get_network(model, device)
    latents = clip_motion(net, frames, _processor(net, size), batch=_batch(frames, stream))
    latents = with_progress(latents, "motion", _pairs(frames), progress)
    if stream:
        return latents
    stacked = stack(latents, _pairs(frames))
    return stacked if target is None else stacked[0]


def _short_side(size: Size) -> int | None:
    """Translate `size` for the functions of `midway_hub.apply`, where None means the original size."""
    if size is None:
        return DEFAULT_SIDE
    if isinstance(size, str) and size == "original":
        return None
    if not isinstance(size, Integral) or isinstance(size, bool) or not 1 <= int(size) <= MAX_SIZE:
        raise ValueError(f"size must be the short side in pixels, from 1 to {MAX_SIZE}, or 'original'; got {size!r}")
    return int(size)


def _processor(net: MidwayNetwork, size: Size) -> MidwayImageProcessor:
    if size is None and net.image_processor.fit != "pad":  # the checkpoint prescribes a size
        return net.image_processor
    return net.image_processor.with_short_side(_short_side(size))


def _batch(frames: FrameSource, stream: bool) -> int:
    """Return the batch size; the frames of a streamed iterator may be live, and do not wait for later ones."""
    return 1 if stream and frames.count is None else BATCH


def _pairs(frames: FrameSource) -> int | None:
    return None if frames.count is None else frames.count - 1


def _queued(frames: Iterable[Tensor], source: FrameSource, waiting: deque[StreamedFrame]) -> Iterator[Tensor]:
    """Pass on the frames of a source, and queue a copy of each for the result that is drawn on it."""
    for position, frame in enumerate(frames):
        waiting.append(StreamedFrame(as_pixels(frame.cpu()), source, position))
        yield frame


def _origin(model: str, frame: StreamedFrame) -> dict[str, Any]:
    """Return the fields that every result of a stream has."""
    return {"model": model, "_source": frame, "_has_time_axis": False}
