"""What one pass of an encoder computes, and what heads know about the features that they read."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor


class Trace(NamedTuple):
    """What one pass of an encoder computes.

    Attributes:
        hidden_states: (B, 1+N, D) of the embeddings, and then of the output of each block, without the final norm.
        attentions: (B, heads, L, L) of each block, if they were asked for. L also counts register tokens.
        tokens: Returns what `MidwayEncoder.tokens` does for one block.
    """

    hidden_states: tuple[Tensor, ...]
    attentions: tuple[Tensor, ...] | None
    tokens: Callable[[int], Tensor]


@dataclass(frozen=True)
class FeatureInfo:
    """The features that a network offers to its heads; `MidwayConfig.feature_info` returns it.

    Attributes:
        embed_dim: Width D of the encoder's tokens.
        depth: Number of encoder blocks.
        patch_size: Stride of the encoder's feature maps in pixels.
        num_channels: Colour channels of a frame.
        levels: Encoder blocks that the dynamics predict, coarse to fine; empty without dynamics.
        motion_dim: Width of the motion latents.
        backward: Whether the dynamics have backward layers.
        decoder_dim: Width of the pair decoder; None without one.
        displacements: Whether the dynamics warp features, so that a motion latent begins with a displacement.
        projection_dim: Width of the predictions of projected dynamics; None if the dynamics have the encoder's width.
        position_dim: Number of position channels that projected dynamics append to their tokens.
    """

    embed_dim: int
    depth: int
    patch_size: int
    num_channels: int
    levels: tuple[int, ...]
    motion_dim: int
    backward: bool
    decoder_dim: int | None
    displacements: bool = False
    projection_dim: int | None = None
    position_dim: int = 0

    @property
    def dynamics_layers(self) -> tuple[int, ...]:
        """Encoder blocks that the dynamics read: those of every level, and the last."""
        return (*self.levels, self.depth - 1)
