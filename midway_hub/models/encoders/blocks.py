"""The encoder's blocks, as layers that transformers can checkpoint."""

from functools import partial

from timm.models.vision_transformer import Block
from torch import Tensor
from torch.utils.checkpoint import checkpoint
from transformers.modeling_layers import GradientCheckpointingLayer

from midway_hub.models.layers.attention import attend
from midway_hub.models.layers.rope import RopeBlock, rotated

DEFAULT_CHECKPOINT = staticmethod(partial(checkpoint, use_reentrant=False))  # for timm's switch, which names none


class EncoderBlock(GradientCheckpointingLayer, Block):
    """timm's block. With `cls_only`, it returns only the first token, (B, 1, D)."""

    _gradient_checkpointing_func = DEFAULT_CHECKPOINT

    def forward(
        self, x: Tensor, attn_mask: Tensor | None = None, is_causal: bool = False, *, cls_only: bool = False
    ) -> Tensor:
        return _update_cls(self, x, None) if cls_only else super().forward(x, attn_mask, is_causal)


class RopeEncoderBlock(GradientCheckpointingLayer, RopeBlock):
    """timm's block with rotary positions, and `cls_only` as in `EncoderBlock`."""

    _gradient_checkpointing_func = DEFAULT_CHECKPOINT

    def forward(self, x: Tensor, angles: Tensor, *, cls_only: bool = False) -> Tensor:  # type: ignore[override]
        return _update_cls(self, x, angles) if cls_only else super().forward(x, angles)


def _update_cls(block: Block, x: Tensor, angles: Tensor | None) -> Tensor:
    """Return a block's output for the CLS token, which attends to all tokens. RoPE rotates only the keys."""
    heads = block.attn.qkv(block.norm1(x)).unflatten(2, (3, block.attn.num_heads, -1))
    queries, keys, values = (each.transpose(1, 2) for each in heads.unbind(2))
    if angles is not None:
        keys = rotated(keys, angles)
    attended = attend(queries[:, :, :1], keys, values, fused=block.attn.fused_attn)

    cls = x[:, :1] + block.drop_path1(block.ls1(block.attn.proj(attended)))
    return cls + block.drop_path2(block.ls2(block.mlp(block.norm2(cls))))
