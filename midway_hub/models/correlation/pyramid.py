"""Fast optical flow: one small network, applied coarse to fine to an image pyramid.

Every level has cells of 4 pixels and the same weights (as in IRR, Hur and Roth 2019), so that training on small frames
serves any size. A step does what classical estimators do, and learns only how far to trust each part: cells try their
neighbours' flow (PatchMatch), search a window around the best (a cost volume), and take a Lucas-Kanade step.
"""

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.correlation.head import FlowSequence, RecurrentHead, SeenFrame, unit
from midway_hub.models.correlation.layers import by_place, local_correlation
from midway_hub.models.correlation.sampling import doubled, halved, lucas_kanade, resize_flow, upsample_convex, warp
from midway_hub.models.heads import PyramidHeadConfig
from midway_hub.models.tiling import pad_to, round_up

COARSEST = 40  # pixels of the short side at which halving ends
NEIGHBOURS = ((0, 0), (0, -2), (0, 2), (-2, 0), (2, 0), (-4, -4), (-4, 4), (4, -4), (4, 4))  # rows, columns of cells
SHARPNESS = 20.0  # inverse temperature of cosines in a window


class PyramidHead(RecurrentHead):
    """Flow from the frames alone; `updates` counts the steps at every level but the finest, which takes one."""

    config: PyramidHeadConfig
    reads_tokens = warm_starts = False

    def __init__(self, config: PyramidHeadConfig) -> None:
        super().__init__()
        self.config, dim = config, config.hidden_dim
        self.stem = nn.Conv2d(3, dim, 4, 2, 1, bias=False)
        self.mix = nn.Conv2d(dim, dim, 3, padding=1)
        self.match, self.context = nn.Conv2d(dim, config.match_dim, 1, bias=False), nn.Conv2d(dim, dim, 1)
        self.propagate, self.search = Propagation(dim), Search(dim, config.radius)
        self.weights, self.scale = Readout(dim, 9 * 4), Readout(dim, 1)

    def see(self, frames: Tensor, tokens: Tensor | None) -> SeenFrame:
        half = halved(frames)
        size = half.shape[-2], half.shape[-1]
        # Mean colour is damped: it would drown the texture that matching needs.
        weight = self.stem.weight - 0.8 * self.stem.weight.mean((2, 3), keepdim=True)
        maps = normed(F.conv2d(by_place(F.pad(half, (1,) * 4, mode="replicate")), weight, stride=2))
        maps = maps + self.mix(maps.relu()).relu_()
        coarser = self.see(pad_to(half, round_up(size, 4)), None) if 2 * min(size) > COARSEST else None
        grey = F.pixel_unshuffle(half.float().mean(1, keepdim=True), 2)
        return SeenFrame(grey, unit(self.match(maps).float()), self.context(maps), coarser)

    def forward(
        self, source: SeenFrame, target: SeenFrame, *_: Any, updates: int, initial: Tensor | None = None, **__: Any
    ) -> FlowSequence:
        levels, estimates = [(source, target, 1)], []
        while source.coarser and target.coarser:
            source, target = source.coarser, target.coarser
            levels.append((source, target, updates))
        hidden, size = torch.zeros_like(source.context), source.match.shape[-2:]
        flow = source.match.new_zeros(len(hidden), 2, *size) if initial is None else resize_flow(initial.float(), size)
        for ours, theirs, steps in reversed(levels):
            if ours.coarser:
                height, width = ours.match.shape[-2:]
                flow, hidden = (doubled(maps)[..., :height, :width] for maps in (2 * flow, hidden))
            for _step in range(steps):
                chosen, hidden = self.propagate(ours, theirs, flow.detach(), normed(hidden) + ours.context)
                matched, flow, hidden = self.search(ours, theirs, chosen, hidden)
                estimates += [chosen, matched, flow]
        fine = torch.cat([2 * upsample_convex(flow, self.weights(hidden), 2), doubled(self.scale(hidden))], 1)
        return FlowSequence(tuple(estimates), (doubled(fine),), hidden)


class Readout(nn.Conv2d):
    """A 1x1 convolution to a few planes in fp32. On a CPU a matrix product makes them in a third of the time."""

    def __init__(self, dim: int, planes: int) -> None:
        super().__init__(dim, planes, 1)

    def forward(self, maps: Tensor) -> Tensor:
        weight = self.weight.flatten(1).expand(len(maps), -1, -1)
        return torch.baddbmm(self.bias[:, None], weight, maps.flatten(2)).float().unflatten(2, maps.shape[2:])


class Propagation(nn.Module):
    """Each cell chooses softly among its own flow, its neighbours' and no motion, by how well these match."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        count = len(NEIGHBOURS) + 1
        self.describe = Readout(dim, 2)  # how sure a cell is, and a number that cells of one surface share
        self.read = nn.Conv2d(4 * count, dim, 1)
        self.mix = nn.Conv2d(dim, dim, 3, padding=1)
        self.choose = Readout(dim, count + 4)

    def forward(self, source: SeenFrame, target: SeenFrame, flow: Tensor, hidden: Tensor) -> tuple[Tensor, Tensor]:
        """Map flow (B, 2, h, w) in cells and the state (B, C, h, w) to new ones."""
        flows, described = neighbours(flow), neighbours(self.describe(hidden))
        with torch.no_grad():  # on 8 channels: ten warps of all of them cost too much
            ours, theirs = (unit(seen.match[:, :8].contiguous()) for seen in (source, target))
            warped = warp(theirs[:, None].expand(-1, flows.shape[1], -1, -1, -1).flatten(0, 1), flows.flatten(0, 1))
            cost = (1.01 - warped.unflatten(0, flows.shape[:2]).mul_(ours[:, None]).sum(2)).sqrt_()
            distance = F.softsign((flows - flow[:, None]).abs_().sum(2))
        sure, surface = described.unbind(2)
        cues = torch.stack([4 * (cost - cost[:, :1]), distance, sure, (surface - surface[:, :1]).abs()], 1)
        hidden = hidden + self.read(by_place(cues.flatten(1, 2)).to(hidden.dtype))
        hidden = hidden + self.mix(hidden.relu()).relu_()
        logits, trust = self.choose(hidden).split([flows.shape[1], 4], 1)
        shares = (logits + (cues * (trust[:, :, None] - 1)).sum(1)).softmax(1)
        return (shares[:, :, None] * flows).sum(1), hidden


class Search(nn.Module):
    """Corrects flow by the soft best match within a window, a Lucas-Kanade step, and a residual."""

    def __init__(self, dim: int, radius: int) -> None:
        super().__init__()
        self.radius = radius
        self.read = nn.Conv2d((2 * radius + 1) ** 2, dim, 1)
        self.read_steps = nn.Conv2d(14, dim, 1)
        self.wide = nn.Sequential(
            nn.Conv2d(dim, 2 * dim, 3, 2, 1),
            nn.ReLU(inplace=True),
            nn.Conv2d(2 * dim, 2 * dim, 3, padding=1),
            nn.ReLU(inplace=True),
            nn.Conv2d(2 * dim, dim, 1),
        )
        self.mix = nn.Conv2d(dim, dim, 3, padding=1)
        self.change = Readout(dim, 5)

    def forward(self, source: SeenFrame, target: SeenFrame, flow: Tensor, hidden: Tensor) -> tuple[Tensor, ...]:
        """Return the best match alone, then new flow (B, 2, h, w) in cells and state (B, C, h, w).

        The match needs a loss of its own: else its gate closes before the features have learned to match.
        """
        fixed, (height, width) = flow.detach(), flow.shape[-2:]
        volume = local_correlation(source.match, warp(target.match, fixed), self.radius, scaled=False)
        best = soft_peak(volume, self.radius)
        around = F.pad(fixed, (1,) * 4, mode="replicate")
        left, right = around[..., 1:-1, :-2], around[..., 1:-1, 2:]
        up, down = around[..., :-2, 1:-1], around[..., 2:, 1:-1]
        smooth = (left + right + up + down) / 4 - fixed
        ours, theirs = F.pixel_shuffle(source.detail, 2), F.pixel_shuffle(target.detail, 2)
        warped = warp(theirs, doubled(2 * fixed), outside="border")
        exact = lucas_kanade((warped + ours) / 2, warped - ours, reach=1, ridge=3e-4, most=1.0) / 2
        steps = torch.stack([best, exact, smooth], 1)
        cues = [steps.flatten(1, 2), right - left, down - up, F.pixel_unshuffle((warped - ours).abs(), 2)]
        told = by_place(F.softsign(4 * torch.cat(cues, 1))).to(hidden.dtype)
        hidden = hidden + self.read(2 * volume.to(hidden.dtype)) + self.read_steps(2 * told)
        hidden = hidden + doubled(self.wide(hidden.relu()))[..., :height, :width]
        hidden = hidden + self.mix(hidden.relu()).relu_()
        residual, gates = self.change(hidden).split([2, 3], 1)
        trusted = 1.5 * (gates / 4 - 1).sigmoid()[:, :, None] * steps
        return fixed + best, flow + 0.02 * residual + trusted.sum(1), hidden


def soft_peak(volume: Tensor, radius: int) -> Tensor:
    """Return the soft argmax (B, 2, h, w), x then y, of correlations (B, (2r + 1)^2, h, w) averaged over 3x3 cells."""
    count = volume.shape[1]
    logits = F.conv2d(volume, volume.new_full((count, 1, 3, 3), SHARPNESS / 9), padding=1, groups=count)
    places = [(x, y, 1) for y in range(-radius, radius + 1) for x in range(-radius, radius + 1)]
    # Cosines are bounded, so the softmax needs no maximum, and one product gives its numerators and its denominator.
    with torch.autocast(volume.device.type, enabled=False):
        shares = logits.float().exp().permute(0, 2, 3, 1)
        sums = (shares @ shares.new_tensor(places)).permute(0, 3, 1, 2).contiguous()
    return sums[:, :2] / sums[:, 2:]


def neighbours(maps: Tensor) -> Tensor:
    """Stack maps (B, C, h, w) as seen from each of `NEIGHBOURS`, and zeros: (B, K, C, h, w)."""
    (height, width), padded = maps.shape[-2:], F.pad(maps, (4,) * 4, mode="replicate")
    shifted = [padded[..., 4 + y : 4 + y + height, 4 + x : 4 + x + width] for y, x in NEIGHBOURS]
    return torch.stack([*shifted, torch.zeros_like(maps)], 1)


def normed(maps: Tensor) -> Tensor:
    """Layer normalisation of every cell of maps (B, C, h, w); weak ones stay weak."""
    ones = maps.new_ones(maps.shape[1])  # torch is faster with a weight and a bias than without
    return F.layer_norm(maps.permute(0, 2, 3, 1), ones.shape, ones, 0 * ones, eps=1e-3).permute(0, 3, 1, 2)
