"""Clips (a few frames of one video), the protocol of the sources that yield them, and the sampling of their frames."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol, runtime_checkable

import numpy as np

from midway_hub.training.data.needs import Frames

TIME_TOLERANCE = 5e-7  # seconds; absorbs the rounding of timestamps, and is far shorter than any frame

DecodedFrame = tuple[int, float, np.ndarray]
"""The number of a frame in its video, its timestamp in seconds, and its pixels (H, W, 3) uint8 RGB."""


@dataclass(frozen=True)
class KnownFlow:
    """Optical flow between two frames of a clip.

    Attributes:
        flow: (2, H, W) float32, (x, y) in pixels.
        valid: (H, W) bool, True where the flow is known and the point is not occluded.
    """

    flow: np.ndarray
    valid: np.ndarray


@dataclass(frozen=True)
class Clip:
    """T frames of one video, in temporal order.

    Attributes:
        pictures: The frames, each (H, W, 3) uint8 RGB.
        name: Name of the file or synthetic scene.
        frames: Index of each frame in the video.
        times: Time of each frame in seconds, relative to the first.
        flow: Optical flow, by (source, target) index within the clip.
        features: Precomputed encoder features (T, ...), by name. If there are any, no views are made, and `pictures`
            are only previews.
    """

    pictures: tuple[np.ndarray, ...]
    name: str
    frames: tuple[int, ...]
    times: tuple[float, ...]
    flow: Mapping[tuple[int, int], KnownFlow] = field(default_factory=dict)
    features: Mapping[str, np.ndarray] = field(default_factory=dict)

    @classmethod
    def of_pair(cls, first: np.ndarray, second: np.ndarray, name: str, frames: tuple[int, int], seconds: float) -> Clip:
        """Build a clip from two frames that are `seconds` apart."""
        return cls((first, second), name, frames, (0.0, seconds))

    @property
    def first(self) -> np.ndarray:
        return self.pictures[0]

    @property
    def second(self) -> np.ndarray:
        return self.pictures[1]

    @property
    def seconds(self) -> float:
        """Time from the first frame to the last."""
        return self.times[-1]


@runtime_checkable
class ClipSource(Protocol):
    """An indexed collection of items (files or synthetic scenes) from which clips are sampled."""

    def __len__(self) -> int:
        """Return the number of items in one pass over the data."""

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Open item `index` and sample `count` clips, using no randomness other than `generator`.

        Raises:
            SampleError: The item cannot provide the clips.
        """

    def fingerprint(self) -> dict[str, Any]:
        """Return plain values that identify the data; they are stored in the run's data.json."""


@runtime_checkable
class ShardedSource(ClipSource, Protocol):
    """A source whose items are stored in shards. Shards are downloaded in full, so the reading order matters."""

    left_out: Sequence[tuple[str, str]]
    """(file, reason) for everything that was missing when the source was opened."""

    def order(self, generator: np.random.Generator) -> np.ndarray:
        """Draw a permutation (items,) int64 for one pass that needs only a few shards at a time."""

    def shard_of(self, index: int) -> int:
        """Return the index of the shard that contains an item."""

    def fetch(self, number: int) -> None:
        """Prefetch a shard. Errors are not raised here, but when the shard is read."""


@runtime_checkable
class FilteredSource(Protocol):
    """A source that knew of unusable data when it was opened."""

    left_out: Sequence[tuple[str, str]]
    """(file, reason) for each file that is not used, or only in part."""


def order_of(source: ClipSource, generator: np.random.Generator) -> np.ndarray:
    """Draw a permutation (items,) int64 of a source's items that is cheap to read."""
    return source.order(generator) if isinstance(source, ShardedSource) else generator.permutation(len(source))


class SampleError(RuntimeError):
    """An item cannot provide the requested frames.

    Attributes:
        file: Name of the item.
        reason: What went wrong.
        always: The failure is permanent, so the item is not worth retrying.
        passing: The failure is transient, as with an unreachable remote file. A later attempt may succeed, but a
            resumed run skips the item again when it repeats the same step.
    """

    def __init__(self, file: str, reason: str, always: bool = False, passing: bool = False) -> None:
        super().__init__(file, reason, always, passing)  # unpickling calls the constructor with these arguments
        self.file = file
        self.reason = reason
        self.always = always
        self.passing = passing

    def __str__(self) -> str:
        return f"{self.file}: {self.reason}"


class Gap(Protocol):
    """The minimum and maximum gap between two frames, and its unit; see `GapSettings`."""

    @property
    def range(self) -> tuple[float, float]: ...

    @property
    def unit(self) -> str: ...


def no_clip_error(name: str, kept: str, frames: Frames, gap: Gap, times: np.ndarray) -> SampleError:
    """Build the error for a video that has no clip, because it is too short or its frames are too far apart.

    Args:
        name: Name of the video.
        kept: Describes its length, e.g. "12 frames".
        frames: The kind of clip.
        gap: The gap between the frames of a clip.
        times: (n,) times of the frames that were searched, in the unit of `gap`.
    """
    if frames.kind == "pair" and len(times) > 1 and times[-1] - times[0] >= gap.range[1]:
        spacing = np.median(np.diff(times))
        wider = f"[{gap.range[0]:g},{math.ceil(gap.range[0] + 2 * spacing)}]"
        reason = (
            f"no two frames have a gap of {gap}: it has {kept}, one every {spacing:.3g} {gap.unit}; change data.gap, "
            f"for example to data.gap.{gap.unit}={wider}"
        )
        return SampleError(name, reason, always=True)
    required = f"a gap of {gap}" if frames.kind == "pair" else f"{frames.count} frames that are {gap} apart"
    return SampleError(name, f"too short for {required}: it has {kept}", always=True)


@dataclass(frozen=True)
class IndexedVideo:
    """The n frames of a video that clips may be sampled from, wherever they are stored.

    Attributes:
        name: Name of the video.
        numbers: (n,) ascending frame numbers in the original video.
        seconds: (n,) their timestamps.
        read: Maps ascending frame numbers to their images, each (H, W, 3) uint8.
        cuts: The frame numbers that start a shot. No clip spans two shots, so each must be long enough for one.
        features: Maps frame numbers to their precomputed features by name, if there are any.
        detail: Follows the number of frames in the message for a video that has no clip.
    """

    name: str
    numbers: np.ndarray
    seconds: np.ndarray
    read: Callable[[np.ndarray], Iterable[np.ndarray]]
    cuts: Sequence[int] = ()
    features: Callable[[np.ndarray], Mapping[str, np.ndarray]] | None = None
    detail: str = ""

    def select(self, rows: slice | np.ndarray) -> IndexedVideo:
        """Return the video with only some of its frames, given as a slice or a mask (n,)."""
        return replace(self, numbers=self.numbers[rows], seconds=self.seconds[rows])

    def clips(self, frames: Frames, gap: Gap, count: int, generator: np.random.Generator) -> list[Clip]:
        """Sample `count` clips, and read each of their frames once.

        Raises:
            SampleError: No clip fits into the video.
        """
        times = self.numbers if gap.unit == "frames" else self.seconds
        chosen = _choose_in_shots(times, np.searchsorted(self.numbers, self.cuts), frames, gap.range, count, generator)
        if chosen is None:
            raise no_clip_error(self.name, f"{len(times)} frames{self.detail}", frames, gap, times)

        all_rows = np.unique(chosen)
        images = dict(zip(all_rows.tolist(), self.read(self.numbers[all_rows]), strict=True))
        return [
            Clip(
                pictures=tuple(images[row] for row in rows),
                name=self.name,
                frames=tuple(self.numbers[rows].tolist()),
                times=tuple((self.seconds[rows] - self.seconds[rows[0]]).tolist()),
                features=self.features(self.numbers[rows]) if self.features else {},
            )
            for rows in np.array(chosen)
        ]


def choose_frames(
    times: np.ndarray,
    frames: Frames,
    gap: tuple[float, float],
    count: int,
    generator: np.random.Generator,
    *,
    first: int | None = None,
) -> list[tuple[int, ...]] | None:
    """Sample the frames of `count` independent clips from one video.

    The frames of a window are evenly spaced, with a stride that is uniform over `gap`. A sandwich is a past, a current
    and a future frame (T-CoRe, section 3.1), or one frame three times if the video is too short.

    Args:
        times: (n,) increasing times of the video's frames, in the unit of `gap`: seconds or frame numbers.
        frames: The kind of clip and its number of frames.
        gap: Minimum and maximum distance between consecutive frames of a clip, inclusive.
        count: Number of clips.
        generator: The source of randomness.
        first: For pairs, a fixed first frame; by default it is sampled.

    Returns:
        For each clip, the indices of its frames in `times`; None if no clip fits into the video.
    """
    if not len(times):
        return None
    if frames.kind == "pair":
        return choose_pairs(times, gap, count, generator, first=first)
    if frames.kind == "window" and frames.count > 1:
        return _choose_windows(times, frames.count, gap, count, generator)
    if frames.kind == "sandwich":
        return [_choose_sandwich(len(times), frames, generator) for _ in range(count)]
    return [(index,) for index in generator.integers(len(times), size=count).tolist()]


def _choose_in_shots(
    times: np.ndarray,
    cuts: np.ndarray,
    frames: Frames,
    gap: tuple[float, float],
    count: int,
    generator: np.random.Generator,
) -> list[tuple[int, ...]] | None:
    """Sample clips like `choose_frames`, but each within one shot, which is drawn in proportion to its length.

    `cuts` are the indices in `times` at which a shot starts. Every shot must be long enough for a clip.
    """
    bounds = np.unique(np.concatenate([[0, len(times)], cuts]))
    if len(bounds) <= 2:
        return choose_frames(times, frames, gap, count, generator)

    clips = []
    for shot in np.searchsorted(bounds, generator.integers(len(times), size=count), side="right"):
        start, end = bounds[shot - 1 : shot + 1].tolist()
        chosen = choose_frames(times[start:end], frames, gap, 1, generator)
        if chosen is None:
            return None
        clips.append(tuple(start + index for index in chosen[0]))
    return clips


def choose_pairs(
    times: np.ndarray, gap: tuple[float, float], count: int, generator: np.random.Generator, *, first: int | None = None
) -> list[tuple[int, ...]] | None:
    """Sample frame pairs; the arguments and the result are those of `choose_frames`.

    The first frame is uniform over the frames that leave room for the largest gap, and the second is uniform over the
    frames within `gap` after it. At a constant frame rate, the gap is thus uniform and independent of the first frame.
    """
    candidates, begin, end = find_pair_ranges(times, gap)
    if first is not None:
        candidates = candidates[candidates == first]
    if not len(candidates):
        return None

    first_frames = generator.choice(candidates, size=count)
    second_frames = generator.integers(begin[first_frames], end[first_frames])
    return list(zip(first_frames.tolist(), second_frames.tolist(), strict=True))


def find_pair_ranges(times: np.ndarray, gap: tuple[float, float]) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Find the frames that can start a pair, and the frames that can follow each frame.

    Returns:
        The indices of the valid first frames, and `begin` and `end`, each (n,): the frames within `gap` after frame i
        are `range(begin[i], end[i])`.
    """
    min_gap, max_gap = gap
    begin = np.searchsorted(times, times + min_gap - TIME_TOLERANCE, side="left")
    begin = np.maximum(begin, np.arange(len(times)) + 1)  # a frame is never paired with itself
    end = np.searchsorted(times, times + max_gap + TIME_TOLERANCE, side="right")
    max_gap_fits = times + max_gap <= times[-1] + TIME_TOLERANCE
    return np.flatnonzero((end > begin) & max_gap_fits), begin, end


def _choose_windows(
    times: np.ndarray, length: int, gap: tuple[float, float], count: int, generator: np.random.Generator
) -> list[tuple[int, ...]] | None:
    """Sample `count` windows of `length` evenly spaced frames; None if none fits."""
    # A first frame must leave room for the largest stride
    candidates = np.flatnonzero(times + (length - 1) * gap[1] <= times[-1] + TIME_TOLERANCE)
    if not len(candidates):
        return None

    # Draw a stride and a first frame for each window
    if np.issubdtype(np.asarray(times).dtype, np.integer):
        strides: np.ndarray = generator.integers(int(gap[0]), int(gap[1]) + 1, count)
    else:
        strides = generator.uniform(*gap, count)
    first_frames = generator.choice(candidates, size=count)
    target_times = times[first_frames][:, None] + strides[:, None] * np.arange(length)

    # Take the frame nearest to each target time
    after = np.searchsorted(times, target_times).clip(1, len(times) - 1)
    before = after - 1
    nearest = np.where(target_times - times[before] <= times[after] - target_times, before, after)
    return [tuple(indices) for indices in nearest.tolist()]


def _choose_sandwich(num_frames: int, frames: Frames, generator: np.random.Generator) -> tuple[int, ...]:
    """Sample a past, a current and a future frame, or one frame three times if the video is too short."""
    # Convert fractions of the video's length to frames
    earliest = int(frames.center[0] * num_frames)
    latest = int(frames.center[1] * num_frames) - 1
    min_offset = int(frames.around[0] * num_frames)
    max_offset = int(frames.around[1] * num_frames)

    if earliest <= latest:
        current = int(generator.integers(earliest, latest + 1))
        past = range(max(0, current - max_offset), current - min_offset + 1)
        future = range(current + min_offset, min(num_frames - 1, current + max_offset) + 1)
        if len(past) and len(future):
            return int(generator.choice(past)), current, int(generator.choice(future))
    return (int(generator.integers(num_frames)),) * 3
