"""Perceptual fingerprints, which check that a download shows what the bundled weights were trained on.

The copies that were trained on are rescaled and re-encoded, so their checksums would not match any source. A
fingerprint detects a replaced file or a placeholder image; it is no protection against deliberate tampering.

All moments of a fixed camera have about the same fingerprint, so a clip also has a timeline: the fingerprints of its
consecutive segments.
"""

from collections.abc import Iterable

import numpy as np
from PIL import Image

SIDE = 4  # cells
TOLERANCE = 12  # grey levels, on average over the cells; allows for videos that are decoded with another colour range
NUM_SEGMENTS = 8
# Of the RMS change over time. The clips differ by up to 0.36 if cut one frame off, and by 0.67 or more two seconds off.
TIMELINE_TOLERANCE = 0.5
TIMELINE_NOISE = 1.0  # grey levels, RMS; differences this small may come from re-encoding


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


def timeline(frames: np.ndarray) -> str:
    """Return the fingerprints of the segments of a clip (T, H, W, 3) uint8, one after another."""
    return "".join(map(fingerprint, np.array_split(frames, NUM_SEGMENTS)))


def check_timeline(frames: np.ndarray, expected: str | None) -> None:
    """Raise a ValueError if a clip changes over time in another way than its manifest says, if that has a timeline."""
    if not expected:
        return

    def changes(digits: str) -> np.ndarray:
        cells = np.frombuffer(bytes.fromhex(digits), np.uint8).reshape(NUM_SEGMENTS, -1)
        return cells - cells.mean(axis=0)

    difference = (changes(timeline(frames)) - changes(expected)).std()
    limit = max(TIMELINE_TOLERANCE * changes(expected).std(), TIMELINE_NOISE)
    if difference > limit:
        raise ValueError(
            f"it shows another moment of the video: its timeline differs by {difference:.1f} grey levels, expected at "
            f"most {limit:.1f}"
        )
