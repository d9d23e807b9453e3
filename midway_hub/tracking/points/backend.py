"""The interface of the methods of point tracking, and the loop that tracks queries through a video."""

import copy
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Any, Protocol

import numpy as np
from torch import Tensor

from midway_hub._utils.iterators import with_keys
from midway_hub._utils.messages import shown
from midway_hub.batching import Batcher
from midway_hub.media.clip import FrameSequence, VideoClip, size_of
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.running.auxiliary import auxiliary_of
from midway_hub.tracking.points.flow_tracker import FlowTracker, decoded
from midway_hub.tracking.points.options import MAX_POINTS, MAX_SIZE, NO_FRAMES, TrackOptions
from midway_hub.tracking.points.patch_tracker import PatchTracker
from midway_hub.tracking.points.shots import Shot
from midway_hub.tracking.points.tracks import TrackedFrame, check_not_fractions, checked_inside
from midway_hub.tracking.points.wrappers import WithinShots


def checked_points(
    points: Sequence[Sequence[float]] | np.ndarray | Tensor, *, allow_single: bool = False
) -> np.ndarray:
    """Return points as an array (P, 2) float64; with `allow_single`, also one (x, y).

    Raises:
        ValueError: They are not one or more pairs of finite numbers.
    """
    try:
        array = np.array(points.detach().cpu().double().numpy() if isinstance(points, Tensor) else points, np.float64)
    except TypeError, ValueError:
        array = np.empty(0)
    if array.shape[1:] == (1, 2):  # as OpenCV returns them
        array = array[:, 0]
    if allow_single:
        array = np.atleast_2d(array)
    if array.ndim != 2 or array.shape[1] != 2 or not len(array):
        raise ValueError(f"points must be one or more (x, y) pairs in pixels of the video, got {shown(points)}")
    if not np.isfinite(array).all():
        raise ValueError(f"points must be finite numbers, got {array.tolist()}")
    return array


def grid_points(size: tuple[int, int], across: int) -> np.ndarray:
    """Spread a regular grid of points over a frame.

    Args:
        size: Height and width of the frame.
        across: Points per row; rows have about the same spacing.

    Returns:
        (P, 2) float64, x and y in pixels, row by row.

    Raises:
        ValueError: `across` is not between 1 and the frame's width.
    """
    height, width = size
    if not 1 <= across <= width:
        raise ValueError(f"the grid must have from 1 to {width} points per row (the frame's width), got {across}")
    down = max(1, round(across * height / width))
    x = (np.arange(across) + 0.5) * width / across - 0.5
    y = (np.arange(down) + 0.5) * height / down - 0.5
    return np.stack(np.meshgrid(x, y), axis=-1).reshape(-1, 2)


class PointBackend(Protocol):
    """A method of tracking. It keeps its points in the order in which they joined."""

    def step(self, *inputs: Any, **options: Any) -> None:
        """Advance to the next frame."""

    def join(self, points: np.ndarray) -> None:
        """Add points (P, 2) of the current frame."""

    def keep(self, kept: Tensor) -> None:
        """Drop all points but some, (P,) bool."""

    def report(self) -> TrackedFrame:
        """Return where the points are."""


def make_backend(
    net: MidwayNetwork,
    options: TrackOptions,
    size: int | None,
    encoder: MidwayNetwork | None = None,
    batcher: Batcher | None = None,
) -> PointBackend:
    """Return the method of some options, whose `step` takes a frame; see `track_points`.

    A patch-level method that was asked for runs as it was published, and so carries on into the next shot.
    """
    resolved = options.for_network(net)
    if resolved.method == "flow":
        return FlowTracker(
            net, size=size, encoder=encoder, when_lost=options.when_lost, keyframes=options.keyframes, batcher=batcher
        )
    new_tracker = partial(PatchTracker, net, resolved, size)
    if options.asks_for_patches or options.when_lost == "ignore":
        return new_tracker()
    new_shot = partial(Shot, device=net.device, auxiliary=auxiliary_of(net))
    return WithinShots(new_tracker, new_shot, resumes=options.when_lost == "search")


def check_count(count: int) -> None:
    """Raise a ValueError if there are too many points to track."""
    if count > MAX_POINTS:
        raise ValueError(f"at most {MAX_POINTS} points can be tracked at once, got {count}; use a coarser grid")


def track_points(
    net: MidwayNetwork,
    frames: str | os.PathLike[str] | Iterable[Any],
    points: Sequence[Sequence[float]] | np.ndarray | Tensor,
    *,
    query_frames: int | Sequence[int] | np.ndarray | Tensor = 0,
    backward: bool = False,
    size: int | None = 224,
    encoder: MidwayNetwork | None = None,
    batcher: Batcher | None = None,
    **options: Any,
) -> Iterator[TrackedFrame]:
    """Track points through a video; yields one `TrackedFrame` per frame, in order.

    Tracking is online: memory does not grow with the length of the video, and an iterator gets each result before its
    next frame is read.

    With the method `"flow"`, the confidence is the probability that a point is visible and within 2 pixels of its
    true position, at the size that it is tracked at.

    The patch-level methods move a point with its patch, so they miss motion of less than half a patch per frame; skip
    frames or pass `refine=True` in that case. Their confidence is s · exp(-e), where s is the cosine similarity of the
    matched features (teacher, last block), at least 0, and e is the forward-backward error in patches.

    Args:
        net: The network.
        frames: The path of a clip (video, folder of frames, multi-page TIFF), or frames of one size in order, each as
            for `MidwayImageProcessor`; may be endless.
        points: (P, 2) x and y in pixels.
        query_frames: The frame, from 0, in which the points are given: one for all, or (P,). Before its frame a point
            is reported as lost, unless `backward` is set.
        backward: Also track each point from its frame back to the first. If `frames` is an iterator, the frames up to
            the last query are kept in memory for that.
        size: Short side in pixels that points are tracked at; None: the original size.
        encoder: A pretrained encoder whose features identify the points; default: the network's own, if it has one.
        batcher: Runs the flow and the encoder of the method `"flow"` ahead; default: that of `Batcher.for_frames`.
        **options: As for `TrackOptions`.

    Returns:
        An iterator over the frames' results; `Tracks.collect` stacks them.

    Raises:
        ValueError: An option is invalid, a point is outside the frame, a query frame is past the end of the video,
            there are no frames, or their size changes.
    """
    requested = TrackOptions(**options)
    resolved = requested.for_network(net)
    if encoder is not None and resolved.method != "flow":
        raise ValueError(f"a separate encoder applies only to the method 'flow', got {resolved.method!r}")
    if size is not None and not 1 <= size <= MAX_SIZE:
        raise ValueError(f"size must be from 1 to {MAX_SIZE} pixels, got {size}")
    query_points = checked_points(points)
    check_count(len(query_points))
    check_not_fractions(query_points)
    queries = PointQueries(query_points, checked_query_frames(query_frames, len(query_points)))
    batcher = batcher or Batcher.for_frames(frames, net.device, networks=[net, encoder])
    return track_queries(
        partial(make_backend, net, requested, size, encoder, batcher), frames, queries, backward=backward
    )


def checked_query_frames(frames: int | Sequence[int] | np.ndarray | Tensor, count: int) -> np.ndarray:
    """Return the query frame of each of `count` points, (P,) int64.

    Raises:
        ValueError: `frames` is neither one non-negative integer nor one per point.
    """
    array = np.asarray(frames.cpu() if isinstance(frames, Tensor) else frames)
    is_numeric = array.dtype.kind in "iuf" and array.shape in ((), (count,))
    if not (is_numeric and ((array >= 0) & (array < 2**53) & (array == array.round())).all()):
        raise ValueError(
            f"query frames must be a frame number, from 0, or one per point ({count}), got {shown(frames)}"
        )
    return np.broadcast_to(array.astype(np.int64), (count,))


@dataclass(frozen=True)
class PointQueries:
    """The points to track, and the frame in which each is given."""

    points: np.ndarray  # (P, 2) float64 in pixels
    frames: np.ndarray  # (P,) int64

    def check_length(self, length: int) -> None:
        """Raise a ValueError unless a clip of so many frames contains every query frame."""
        if not length:
            raise ValueError(NO_FRAMES)
        if self.frames.max() >= length:
            raise ValueError(f"query frame {self.frames.max()} is past the end: the clip has frames 0 to {length - 1}")


def track_queries(
    new_backend: Callable[[], PointBackend],
    frames: str | os.PathLike[str] | Iterable[Any],
    queries: PointQueries,
    *,
    backward: bool,
    check: bool = True,
) -> Iterator[TrackedFrame]:
    """Track backward if requested, then forward, and merge both passes.

    Args:
        new_backend: Called once per pass.
        frames: The path of a clip, or what the backend's `step` takes, for every frame.
        queries: The points.
        backward: As for `track_points`.
        check: Refuse points outside the frames and frames of another size; the frames must then be images.

    Yields:
        The points in every frame.
    """
    if isinstance(frames, str | os.PathLike):
        with VideoClip.open(os.fspath(frames)) as clip:
            yield from track_queries(new_backend, FrameSequence(clip), queries, backward=backward)
        return

    # The backward pass needs random access to the frames up to the last query.
    last_query = int(queries.frames.max())
    leading_frames: Any = frames
    if isinstance(frames, Sequence | np.ndarray | Tensor):
        queries.check_length(len(frames))
    elif backward and last_query:
        frames = iter(frames)
        # Copy the frames, since a camera may reuse its buffer.
        leading_frames = [copy.deepcopy(frame) for frame in islice(frames, last_query + 1)]
        queries.check_length(len(leading_frames))
        frames = chain(leading_frames, frames)

    backward_steps: list[TrackedFrame] = []
    if backward and last_query:
        reversed_frames = ((number, leading_frames[number]) for number in range(last_query, -1, -1))
        backward_steps = list(_track_one_direction(new_backend(), reversed_frames, queries, check))

    # Track forward. Before its query frame, a point takes its result from the backward pass.
    length = 0
    for step in _track_one_direction(new_backend(), enumerate(frames), queries, check):
        if backward_steps:
            backward_step = backward_steps.pop()
            before_query = step.number < queries.frames
            step.positions[before_query] = backward_step.positions[before_query]
            step.confidence[before_query] = backward_step.confidence[before_query]
            step.lost[before_query] = backward_step.lost[before_query]
        length += 1
        yield step
    queries.check_length(length)


def _track_one_direction(
    backend: PointBackend, frames: Iterable[tuple[int, Any]], queries: PointQueries, check: bool
) -> Iterator[TrackedFrame]:
    """Track through numbered frames in one direction; each point joins at its frame and is lost until then."""
    joined = np.empty(0, dtype=np.int64)
    if check:
        frames = _checked_frames(frames, queries)
    if isinstance(backend, FlowTracker):
        frames = _loaded_ahead(backend, iter(frames), queries)
    for number, frame in frames:
        positions = queries.points.astype(np.float32)
        confidence = np.zeros(len(positions), dtype=np.float32)
        lost = np.ones(len(positions), dtype=bool)

        new = np.flatnonzero(queries.frames == number)
        joined = np.concatenate([joined, new])
        if len(joined):
            backend.step(frame)
            if len(new):
                backend.join(queries.points[new])
            current = backend.report()
            positions[joined] = current.positions
            confidence[joined] = current.confidence
            lost[joined] = current.lost
        yield TrackedFrame(number, positions, confidence, lost)


def _checked_frames(frames: Iterable[tuple[int, Any]], queries: PointQueries) -> Iterator[tuple[int, Any]]:
    """Decode numbered frames; a ValueError refuses points outside the first, and frames of another size than it."""
    first_size = None
    for number, frame in frames:
        pixels = decoded(frame)
        size = size_of(pixels)
        if first_size is None:
            checked_inside(queries.points, size)
            first_size = size
        if size != first_size:
            now, first = (f"{height}×{width}" for height, width in (size, first_size))
            raise ValueError(
                f"frame {number} is {now} pixels (height×width), the first {first}; all frames must have the same size"
            )
        yield number, pixels


def _loaded_ahead(
    tracker: FlowTracker, frames: Iterator[tuple[int, Any]], queries: PointQueries
) -> Iterator[tuple[int, Any]]:
    """Pass on numbered frames, from the first query on through `load_ahead`."""
    for number, frame in frames:
        if number in queries.frames:
            yield from with_keys(chain([(number, frame)], frames), tracker.load_ahead)
            return
        yield number, frame
