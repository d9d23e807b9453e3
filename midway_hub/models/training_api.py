"""Single passes through a network's heads, for training and export: no padding, windows or polishing."""

from collections.abc import Mapping

import torch
from torch import Tensor

from midway_hub.models.base import MidwayBase
from midway_hub.models.flow_inference import check_options, estimate_pair, prepare_frame, shares_frames
from midway_hub.models.frames import EncodedFrame
from midway_hub.models.heads.flow import FlowSequence
from midway_hub.models.segmentation_inference import head_features, head_logits
from midway_hub.outputs import Motion


class TrainingInterface(MidwayBase):
    """The heads' raw outputs on whole frames, whose sides are multiples of the patch size and the head's stride."""

    def flow_sequence(
        self,
        source: Tensor,
        target: Tensor,
        *,
        updates: int | None = None,
        initial: Tensor | None = None,
        both: bool = False,
        octaves: int = 0,
    ) -> tuple[FlowSequence, Motion | None, Mapping[int, Tensor]]:
        """Run the flow head once, and return all of its estimates.

        Args:
            source: (B, 3, H, W), normalised.
            target: (B, 3, H, W), normalised.
            updates: Iterations of a recurrent head; default: its configuration's.
            initial: Flow (B, 2, H, W) in pixels that a recurrent head starts from.
            both: Append the reversed pairs to the batch, so that all results have batch size 2·B.
            octaves: Number of times that the frames are halved before matching; height and width must be multiples of 8
                · 2^octaves.

        Returns:
            The flow estimates; the motion, or None if the head does not use it; and the target frame's tokens.

        Raises:
            MissingHeadError: The network has no flow head.
            ValueError: The head does not support an option, or the frames' size.
        """
        self.require_flow_head()
        check_options(self.flow_head, updates=updates, initial=initial)
        if both:
            frames = EncodedFrame(self, torch.cat([source, target]))
            first = prepare_frame(frames, "student", octaves)
            second = first if shares_frames(self) else prepare_frame(frames, "teacher", octaves)
            second = second.rolled(len(source))
        else:
            first = prepare_frame(EncodedFrame(self, source), "student", octaves)
            second = prepare_frame(EncodedFrame(self, target), "teacher", octaves)
        sequence, motion = estimate_pair(self, first, second, updates=updates, initial=initial)
        return sequence, motion, second.inputs.tokens

    def predict_flow(self, source: Tensor, target: Tensor) -> Tensor:
        """Run the flow head once, and return its last estimate.

        Args:
            source: (B, 3, H, W), normalised.
            target: (B, 3, H, W), normalised.

        Returns:
            (B, 3, H, W): flow in pixels, x then y, and the raw scale s of the Laplacian (CroCo v2).

        Raises:
            MissingHeadError: The network has no flow head.
        """
        return self.flow_sequence(source, target)[0].fine[-1]

    def predict_classes(self, images: Tensor) -> Tensor:
        """Run the segmentation head once.

        Args:
            images: (B, 3, H, W), normalised.

        Returns:
            Logits (B, K, h', w') at the head's resolution.

        Raises:
            MissingHeadError: The network has no segmentation head.
            ValueError: The images are invalid.
        """
        self.require_segmentation_head()
        return head_logits(self._frame(images, "images"))

    def segmentation_features(self, images: Tensor) -> tuple[Tensor, ...]:
        """Compute the segmentation head's input: the teacher's encoder blocks, or its backward features.

        Args:
            images: (B, 3, H, W), normalised.

        Returns:
            One map (B, D, h, w) per layer of the head's configuration.

        Raises:
            MissingHeadError: The network has no segmentation head.
            ValueError: The images are invalid.
        """
        self.require_segmentation_head()
        return head_features(self._frame(images, "images"))
