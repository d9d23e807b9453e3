"""Operations on the arrays of collages, which are (C, H, W) float32. Points have two channels, x then y."""

import io
import math

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image

MOST_BLUR_TAPS = 7  # to each side


def log_uniform(low: float, high: float, generator: np.random.Generator) -> float:
    """Draw a number whose logarithm is uniform."""
    return low * (high / low) ** generator.random()


def rotation(angle: float) -> np.ndarray:
    """Return the matrix (2, 2) that turns by an angle in radians."""
    return np.array([[math.cos(angle), -math.sin(angle)], [math.sin(angle), math.cos(angle)]])


def per_channel(values: np.ndarray) -> np.ndarray:
    """Shape values (C,) as a constant field (C, 1, 1)."""
    return values.astype(np.float32)[:, None, None]


def transform(matrix: np.ndarray, points: np.ndarray) -> np.ndarray:
    """Multiply points (2, H, W) by a matrix (K, 2)."""
    return per_channel(matrix[:, 0]) * points[0] + per_channel(matrix[:, 1]) * points[1]


def pixel_centres(height: int, width: int) -> np.ndarray:
    """Return the points (2, H, W) of a frame, in pixels from its centre."""
    y, x = np.indices((height, width), np.float32)
    return np.stack([x - (width - 1) / 2, y - (height - 1) / 2])


def smooth_noise(channels: int, rows: int, size: tuple[int, ...], generator: np.random.Generator) -> np.ndarray:
    """Draw noise (C, H, W) of about unit variance, interpolated from a grid with so many rows."""
    columns = max(2, round(rows * size[1] / size[0]))
    noise = torch.from_numpy(generator.standard_normal((1, channels, rows, columns), np.float32))
    if 4 * rows < size[0]:  # bicubic all the way would be slow
        noise = F.interpolate(noise, scale_factor=4, mode="bicubic")
    return F.interpolate(noise, size, mode="bilinear")[0].numpy()


def channels_first(image: np.ndarray) -> np.ndarray:
    """Convert an image (H, W, C) uint8."""
    return np.moveaxis(image, 2, 0).astype(np.float32, order="C")


def sample(texture: np.ndarray, points: np.ndarray, outside: str) -> np.ndarray:
    """Interpolate a texture at points from -1 to 1. Beyond these it is continued by `zeros` or `reflection`."""
    grid = torch.from_numpy(points).permute(1, 2, 0)[None]
    return F.grid_sample(torch.from_numpy(texture)[None], grid, padding_mode=outside, align_corners=False)[0].numpy()


def motion_blur(image: np.ndarray, path: np.ndarray) -> np.ndarray:
    """Average an image along a path (2,) in pixels that is centred on each pixel."""
    taps = min(MOST_BLUR_TAPS, round(np.abs(path).max() / 2))
    if taps == 0:
        return image

    offsets = np.rint(np.linspace(-0.5, 0.5, 2 * taps + 1)[:, None] * path).astype(int)
    margin = np.abs(offsets).max()
    padded = np.pad(image, ((0, 0), (margin, margin), (margin, margin)), mode="edge")
    _, height, width = image.shape
    total = np.zeros_like(image)
    for x, y in offsets + margin:
        total += padded[:, y : y + height, x : x + width]
    return total / len(offsets)


def compressed(frame: np.ndarray, quality: int) -> np.ndarray:
    """Return a frame (3, H, W) uint8 with the artefacts of JPEG."""
    file = io.BytesIO()
    Image.fromarray(np.moveaxis(frame, 0, 2)).save(file, "JPEG", quality=quality)
    return np.moveaxis(np.array(Image.open(file)), 2, 0)
