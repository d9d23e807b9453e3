"""A decoder of one frame given another, as CroCo v2 pretrains it. A DPT head can read it instead of the dynamics."""

import torch
from timm.layers.mlp import Mlp
from torch import Tensor, nn

from midway_hub.models.config import MidwayConfig, PairDecoderConfig
from midway_hub.models.layers.attention import attend
from midway_hub.models.layers.initialisation import SelfInitialising
from midway_hub.models.layers.products import fast_products
from midway_hub.models.layers.rope import RopeAttention, grid_places, rotated, rotation

EPSILON = 1e-6  # of the layer norms
THIRDS = (1, 2, 3)  # of the depth, at which flow is read


class CrossDecoderBlock(nn.Module):
    """Self-attention, then cross-attention to the other frame, both with RoPE (CroCo v2, figure 2)."""

    def __init__(self, dim: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.norm1, self.norm2, self.norm3, self.norm_memory = (nn.LayerNorm(dim, eps=EPSILON) for _ in range(4))
        self.attn = RopeAttention(dim, heads, qkv_bias=True)
        self.query, self.key, self.value, self.proj = (nn.Linear(dim, dim) for _ in range(4))
        self.mlp = Mlp(dim, 4 * dim)

    def forward(self, x: Tensor, memory: Tensor, angles: Tensor, memory_angles: Tensor) -> Tensor:
        """Map tokens (B, L, dim) to (B, L, dim), given the other frame's (B, L', dim) and where both are."""
        x = x + self.attn(self.norm1(x), angles)
        x = x + self._cross(self.norm2(x), self.norm_memory(memory), angles, memory_angles)
        return x + self.mlp(self.norm3(x))

    def _cross(self, x: Tensor, memory: Tensor, angles: Tensor, memory_angles: Tensor) -> Tensor:
        query, key, value = (
            made.unflatten(2, (self.heads, -1)).transpose(1, 2)
            for made in (self.query(x), self.key(memory), self.value(memory))
        )
        return self.proj(attend(rotated(query, angles), rotated(key, memory_angles), value, fused=self.attn.fused_attn))


class PairDecoder(SelfInitialising):
    """Fills in the patches of one frame that are masked, from the visible ones and from the other frame."""

    def __init__(self, settings: PairDecoderConfig, network: MidwayConfig) -> None:
        super().__init__()
        self.config = settings
        self.head_width = settings.dim // settings.heads
        self.embed = nn.Linear(network.embed_dim, settings.dim)
        self.mask_token = nn.Parameter(torch.empty(1, 1, settings.dim))
        self.blocks = nn.ModuleList([CrossDecoderBlock(settings.dim, settings.heads) for _ in range(settings.depth)])
        self.norm = nn.LayerNorm(settings.dim, eps=EPSILON)
        self.pixels = nn.Linear(settings.dim, network.num_channels * network.patch_size**2)
        self.initialise()

    def initialise_module(self, module: nn.Module) -> None:
        """Draw weights by Xavier's rule, without biases; the mask token from a narrow normal (CroCo v2)."""
        if isinstance(module, nn.Linear):
            nn.init.xavier_uniform_(module.weight)
            if module.bias is not None:
                nn.init.zeros_(module.bias)
        elif module is self:
            nn.init.normal_(self.mask_token, std=0.02)
        else:
            super().initialise_module(module)

    def forward(self, visible: Tensor, other: Tensor, keep: Tensor | None, grid: tuple[int, int]) -> list[Tensor]:
        """Decode one frame given another.

        Args:
            visible: The frame's visible patches (B, K, D).
            other: All patches (B, N, D) of the other frame.
            keep: Indices (B, K) of the visible patches; None: all of them, in order.
            grid: Patch grid (h, w).

        Returns:
            Tokens (B, N, dim) after every block, before the last norm.
        """
        visible = self.embed(visible)
        memory = self.embed(other)
        if keep is None:
            x = visible
        else:
            hidden = self.mask_token.to(visible.dtype).expand(len(visible), other.shape[1], -1)
            x = hidden.scatter(1, keep[..., None].expand(-1, -1, visible.shape[2]), visible)
        angles = rotation(grid_places(grid, x.device), self.head_width)
        found = []
        with fast_products(x):
            for block in self.blocks:
                x = block(x, memory, angles, angles)
                found.append(x)
        return found

    def hooks(self) -> tuple[int, ...]:
        """Return the blocks that flow is read off: at a third, two thirds and the end (CroCo v2, section 4)."""
        return tuple(max(0, round(len(self.blocks) * third / 3) - 1) for third in THIRDS)

    def feature_maps(self, source: Tensor, target: Tensor, grid: tuple[int, int]) -> list[Tensor]:
        """Decode the last encoder tokens (B, 1+N, D) of two frames to the maps (B, dim, h, w) at `hooks`."""
        decoded = self(source[:, 1:], target[:, 1:], None, grid)
        return [decoded[hook].transpose(1, 2).unflatten(2, grid) for hook in self.hooks()]
