"""Windows of a frame, and maps that cover them at any resolution.

A box is an array of x0, y0, x1, y1 in pixels, with (0, 0) at the top left corner of the frame.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple, Self

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.media.clip import Pixels


def as_image(pixels: Pixels) -> Tensor:
    """Return a copy (3, H, W) of a frame on the CPU; uint8 stays uint8, which is resized several times faster."""
    if isinstance(pixels, np.ndarray):
        return torch.from_numpy(pixels.copy()).permute(2, 0, 1)
    return pixels.to("cpu", copy=True)


def resize_image(image: Tensor, size: tuple[int, int]) -> Tensor:
    """Return an image (C, H, W), uint8 or in [0, 1], as (1, C, *size) float32 in [0, 1]."""
    resized = F.interpolate(image[None], size, mode="bilinear", antialias=True).contiguous()
    return resized.float() / 255 if resized.dtype == torch.uint8 else resized


def box_of(mask: np.ndarray) -> np.ndarray | None:
    """Return the box around a mask (H, W) bool; None if it is empty."""
    rows = np.flatnonzero(mask.any(1))
    columns = np.flatnonzero(mask.any(0))
    return np.array([columns[0], rows[0], columns[-1] + 1, rows[-1] + 1], float) if len(rows) else None


def box_centre(box: np.ndarray) -> np.ndarray:
    """Return x and y of a box's centre."""
    return (box[:2] + box[2:]) / 2


def box_extent(box: np.ndarray) -> np.ndarray:
    """Return the width and height of a box."""
    return box[2:] - box[:2]


class Window(NamedTuple):
    """A rectangle of whole pixels inside a frame."""

    left: int
    top: int
    right: int
    bottom: int

    @classmethod
    def around(cls, centre: np.ndarray, extent: np.ndarray, frame_size: tuple[int, int]) -> Self:
        """Return a window of a width and height, moved and cut to fit a frame of a height and width."""
        limits = np.array(frame_size[::-1])
        extent = np.ceil(extent).clip(1, limits)
        corner = np.rint(centre - extent / 2).clip(0, limits - extent)
        return cls(*map(int, corner), *map(int, corner + extent))

    @property
    def size(self) -> tuple[int, int]:
        """Height and width in pixels."""
        return self.bottom - self.top, self.right - self.left

    @property
    def area(self) -> int:
        return math.prod(self.size)

    @property
    def slices(self) -> tuple[slice, slice]:
        """Its rows and columns."""
        return slice(self.top, self.bottom), slice(self.left, self.right)

    def contains(self, other: Window) -> bool:
        """Return whether another window lies within it."""
        is_within_columns = self.left <= other.left and other.right <= self.right
        return is_within_columns and self.top <= other.top and other.bottom <= self.bottom

    def grid(self, count: float, multiple: int = 1) -> tuple[int, int]:
        """Return the rows and columns of about `count` square cells that cover it, each times `multiple`."""
        rows, columns = (max(2, round(side * math.sqrt(count / self.area))) for side in self.size)
        return rows * multiple, columns * multiple

    def crop(self, image: Tensor, size: tuple[int, int]) -> Tensor:
        """Cut it from an image, and do as `resize_image`."""
        return resize_image(image[:, *self.slices], size)


@dataclass(frozen=True)
class Region:
    """Maps (1, C, h, w) over a window. They are 0 outside it."""

    window: Window
    maps: Tensor

    @property
    def cell_extent(self) -> np.ndarray:
        """Width and height of a cell in pixels."""
        return np.divide(self.window.size, self.maps.shape[2:])[::-1]

    @property
    def area(self) -> float:
        """The pixels in which the first map is above one half."""
        return float((self.maps[0, 0] > 0.5).sum()) * self.cell_extent.prod()

    @property
    def box(self) -> np.ndarray | None:
        """The box around those pixels."""
        cells = box_of((self.maps[0, 0] > 0.5).numpy())
        return None if cells is None else self.to_pixels(cells.reshape(2, 2)).ravel()

    def to_pixels(self, cells: np.ndarray) -> np.ndarray:
        """Convert x and y (..., 2) in cells to pixels of the frame."""
        return cells * self.cell_extent + self.window[:2]

    def resampled(self, window: Window, size: tuple[int, int]) -> Tensor:
        """Return the maps (1, C, *size) over another window."""
        rows = window.top + (torch.arange(size[0], dtype=torch.float32, device="cpu") + 0.5) * window.size[0] / size[0]
        columns = (
            window.left + (torch.arange(size[1], dtype=torch.float32, device="cpu") + 0.5) * window.size[1] / size[1]
        )
        y = 2 * (rows - self.window.top) / self.window.size[0] - 1
        x = 2 * (columns - self.window.left) / self.window.size[1] - 1
        grid = torch.stack(torch.meshgrid(x, y, indexing="xy"), -1)[None]
        is_inside = (y.abs() <= 1)[:, None] & (x.abs() <= 1)
        return F.grid_sample(self.maps, grid, padding_mode="border", align_corners=False) * is_inside


def quantised(probability: np.ndarray) -> np.ndarray:
    """Turn probabilities into uint8 from 0 to 255."""
    return (255 * probability + 0.5).astype(np.uint8)
