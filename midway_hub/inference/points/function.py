"""Point tracks of a clip."""

import logging
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass, replace
from functools import partial
from numbers import Integral
from typing import Any

import numpy as np

from midway_hub._utils.progress import Progress
from midway_hub.batching import Batcher, check_batch
from midway_hub.batching.workers import with_workers
from midway_hub.inference.core.collecting import collect_results, reported, streams, with_model_name
from midway_hub.inference.core.file_guards import named_paths
from midway_hub.inference.core.models import Device, Dtype, Model, get_model, model_for, model_name, prepared_for
from midway_hub.inference.core.sizes import Size, short_side
from midway_hub.inference.points.queries import query_points, spread_points
from midway_hub.inference.points.result import TrackResult
from midway_hub.media.bars import Bars, WithOpening, bars_of, has_bars, uncropped, without_bars
from midway_hub.media.clip import Clip, Frame, FrameSequence, Reading, VideoClip, with_frames
from midway_hub.media.edits import first_full_frame, warn_if_blank
from midway_hub.media.inputs import open_clip
from midway_hub.media.transitions import warning_of_transitions
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import FLOW_MODEL
from midway_hub.tracking.points.backend import checked_query_frames, track_points
from midway_hub.tracking.points.flow_tracker import flow_network
from midway_hub.tracking.points.options import Method, TrackOptions, WhenLost
from midway_hub.tracking.points.tracks import TrackedFrame
from midway_hub.tracking.points.wrappers import with_points_on_bars

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True)
class TrackingOptions:
    """Which points are tracked, and how; `midway_hub.track` describes the fields."""

    points: Any = None
    size: Size = None
    grid: int | None = None
    mask: Any = None
    query_frame: int | None = None
    backward: bool = False
    method: Method | None = None
    keyframes: int | None = None
    when_lost: WhenLost = TrackOptions.when_lost
    occlusion_threshold: float | None = None
    refine: bool = False
    level: int | None = None
    top_k: int = TrackOptions.top
    draws: int = TrackOptions.draws
    seed: int = TrackOptions.seed
    batch: int | None = None

    def __post_init__(self) -> None:
        check_batch(self.batch)
        self.tracker()

    def tracker(self) -> TrackOptions:
        """Return the method and its hyperparameters; a ValueError refuses wrong ones."""
        return TrackOptions(
            method=self.method,
            level=self.level,
            top=self.top_k,
            draws=self.draws,
            seed=self.seed,
            refine=self.refine,
            when_lost=self.when_lost,
            occluded_beyond=self.occlusion_threshold,
            keyframes=self.keyframes,
        )


@streams(TrackResult)
def track(
    source: Any,
    points: Any = None,
    *,
    model: Model = None,
    size: Size = None,
    grid: int | None = None,
    mask: Any = None,
    query_frame: int | None = None,
    backward: bool = False,
    method: Method | None = None,
    features: Model = None,
    keyframes: int | None = None,
    when_lost: WhenLost = TrackOptions.when_lost,
    occlusion_threshold: float | None = None,
    refine: bool = False,
    level: int | None = None,
    top_k: int = TrackOptions.top,
    draws: int = TrackOptions.draws,
    seed: int = TrackOptions.seed,
    batch: int | None = None,
    device: Device = None,
    dtype: Dtype = None,
    offline: bool = False,
    every: int = 1,
    sample_fps: float | None = None,
    frame_rate: float | None = None,
    start: int = 0,
    end: int | None = None,
    reader: str = "auto",
    stretch: bool = False,
    bgr: bool = False,
    skip_broken: bool = False,
    stream: bool = False,
    progress: bool | Progress = True,
) -> TrackResult | Iterator[TrackResult]:
    """Track points through a video. Further arguments are those of `flow`.

    Args:
        source: A clip.
        points: (N, 2) or (N, 1, 2), x and y in pixels; (N, 3), with the frame that each point is given in; a CSV file
            or a data frame with the columns x, y and optionally frame; text such as `"120,80;300,95@30"`; a list of
            files and texts; or what `grid` or `mask` take. Frames are numbered as in the whole video.
        model: A checkpoint's name or path, or a loaded `MidwayNetwork`. Default: `midway_dinov2_v3`; if its encoder
            cannot be downloaded, `midway_pico_flow_v3` with a warning. Every call tries the download again, except for
            five minutes after a timeout.
        size: Short side in pixels that points are tracked at, or `"original"`; default: 224.
        grid: Track a grid with this many points per row; default: 10, or about 64 points inside a mask.
        mask: Track a grid inside this mask: any that `propagate` takes.
        query_frame: The frame of the grid, the mask and the points that name none; default: `start`. If a video
            opens with blank frames, the default grid starts after them.
        backward: Also track from the query frames back to the first frame.
        method: `"flow"`, `"dynamics"` (the paper's method) or `"similarity"`; default: flow, given a flow head.
        features: A pretrained encoder that re-identifies points, such as `"dinov2_base"`; default: the model's own.
        keyframes: Run the encoder on every N-th frame, at cuts and at queries, and carry its features to the other
            frames by optical flow. Above 1, the default flow head replaces one that reads the encoder. Default: 8, but
            1 if that would replace a head of your own.
        when_lost: What to do with a lost point: `"search"`, `"stop"` or `"ignore"`.
        occlusion_threshold: Forward-backward error, in patches, above which a point is occluded.
        refine: Refine patch matches to sub-patch accuracy.
        level: For dynamics: level of the heatmaps; default: the finest.
        top_k: For dynamics: heatmap peaks to compare by feature similarity.
        draws: For dynamics: random perturbations per heatmap.
        seed: For dynamics: seed of the perturbations.

    Returns:
        A result with `tracks` (T, N, 2) in pixels of the input, and `visible` (T, N).

    Raises:
        ValueError: A point is outside the video, or an option does not apply to the method; and as `flow`.

    Note:
        With the method `"flow"`, `confidence` is the probability that a point is visible and within 2 pixels of the
        truth, at the size that it is tracked at. Points are often lost behind a large moving object, and seldom found
        again at another scale or from another side.

        Points end at a cut, and near the end of a dissolve or a fade. If you name the method `"dynamics"` or
        `"similarity"`, it runs as published and carries on into the next shot. The dynamics are slow, because their
        predictor runs once per point and draw.

        A blank opening of up to ten seconds is recognised, for which up to 60 frames of an iterator are read ahead.
        Your own points stay in their frame, with a warning if that is blank.

    Examples:
        >>> mh.track("clip.mp4", [(120, 80), (300, 95)]).tracks.shape
        (250, 2, 2)
    """
    options = TrackingOptions(
        points=points,
        size=size,
        grid=grid,
        mask=mask,
        query_frame=query_frame,
        backward=backward,
        method=method,
        keyframes=keyframes,
        when_lost=when_lost,
        occlusion_threshold=occlusion_threshold,
        refine=refine,
        level=level,
        top_k=top_k,
        draws=draws,
        seed=seed,
        batch=batch,
    )
    reading = Reading(every, start, end, reader, stretch, bgr, skip_broken, sample_fps, frame_rate)
    clip = open_clip(source, reading, stream=stream)
    if clip.count == 1 and not isinstance(clip, VideoClip):
        raise ValueError("track needs a video or several frames, got one image")
    loading: dict[str, Any] = {"device": device, "dtype": dtype, "offline": offline, "precision_for": "flow"}
    net, name = model_for(model, fallback=FLOW_MODEL, **loading)
    if method == "flow":
        net, name = prepared_for("flow", net, name)
    encoder = None if features is None else get_model(features, **loading)[0]

    tracked = reported(_predict(net, encoder, clip, options), clip, "track", progress)
    results = with_model_name(tracked, name, _other_inputs=named_paths(source, points, mask))
    return results if stream else collect_results(results, clip)


def _predict(
    net: MidwayNetwork, encoder: MidwayNetwork | None, clip: Clip, options: TrackingOptions
) -> Iterator[TrackResult]:
    """Yield the positions of the points in every frame; `encoder` re-identifies them in place of the network's own.

    Raises:
        ValueError: A query frame is not among the clip's frames; and as `query_points` and `track_points`.
    """
    if clip.count == 1:
        name = clip.files[0] if clip.files else "the clip"
        logger.warning("%s has only one frame, so no point moves; pass a video or a folder of frames", name)
    clip = WithOpening(clip) if clip.count is None else clip
    height, width = clip.size
    default_frame = _default_frame(clip, options)
    if options.mask is None:
        points, query_frames = query_points(options.points, (height, width), frame=default_frame, grid=options.grid)
    elif options.points is None:
        points = spread_points((height, width), options.grid, options.mask)
        query_frames = checked_query_frames(default_frame, len(points))
    else:
        raise ValueError("pass either points or a mask, got both")
    asked = options.tracker()
    tracker = asked.for_network(net)
    side = short_side(options.size)
    positions = query_positions(query_frames, clip)

    # A point that the user has put on a bar is on something there; those of a grid are not
    enough = np.any if _is_grid(options) else np.all
    clip = without_bars(clip, lambda bars: bool(enough(bars.contains(points, (height, width)))))
    batcher = Batcher.for_frames(clip, net.device, options.batch, [net, encoder])

    def track(frames: Iterable[Any]) -> Iterator[TrackedFrame]:
        if options.backward and clip.count is not None:  # read in either direction, instead of keeping the frames
            frames = FrameSequence(clip, forward=frames)
        shared: dict[str, Any] = {"encoder": encoder, "backward": options.backward, "batcher": batcher}
        follow: Callable[..., Iterator[TrackedFrame]] = partial(
            track_points, net, frames, size=side, **shared, **asdict(asked)
        )
        if not any(bars := bars_of(clip)):
            return follow(points, query_frames=positions)
        return _between_bars(follow, points, np.array(positions), bars, (height, width), backward=options.backward)

    steps: Iterator[tuple[Frame, TrackedFrame]] = batcher.run_on_clip(lambda frames: with_frames(frames, track), clip)
    if (on_bars := ~bars_of(clip).contains(points, (height, width))).any():
        steps = _hidden_without_bars(steps, on_bars)
    if asked.asks_for_patches:
        steps = warning_of_transitions(steps)
    elif tracker.method == "flow" and flow_network(net, tracker.keyframes).flow_head.pairs_are_independent():
        steps = with_workers(steps, clip, net.device, [net, encoder])

    name = model_name(net)
    about = {
        "video": clip.files[0].name if clip.files else None,
        "height": height,
        "width": width,
        "fps": clip.fps,
        "size": side,
        "options": asdict(tracker),
        "query_frames": query_frames.tolist(),
        "backward": options.backward,
        "model": name,
    }
    return (
        TrackResult(
            tracks=step.positions,
            visible=~step.lost,
            confidence=step.confidence,
            model=name,
            _about=about,
            _source=uncropped(frame)[0],
            _has_time_axis=False,
        )
        for frame, step in _warning_of_blank(steps, set(query_frames.tolist()))
    )


def _between_bars(
    follow: Callable[..., Iterator[TrackedFrame]],
    points: np.ndarray,
    query_frames: np.ndarray,
    bars: Bars,
    size: tuple[int, int],
    *,
    backward: bool,
) -> Iterator[TrackedFrame]:
    """Follow the points that lie in the picture, in its own coordinates. Those on a bar stay where they are."""
    inside = bars.contains(points, size)

    def with_bars(step: TrackedFrame) -> TrackedFrame:
        result = with_points_on_bars(step, points, bars, size)
        is_early = ~inside & (step.number < query_frames) & (not backward)
        return replace(result, confidence=result.confidence * ~is_early, lost=result.lost | is_early)

    return map(with_bars, follow(points[inside] - bars.corner, query_frames=query_frames[inside]))


def _hidden_without_bars(
    steps: Iterable[tuple[Frame, TrackedFrame]], on_bars: np.ndarray
) -> Iterator[tuple[Frame, TrackedFrame]]:
    """Mark the points of a grid that rest on bars, (P,) bool, as lost in the frames that show something there."""
    for picture, step in steps:
        frame, bars = uncropped(picture)
        is_hidden = on_bars & (not has_bars(frame.pixels, bars))
        yield picture, replace(step, confidence=step.confidence * ~is_hidden, lost=step.lost | is_hidden)


def _is_grid(options: TrackingOptions) -> bool:
    return options.mask is None and isinstance(options.points, Integral | None)


def _default_frame(clip: Clip, options: TrackingOptions) -> int:
    """Return the frame of the points that name none. Only a grid may skip a blank opening: nobody chose its points."""
    if options.query_frame is not None:
        return options.query_frame
    if not _is_grid(options):
        return clip.numbers[0]
    number = first_full_frame(clip.opening if isinstance(clip, WithOpening) else clip)
    if number != clip.numbers[0]:
        logger.warning("the video opens with blank frames, so the grid of points starts in frame %d", number)
    return number


def _warning_of_blank(
    steps: Iterable[tuple[Frame, TrackedFrame]], query_frames: set[int]
) -> Iterator[tuple[Frame, TrackedFrame]]:
    for frame, step in steps:
        if frame.origin.frame in query_frames:
            warn_if_blank(frame)
        yield frame, step


def query_positions(query_frames: np.ndarray, clip: Clip) -> list[int]:
    """Return the positions in a clip of frames of the original video; a ValueError refuses one that is not read."""
    first, last = clip.numbers[0], clip.numbers[-1]
    positions = {}
    for frame in np.unique(query_frames).tolist():
        if frame in clip.numbers:
            positions[frame] = clip.numbers.index(frame)
        elif frame < first:
            raise ValueError(f"query frame {frame} is before the start: the clip begins at frame {first}")
        elif frame > last and clip.count is None and isinstance(clip.numbers, list):
            raise ValueError(
                f"with sample_fps, a streamed OpenCV capture cannot tell whether query frame {frame} is sampled; pass "
                "the video's path"
            )
        elif frame >= clip.stop:
            raise ValueError(f"query frame {frame} is past the end: the clip has frames {first} to {last}")
        elif clip.sample_fps is not None:
            following = bisect_left(clip.numbers, frame)
            nearby = [clip.numbers[each] for each in (following - 1, following) if each < len(clip.numbers)]
            raise ValueError(
                f"query frame {frame} is skipped with sample_fps={clip.sample_fps:g} (--sample-fps); use frame "
                f"{' or '.join(map(str, nearby))}, or start there with start={frame} (--start)"
            )
        else:
            raise ValueError(
                f"query frame {frame} is skipped with a frame stride of {clip.every}; use one of the frames "
                f"{first}, {first + clip.every}, ..."
            )
    return [positions[frame] for frame in query_frames.tolist()]
