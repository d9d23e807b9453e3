"""Telling opacity from another fourth band of an image."""

import numpy as np

_SMOOTH = 1.5 / 255  # mean second difference that rounding gives a smooth fade


def is_alpha(band: np.ndarray) -> bool:
    """Return whether the fourth band (H, W) of an image, in [0, 1], is its opacity.

    Opacity is mostly 0 or 1, or fades smoothly from one to the other. A measurement such as near infrared has texture,
    and mostly lies in between.
    """
    low = band.min()
    high = band.max()
    if 2 * np.count_nonzero((band == 0) | (band == 1)) >= band.size:
        return bool(low != high)
    curvature = sum(np.abs(np.diff(band, 2, axis)).sum() for axis in (-2, -1)) / band.size
    return bool(low == 0 and high == 1 and curvature < _SMOOTH)
