"""Encoder tokens in the layouts that callers ask for: ours, timm's and DINOv2's."""

from collections.abc import Sequence
from numbers import Integral
from typing import Literal

from torch import Tensor

from midway_hub.models.heads.base import patch_map
from midway_hub.models.outputs import Features
from midway_hub.models.provenance import FeatureOrigin
from midway_hub.models.rules import normalise_layers
from midway_hub.models.running.encoded_frame import EncodedFrame

OutputFormat = Literal["grid", "tokens"]


def as_features(
    tokens: Sequence[Tensor],
    images: Tensor,
    patch_size: int,
    output_format: OutputFormat,
    origin: FeatureOrigin | None = None,
) -> Features:
    """Arrange tokens (B[·T], 1+N, D) of the last block and of further ones for images (B[,T], 3, H, W)."""
    grid = (images.shape[-2] // patch_size, images.shape[-1] // patch_size)
    leading = images.shape[:-3]
    shaped = [each if output_format == "tokens" else patch_map(each, grid) for each in tokens]
    shaped = [each.unflatten(0, leading) for each in shaped]
    cls, *layer_cls = (each[:, 0].unflatten(0, leading) for each in tokens)
    return Features(
        last=shaped[0], cls=cls, layers=tuple(shaped[1:]), grid=grid, _layer_cls=tuple(layer_cls), _origin=origin
    )


def intermediates(
    frame: EncodedFrame, blocks: int | Sequence[int], *, as_maps: bool, norm: bool
) -> tuple[Tensor, list[Tensor], list[Tensor]]:
    """Encode a frame with the teacher, and select blocks as timm does.

    Args:
        frame: The frames.
        blocks: An integer n for the last n blocks, or block indices.
        as_maps: Return the patch tokens as maps (B, D, h, w) instead of sequences (B, N, D).
        norm: Must be True.

    Returns:
        The last block's tokens (B, 1+N, D), and of each selected block the patch tokens and the CLS token (B, D).

    Raises:
        ValueError: A block does not exist, or `norm` is False.
    """
    if not norm:
        raise ValueError("norm=False is not supported: the final norm is applied to the features of every block")
    depth = frame.net.config.depth
    blocks = int(blocks) if isinstance(blocks, Integral) else blocks
    if isinstance(blocks, int) and not 1 <= blocks <= depth:
        raise ValueError(f"n must be between 1 and {depth} (the number of encoder blocks), got {blocks}")
    layers = normalise_layers(range(depth - blocks, depth) if isinstance(blocks, int) else blocks, depth)

    tokens = frame.tokens("teacher", (depth - 1, *layers))
    patches = [patch_map(tokens[layer], frame.grid) if as_maps else tokens[layer][:, 1:] for layer in layers]
    return tokens[depth - 1], patches, [tokens[layer][:, 0] for layer in layers]
