"""Frames of a camera that pans over a grey texture, with a red square that moves by itself."""

from pathlib import Path

import numpy as np
from PIL import Image

SIZE = (64, 96)
SIDE = 24  # of the square


def scene(time: int, *, seed: int = 0, square: bool = True) -> tuple[np.ndarray, np.ndarray]:
    """Return a frame (64, 96, 3) uint8, and the square's mask."""
    noise = np.random.default_rng(seed).integers(60, 200, (SIZE[0] // 4, SIZE[1] // 4), dtype=np.uint8)
    texture = np.asarray(Image.fromarray(noise).resize(SIZE[::-1]).convert("RGB"))
    frame = np.roll(texture, -time, axis=1)

    mask = np.zeros(SIZE, bool)
    if square:
        top = 12 + 4 * (seed % 4)
        left = 12 + 2 * abs((time + 24) % 48 - 24)
        mask[top : top + SIDE, left : left + SIDE] = True
        frame[mask] = (texture[:SIDE, :SIDE] * (1.25, 0.2, 0.2)).reshape(-1, 3)
    return frame, mask


def write_frames(folder: Path, frames) -> Path:
    folder.mkdir(parents=True)
    for number, frame in enumerate(frames):
        Image.fromarray(frame).save(folder / f"{number:04}.png")
    return folder


def write_scene(folder: Path, count: int, **options) -> Path:
    return write_frames(folder, (scene(time, **options)[0] for time in range(count)))
