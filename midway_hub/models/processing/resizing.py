"""Antialiased resizing of uint8 frames on a CPU, with the values of `F.interpolate` on floats, up to rounding.

torch's kernel for floats is slow, and needs the whole frame as floats. Its kernel for uint8 rounds the result.
Here every output row is a weighted sum of whole input rows, which `F.embedding_bag` computes with vector instructions.
Unlike a matrix product, that is not affected by autocast or `torch.set_float32_matmul_precision`.
"""

import math
from functools import lru_cache

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.processing.validation import is_recorded

KERNEL_WIDTH = 4  # pixels of the coarser grid that the bicubic kernel covers; the bilinear one is narrower
STRIP_VALUES = 2**19  # about as many are converted at a time, so that they stay in the processor's cache
STRIP_MULTIPLE = 64  # columns; in uint8, they fill a cache line
CACHED_AXES = 64  # whose taps are kept; for a small frame, they take a quarter of the time


def suits_resize_uint8(frames: Tensor) -> bool:
    """Return whether `resize_uint8` can resize these frames."""
    return frames.dtype == torch.uint8 and frames.is_cpu and not is_recorded(frames)


def resize_uint8(frames: Tensor, size: tuple[int, int], mode: str) -> Tensor:
    """Resize frames as `F.interpolate` resizes `frames / 255` with antialiasing.

    Args:
        frames: (..., C, H, W) uint8 on the CPU, in any memory layout.
        size: (h, w) of the result.
        mode: "bicubic" or "bilinear".

    Returns:
        (..., C, h, w) float32, in which 1 is white.
    """
    height, width = frames.shape[-2:]
    rows, row_weights = _taps(height, size[0], mode)
    columns, column_weights = _taps(width, size[1], mode)
    row_weights = row_weights / 255

    # Interleaved channels are resized together, and planes one by one, so that rows are read in the order of memory.
    images = frames.movedim(-3, -1) if frames.stride(-3) == 1 else frames[..., None]
    channels = images.shape[-1]

    # Each pass resizes the first axis and moves it last: (H, W, C) becomes (W, C, h), and then (C, h, w).
    resized = frames.new_empty((*frames.shape[:-2], *size), dtype=torch.float32)
    halfway = resized.new_empty(width * channels, size[0])
    for index in np.ndindex(images.shape[:-3]):
        _sum_rows(images[index].flatten(1), rows, row_weights, out=halfway)
        _sum_rows(halfway.view(width, -1), columns, column_weights, out=resized[index].view(-1, size[1]))
    return resized


@lru_cache(maxsize=CACHED_AXES)
def _taps(source: int, target: int, mode: str) -> tuple[Tensor, Tensor]:
    """Return the K consecutive input pixels that each output pixel reads, and their weights; both (target, K)."""
    scale = source / target
    count = min(math.ceil(KERNEL_WIDTH * max(scale, 1)), source)
    centres = (np.arange(target) + 0.5) * scale
    first = (centres - count / 2).round().astype(np.int64).clip(0, source - count)
    indices = first[:, None] + np.arange(count)

    # Column k of the comb is 1 at every K-th pixel from k on. A kernel covers one of them, so torch returns its weight.
    comb = torch.from_numpy((np.arange(source)[:, None] % count == np.arange(count)).astype(np.float32))
    weights = F.interpolate(comb[None, None], (target, count), mode=mode, antialias=True)[0, 0]
    return torch.from_numpy(indices), weights.gather(1, torch.from_numpy(indices % count))


def _sum_rows(values: Tensor, indices: Tensor, weights: Tensor, *, out: Tensor) -> None:
    """Write weighted sums of the rows of `values` (N, L) into the columns of `out` (L, M), given their `_taps`."""
    step = STRIP_MULTIPLE * math.ceil(STRIP_VALUES / len(values) / STRIP_MULTIPLE)
    for strip, sums in zip(values.split(step, 1), out.split(step), strict=True):
        sums.copy_(F.embedding_bag(indices, strip.float(), mode="sum", per_sample_weights=weights).T)
