"""A fixed sample of a source, read outside the data loader: for statistics and for validation."""

from collections.abc import Iterator

import numpy as np
from torch import Tensor

from midway_hub.training.data.clip import ClipSource, SampleError, order_of
from midway_hub.training.data.needs import Needs
from midway_hub.training.data.views import apply_views, draw_views, normalise_views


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
