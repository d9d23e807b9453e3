"""Antialiased shrinking of uint8 frames on a CPU, with the values that `F.interpolate` gives for floats.

torch's kernel for floats is slow, and needs the whole frame as floats. Its kernel for uint8 rounds the result.
Here every output row is a weighted sum of whole input rows, which `F.embedding_bag` computes with vector instructions.
Unlike a matrix product, that is not affected by autocast or `torch.set_float32_matmul_precision`.
"""

import math

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.processing.validation import is_recorded

KERNEL_WIDTH = 4  # pixels of the coarser grid that the bicubic kernel covers; the bilinear one is narrower
BAND_VALUES = 2**19  # about as many are read at a time, so that they stay in the processor's cache
BAND_MULTIPLE = 16  # output rows; transposed, they fill a cache line


def suits_resize_uint8(frames: Tensor, size: tuple[int, int]) -> bool:
    """Return whether `resize_uint8` can resize frames (..., H, W) to a size, and is faster than `F.interpolate`."""
    if frames.dtype != torch.uint8 or not frames.is_cpu or is_recorded(frames):
        return False
    return math.prod(size) < math.prod(frames.shape[-2:])


def resize_uint8(frames: Tensor, size: tuple[int, int], mode: str) -> Tensor:
    """Resize frames as `F.interpolate` resizes `frames / 255` with antialiasing.

    Args:
        frames: (..., C, H, W) uint8 on the CPU, in any memory layout.
        size: (h, w) of the result.
        mode: "bicubic" or "bilinear".

    Returns:
        (..., C, h, w) float32, in which 1 is white.
    """
    *batch, channels, height, width = frames.shape
    rows, row_weights = _taps(height, size[0], mode)
    columns, column_weights = _taps(width, size[1], mode)
    row_weights /= 255

    resized = frames.new_empty((*batch, channels, *size), dtype=torch.float32)
    transposed = resized.new_empty(width, channels, size[0])
    for index in np.ndindex(*batch):
        _sum_rows(frames[index].permute(1, 0, 2), rows, row_weights, out=transposed.permute(2, 1, 0))
        _sum_rows(transposed, columns, column_weights, out=resized[index].permute(2, 0, 1))
    return resized


def _taps(source: int, target: int, mode: str) -> tuple[np.ndarray, Tensor]:
    """Return the K consecutive input pixels that each output pixel reads, and their weights; both (target, K)."""
    scale = source / target
    count = min(math.ceil(KERNEL_WIDTH * max(scale, 1)), source)
    centres = (np.arange(target) + 0.5) * scale
    first = (centres - count / 2).round().astype(np.int64).clip(0, source - count)
    indices = first[:, None] + np.arange(count)

    # Column k of the comb is 1 at every K-th pixel from k on. A kernel covers one of them, so torch returns its weight.
    comb = torch.from_numpy((np.arange(source)[:, None] % count == np.arange(count)).astype(np.float32))
    weights = F.interpolate(comb[None, None], (target, count), mode=mode, antialias=True)[0, 0]
    return indices, weights.gather(1, torch.from_numpy(indices % count))


def _sum_rows(values: Tensor, indices: np.ndarray, weights: Tensor, *, out: Tensor) -> None:
    """Write weighted sums of the rows of `values` (N, A, B) into `out` (M, A, B), given their `_taps`."""
    if values.stride(1) < values.stride(2):  # read in the order of memory
        values, out = values.mT, out.mT
    step = BAND_MULTIPLE * math.ceil(len(out) * BAND_VALUES / values.numel() / BAND_MULTIPLE)

    for start in range(0, len(out), step):
        band = slice(start, start + step)
        first, last = int(indices[band][0, 0]), int(indices[band][-1, -1])
        rows = values[first : last + 1].to(torch.float32, memory_format=torch.contiguous_format).flatten(1)
        terms = torch.from_numpy(indices[band] - first)
        sums = F.embedding_bag(terms, rows, mode="sum", per_sample_weights=weights[band])
        out[band] = sums.unflatten(1, out.shape[1:])
