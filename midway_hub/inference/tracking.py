"""Point tracks of a clip."""

import logging
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from numbers import Integral
from typing import Any

import numpy as np

from midway_hub.inference.loading import model_name
from midway_hub.inference.queries import query_points, spread_points
from midway_hub.inference.results import TrackResult
from midway_hub.inference.sizes import Size, short_side
from midway_hub.media.bars import Bars, WithOpening, bars_of, uncropped, without_bars
from midway_hub.media.clip import Clip, Frame, FrameSequence, with_frames
from midway_hub.media.edits import first_full_frame, warn_if_blank
from midway_hub.media.transitions import warning_of_transitions
from midway_hub.models.batching import Batcher, check_batch
from midway_hub.models.batching.workers import with_workers
from midway_hub.models.network import MidwayNetwork
from midway_hub.tracking.flow_tracking import flow_network
from midway_hub.tracking.point_options import TrackOptions
from midway_hub.tracking.point_wrappers import with_points_on_bars
from midway_hub.tracking.points import checked_query_frames, track_points
from midway_hub.tracking.tracks import TrackedFrame

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True)
class TrackingOptions:
    """Which points are tracked, and how.

    Attributes:
        tracker: The method and its hyperparameters.
        encoder: A pretrained encoder that re-identifies points; default: the network's own.

    `midway_hub.track` describes the other fields.
    """

    points: Any = None
    grid: int | None = None
    mask: Any = None
    query_frame: int | None = None
    backward: bool = False
    size: Size = None
    tracker: TrackOptions = field(default_factory=TrackOptions)
    encoder: MidwayNetwork | None = None
    batch: int | None = None

    def __post_init__(self) -> None:
        check_batch(self.batch)


def predict(net: MidwayNetwork, clip: Clip, options: TrackingOptions) -> Iterator[TrackResult]:
    """Yield the positions of the points in every frame.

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
    tracker = options.tracker.for_network(net)
    side = short_side(options.size)
    positions = query_positions(query_frames, clip)

    # A point that the user has put on a bar is on something there; those of a grid are not
    enough = np.any if _is_grid(options) else np.all
    clip = without_bars(clip, lambda bars: bool(enough(bars.contains(points, (height, width)))))
    batcher = Batcher.for_frames(clip, net.device, options.batch, [net, options.encoder])

    def track(frames: Iterable[Any]) -> Iterator[TrackedFrame]:
        if options.backward and clip.count is not None:  # read in either direction, instead of keeping the frames
            frames = FrameSequence(clip, forward=frames)
        shared: dict[str, Any] = {"encoder": options.encoder, "backward": options.backward, "batcher": batcher}
        follow: Callable[..., Iterator[TrackedFrame]] = partial(
            track_points, net, frames, size=side, **shared, **asdict(options.tracker)
        )
        if not any(bars := bars_of(clip)):
            return follow(points, query_frames=positions)
        return _between_bars(follow, points, np.array(positions), bars, (height, width), backward=options.backward)

    steps: Iterator[tuple[Frame, TrackedFrame]] = batcher.run_on_clip(lambda frames: with_frames(frames, track), clip)
    if options.tracker.asks_for_patches:
        steps = warning_of_transitions(steps)
    elif tracker.method == "flow" and flow_network(net, tracker.keyframes).flow_head.pairs_are_independent():
        steps = with_workers(steps, clip, net.device, [net, options.encoder])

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
        elif frame >= last + clip.every:
            raise ValueError(f"query frame {frame} is past the end: the clip has frames {first} to {last}")
        else:
            raise ValueError(
                f"query frame {frame} is skipped with a frame stride of {clip.every}; use one of the frames "
                f"{first}, {first + clip.every}, ..."
            )
    return [positions[frame] for frame in query_frames.tolist()]
