"""The cosines between all cells of two frames, and what can be read from them."""

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.layers.flow import constant, places
from midway_hub.models.layers.modes import full_precision, stop_gradient

SHARPNESS = 20.0  # inverse temperature of the cosines
NEAR_RADIUS = 6  # cells, within which a nearer match is preferred
NEAR_BONUS = 2.0  # cosines, which the dual softmax of a fully ambiguous cell gains from that radius to no motion
UNIQUE_CONFIDENCE = 0.5  # of a match, from which it is not ambiguous
REPEATED_MAXIMA = (0.96, 1.0)  # soft maxima between which a cell's matches begin to count as near-perfect copies


class CostVolume:
    """Compares unit descriptors (B, C, h, w) of every source cell with those of every target cell.

    Memory is quadratic in the number of cells. Flow is in cells, x then y, and all results are in fp32.
    """

    def __init__(self, source: Tensor, target: Tensor) -> None:
        batch, _, height, width = source.shape
        self._shape = (batch, height, width)
        with full_precision(source.device):
            self._cosines = source.float().flatten(2).mT @ target.float().flatten(2)
        self._places = places(source)
        self._half_size = constant([width / 2, height / 2], self._cosines)

    def best_matches(self, *, prefer_nearest: bool = False) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """Match by a dual softmax (LoFTR), which favours cells that choose each other. It is not trained.

        Args:
            prefer_nearest: Where a cell has several near-perfect matches, as on a chessboard, choose a near one. Cells
                with one clear match, or with only poor ones, still find large motion.

        Returns:
            The flow (B, 2, h, w) to each source cell's best match, in whole cells; that match's confidence
            (B, 1, h, w) from 0 to 1; and the soft maximum (B, 1, h, w) of each source cell's cosines, and of each
            target cell's.
        """
        batch, height, width = self._shape
        scores = (SHARPNESS * stop_gradient(self._cosines)).exp_()  # cosines are bounded, so no maximum is subtracted
        by_source = scores.sum(2)
        by_target = scores.sum(1)
        scores = scores.square() if scores.requires_grad else scores.mul_(scores)
        scores = scores.div_(by_target[:, None]).unflatten(2, (height, width))

        # The best row, then its best column: on a CPU, `amax` is many times faster than `argmax`
        y = scores.amax(3).argmax(2)
        best, x = scores.gather(2, y[..., None, None].expand(-1, -1, 1, width))[:, :, 0].max(2)

        flow = torch.stack([x, y], 1).unflatten(2, (height, width)) - self._places
        maps = [(best / by_source).sqrt(), by_source.log() / SHARPNESS, by_target.log() / SHARPNESS]
        confidence, source_maximum, target_maximum = (each.view(batch, 1, height, width) for each in maps)
        if prefer_nearest:
            low, high = REPEATED_MAXIMA
            repetition = ((source_maximum - low) / (high - low)).clamp(0, 1)
            ambiguity = repetition * (1 - confidence / UNIQUE_CONFIDENCE).clamp(min=0)
            flow = self._nearer_matches(scores.flatten(2), best, flow, ambiguity)
        return flow, confidence, source_maximum, target_maximum

    def _nearer_matches(self, scores: Tensor, best: Tensor, flow: Tensor, ambiguity: Tensor) -> Tensor:
        """Replace matches by near ones that win with a bonus.

        Args:
            scores: (B, N, N), of all pairs of cells.
            best: (B, N), the largest of each source cell.
            flow: (B, 2, h, w), which leads to these.
            ambiguity: (B, 1, h, w) from 0 to 1, which scales the bonus.
        """
        _, height, width = self._shape
        span = range(1 - NEAR_RADIUS, NEAR_RADIUS)
        offsets = constant([*span], scores)
        bonus = constant(
            [SHARPNESS * NEAR_BONUS * max(0, 1 - (x * x + y * y) ** 0.5 / NEAR_RADIUS) for y in span for x in span],
            scores,
        )

        # A window around each cell. Beyond the frame it repeats the border, with a smaller bonus.
        x, y = (self._places[0].flatten(1)[..., None] + offsets).unbind(0)
        window = (width * y.clamp(0, height - 1)[:, :, None] + x.clamp(0, width - 1)[:, None]).flatten(1)
        window = window.long().expand(scores.shape[0], -1, -1)
        score, choice = (scores.detach().gather(2, window).log() + ambiguity.flatten(1)[..., None] * bonus).max(2)

        cell = window.gather(2, choice[..., None]).view_as(ambiguity)
        near = torch.cat([cell % width, cell // width], 1) - self._places
        return torch.where((score > best.log()).view_as(ambiguity), near, flow)

    def at(self, candidates: Tensor) -> Tensor:
        """Return the cosines (B, K, h, w) that candidate flows (B, K, 2, h, w) lead to; 0 outside the frame."""
        return self._sample(self._grid(candidates))

    def around(self, flow: Tensor, radius: int) -> tuple[Tensor, Tensor]:
        """Look up a window around where flow (B, 2, h, w) leads.

        Returns:
            Its cosines (B, (2r + 1)^2, h, w), and the step (B, 2, h, w) to their soft argmax.
        """
        span = range(-radius, radius + 1)
        offsets = constant([(x, y) for y in span for x in span], self._cosines)
        window = self._sample(self._grid(flow[:, None]) + offsets / self._half_size)
        with full_precision(flow.device):
            step = (SHARPNESS * window.permute(0, 2, 3, 1)).softmax(3) @ offsets
        return window, step.permute(0, 3, 1, 2).contiguous()

    def _grid(self, candidates: Tensor) -> Tensor:
        return (candidates + (self._places + 0.5)).permute(0, 3, 4, 1, 2) / self._half_size - 1

    def _sample(self, grid: Tensor) -> Tensor:
        """Interpolate each source cell's map of cosines at its own points (B, h, w, K, 2), from -1 to 1."""
        batch, height, width = self._shape
        maps = self._cosines.view(-1, 1, height, width)
        cosines = F.grid_sample(maps, grid.reshape(len(maps), 1, -1, 2), align_corners=False)
        return cosines.view(batch, height, width, -1).permute(0, 3, 1, 2)
