"""A fixed sample of a source, read outside the data loader: for statistics and for validation."""

from collections.abc import Iterator
from typing import Any

import numpy as np
from torch import Tensor

from midway_hub.training.data.clip import Clip, ClipSource, SampleError, order_of
from midway_hub.training.data.needs import Needs
from midway_hub.training.data.views import apply_views, draw_views, normalise_views

MIN_CHANGE = 8  # grey levels by which a pixel has to change to count as moving; more than noise does
MIN_MOVING_SHARE = 0.002  # of the pixels, in a pair that is not still: 0.4 of a patch, in a grid of 14×14


class MovingPairs:
    """A `ClipSource` that leaves out the still pairs of another one."""

    def __init__(self, source: ClipSource) -> None:
        self._source = source

    def __len__(self) -> int:
        return len(self._source)

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Sample `count` clips, and return those in which something moves."""
        clips = self._source.clips(index, count, generator)
        moving = [clip for clip in clips if _moves(clip)]
        if not moving:
            raise SampleError(clips[0].name, "nothing moves in the sampled frames")
        return moving

    def fingerprint(self) -> dict[str, Any]:
        return self._source.fingerprint()


def _moves(clip: Clip) -> bool:
    change = np.abs(clip.first.astype(np.int16) - clip.second).max(axis=-1)
    return bool((change >= MIN_CHANGE).mean() >= MIN_MOVING_SHARE)


def example_batches(source: ClipSource, needs: Needs, count: int) -> Iterator[dict[str, Tensor]]:
    """Yield up to `count` normalised batches of one clip each, spread over a source and the same in every call.

    Raises:
        SampleError: None of the sampled items can provide a clip.
    """
    generator = np.random.default_rng(0)
    indices = order_of(source, generator)[:count].tolist()
    errors = []
    for index in indices:
        try:
            clips = source.clips(index, count // len(indices), generator)
        except SampleError as error:
            errors.append(error)
            continue
        for clip in clips:
            height, width = clip.first.shape[:2]
            views = apply_views(clip, draw_views(needs, (height, width), generator))
            yield normalise_views({name: values[None] for name, values in views.items()})
    if len(errors) == len(indices):
        raise errors[0]
