"""Adaptive average pooling as two matrix products."""

import torch
from torch import Tensor, nn


class AdaptiveAveragePool(nn.Module):
    """Computes `nn.AdaptiveAvgPool2d(size)`. Unlike it, this runs on MPS at any size and is deterministic on CUDA."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self.size = size

    def forward(self, maps: Tensor) -> Tensor:
        """Pool maps (B, C, h, w) to (B, C, size, size)."""
        precise = maps.to(torch.promote_types(maps.dtype, torch.float32))
        rows = self._averaging_matrix(maps.shape[-2], precise)
        columns = self._averaging_matrix(maps.shape[-1], precise)
        with torch.autocast(maps.device.type, enabled=False):
            return ((precise @ columns).mT @ rows).mT.to(maps.dtype)

    def _averaging_matrix(self, length: int, like: Tensor) -> Tensor:
        """Return (length, size): column i averages inputs floor(i · length / size) to ceil((i + 1) · length / size)."""
        inputs = torch.arange(length, device=like.device)[:, None] * self.size
        bins = torch.arange(self.size, device=like.device) * length
        overlaps = ((inputs + self.size > bins) & (inputs < bins + length)).to(like.dtype)
        return overlaps / overlaps.sum(0)
