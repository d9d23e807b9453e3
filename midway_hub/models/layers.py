"""Parts that models share: the base of heads, attention with rotary positions, and what modules give on the way."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from timm.layers.attention import Attention
from timm.models.vision_transformer import Block
from torch import Tensor, nn


class Head(nn.Module):
    """Base of the heads, which draw their own weights: torch's defaults, unless `initialise_module` says otherwise."""

    def initialise(self) -> None:
        """Draw the weights of every module of the head."""
        for module in self.modules():
            self.initialise_module(module)

    def initialise_module(self, module: nn.Module) -> None:
        """Draw the weights of one module of the head, without those of the modules in it."""
        if hasattr(module, "reset_parameters"):
            module.reset_parameters()

    def holds(self, module: nn.Module) -> bool:
        return any(module is part for part in self.modules())


@contextmanager
def recorded(parts: Mapping[int, nn.Module], take: Callable[[Any], Tensor]) -> Iterator[dict[int, Tensor]]:
    """Keep what parts of a model give while it runs, as `take` makes tensors of it, without a change to the model."""
    found: dict[int, Tensor] = {}

    def record(name: int, _: nn.Module, __: Any, output: Any) -> None:
        found[name] = take(output)

    hooks = [part.register_forward_hook(partial(record, name)) for name, part in parts.items()]
    try:
        yield found
    finally:
        for hook in hooks:
            hook.remove()


# Rotary positions in two dimensions (Su et al. 2021; as in CroCo v2, section 3.2): queries and keys turn by place

BASE = 100.0


def rotation(places: Tensor, width: int, base: float = BASE) -> Tensor:
    """Return the angles (..., L, width) that heads turn by at places (..., L, 2), rows and columns in patches.

    The first half turns by rows, the second by columns; of each half, number i and number i + width / 4 turn together
    by base^(-4i / width) per patch.
    """
    if width % 4:
        raise ValueError(f"rotary positions need heads of a multiple of 4 numbers, got {width}")
    quarter = width // 4
    steps = base ** -(torch.arange(quarter, device=places.device) / quarter)
    angles = places.float()[..., None] * steps  # (..., L, 2, quarter)
    return angles.repeat(*[1] * (angles.ndim - 1), 2).flatten(-2)


def rotated(heads: Tensor, angles: Tensor) -> Tensor:
    """Turn heads (B, heads, L, width) by angles (L, width) or (B, 1, L, width)."""
    first, second = heads.unflatten(-1, (2, 2, -1)).unbind(-2)
    turned = torch.stack([-second, first], dim=-2).flatten(-3)
    return (heads * angles.cos() + turned * angles.sin()).to(heads.dtype)


def grid_places(grid: tuple[int, int], device: torch.device) -> Tensor:
    """Return row and column (h·w, 2) of the patches of a grid, row by row."""
    rows, columns = torch.meshgrid(*(torch.arange(side, device=device) for side in grid), indexing="ij")
    return torch.stack([rows.flatten(), columns.flatten()], dim=1)


class RopeAttention(Attention):
    """timm's attention whose queries and keys turn by place."""

    def forward(self, x: Tensor, angles: Tensor) -> Tensor:  # type: ignore[override]
        """Map tokens (B, L, dim) to (B, L, dim), given angles as for `rotated`."""
        q, k, v = self.qkv(x).unflatten(-1, (3, self.num_heads, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(rotated(q, angles), rotated(k, angles), v)
        return self.proj(attended.transpose(1, 2).flatten(2))


class RopeBlock(Block):
    """timm's block with `RopeAttention`."""

    def __init__(self, dim: int, num_heads: int, qkv_bias: bool = False, **kwargs: Any) -> None:
        super().__init__(dim, num_heads, qkv_bias=qkv_bias, **kwargs)
        self.attn = RopeAttention(dim, num_heads, qkv_bias=qkv_bias)

    def forward(self, x: Tensor, angles: Tensor) -> Tensor:  # type: ignore[override]
        """Map tokens (B, L, dim) to (B, L, dim), given angles as for `rotated`."""
        x = x + self.drop_path1(self.ls1(self.attn(self.norm1(x), angles)))
        return x + self.drop_path2(self.ls2(self.mlp(self.norm2(x))))
