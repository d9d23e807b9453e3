"""The second half of the all-pairs head: sharp and precise flow on cells of 4 pixels.

The same weights serve every level of an image pyramid, from the one that was matched down to the frame's size.
"""

from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub._utils.records import TensorRecord
from midway_hub.models.heads.all_pairs.blocks import CueReader, LightBlock, Stem, WideBlock, doubled_to
from midway_hub.models.heads.all_pairs.state import FlowState
from midway_hub.models.heads.all_pairs.variational import brightness_moments, solve_flow
from midway_hub.models.layers.candidates import NEIGHBOURS, Readout, matching_cost, normed, soft_peak
from midway_hub.models.layers.correlation import local_correlation, unit
from midway_hub.models.layers.flow import doubled, upsample_convex, warp
from midway_hub.models.layers.modes import stop_gradient, without_gradients
from midway_hub.models.layers.neighbours import ADJACENT, box_mean, shifted, stacked

CELL = 4  # pixels
MATCH_DIM = 16
RADIUS = 1  # cells that the search reaches to each side
STEP_CUES = 12
RIDGE = 2e-4  # of the Lucas-Kanade step
NOISE = 3e-4  # variance of a residual that counts as none, in squared normalised intensities
LARGEST_GATE = 1.5  # a proposed step is scaled by 0 to this
RESIDUAL_SCALE = 0.02  # cells per unit of the learned residual
LARGEST_LOG_WEIGHT = 6.0  # of the terms of the energy
PRIOR_WEIGHT = 0.3  # initial weight of the proposal, relative to an edge's


@dataclass(frozen=True)
class LevelFeatures(TensorRecord):
    """One frame at one level of the pyramid, which has h x w cells.

    Attributes:
        grey: Intensities (B, 1, 2h, 2w) of the halved image, in fp32.
        match: Unit descriptors (B, C, h, w) in fp32.
        context: (B, C, h, w).
    """

    grey: Tensor
    match: Tensor
    context: Tensor


class RefinementNetwork(nn.Module):
    """Doubles the resolution of flow, level by level."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.stem = nn.Sequential(Stem(dim), LightBlock(dim))
        self.match = nn.Conv2d(dim, MATCH_DIM, 1, bias=False)
        self.context = nn.Conv2d(dim, dim, 1)
        self.carry = nn.Conv2d(dim, dim, 1)
        self.propagate = Propagation(dim)
        self.read_window = CueReader((2 * RADIUS + 1) ** 2 + 2, dim)
        self.level_step = VariationalStep(dim, cell=CELL // 2, searches=True)
        self.last_step = VariationalStep(dim, cell=CELL, searches=False)
        self.weights = Readout(dim, 9 * 4)
        self.scale = Readout(dim, 1)

    def extract_features(self, half: Tensor) -> LevelFeatures:
        """Compute a level's features from its halved image (B, 3, 2h, 2w)."""
        maps = self.stem(half)
        return LevelFeatures(grey=grey(half), match=unit(self.match(maps).float()), context=self.context(maps))

    def forward(self, source: LevelFeatures, target: LevelFeatures, state: FlowState, best: Tensor) -> FlowState:
        """Take a state of the next coarser grid to this level.

        Args:
            source: The source frame's features.
            target: The target frame's.
            state: On the coarser grid.
            best: The flow (B, 2, h, w) of the all-pairs matches in this level's cells. It remains a hypothesis, so that
                a thin part which the coarser grids gave up can still win.
        """
        flow = doubled_to(2 * stop_gradient(state.flow), source.match)
        hidden = source.context + doubled_to(self.carry(normed(state.hidden)), source.match)
        chosen, hidden = self.propagate(source.match, target.match, flow, best, hidden)

        # The best match in a window needs a loss of its own: else its gate closes before the features can match
        fixed = stop_gradient(chosen)
        window = local_correlation(source.match, warp(target.match, fixed), RADIUS, scaled=False)
        match_step = soft_peak(window, RADIUS)
        hidden = hidden + self.read_window(2 * torch.cat([window, match_step], 1))

        flow, hidden = self.level_step(source.grey, target.grey, chosen, hidden, match_step)
        return FlowState(flow=flow, hidden=hidden, estimates=(*state.estimates, chosen, fixed + match_step, flow))

    def finish(self, source: Tensor, target: Tensor, state: FlowState) -> tuple[FlowState, Tensor]:
        """Take a last step on both frames' intensities (B, 1, 4h, 4w).

        Returns:
            The new state, and its flow in cells of 2 pixels with its raw scale: (B, 3, 2h, 2w).
        """
        flow, hidden = self.last_step(source, target, state.flow, state.hidden)
        upsampled = torch.cat([upsample_convex(flow, self.weights(hidden), 2), doubled(self.scale(hidden))], 1)
        return FlowState(flow=flow, hidden=hidden, estimates=(*state.estimates, flow)), upsampled


def grey(image: Tensor) -> Tensor:
    """Return the intensities (B, 1, H, W) of an image in fp32."""
    return image.float().mean(1, keepdim=True)


class Propagation(nn.Module):
    """Each cell chooses softly among its own flow, its neighbours' and its all-pairs match, by how well these match."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        count = len(NEIGHBOURS) + 1
        self.describe = Readout(dim, 2)  # how sure a cell is, and a number that cells of one surface share
        self.read = CueReader(3 * count, dim)
        self.mix = LightBlock(dim)
        self.choose = Readout(dim, count + 3)

    def forward(
        self, source: Tensor, target: Tensor, flow: Tensor, best: Tensor, hidden: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Map both frames' descriptors, two flows (B, 2, h, w) in cells and the state to a new flow and state."""
        candidates = torch.stack([*shifted(flow, NEIGHBOURS), best], 1)
        with without_gradients():
            cost = 4 * matching_cost(source, target, candidates)
            cost = cost - cost[:, :1]
            distance = F.softsign((candidates - flow[:, None]).abs_().sum(2))
        certainty, surface = stacked(self.describe(hidden), (*NEIGHBOURS, (0, 0))).unbind(2)
        other_surface = (surface - surface[:, :1]).abs()
        hidden = self.mix(hidden + self.read(torch.cat([cost, 2 * distance, other_surface], 1)))

        logits, *trusts = self.choose(hidden).split([candidates.shape[1], 1, 1, 1], 1)
        logits = logits + certainty
        for cue, trust in zip((cost, distance, other_surface), trusts, strict=True):
            logits = torch.addcmul(logits, cue, trust - 1)
        return (logits.softmax(1)[:, :, None] * candidates).sum(1), hidden


class VariationalStep(nn.Module):
    """Proposes a change of flow, predicts the weights of an energy around it, and minimises that; see `solve_flow`.

    Args:
        dim: Width of the state.
        cell: Pixels of the intensities per cell.
        searches: Whether it also receives the step to a window's best match; it then sees more context too.
    """

    def __init__(self, dim: int, *, cell: int, searches: bool) -> None:
        super().__init__()
        self.cell = cell
        self.read = CueReader(STEP_CUES, dim)
        self.mix = nn.Sequential(WideBlock(dim, 3 * dim // 2), LightBlock(dim)) if searches else LightBlock(dim)
        self.predict = Readout(dim, 2 + (1 + searches) + 4)  # a residual, a gate per step, and the weights
        with torch.no_grad():
            self.predict.weight.mul_(0.3)

    def forward(
        self, source: Tensor, target: Tensor, flow: Tensor, hidden: Tensor, *steps: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Map both frames' intensities, flow (B, 2, h, w) in cells, the state and steps to a new flow and state."""
        fixed = stop_gradient(flow)
        with without_gradients():
            moments, gradient_step, cues = self._linearise(source, target, fixed)
        hidden = self.mix(hidden + self.read(cues))
        residual, gates, log_weights = self.predict(normed(hidden)).split([2, 1 + len(steps), 4], 1)

        proposal = flow - fixed + RESIDUAL_SCALE * residual
        gates = LARGEST_GATE * (gates - 1.5).sigmoid()
        for gate, step in zip(gates.split(1, 1), (gradient_step, *steps), strict=True):
            proposal = torch.addcmul(proposal, gate, step)

        data, prior, edges = (LARGEST_LOG_WEIGHT * (log_weights / 4).tanh()).exp().split([1, 1, 2], 1)
        return solve_flow(fixed, data * moments, proposal, PRIOR_WEIGHT * prior, edges), hidden

    def _linearise(self, source: Tensor, target: Tensor, flow: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return the data term's moments and a Lucas-Kanade step, both for flow in cells, and cues for the network."""
        moments, brightness = brightness_moments(source, target, flow, self.cell)
        tensor, gradient, error = moments.split([3, 2, 1], 1)
        error = error.clamp_min(0)

        # The Lucas-Kanade step of 3x3 cells, in pixels
        xx, xy, yy, xe, ye, wide_error = box_mean(moments).split(1, 1)
        xx = xx + RIDGE
        yy = yy + RIDGE
        step = torch.cat([xy * ye - yy * xe, xy * xe - xx * ye], 1) / (xx * yy - xy * xy).clamp_min(RIDGE**2)

        left, right, up, down = shifted(flow, ADJACENT)
        differences = 2 * self.cell * torch.cat([left + right + up + down - 4 * flow, right - flow, down - flow], 1)
        energies = torch.cat([error, wide_error, tensor[:, :1] + tensor[:, 2:]], 1).clamp_min(0)
        cues = [
            2 * F.softsign(torch.cat([3 * step, differences, 8 * brightness], 1)),
            (energies + 1e-4).log() / 2 + 2.5,
        ]

        # Dividing by the residual makes the data term robust: where the flow is far off, its linearisation is no use
        robust = torch.cat([tensor, gradient / self.cell], 1) / (error + wide_error + NOISE)
        return robust, step.clamp(-1, 1) / self.cell, torch.cat(cues, 1)
