"""Refinement of the warping dynamics' displacements to a fraction of a patch.

Votes are for whole patches, so they round a step of a few pixels to zero. But an early token still says where things
are within its patch. A linear map unpacks it into descriptors of the patch's four quarters, and these are matched in a
small window around the voted displacement.
"""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.layers.correlation import Correlations, unit
from midway_hub.models.layers.flow import constant, places
from midway_hub.models.layers.modes import stop_gradient
from midway_hub.models.processing.validation import is_recorded

MATCH = 32  # channels of a quarter's descriptor
GROUP = 16  # channels of a patch that find the other patches of its object
HIDDEN = 32
STEPS = 2
RADIUS = 2  # quarters that the window reaches to each side
MATCH_SHARPNESS = 20.0  # inverse temperature of the matches
GROUP_SHARPNESS = 8.0  # the same for the grouping
RESIDUAL_SCALE = 0.05  # patches per unit of the learned residual


class SubpatchRefinement(nn.Module):
    """Refines the displacement of every patch.

    Args:
        dim: Width of the features that it reads.
    """

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.describe = nn.Linear(dim, 4 * MATCH + GROUP, bias=False)
        self.steps = nn.ModuleList(RefinementStep() for _ in range(STEPS))

    def descriptors(self, features: Tensor, grid: tuple[int, int]) -> tuple[Tensor, Tensor]:
        """Map normalised features (B, N, C) to unit descriptors in fp32.

        Returns:
            Those of the quarters (B, C', 2h, 2w), for matching, and those of the patches (B, C'', h, w), for grouping.
        """
        quarters, group = self.describe(features).float().mT.unflatten(2, grid).split([4 * MATCH, GROUP], 1)
        return unit(F.pixel_shuffle(quarters, 2)), unit(group)

    def forward(self, queries: Tensor, keys: Tensor, group: Tensor, motion: Tensor) -> Tensor:
        """Refine the patches' motion (B, N, 4), given the `descriptors` of both frames' quarters and of the source."""
        # On a CPU, two lookups take less time than the volume of all pairs. They are slow to differentiate, and their
        # loops would fix the sizes of a recorded graph.
        on_demand = queries.is_cpu and not (queries.requires_grad or keys.requires_grad or is_recorded(queries, keys))
        correlations = Correlations(queries, keys, levels=1, radius=RADIUS, on_demand=on_demand)

        # How likely two patches are to belong to one object, (B, N, N), and how far apart they are
        similarity = GROUP_SHARPNESS * group.flatten(2).mT @ group.flatten(2)
        centres = places(group).flatten(2)
        distances = (centres[:, :, :, None] - centres[:, :, None]).square().sum(1).sqrt()

        flow, appearance = motion.float().mT.unflatten(2, group.shape[2:]).split(2, 1)
        for step in self.steps:
            ends = places(queries) + 2 * F.interpolate(stop_gradient(flow), scale_factor=2)
            flow = step(flow, stop_gradient(appearance), F.avg_pool2d(correlations(ends), 2), similarity, distances)
        return torch.cat([flow, appearance], 1).flatten(2).mT.to(motion.dtype)


class RefinementStep(nn.Module):
    """Moves each patch towards its best match in a window, and then towards the mean of its object."""

    def __init__(self) -> None:
        super().__init__()
        self.read = nn.Conv2d((2 * RADIUS + 1) ** 2 + 6, HIDDEN, 1)
        self.mix = nn.Conv2d(HIDDEN, HIDDEN, 3, padding=1)
        self.predict = nn.Conv2d(HIDDEN, 6, 1)

    def forward(
        self, flow: Tensor, appearance: Tensor, window: Tensor, similarity: Tensor, distances: Tensor
    ) -> Tensor:
        """Take one step. All tensors are in fp32.

        Args:
            flow: The displacements (B, 2, h, w) in patches.
            appearance: Their strength and spread (B, 2, h, w).
            window: Cosines (B, (2r + 1)^2, h, w) around where they lead, half a patch apart.
            similarity: Logits (B, N, N) of two patches belonging to one object.
            distances: (1, N, N) between patches, in patches.

        Returns:
            The new displacements.
        """
        span = range(-RADIUS, RADIUS + 1)
        offsets = constant([(x / 2, y / 2) for y in span for x in span], window)
        match_step = ((MATCH_SHARPNESS * window).softmax(1).movedim(1, 3) @ offsets).movedim(3, 1)
        smooth_step = F.avg_pool2d(stop_gradient(flow), 3, 1, 1, count_include_pad=False) - stop_gradient(flow)

        cues = torch.cat([3 * window, 2 * match_step, F.softsign(2 * smooth_step), appearance], 1)
        hidden = self.read(cues.to(self.read.weight.dtype)).relu()
        hidden = hidden + self.mix(hidden).relu()
        residual, gate, confidence, log_decay, smoothing = self.predict(hidden).float().split([2, 1, 1, 1, 1], 1)
        own = flow + 2 * gate.sigmoid() * match_step + RESIDUAL_SCALE * residual

        # Average over similar, confident patches nearby
        affinity = (similarity + confidence.flatten(2) - log_decay.flatten(2).mT.exp() * distances).softmax(2)
        mean = (own.flatten(2) @ affinity.mT).view_as(own)
        return own + smoothing.sigmoid() * (mean - own)
