"""Resizing as two matrix products, which gives torch's result in NumPy and in every runtime."""

import numpy as np

Size = tuple[int, int]  # height and width


def resize_matrix(old: int, new: int, mode: str) -> np.ndarray:
    """Return the weights (new, old) float32 of torch's antialiased `bilinear` or `bicubic` resizing along one axis."""
    centres = (np.arange(new) + 0.5) * (old / new)
    distance = np.abs(np.arange(old) + 0.5 - centres[:, None]) / max(old / new, 1)
    if mode == "bilinear":
        weights = (1 - distance).clip(min=0)
    else:  # the cubic of Keys (1981), with a = -0.5
        inner = (1.5 * distance - 2.5) * distance**2 + 1
        outer = 0.5 * (1 - distance) * (2 - distance).clip(min=0) ** 2
        weights = np.where(distance < 1, inner, outer)
    return (weights / weights.sum(1, keepdims=True)).astype(np.float32)


def resize(maps: np.ndarray, size: Size, mode: str = "bilinear") -> np.ndarray:
    """Resize maps (..., h, w) float32 with antialiasing."""
    if maps.shape[-2:] == size:
        return maps
    rows, columns = (resize_matrix(old, new, mode) for old, new in zip(maps.shape[-2:], size, strict=True))
    return rows @ np.ascontiguousarray(maps) @ columns.T


def resize_labels(labels: np.ndarray, size: Size) -> np.ndarray:
    """Resize labels (B, h, w): each pixel takes the label under its centre."""
    for axis, new in enumerate(size, start=1):
        labels = labels.take((2 * np.arange(new) + 1) * labels.shape[axis] // (2 * new), axis)
    return labels
