"""Transparency: telling opacity from another fourth band of an image, and compositing over mid-grey."""

import numpy as np

from midway_hub.media.drawing import BACKGROUND

_OPAQUE = 0.97  # matting models do not quite reach 1
_SMOOTH = 1.5 / 255  # mean second difference that rounding gives a smooth fade


def is_alpha(band: np.ndarray) -> bool:
    """Return whether the fourth band (H, W) of an image, in [0, 1], is its opacity.

    Opacity is mostly 0, nearly 1 or one other value, or fades smoothly from 0 to 1. A measurement such as near infrared
    has texture, and mostly lies in between.
    """
    low = band.min()
    high = band.max()
    _, counts = np.unique(band[(band > 0) & (band < _OPAQUE)], return_counts=True)
    if 2 * (counts.sum() - counts.max(initial=0)) <= band.size:
        return bool(low != high)
    curvature = sum(np.abs(np.diff(band, 2, axis)).sum() for axis in (-2, -1)) / band.size
    return bool(low == 0 and high == 1 and curvature < _SMOOTH)


def composite(colours: np.ndarray, alpha: np.ndarray) -> np.ndarray:
    """Return colours (H, W, 3) over mid-grey, given their opacity (H, W); all are floats in [0, 1]."""
    return colours * alpha[..., None] + BACKGROUND / 255 * (1 - alpha[..., None])
