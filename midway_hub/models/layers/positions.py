"""Resizing of learned position embeddings, by the rule that the released weights were trained with."""

from collections.abc import Sequence

import torch
from torch import Tensor

from midway_hub.models.layers.modes import full_precision
from midway_hub.models.processing.validation import sizes_are_free

A = -0.75  # of torch's bicubic kernel


def resize_position_embedding(embedding: Tensor, stored: int, grid: tuple[int, int]) -> Tensor:
    """Resize square position embeddings to another patch grid by DINO's rule.

    Bicubic without antialiasing; the sampling scale is (h+0.1)/stored rather than the ratio of the sizes, as in DINO.
    Written as a matrix per axis that follows from h and w, so that a network that was traced or exported with free
    sizes resizes to the size that comes in.

    Args:
        embedding: (K, 1 + stored², dim), the CLS entry first; it is kept as it is.
        grid: (h, w) wanted.

    Returns:
        (K, 1 + h·w, dim), in the dtype of `embedding`.
    """
    if not sizes_are_free() and grid == (stored, stored):
        return embedding
    square = embedding[:, 1:].unflatten(1, (stored, stored))
    square = square.to(torch.promote_types(embedding.dtype, torch.float32))
    rows, columns = bicubic_weights(_places(stored, grid, square), stored).split([*grid])
    with full_precision(embedding.device):
        tall = (rows @ square.flatten(2)).unflatten(2, (stored, -1))
        resized = (columns @ tall).flatten(1, 2)
    return torch.cat([embedding[:, :1], resized.to(embedding.dtype)], dim=1)


def bicubic_weights(places: Tensor, stored: int) -> Tensor:
    """Return the matrix (n, stored) that samples at n places as torch's bicubic does: a = -0.75, clamped border.

    Args:
        places: (n,), in samples: the first one's centre is 0.
    """
    taps = places.floor()[:, None] + torch.arange(-1, 3, dtype=places.dtype, device=places.device)
    away = (places[:, None] - taps).abs()
    near = ((A + 2) * away - (A + 3)) * away * away + 1
    far = (((away - 5) * away + 8) * away - 4) * A
    weights = torch.where(away <= 1, near, far)
    samples = torch.arange(stored, dtype=places.dtype, device=places.device)
    return ((taps.clamp(0, stored - 1)[:, :, None] == samples) * weights[:, :, None]).sum(dim=1)


def _places(stored: int, grid: tuple[int, int], like: Tensor) -> Tensor:
    """Return where rows, then columns are sampled, (h + w,); on the samples themselves if it is the stored grid."""
    steps: Sequence[float | Tensor] = [stored / (side + 0.1) for side in grid]
    if sizes_are_free():
        sides = [torch.scalar_tensor(side, dtype=like.dtype, device=like.device) for side in grid]
        as_stored = (sides[0] == stored) & (sides[1] == stored)
        steps = [torch.where(as_stored, 1.0, stored / (side + 0.1)) for side in sides]
    counts = [torch.arange(side, dtype=like.dtype, device=like.device) for side in grid]
    return torch.cat([(count + 0.5) * step for count, step in zip(counts, steps, strict=True)]) - 0.5
