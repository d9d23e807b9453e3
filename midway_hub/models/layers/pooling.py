"""Adaptive average pooling as two matrix products."""

import torch
from torch import Tensor, nn

from midway_hub.models.layers.modes import full_precision


class AdaptiveAveragePool(nn.Module):
    """`adaptive_average_pool` to a square, in place of `nn.AdaptiveAvgPool2d`."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self.size = size

    def forward(self, maps: Tensor) -> Tensor:
        return adaptive_average_pool(maps, (self.size, self.size))


def adaptive_average_pool(maps: Tensor, size: tuple[int, int]) -> Tensor:
    """Pool maps (B, C, h, w) as `F.adaptive_avg_pool2d` does, but on MPS at any size, and deterministically on CUDA."""
    precise = maps.to(torch.promote_types(maps.dtype, torch.float32))
    rows = _averaging_matrix(maps.shape[-2], size[0], precise)
    columns = _averaging_matrix(maps.shape[-1], size[1], precise)
    with full_precision(maps.device):
        return ((precise @ columns).mT @ rows).mT.to(maps.dtype)


def _averaging_matrix(length: int, size: int, like: Tensor) -> Tensor:
    """Return (length, size): column i averages inputs floor(i · length / size) to ceil((i + 1) · length / size)."""
    inputs = torch.arange(length, device=like.device)[:, None] * size
    bins = torch.arange(size, device=like.device) * length
    overlaps = ((inputs + size > bins) & (inputs < bins + length)).to(like.dtype)
    return overlaps / overlaps.sum(0)
