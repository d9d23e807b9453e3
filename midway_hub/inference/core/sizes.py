"""Sizes: the option `size`, which means the same in every task, and the check that frames have one size."""

from collections.abc import Iterable, Iterator, Sequence
from numbers import Integral
from typing import Literal, TypeGuard

from midway_hub.media.clip import Frame, size_of
from midway_hub.registry import DEFAULT_SIDE
from midway_hub.tracking.points.options import MAX_SIZE

Size = int | Literal["original"] | None
"""The short side in pixels; `"original"`: no resizing; None: the task's default."""
FeatureSize = Size | tuple[int, int]
"""For features and latents, also the height and width of a centre crop."""


def short_side(size: object, default: int | None = DEFAULT_SIDE) -> int | None:
    """Return a `Size` in pixels, or None for the original size; a ValueError refuses other values."""
    if size is None:
        return default
    if isinstance(size, str) and size == "original":
        return None
    if not _is_side(size):
        raise ValueError(f"size must be the short side in pixels, from 1 to {MAX_SIZE}, or 'original'; got {size!r}")
    return int(size)


def feature_size(size: object, default: int | None = DEFAULT_SIDE) -> int | tuple[int, int] | None:
    """Do as `short_side` for a `FeatureSize`."""
    if not isinstance(size, tuple | list):
        return short_side(size, default)
    if len(size) != 2 or not all(map(_is_side, size)):
        raise ValueError(f"size must be a short side or (height, width) in pixels, from 1 to {MAX_SIZE}; got {size!r}")
    return int(size[0]), int(size[1])


def _is_side(size: object) -> TypeGuard[int]:
    return isinstance(size, Integral) and not isinstance(size, bool) and 1 <= int(size) <= MAX_SIZE


def check_size(number: int, size: Sequence[int], first: Sequence[int]) -> None:
    """Raise a ValueError unless frame `number` has the (height, width) of the first frame."""
    if tuple(size) != tuple(first):
        now, before = (f"{height}×{width}" for height, width in (size, first))
        raise ValueError(
            f"the frames must be of one size (height×width): frame {number} is {now}, the first {before}; resize them"
        )


def of_one_clip(frames: Iterable[Frame]) -> Iterator[Frame]:
    """Pass on the frames of a clip, checking that their size stays the same."""
    first: Sequence[int] = ()
    for frame in frames:
        size = size_of(frame.pixels)
        first = first or size
        check_size(frame.origin.frame, size, first)
        yield frame
