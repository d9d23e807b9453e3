"""The frames that a reader is asked for, and so the packets that its decoder can do without."""

from bisect import bisect_left
from collections.abc import Sequence

from midway_hub.media.sampling import is_among
from midway_hub.media.video.reader import VideoIndex

MAX_DELAY = 32  # packets after which the picture of one is surely out (no codec reorders by more than 16)
_MIN_SEEK = 4  # packets that a seek has to pass over, to be worth emptying the decoder


class Request:
    """The frames of one call. A decoder runs ahead of the last one, so those of later calls matter too.

    Args:
        index: The index of the video.
        numbers: Increasing frame numbers, at least one.
        iterated: The frames of this call and of all later ones, if these are known.
    """

    def __init__(self, index: VideoIndex, numbers: Sequence[int], iterated: Sequence[int] | None) -> None:
        self._index = index
        self._first = numbers[0]
        self._numbers = numbers
        self._is_complete = False
        if iterated is not None and all(is_among(number, iterated) for number in numbers):
            self._numbers = iterated
            self._is_complete = True

    def includes(self, tick: int) -> bool:
        """Return whether the picture at a tick is needed, or may be needed by the next call."""
        number = int(self._index.pts.searchsorted(tick))
        if number < self._first or tick < self._index.pts[0]:
            return False
        position = bisect_left(self._numbers, number)
        return self._numbers[position] == number if position < len(self._numbers) else not self._is_complete

    def end_of_run(self, number: int) -> int | None:
        """Return the first packet that neither a frame nor the following ones need; None if no seek follows there."""
        entries, ordinals = self._index.entries, self._index.ordinals
        count = bisect_left(self._numbers, entries.searchsorted(entries[number], side="right"))
        if count == len(self._numbers) and not self._is_complete:
            return None

        # Of the frames with the same entry point, one of the last in display order is decoded last
        end = int(ordinals[[number, *self._numbers[max(0, count - MAX_DELAY) : count]]].max()) + 1
        is_worthwhile = count == len(self._numbers) or entries[self._numbers[count]] >= end + _MIN_SEEK
        return end if is_worthwhile else None
