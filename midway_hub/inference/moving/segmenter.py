"""Masks of the moving objects in a clip, from a motion segmenter."""

from collections.abc import Iterator, Mapping
from functools import partial

import numpy as np
from PIL import Image

from midway_hub._utils.progress import Progress
from midway_hub.batching import Batcher
from midway_hub.inference.core.models import Estimator
from midway_hub.inference.core.sizes import of_one_clip, short_side
from midway_hub.inference.flow.function import estimate_flow
from midway_hub.inference.moving.options import MotionSegmentation, MovingOptions
from midway_hub.media.clip import Clip, Frame, size_of
from midway_hub.models.motion_segmenter import MotionSegmenter
from midway_hub.tracking.moving import segmenter_masks as motion_masks
from midway_hub.tracking.moving.section import patch_aligned_size

SEGMENTER_FLOW_SIDE = 160  # short side in pixels at which the flow for a segmenter is estimated


class SegmenterClip(MotionSegmentation):
    """A segmenter's masks of a clip. Which masks move is decided over all frames, so it reads them all."""

    def __init__(
        self, net: MotionSegmenter, estimator: Estimator, clip: Clip, options: MovingOptions, progress: Progress
    ) -> None:
        self._read_frames = partial(Batcher.for_frames(clip, net.device).decode_ahead, clip)
        side = short_side(options.size, default=motion_masks.SHORT_SIDE) or min(clip.size)
        size = patch_aligned_size(clip.size, side, net.patch_size)

        # Estimate the flow of a few frames
        flow = _SampledFlow(estimator, clip, size)
        moves = motion_masks.Moves.gathered(net, flow.frames, flow, size, progress=partial(progress, "flow"))

        # Segment all frames, and merge their masks into what moves and what does not
        self._masks: list[motion_masks.Marked] = []
        for frame in self._read_frames():
            self._masks.append(motion_masks.mark(net, frame.array, size))
            progress("masks", len(self._masks), len(clip.numbers))
        self._moving = motion_masks.moving_sides(self._masks, motion_masks.sides_of(net, moves))

        shares = motion_masks.explained_shares(net, moves)
        self._explained = {
            clip.numbers[position]: {name: float(values[row]) for name, values in shares.items()}
            for row, position in enumerate(motion_masks.chosen_frames(len(self._masks)))
        }

    def probabilities(self) -> Iterator[tuple[Frame, np.ndarray]]:
        for frame, masks, moving in zip(self._read_frames(), self._masks, self._moving, strict=True):
            yield frame, masks.moving(moving, size_of(frame.pixels)).astype(np.float32)

    def explained(self, number: int) -> Mapping[str, float] | None:
        return self._explained.get(number)


class _SampledFlow:
    """A `FlowBetween` the `chosen_frames` of a clip and those at the `GAPS` from them.

    Attributes:
        frames: Resized to `SEGMENTER_FLOW_SIDE` and the aspect ratio of `size`; those that are not needed are empty.
    """

    def __init__(self, estimator: Estimator, clip: Clip, size: tuple[int, int]) -> None:
        self._estimator = estimator
        gaps = (0, *motion_masks.GAPS)
        needed = {position + gap for position in motion_masks.chosen_frames(len(clip.numbers)) for gap in gaps}
        small = (round(size[1] * SEGMENTER_FLOW_SIDE / min(size)), round(size[0] * SEGMENTER_FLOW_SIDE / min(size)))
        self.frames = [
            _resized(frame.array, small) if position in needed else np.empty(0)
            for position, frame in enumerate(of_one_clip(clip))
        ]

    def __call__(self, source: int, target: int) -> np.ndarray:
        (estimate,) = estimate_flow(self._estimator, [self.frames[source], self.frames[target]])
        return np.moveaxis(estimate.flow, -1, 0)


def _resized(frame: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    """Resize a frame (H, W, 3), uint8 or float32 in [0, 1], to a width and height."""
    if frame.dtype == np.uint8:
        return np.asarray(Image.fromarray(frame).resize(size, Image.Resampling.BICUBIC))
    channels = [Image.fromarray(frame[..., channel]).resize(size, Image.Resampling.BICUBIC) for channel in range(3)]
    return np.stack([np.asarray(channel) for channel in channels], axis=-1).clip(0, 1)
