"""Layers that propose and score candidate flows on a grid of cells."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.layers.correlation import unit
from midway_hub.models.layers.flow import constant, places, warp
from midway_hub.models.layers.modes import full_precision

NEIGHBOURS = ((0, 0), (0, -2), (0, 2), (-2, 0), (2, 0), (-4, -4), (-4, 4), (4, -4), (4, 4))  # rows, columns of cells
SHARPNESS = 20.0  # inverse temperature of cosines in a window
MEAN_DAMPING = 0.8  # share of the mean colour that the stem ignores: it would drown the texture that matching needs
COST_CHANNELS = 8  # features that candidates are compared by: ten warps of all of them would be too slow


class Readout(nn.Conv2d):
    """A 1x1 convolution to a few planes in fp32. On a CPU a matrix product makes them in a third of the time."""

    def __init__(self, dim: int, planes: int) -> None:
        super().__init__(dim, planes, 1)

    def forward(self, maps: Tensor) -> Tensor:
        weight = self.weight.flatten(1).expand(len(maps), -1, -1)
        return torch.baddbmm(self.bias[:, None], weight, maps.flatten(2)).float().unflatten(2, maps.shape[2:])


def matching_cost(source: Tensor, target: Tensor, candidates: Tensor) -> Tensor:
    """Return the cost (B, K, h, w) of candidate flows (B, K, 2, h, w) between features (B, C, h, w)."""
    source = unit(source[:, :COST_CHANNELS].contiguous())
    target = unit(target[:, :COST_CHANNELS].contiguous())
    repeated = target[:, None].expand(-1, candidates.shape[1], -1, -1, -1)
    warped = warp(repeated.flatten(0, 1), candidates.flatten(0, 1)).unflatten(0, candidates.shape[:2])
    cosines = warped.mul_(source[:, None]).sum(2)
    return (1.01 - cosines).sqrt_()


def soft_peak(volume: Tensor, radius: int) -> Tensor:
    """Return the soft argmax (B, 2, h, w), x then y, of correlations (B, (2r + 1)^2, h, w) averaged over 3x3 cells."""
    count = volume.shape[1]
    logits = F.conv2d(volume, volume.new_full((count, 1, 3, 3), SHARPNESS / 9), padding=1, groups=count)
    offsets = [(x, y, 1) for y in range(-radius, radius + 1) for x in range(-radius, radius + 1)]
    # Cosines are bounded, so the softmax needs no maximum, and one product gives its numerators and its denominator.
    with full_precision(volume.device):
        shares = logits.float().exp().permute(0, 2, 3, 1)
        sums = (shares @ constant(offsets, shares)).permute(0, 3, 1, 2).contiguous()
    return sums[:, :2] / sums[:, 2:]


def normed(maps: Tensor) -> Tensor:
    """Layer normalisation of every cell of maps (B, C, h, w); weak ones stay weak."""
    ones = maps.new_ones(maps.shape[1])  # torch is faster with a weight and a bias than without
    return F.layer_norm(maps.permute(0, 2, 3, 1), ones.shape, ones, 0 * ones, eps=1e-3).permute(0, 3, 1, 2)


def leaving(candidates: Tensor) -> Tensor:
    """Tell how far candidate flows (B, K, 2, h, w) leave the frame: (B, K, h, w), 0 inside and 1 from a cell beyond."""
    height, width = candidates.shape[-2:]
    half = constant([(width - 1) / 2, (height - 1) / 2], candidates).view(2, 1, 1)
    beyond = (places(candidates) + candidates - half).abs() - half
    return beyond.amax(2).clamp(0, 1)
