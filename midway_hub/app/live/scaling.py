"""Frames are reduced twice, for display and for flow, and points move between these sizes."""

import numpy as np
from PIL import Image

DISPLAY_SIDE = 360  # pixels of the short side that frames are shown at, at most
INPUT_SIDE = 128  # pixels of the short side that frames are processed at, by default


def reduced_size(size: tuple[int, int], side: int) -> tuple[int, int]:
    """Limit the short side of a height and width. Reduced sides are even, as videos require."""
    if min(size) <= side:
        return size
    height, width = (max(2, round(length * side / min(size) / 2) * 2) for length in size)
    return height, width


def reduce_frame(frame: np.ndarray, side: int) -> np.ndarray:
    """Resize a frame (H, W, 3) uint8 to its `reduced_size`."""
    height, width = reduced_size(frame.shape[:2], side)
    if (height, width) == frame.shape[:2]:
        return frame
    return np.asarray(Image.fromarray(frame).resize((width, height), Image.Resampling.BILINEAR, reducing_gap=1))


def rescale_points(points: np.ndarray, size: tuple[int, int], new_size: tuple[int, int]) -> np.ndarray:
    """Map points (..., 2) between two frame sizes (height, width), and clamp them to the frame."""
    extent = np.array(new_size[::-1])
    return ((points + 0.5) * extent / size[::-1] - 0.5).clip(0, extent - 1)
