"""Clips: frames of one video, which every source of training data gives, and how they are chosen."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, runtime_checkable

import numpy as np

from midway_hub.training.data.needs import Frames

SLACK = 5e-7  # seconds by which a time may miss its range, for the rounding of timestamps; no frame is that short


@dataclass(frozen=True)
class KnownFlow:
    """Flow between two frames: (2, H, W) float32 pixels (x, y), and (H, W) bool where it is known and visible."""

    flow: np.ndarray
    valid: np.ndarray


@dataclass(frozen=True)
class Clip:
    """Frames of one video, in the order of time.

    If it comes with features of an encoder, no views are made, and the pictures are previews.
    """

    pictures: tuple[np.ndarray, ...]  # T frames, (H, W, 3) uint8 RGB each
    name: str  # the file or synthetic scene
    frames: tuple[int, ...]  # their numbers in it
    times: tuple[float, ...]  # seconds, counted from the first
    flow: Mapping[tuple[int, int], KnownFlow] = field(default_factory=dict)  # by (frame, other frame) of the clip
    features: Mapping[str, np.ndarray] = field(default_factory=dict)  # (T, ...) by name

    @classmethod
    def of_pair(cls, first: np.ndarray, second: np.ndarray, name: str, frames: tuple[int, int], seconds: float) -> Clip:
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
    """A numbered collection of files or synthetic scenes that clips are taken from."""

    def __len__(self) -> int:
        """Return the number of items of one pass."""

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Open item `index` and draw `count` clips by `generator` alone; a SampleError says that it has none."""

    def fingerprint(self) -> dict[str, Any]:
        """Return what identifies the data, as plain values; stored in the run's data.json."""


@runtime_checkable
class ShardedSource(ClipSource, Protocol):
    """A source whose items lie in shards that are downloaded whole, so that the order of a pass matters."""

    left_out: Sequence[tuple[str, str]]
    """(file, reason) of what was missing when the source was opened."""

    def order(self, generator: np.random.Generator) -> np.ndarray:
        """Draw the order of a pass, (items,) int64, of which only few shards are needed at a time."""

    def shard_of(self, index: int) -> int:
        """Return the number of the shard that holds an item."""

    def fetch(self, number: int) -> None:
        """Download a shard before it is needed; errors are raised when it is read."""


def order_of(source: ClipSource, generator: np.random.Generator) -> np.ndarray:
    """Draw an order of a source's items, (items,) int64, that is cheap to read."""
    return source.order(generator) if isinstance(source, ShardedSource) else generator.permutation(len(source))


class SampleError(RuntimeError):
    """An item cannot give the frames asked of it.

    It fails `always`, so that trying again is of no use, or is `passing`, as with a remote file: a later attempt may
    succeed, and a resumed run skips the item again.
    """

    def __init__(self, file: str, reason: str, always: bool = False, passing: bool = False) -> None:
        super().__init__(file, reason, always, passing)  # all of them as arguments, so that it survives pickling
        self.file, self.reason, self.always, self.passing = file, reason, always, passing

    def __str__(self) -> str:
        return f"{self.file}: {self.reason}"


def too_short(name: str, kept: str, frames: Frames, gap: object) -> SampleError:
    """Return the error about a video whose frames (`kept`, in words) hold no clip."""
    room = f"a gap of {gap}" if frames.kind == "pair" else f"{frames.count} frames that are {gap} apart"
    return SampleError(name, f"too short for {room}: it has {kept}", always=True)


def make_clips(
    chosen: Iterable[tuple[int, ...]], pictures: Mapping[int, np.ndarray], name: str, numbers: Any, times: Any
) -> list[Clip]:
    """Make clips of chosen frames of one video, whose pictures, numbers and seconds are given by place."""
    return [
        Clip(
            tuple(pictures[place] for place in clip),
            name,
            tuple(int(numbers[place]) for place in clip),
            tuple(float(times[place] - times[clip[0]]) for place in clip),
        )
        for clip in chosen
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
    """Draw `count` clips, independent of each other, as numbers of frames; None if no clip fits.

    The frames of a window are equally far apart, by a distance that is uniform in the range. Those of a sandwich lie
    around the current one (T-CoRe, section 3.1), and are all the same where the video is too short.

    Args:
        times: (n,) times of a video's frames, increasing, in the unit of `gap`; frame numbers where it counts frames.
        gap: Least and most distance of neighbours, both included.
        first: The first frame of all pairs, if it is not drawn.
    """
    if frames.kind == "pair":
        return choose_pairs(times, gap, count, generator, first=first)
    if frames.kind == "window" and frames.count > 1:
        return _choose_windows(times, frames.count, gap, count, generator)
    if not len(times):
        return None
    if frames.kind == "sandwich":
        return [_choose_sandwich(len(times), frames, generator) for _ in range(count)]
    return [(number,) for number in generator.integers(len(times), size=count).tolist()]


def choose_pairs(
    times: np.ndarray, gap: tuple[float, float], count: int, generator: np.random.Generator, *, first: int | None = None
) -> list[tuple[int, ...]] | None:
    """Draw pairs as `choose_frames`.

    The first frame is uniform over those that leave room for the largest gap, the second uniform over the frames in the
    range behind it. With constant frame rate, the gap is uniform over the range and independent of the first frame.
    """
    starts, begin, end = within_gap(times, gap)
    if first is not None:
        starts = starts[starts == first]
    if not len(starts):
        return None
    firsts = generator.choice(starts, size=count)
    seconds = generator.integers(begin[firsts], end[firsts])
    return list(zip(firsts.tolist(), seconds.tolist(), strict=True))


def within_gap(times: np.ndarray, gap: tuple[float, float]) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the possible first frames of a pair; and for every frame, where those within the range begin and end."""
    least, most = gap
    begin = np.maximum(np.searchsorted(times, times + least - SLACK, side="left"), np.arange(len(times)) + 1)
    end = np.searchsorted(times, times + most + SLACK, side="right")
    return np.flatnonzero((end > begin) & (times + most <= times[-1] + SLACK)), begin, end


def _choose_windows(
    times: np.ndarray, length: int, gap: tuple[float, float], count: int, generator: np.random.Generator
) -> list[tuple[int, ...]] | None:
    starts = np.flatnonzero(times + (length - 1) * gap[1] <= times[-1] + SLACK) if len(times) else np.zeros(0, int)
    if not len(starts):
        return None
    whole = np.issubdtype(np.asarray(times).dtype, np.integer)
    steps = generator.integers(int(gap[0]), int(gap[1]) + 1, count) if whole else generator.uniform(*gap, count)
    wanted = times[generator.choice(starts, size=count)][:, None] + steps[:, None] * np.arange(length)
    after = np.searchsorted(times, wanted).clip(1, len(times) - 1)
    before = after - 1
    nearest = np.where(wanted - times[before] <= times[after] - wanted, before, after)
    return [tuple(clip) for clip in nearest.tolist()]


def _choose_sandwich(length: int, frames: Frames, generator: np.random.Generator) -> tuple[int, ...]:
    """Draw past, current and future of a video of so many frames; one frame three times where one is missing."""
    (low, high), (near, far) = frames.center, frames.around
    least, most = int(low * length), int(high * length) - 1
    if least <= most:
        current = int(generator.integers(least, most + 1))
        past = range(max(0, current - int(far * length)), current - int(near * length) + 1)
        future = range(current + int(near * length), min(length - 1, current + int(far * length)) + 1)
        if len(past) and len(future):
            return int(generator.choice(past)), current, int(generator.choice(future))
    return (int(generator.integers(length)),) * 3
