"""Which frames are nearest to regular times, as `sample_fps` selects them.

The times count from the first frame that is read. A frame is nearest to all times from halfway after the frame before
it to halfway before the next one, and is taken once if there is any. So no choice depends on where a clip ends.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

HALFWAY = 0.5 + 1e-6  # of the time between two frames; the earlier one wins a tie, however the times are rounded


def sampled[T](
    frames: Iterable[tuple[int, T]], time: Callable[[int], float], sample_fps: float
) -> Iterator[tuple[int, T]]:
    """Yield those of consecutive, numbered frames that are nearest to regular times.

    Args:
        frames: Anything, each after its frame number.
        time: Returns the seconds of a frame number. It is asked for the current frame and the next one.
        sample_fps: Times per second.
    """
    first = None
    covered = -1  # index of the last time that has its frame
    for number, frame in frames:
        now = time(number)
        first = now if first is None else first
        reached = math.floor((now + HALFWAY * (time(number + 1) - now) - first) * sample_fps)
        if reached > covered:
            covered = reached
            yield number, frame


class EvenSamples(Sequence[int]):
    """The numbers that `sampled` yields at a constant frame rate, for a clip that may be endless.

    Args:
        frames: The numbers of all frames.
        stride: Frames from one time to the next, more than 1.
    """

    def __init__(self, frames: range, stride: float) -> None:
        self._start = frames.start
        self._stride = stride
        self._length = math.floor((len(frames) - 1 + HALFWAY) / stride) + 1

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, position: Any) -> Any:
        return self._start + math.ceil(range(self._length)[position] * self._stride - HALFWAY)

    def __contains__(self, number: Any) -> bool:
        return is_among(number, self)


def is_among(number: int, increasing: Sequence[int]) -> bool:
    """Return whether a number is in an increasing sequence, by bisection."""
    position = bisect_left(increasing, number)
    return position < len(increasing) and increasing[position] == number
