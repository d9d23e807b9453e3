"""The first half of the all-pairs head: flow on cells of 8 pixels, from matches against the whole other frame.

Every cell starts from its own best match, so a subject of a few cells keeps its motion. Coarse-to-fine methods start
from much larger cells, and lose it there for good. Iterations then repair the wrong matches: each cell selects among
hypotheses by how well they match, and searches around the result.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import cycle

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.heads.all_pairs.blocks import Block, CueReader, Stem, WideBlock
from midway_hub.models.heads.all_pairs.cost_volume import CostVolume
from midway_hub.models.layers.affine_attention import MESSAGE_DIM, SIGMAS, AffineAttention
from midway_hub.models.layers.candidates import Readout, leaving, normed
from midway_hub.models.layers.conv import channels_last
from midway_hub.models.layers.correlation import unit
from midway_hub.models.layers.flow import constant, halved, splat, warp
from midway_hub.models.layers.modes import stop_gradient, without_gradients
from midway_hub.models.layers.neighbours import ADJACENT, shifted, stacked

STEM_DIM = 24
NEIGHBOURS = ((0, 0), *ADJACENT, (-2, -2), (-2, 2), (2, -2), (2, 2))  # whose flow a cell tries
KEY_STRIDE = 2  # cells between the keys of the affine fits
SURFACE_DIM = 3  # learned numbers that the cells of one surface share
CUE_PRIORS = (-1, 0, 0, 1, -1)  # initial weights of a hypothesis's cost, distance, leaving, certainty, other surface
RADIUS = 2  # cells that the search reaches to each side
SEARCH_CUES = 16
LARGEST_GATE = 1.5  # a proposed step is scaled by 0 to this
RESIDUAL_SCALE = 0.05  # cells per unit of the learned residual


class MatchEncoder(nn.Module):
    """Computes one frame's descriptors and context."""

    def __init__(self, dim: int, match_dim: int, context_dim: int) -> None:
        super().__init__()
        self.stem = nn.Sequential(Stem(STEM_DIM), Block(STEM_DIM), nn.ReLU(), nn.Conv2d(STEM_DIM, dim, 4, 2, 1))
        self.colour = nn.Conv2d(3, dim, 2, 2)  # which the stem ignores
        self.body = nn.Sequential(Block(dim), WideBlock(dim, dim))
        self.match = nn.Conv2d(dim, match_dim, 1)
        self.context = nn.Conv2d(dim, context_dim, 1)

    def forward(self, half: Tensor) -> tuple[Tensor, Tensor]:
        """Map a halved frame (B, 3, 4h, 4w) to unit descriptors in fp32 and context, each (B, C, h, w)."""
        maps = normed(self.body(self.stem(half) + self.colour(channels_last(halved(half)))))
        return unit(self.match(maps).float()), self.context(maps)


@dataclass(frozen=True)
class Evidence:
    """What all iterations know about a pair.

    Attributes:
        volume: The cosines of all pairs of cells.
        best: The flow (B, 2, h, w) to each cell's best match.
        confidence: Of that match, (B, 1, h, w).
        source_maximum: The soft maximum (B, 1, h, w) of each source cell's cosines.
        target_maximum: That of each target cell's. Where a cell's match is far below it, another cell fits better.
    """

    volume: CostVolume
    best: Tensor
    confidence: Tensor
    source_maximum: Tensor
    target_maximum: Tensor

    @classmethod
    def of(cls, source: Tensor, target: Tensor, *, prefer_nearest: bool = False) -> Evidence:
        """Compare both frames' descriptors (B, C, h, w); `prefer_nearest` is as for `CostVolume.best_matches`."""
        volume = CostVolume(source, target)
        return cls(volume, *volume.best_matches(prefer_nearest=prefer_nearest))


class MatchingNetwork(nn.Module):
    """Iterations of `Selection` and `Search`, each with its own weights."""

    def __init__(self, dim: int, iterations: int) -> None:
        super().__init__()
        self.first_search = Search(dim, wide=False)
        self.selections = nn.ModuleList(Selection(dim) for _ in range(iterations))
        self.searches = nn.ModuleList(Search(dim, wide=True) for _ in range(iterations))

    def forward(
        self, evidence: Evidence, context: Tensor, flow: Tensor, proposals: Sequence[Tensor], repeats: int
    ) -> tuple[list[Tensor], Tensor]:
        """Estimate flow.

        Args:
            evidence: Of the pair.
            context: Of the source frame, (B, C, h, w).
            flow: (B, 2, h, w) in cells, to start from.
            proposals: Further flows to try. The iterations take turns, with one each.
            repeats: How often the last iteration is repeated.

        Returns:
            The first flow (B, 2, h, w) in cells and two for each iteration; and the last hidden state (B, C, h, w).
        """
        iterations = list(zip(self.selections, self.searches, cycle(proposals)))
        flow, hidden = self.first_search(evidence, flow, context)

        estimates = [flow]
        for select, search, proposal in iterations + repeats * iterations[-1:]:
            selected, hidden = select(evidence, stop_gradient(flow), proposal, normed(hidden) + context)
            flow, hidden = search(evidence, selected, hidden)
            estimates += [selected, flow]
        return estimates, hidden


class Selection(nn.Module):
    """Each cell chooses softly among its own flow, its neighbours', a proposal, and affine fits to other cells."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        count = len(NEIGHBOURS) + 1 + len(SIGMAS)
        self.fit = AffineAttention(dim, stride=KEY_STRIDE)
        self.describe = Readout(dim, 1 + SURFACE_DIM)
        self.read = CueReader(len(CUE_PRIORS) * count + len(SIGMAS) * MESSAGE_DIM, dim)
        self.mix = Block(dim)
        self.choose = Readout(dim, count + len(CUE_PRIORS))

    def forward(self, evidence: Evidence, flow: Tensor, proposal: Tensor, hidden: Tensor) -> tuple[Tensor, Tensor]:
        """Map flow and a proposal (B, 2, h, w) in cells, and the state (B, C, h, w), to a new flow and state."""
        features = normed(hidden)
        fits, messages = self.fit(features, flow)
        candidates = torch.cat([stacked(flow, NEIGHBOURS), proposal[:, None], fits], 1)

        # How well each candidate matches. Its distance saturates, so that small training frames prepare for large ones.
        with without_gradients():
            cost = 4 * (1.01 - evidence.volume.at(candidates).contiguous()).sqrt()
            distance = 3 * F.softsign((candidates - flow[:, None]).abs().sum(2) / 2)
            outside = leaving(candidates)

        # How certain each neighbour is, and whether it is on another surface
        certainty, surface = stacked(self.describe(features), NEIGHBOURS).split([1, SURFACE_DIM], 2)
        of_neighbours = torch.stack([certainty[:, :, 0], (surface - surface[:, :1]).abs().sum(2)], 1)
        of_neighbours = F.pad(of_neighbours, (0, 0, 0, 0, 0, candidates.shape[1] - len(NEIGHBOURS)))

        cues = torch.cat([torch.stack([cost - cost[:, :1], distance, outside], 1), of_neighbours], 1)
        hidden = self.mix(hidden + self.read(torch.cat([cues.flatten(1, 2), messages], 1)))

        # Average the candidates, weighted by learned logits and by the cues
        logits, trust = self.choose(normed(hidden)).split([candidates.shape[1], len(CUE_PRIORS)], 1)
        trust = trust + constant(CUE_PRIORS, trust).view(-1, 1, 1)
        weights = (logits + (cues * trust[:, :, None]).sum(1)).softmax(1)
        return (weights[:, :, None] * candidates).sum(1), hidden


class Search(nn.Module):
    """Corrects flow by gated steps to the best match in a window and to the neighbours' mean, and by a residual."""

    def __init__(self, dim: int, *, wide: bool) -> None:
        super().__init__()
        self.read_window = CueReader((2 * RADIUS + 1) ** 2, dim)
        self.read = CueReader(SEARCH_CUES, dim)
        self.mix = nn.Sequential(WideBlock(dim, dim), Block(dim)) if wide else Block(dim)
        self.change = Readout(dim, 4)

    def forward(self, evidence: Evidence, flow: Tensor, hidden: Tensor) -> tuple[Tensor, Tensor]:
        """Map flow (B, 2, h, w) in cells and the state (B, C, h, w) to new ones."""
        fixed = stop_gradient(flow)
        window, match_step = evidence.volume.around(fixed, RADIUS)
        left, right, up, down = shifted(fixed, ADJACENT)
        smooth_step = (left + right + up + down) / 4 - fixed

        # Signs of a wrong or an occluded match: other cells land at the same place, or match better
        cosine = stop_gradient(window[:, window.shape[1] // 2, None])
        landing = warp(splat(torch.ones_like(cosine), fixed), fixed)
        cues = [
            2 * F.softsign(2 * torch.cat([match_step, smooth_step, right - left, down - up, landing - 1], 1)),
            5 * (evidence.source_maximum - cosine),
            5 * (warp(evidence.target_maximum, fixed, outside="border") - cosine),
            3 * evidence.confidence,
            F.softsign(evidence.best - fixed),
            2 * F.softsign(fixed.abs().sum(1, keepdim=True) / 2),
            2 * leaving(fixed[:, None]),
        ]
        hidden = self.mix(hidden + self.read_window(2 * window) + self.read(torch.cat(cues, 1)))

        residual, gates = self.change(normed(hidden)).split(2, 1)
        match_gate, smooth_gate = (LARGEST_GATE * (gates / 2 - 1).sigmoid()).split(1, 1)
        return flow + RESIDUAL_SCALE * residual + match_gate * match_step + smooth_gate * smooth_step, hidden
