"""torchvision's RAFT-small (Teed and Deng, 2020) as a head: a baseline that trains and runs like the others."""

import copy
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads.base import HeadInput, register_head
from midway_hub.models.heads.flow import STRIDE, FlowSequence, FrameFeatures, RecurrentHead, RecurrentHeadConfig, Tile
from midway_hub.models.layers.flow import places, resize_flow
from midway_hub.models.layers.modes import stop_gradient
from midway_hub.models.layers.windows import pad_to
from midway_hub.models.processing import IMAGENET

LEAST_SIDE = 128  # pixels; below, the coarsest correlation map has fewer than two rows
LOOKUP_RADIUS = 192  # pixels: 3 cells of the coarsest of 4 levels


@dataclass(frozen=True)
class RaftHeadConfig(RecurrentHeadConfig):
    """torchvision's RAFT-small, which reads pixels only."""

    kind: str = "raft_small"
    updates: int = 12
    tile: tuple[int, int] = (320, 384)


@register_head("flow", "raft_small")
class RaftHead(RecurrentHead):
    """`torchvision.models.optical_flow.raft_small`; its weights have torchvision's names behind `raft.`."""

    config: RaftHeadConfig
    config_class = RaftHeadConfig

    def __init__(self, config: RaftHeadConfig, network: FeatureInfo) -> None:
        super().__init__(config, network)
        from torchvision.models.optical_flow import raft_small

        self.raft = raft_small(weights=None, progress=False)

    def max_displacement(self, short_side: int | None = None, tile: Tile = "default") -> float:
        return min(LOOKUP_RADIUS, min(self.config.tile) // 2)

    def prepare(self, frame: HeadInput) -> FrameFeatures:
        inputs = pad_to(2 * IMAGENET.undo(frame.pixels) - 1, (LEAST_SIDE, LEAST_SIDE))  # RAFT expects -1 to 1
        return FrameFeatures(
            detail=frame.pixels[..., ::4, ::4],  # only its size is used, to crop the flow
            match=self.raft.feature_encoder(inputs),
            context=self.raft.context_encoder(inputs),
        )

    def forward(
        self, source: FrameFeatures, target: FrameFeatures, *, updates: int, initial: Tensor | None = None
    ) -> FlowSequence:
        """Estimate flow; only the last estimate is brought to the frames' size."""
        # torchvision stores the volume on this module, which threads must not share.
        correlations = copy.copy(self.raft.corr_block)
        correlations.build_pyramid(source.match.float(), target.match.float())

        # The initial state and estimate
        rows, columns = (side // 2 for side in source.detail.shape[-2:])
        padded = (source.match.shape[-2], source.match.shape[-1])
        width = self.raft.update_block.hidden_state_size
        hidden = source.context[:, :width].tanh()
        context = F.relu(source.context[:, width:])
        if initial is None:
            flow = source.match.new_zeros(len(source.match), 2, *padded, dtype=torch.float32)
        else:
            flow = pad_to(resize_flow(initial.float(), (rows, columns)), padded)

        # Iterations at 1/8
        coordinates = places(source.match)
        coarse = []
        for _ in range(updates):
            flow = stop_gradient(flow)
            lookup = correlations.index_pyramid(coordinates + flow)
            hidden, change = self.raft.update_block(hidden, context, lookup.to(hidden.dtype), flow.to(hidden.dtype))
            flow = flow + change.float()
            coarse.append(flow[..., :rows, :columns])

        # As torchvision upsamples where no mask is predicted: corners lie on corners.
        fine = STRIDE * F.interpolate(flow, scale_factor=STRIDE, mode="bilinear", align_corners=True)
        fine = fine[..., : STRIDE * rows, : STRIDE * columns]
        return FlowSequence(coarse=tuple(coarse), fine=FlowSequence.of(fine).fine, hidden=hidden)
