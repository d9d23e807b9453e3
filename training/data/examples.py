"""A fixed sample of a source, read outside the data loader: for statistics and for validation."""

from collections.abc import Iterator
from typing import Any

import numpy as np
from torch import Tensor

from midway_hub.media.edits import shows_motion
from midway_hub.training.data.clip import Clip, ClipSource, SampleError, order_of
from midway_hub.training.data.flow_provider import FlowAsked
from midway_hub.training.data.needs import Needs
from midway_hub.training.data.views import apply_views, draw_views, normalise_views


class MovingPairs:
    """A `ClipSource` that leaves out the still pairs of another one."""

    def __init__(self, source: ClipSource) -> None:
        self._source = source

    def __len__(self) -> int:
        return len(self._source)

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Sample `count` clips, and return those in which something moves."""
        clips = self._source.clips(index, count, generator)
        moving = [clip for clip in clips if shows_motion(clip.first, clip.second)]
        if not moving:
            raise SampleError(clips[0].name, "nothing moves in the sampled frames")
        return moving

    def fingerprint(self) -> dict[str, Any]:
        return self._source.fingerprint()


def example_batches(
    source: ClipSource, needs: Needs, count: int, flow: FlowAsked | None = None
) -> Iterator[dict[str, Tensor]]:
    """Yield up to `count` normalised batches of one clip each, spread over a source and the same in every call.

    With `flow`, they also contain the flow of their views.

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
            draw = draw_views(needs, (height, width), generator)
            views = apply_views(clip, draw) | ({} if flow is None else flow.of_clip(clip, draw))
            yield normalise_views({name: values[None] for name, values in views.items()})
    if len(errors) == len(indices):
        raise errors[0]
