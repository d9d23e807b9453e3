"""The state that passes between the steps of a coarse-to-fine flow head."""

from dataclasses import dataclass

import torch
from torch import Tensor

from midway_hub.models.heads.flow import FrameFeatures
from midway_hub.models.layers.flow import doubled, resize_flow


@dataclass(frozen=True)
class FlowState:
    """What passes from step to step.

    Attributes:
        flow: (B, 2, h, w) in cells of the current level.
        hidden: The recurrent state (B, C, h, w).
        estimates: All intermediate flows so far, for the loss.
    """

    flow: Tensor
    hidden: Tensor
    estimates: tuple[Tensor, ...] = ()

    @classmethod
    def start(cls, coarsest: FrameFeatures, initial: Tensor | None) -> FlowState:
        """Return the state before the first step: zero flow, or `initial` (B, 2, H, W) in pixels."""
        batch, _, height, width = coarsest.context.shape
        if initial is None:
            flow = coarsest.match.new_zeros(batch, 2, height, width)
        else:
            flow = resize_flow(initial.float(), (height, width))
        return cls(flow=flow, hidden=torch.zeros_like(coarsest.context))

    def at_level(self, level: FrameFeatures) -> FlowState:
        """Return the state on the grid of a level, which is the current one or the next finer one."""
        height, width = level.match.shape[-2:]
        if self.flow.shape[-2:] == (height, width):
            return self
        flow = doubled(2 * self.flow)[..., :height, :width]
        hidden = doubled(self.hidden)[..., :height, :width]
        return FlowState(flow=flow, hidden=hidden, estimates=self.estimates)
