"""The global update of the affine flow head, which finds large motion on the coarse levels.

It matches every cell against the whole target frame and against a wide window. Then it extrapolates flow into regions
that cannot be matched (no texture, fog, pixels that leave the frame) by affine motion models, which every cell fits to
the cells that it attends to.
"""

from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.heads.all_pairs.state import FlowState
from midway_hub.models.heads.flow import FrameFeatures
from midway_hub.models.layers.affine_attention import MESSAGE_DIM, SIGMAS, AffineAttention
from midway_hub.models.layers.candidates import Readout, leaving, normed, soft_peak
from midway_hub.models.layers.conv import channels_last
from midway_hub.models.layers.correlation import local_correlation, unit
from midway_hub.models.layers.flow import doubled, places, warp
from midway_hub.models.layers.modes import full_precision, stop_gradient, without_gradients

SHARPNESS = 20.0  # inverse temperature of cosines in all-pairs matching
MAX_MATCHED = 4096  # cells of a level up to which all pairs are compared; the cost is quadratic
KEEP_LOGIT = 2.0  # initial preference for the current flow among the candidates


@dataclass(frozen=True)
class Matches:
    """Where each cell of the source is found in the whole target frame.

    Attributes:
        flow: (B, 2, h, w) in cells.
        cues: (B, 2, h, w): how mutual the match is, and how far it is spread over the target.
    """

    flow: Tensor
    cues: Tensor

    @classmethod
    def none(cls, like: Tensor) -> Matches:
        """Return matches without any confidence, on the grid of maps (B, C, h, w)."""
        zeros = like.new_zeros(len(like), 2, *like.shape[2:])
        return cls(flow=zeros, cues=zeros)

    def at_level(self, like: Tensor) -> Matches:
        """Return the matches on the grid of maps (B, C, h, w), which is the current one or the next finer one."""
        height, width = like.shape[-2:]
        if self.flow.shape[-2:] == (height, width):
            return self
        flow = doubled(2 * self.flow)[..., :height, :width]
        cues = doubled(self.cues)[..., :height, :width]
        return Matches(flow=flow, cues=cues)


def match_all_pairs(queries: Tensor, keys: Tensor) -> Matches:
    """Match descriptors (B, C, h, w) by a dual softmax (LoFTR), which favours cells that choose each other.

    Their products must be at most `SHARPNESS`, as the softmaxes subtract no maximum.
    """
    queries = stop_gradient(queries)
    keys = stop_gradient(keys)
    here = places(queries)
    values = torch.cat([torch.ones_like(here[:, :1]), here, here.square().sum(1, keepdim=True)], 1).flatten(2)

    # The moments of the target's coordinates under the product of both softmaxes
    with full_precision(queries.device):
        scores = (keys.flatten(2).mT @ queries.flatten(2)).exp_()
        by_key = scores.sum(2)[:, None]
        by_query = scores.sum(1, keepdim=True)
        scores = scores.square() if scores.requires_grad else scores.mul_(scores)
        moments = (values / by_key) @ scores / by_query

    mutual, there, square = moments.unflatten(2, queries.shape[2:]).split([1, 2, 1], 1)
    weight = mutual.clamp_min(1e-20)
    there = there / weight
    variance = (square / weight - there.square().sum(1, keepdim=True)).clamp_min(0)
    return Matches(flow=there - here, cues=torch.cat([4 * mutual.sqrt(), 2 / (1 + variance)], 1))


class Descriptors(nn.Module):
    """Computes unit descriptors that see more context than a level's matching features."""

    def __init__(self, hidden_dim: int, dim: int, match_dim: int) -> None:
        super().__init__()
        self.near = nn.Conv2d(hidden_dim, dim, 3, padding=1)
        self.far = nn.Conv2d(dim, dim, 3, padding=2, dilation=2)
        self.mix = nn.Conv2d(dim, dim, 3, padding=1)
        self.project = nn.Conv2d(dim, 2 * match_dim, 1)

    def forward(self, level: FrameFeatures) -> Tensor:
        """Return (B, 2 * match_dim, h, w) in fp32."""
        maps = self.near(normed(level.context)).relu_()
        maps = maps + self.far(maps).relu_()
        maps = maps + self.mix(maps).relu_()
        match = F.pad(level.match, (0, 0, 0, 0, 0, level.match.shape[1]))
        return unit(self.project(maps).float() + match)


class GlobalUpdate(nn.Module):
    """Each cell chooses among its flow and two matches, then between the result and affine fits to other cells."""

    def __init__(self, hidden_dim: int, dim: int, match_dim: int, radius: int) -> None:
        super().__init__()
        self.radius = radius
        self.read_hidden = nn.Conv2d(hidden_dim, dim, 1)
        self.read_source = nn.Conv2d(2 * match_dim, dim, 1, bias=False)
        self.read_volume = nn.Conv2d((2 * radius + 1) ** 2, dim, 1)
        self.choose_match = Choice(dim, proposals=2, cues=2)
        self.fit = AffineAttention(dim)
        self.choose_fit = Choice(dim, proposals=len(SIGMAS), cues=len(SIGMAS) * MESSAGE_DIM)

        # Start without an effect on the state, so that trained local steps keep working
        self.write = nn.Conv2d(dim, hidden_dim, 1)
        for parameter in self.write.parameters():
            nn.init.zeros_(parameter)

    def forward(self, source: Tensor, target: Tensor, matches: Matches, state: FlowState) -> FlowState:
        """Update the state, given both frames' descriptors and their all-pairs matches."""
        flow = stop_gradient(state.flow)

        # The best match in a window, or in the whole frame
        volume = local_correlation(source, warp(target, flow), self.radius, scaled=False)
        nearby = flow + soft_peak(volume, self.radius)
        features = self.read_hidden(normed(state.hidden)) + self.read_volume(2 * volume.to(state.hidden.dtype))
        features = features + self.read_source(4 * source.to(state.hidden.dtype))
        candidates = torch.stack([flow, stop_gradient(nearby), matches.flow], 1)
        matched, features = self.choose_match(source, target, candidates, matches.cues, features)

        # Affine fits to those matches
        fitted, messages = self.fit(normed(features), stop_gradient(matched))
        candidates = torch.cat([matched[:, None], fitted], 1)
        chosen, features = self.choose_fit(source, target, candidates, messages, features)
        return FlowState(
            flow=chosen,
            hidden=state.hidden + self.write(features),
            estimates=(*state.estimates, matched, fitted[:, 0], chosen),
        )


class Choice(nn.Module):
    """Averages candidate flows, weighted by learned logits and by how well they match. The first is the current one."""

    def __init__(self, dim: int, proposals: int, cues: int) -> None:
        super().__init__()
        self.read = nn.Conv2d(2 + 5 * proposals + cues, dim, 1)
        self.mix = nn.Conv2d(dim, dim, 3, padding=1)
        self.choose = Readout(dim, proposals + 3)
        with torch.no_grad():
            self.choose.bias[0] = KEEP_LOGIT

    def forward(
        self, source: Tensor, target: Tensor, candidates: Tensor, cues: Tensor, features: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Map candidates (B, K, 2, h, w), further cues (B, cues, h, w) and features to flow and new features."""
        # How well each candidate matches, and how it differs from the current flow. Outside the frame nothing matches.
        with without_gradients():
            planes = source.contiguous()
            cosines = torch.stack([(planes * warp(target, each)).sum(1) for each in candidates.unbind(1)], 1)
            cost = 4 * (1.01 - cosines).sqrt()
            outside = leaving(candidates)
            change = candidates[:, 1:] - candidates[:, :1]
            distance = torch.log1p(change.abs().sum(2))
        cues = torch.cat([cost - 2, distance, F.softsign(change).flatten(1, 2), cues, 2 * outside], 1)
        features = features + self.read(channels_last(cues).to(features.dtype))
        features = features + self.mix(features.relu()).relu_()

        logits, trust, outside_logit = self.choose(features).split([candidates.shape[1], 1, 1], 1)
        extra_cost = cost - cost[:, :1]
        logits = logits + (trust - 1) * extra_cost + 2 * outside_logit * outside
        weights = logits.softmax(1)
        return (weights[:, :, None] * candidates).sum(1), features
