"""Reading a cell's neighbours in maps (B, C, h, w). Beyond the border, the outermost cells repeat."""

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

Offsets = Sequence[tuple[int, int]]  # rows and columns of cells

ADJACENT = ((0, -1), (0, 1), (-1, 0), (1, 0))  # left, right, up, down


def shifted(maps: Tensor, offsets: Offsets) -> list[Tensor]:
    """Return, for each offset, the maps whose cells have the values of the cells that far from them."""
    height, width = maps.shape[-2:]
    margin = max(abs(step) for offset in offsets for step in offset)
    padded = F.pad(maps, (margin,) * 4, mode="replicate")
    return [padded[..., margin + y : margin + y + height, margin + x : margin + x + width] for y, x in offsets]


def stacked(maps: Tensor, offsets: Offsets) -> Tensor:
    """Return the `shifted` maps as (B, K, C, h, w)."""
    return torch.stack(shifted(maps, offsets), 1)


def box_mean(maps: Tensor) -> Tensor:
    """Return the means over 3x3 cells; torch's pooling is much slower on a CPU."""
    padded = F.pad(maps, (1,) * 4, mode="replicate")
    rows = padded[..., :-2, :] + padded[..., 1:-1, :] + padded[..., 2:, :]
    return (rows[..., :-2] + rows[..., 1:-1] + rows[..., 2:]) / 9


def cell_means(maps: Tensor, cell: int) -> Tensor:
    """Return the means over squares whose side divides the maps' sides; torch's pooling is much slower on a CPU."""
    first, *others = maps.unflatten(2, (-1, cell)).sum(3).unflatten(3, (-1, cell)).unbind(4)
    return sum(others, first) / cell**2
