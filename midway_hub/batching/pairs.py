"""Which frames of a clip form pairs."""

import math
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import count
from typing import Self

from midway_hub._utils.validation import check_integer
from midway_hub.batching.clips import Marked
from midway_hub.media.clip import Clip, Frame, Reading


@dataclass(frozen=True)
class Pairing:
    """A pair starts in every `stride`-th frame of a clip, and ends `offset` frames later.

    Frames that belong to no pair are not read. The default pairs consecutive frames.
    """

    stride: int = 1
    offset: int = 1

    @classmethod
    def of(cls, reading: Reading, gap: int | None) -> tuple[Self, Reading]:
        """Pair the frames that a reading selects with those `gap` frames later; by default, with each other.

        With `sample_fps`, `gap` counts the selected frames.

        Returns:
            The pairing, and the reading of the clip that it refers to.

        Raises:
            ValueError: `gap` is not a positive integer.
        """
        if gap is None:
            return cls(), reading
        check_integer("gap", gap, minimum=1)
        step = math.gcd(reading.every, gap)
        return cls(reading.every // step, gap // step), replace(reading, every=step)

    def is_source(self, position: int) -> bool:
        return position % self.stride == 0

    def is_target(self, position: int) -> bool:
        return position >= self.offset and self.is_source(position - self.offset)

    def includes(self, position: int) -> bool:
        return self.is_source(position) or self.is_target(position)

    def positions(self) -> Iterator[int]:
        """Yield the positions of the frames that `read` yields, for an endless clip."""
        return filter(self.includes, count())

    def selected(self, clip: Clip) -> Clip:
        """Return the frames in which a pair would start if the clip were endless; an iterator stays as it is."""
        return clip if clip.count is None else clip.part(slice(None, None, self.stride))

    def sources(self, clip: Clip) -> Clip:
        """Return the first frames of all pairs that end within a clip; an iterator stays as it is."""
        return clip if clip.count is None else clip.part(slice(0, max(0, clip.count - self.offset), self.stride))

    def read(self, clip: Clip) -> Iterable[Frame]:
        """Return the frames in which a pair starts or ends. Only an iterator has to decode the others too."""
        if self.stride == 1:
            return clip
        if clip.count is None:
            return (frame for position, frame in enumerate(clip) if self.includes(position))
        return clip.at(filter(self.includes, range(clip.count)))

    def pair_up[T](self, items: Iterable[Marked[T]]) -> Iterator[tuple[T | None, T]]:
        """Yield every item, one per frame of `read`, after the source of the pair that ends in it, or else None."""
        waiting: deque[T] = deque()
        positions = self.positions()
        for is_first, item in items:
            if is_first:
                waiting.clear()
                positions = self.positions()
            position = next(positions)
            yield waiting.popleft() if self.is_target(position) else None, item
            if self.is_source(position):
                waiting.append(item)


CONSECUTIVE = Pairing()
