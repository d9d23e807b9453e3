"""Perceptual fingerprints, which check that a download shows what the bundled weights were trained on.

The copies that were trained on are rescaled and re-encoded, so their checksums would not match any source. A
fingerprint detects a replaced file or a placeholder image; it is no protection against deliberate tampering.
"""

from collections.abc import Iterable

import numpy as np
from PIL import Image

SIDE = 4  # cells
TOLERANCE = 12  # grey levels, on average over the cells; allows for videos that are decoded with another colour range


def fingerprint(frames: Iterable[np.ndarray]) -> str:
    """Return the mean grey levels in a coarse grid over some frames (H, W, 3) uint8, as hexadecimal digits."""
    cells = [np.array(Image.fromarray(rgb).convert("L").resize((SIDE, SIDE), Image.Resampling.BOX)) for rgb in frames]
    return np.mean(cells, axis=0).round().astype(np.uint8).tobytes().hex()


def check_fingerprint(frames: Iterable[np.ndarray], expected: str | None) -> None:
    """Raise a ValueError if an image or a clip does not match the fingerprint in its manifest, if there is one."""
    if not expected:
        return
    actual = fingerprint(frames)
    difference = np.subtract(list(bytes.fromhex(actual)), list(bytes.fromhex(expected)))
    if np.abs(difference).mean() > TOLERANCE:
        raise ValueError(f"its content has changed at the source: the fingerprint is {actual}, expected {expected}")
