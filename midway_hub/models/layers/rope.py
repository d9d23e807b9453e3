"""Two-dimensional rotary position embeddings (RoPE; Su et al. 2021, as in CroCo v2, section 3.2)."""

from typing import Any

import torch
from timm.layers.attention import Attention
from timm.models.vision_transformer import Block
from torch import Tensor

from midway_hub.models.layers.attention import attend

BASE = 100.0  # of the geometric series of frequencies


def rotation(places: Tensor, width: int, base: float = BASE) -> Tensor:
    """Return the angles (..., L, width) of RoPE at coordinates (..., L, 2), rows and columns in patches.

    The first half turns by rows, the second by columns; of each half, number i and number i + width / 4 turn together
    by base^(-4i / width) per patch.
    """
    if width % 4:
        raise ValueError(f"RoPE needs a head dimension that is a multiple of 4, got {width}")
    quarter = width // 4
    steps = base ** -(torch.arange(quarter, device=places.device) / quarter)
    angles = places.float()[..., None] * steps  # (..., L, 2, quarter)
    return angles.repeat(*[1] * (angles.ndim - 1), 2).flatten(-2)


def rotated(heads: Tensor, angles: Tensor) -> Tensor:
    """Rotate queries or keys (B, heads, L, width) by angles (L, width) or (B, 1, L, width)."""
    # A pair (x, y) becomes (x, y)·cos + (y, x)·(−sin, sin). The sign goes on the sines, which are far fewer.
    swapped = heads.unflatten(-1, (2, 2, -1)).flip(-2).flatten(-3)
    first, second = angles.sin().unflatten(-1, (2, 2, -1)).unbind(-2)
    sines = torch.stack([-first, second], dim=-2).flatten(-3)
    return (heads * angles.cos() + swapped * sines).to(heads.dtype)


def grid_places(grid: tuple[int, int], device: torch.device) -> Tensor:
    """Return row and column (h·w, 2) of the patches of a grid, row by row."""
    rows, columns = torch.meshgrid(*(torch.arange(side, device=device) for side in grid), indexing="ij")
    return torch.stack([rows.flatten(), columns.flatten()], dim=1)


class RopeAttention(Attention):
    """timm's attention with RoPE on queries and keys."""

    def forward(self, x: Tensor, angles: Tensor) -> Tensor:  # type: ignore[override]
        """Map tokens (B, L, dim) to (B, L, dim), given angles as for `rotated`."""
        # Splitting before transposing saves the backward pass a copy
        q, k, v = (heads.transpose(1, 2) for heads in self.qkv(x).unflatten(-1, (3, self.num_heads, -1)).unbind(2))
        return self.proj(attend(rotated(q, angles), rotated(k, angles), v, fused=self.fused_attn))


class RopeBlock(Block):
    """timm's block with `RopeAttention`."""

    def __init__(self, dim: int, num_heads: int, qkv_bias: bool = False, **kwargs: Any) -> None:
        super().__init__(dim, num_heads, qkv_bias=qkv_bias, **kwargs)
        self.attn = RopeAttention(dim, num_heads, qkv_bias=qkv_bias)

    def forward(self, x: Tensor, angles: Tensor) -> Tensor:  # type: ignore[override]
        """Map tokens (B, L, dim) to (B, L, dim), given angles as for `rotated`."""
        x = x + self.drop_path1(self.ls1(self.attn(self.norm1(x), angles)))
        return x + self.drop_path2(self.ls2(self.mlp(self.norm2(x))))
