"""Embeddings and motion latents of frames in memory."""

from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from midway_hub.apply.flow import of_one_size
from midway_hub.apply.streaming import FramePairs
from midway_hub.models.network import MidwayNetwork
from midway_hub.processing import MidwayImageProcessor, load_frame
from midway_hub.processing.validation import need_finite

MAX_BATCH_PIXELS = 2**20  # a batch ends early at this many, so that large frames need no more memory than small ones


def clip_embeddings(
    net: MidwayNetwork, frames: Iterable[Any], processor: MidwayImageProcessor, *, batch: int = 8
) -> Iterator[np.ndarray]:
    """Compute the teacher's CLS token of every frame; only one batch is in memory.

    Args:
        net: A network in eval mode.
        frames: Each anything that `load_frame` takes; their sizes may differ.
        processor: Turns frames into model input.
        batch: Frames per forward pass, at most.

    Yields:
        (D,) float32 per frame.
    """
    for pixels in _batches(frames, processor, batch):
        with torch.inference_mode():
            embeddings = net.encode(pixels.to(net.device), output_format="tokens").cls
        yield from _as_rows(embeddings, "the embedding")


def clip_motion(
    net: MidwayNetwork, frames: Iterable[Any], processor: MidwayImageProcessor, *, batch: int = 8
) -> Iterator[np.ndarray]:
    """Infer the motion latents of the finest level between consecutive frames; every frame is encoded once.

    Args:
        net: A network with dynamics, in eval mode.
        frames: Frames of one size, each anything that `load_frame` takes.
        processor: Turns frames into model input.
        batch: Frames per forward pass, at most.

    Yields:
        (M, Dm) float32 per pair.

    Raises:
        ValueError: The network has no dynamics, or the frames differ in size.
    """
    pairs = FramePairs(net)
    for pixels in _batches(of_one_size(map(load_frame, frames)), processor, batch):
        with torch.inference_mode():
            _, motion = pairs.push(pixels.to(net.device))
        if motion is not None:
            yield from _as_rows(motion.latents[-1], "the motion")


def _batches(frames: Iterable[Any], processor: MidwayImageProcessor, size: int) -> Iterator[Tensor]:
    """Yield model input (n, 3, H, W); a batch also ends where the size of the input changes."""
    batch: list[Tensor] = []
    for frame in frames:
        pixels = processor([frame])["pixel_values"]
        if batch and (pixels.shape, pixels.device) != (batch[0].shape, batch[0].device):
            yield torch.cat(batch)
            batch = []
        batch.append(pixels)
        if len(batch) == size or len(batch) * pixels.shape[-2:].numel() >= MAX_BATCH_PIXELS:
            yield torch.cat(batch)
            batch = []
    if batch:
        yield torch.cat(batch)


def _as_rows(values: Tensor, name: str) -> list[np.ndarray]:
    need_finite(values, name)
    return list(values.float().cpu().numpy().copy())  # a view would keep all tokens of the batch in memory
