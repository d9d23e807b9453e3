"""The experimental motion segmenter as a method of `evaluate segment-motion`."""

from collections.abc import Iterator
from typing import Literal

import numpy as np

from midway_hub._utils.files.reuse import IDENTITY
from midway_hub.models.motion_segmenter import MotionSegmenter
from midway_hub.models.storage.identity import network_identity, weights_digest
from midway_hub.tracking.moving import segmenter_masks as motion_masks
from midway_hub.tracking.moving.explained_flow import FlowBetween
from midway_hub.tracking.moving.section import patch_aligned_size
from midway_hub.training.evaluation.motion import MovingVideo


class SegmenterMasks:
    """Masks from a motion segmenter, which takes single frames as input.

    Args:
        short_side: Short side of the segmenter's input in pixels.
        merge: How its masks are merged into two segments: by the video's `motion`, or by their appearance (`looks`).
            The paper merges by appearance, which needs no flow.
    """

    def __init__(
        self,
        net: MotionSegmenter,
        *,
        name: str = "masks",
        short_side: int = motion_masks.SHORT_SIDE,
        merge: Literal["motion", "looks"] = "motion",
    ) -> None:
        if merge not in ("motion", "looks"):
            raise ValueError(f"merge must be 'motion' or 'looks' (--merge appearance), got {merge!r}")
        self.net = net
        self.name = name
        self._short_side = short_side
        self._merge = merge
        self.settings = {
            "kind": "motion segmenter",
            "sha256": weights_digest(net),
            IDENTITY: {"network": network_identity(net)},
            "short_side": short_side,
            "merge": merge,
        }

    def __call__(self, video: MovingVideo, flow: FlowBetween) -> Iterator[tuple[int, np.ndarray]]:
        indices = list(video.numbers)
        first = video.frame(indices[0])
        frame_size = (first.shape[0], first.shape[1])
        input_size = patch_aligned_size(frame_size, self._short_side, self.net.patch_size)

        # Merging by motion needs the flow of the video.
        net = self.net
        segments = None
        frames = None
        if self._merge == "motion":
            frames = [video.frame(index) for index in range(len(video))]
            frames_and_flow = motion_masks.Moves.gathered(net, frames, flow, input_size)
            segments = motion_masks.sides_of(net, frames_and_flow)

        # Predict the masks of the annotated frames, and take the union of those in the moving segment.
        predictions = [
            motion_masks.mark(net, frames[index] if frames else video.frame(index), input_size) for index in indices
        ]
        is_moving = motion_masks.moving_sides(predictions, segments)
        for index, prediction, selected in zip(indices, predictions, is_moving, strict=True):
            yield index, prediction.moving(selected, frame_size)
