"""The encoder's blocks, as layers that transformers can checkpoint."""

from functools import partial

from timm.models.vision_transformer import Block
from torch.utils.checkpoint import checkpoint
from transformers.modeling_layers import GradientCheckpointingLayer

from midway_hub.models.layers.rope import RopeBlock

DEFAULT_CHECKPOINT = staticmethod(partial(checkpoint, use_reentrant=False))  # for timm's switch, which names none


class EncoderBlock(GradientCheckpointingLayer, Block):
    """timm's block."""

    _gradient_checkpointing_func = DEFAULT_CHECKPOINT


class RopeEncoderBlock(GradientCheckpointingLayer, RopeBlock):
    """timm's block with rotary positions."""

    _gradient_checkpointing_func = DEFAULT_CHECKPOINT
