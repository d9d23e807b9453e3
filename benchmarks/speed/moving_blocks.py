"""Frames to measure speed on: noise of square blocks that moves to the right, round and round."""

from collections.abc import Iterator

import numpy as np


def moving_blocks(count: int, height: int, width: int, *, block: int = 8, step: int = 8) -> Iterator[np.ndarray]:
    """Yield (height, width, 3) uint8 frames of blocks of `block` pixels that move by `step`."""
    blocks = np.random.default_rng(0).integers(0, 256, (height // block, width // block, 3), dtype=np.uint8)
    picture = blocks.repeat(block, axis=0).repeat(block, axis=1)
    for number in range(count):
        yield np.roll(picture, step * number, axis=1)
