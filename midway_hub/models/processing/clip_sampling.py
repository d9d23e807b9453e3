"""Which frames of a clip are pooled into its embedding, and at which size.

`times` is (n + 1,): the seconds at which each of n frames is shown, and at which the last one ends.
"""

import math
from itertools import pairwise
from typing import Any

import numpy as np

from midway_hub.models.processing.normalisation import Normalisation
from midway_hub.models.processing.processor import MidwayImageProcessor

NUM_FRAMES = 10  # of a section
MAX_SECONDS = 5.0  # of a section; a longer clip has several


def window_slices(times: np.ndarray, seconds: float) -> list[slice]:
    """Cut a clip into consecutive windows of at least two frames; a rest of less than half a window joins the last."""
    times = times - times[0]
    count = len(times) - 1
    starts = [0]
    for start in np.searchsorted(times, seconds * np.arange(1, int(times[-1] / seconds + 0.5)) - 1e-6).tolist():
        if starts[-1] + 2 <= start <= count - 2:
            starts.append(start)
    return [slice(start, end) for start, end in pairwise([*starts, count])]


def section_slices(times: np.ndarray) -> list[slice]:
    """Cut a clip into the fewest sections of equal length that last at most `MAX_SECONDS`."""
    duration = times[-1] - times[0]
    return window_slices(times, duration / math.ceil(duration / MAX_SECONDS))


def sample_positions(times: np.ndarray, num_frames: int) -> list[int]:
    """Return the positions of `num_frames` frames at equal intervals of time, or of all frames of a shorter clip."""
    starts = times[:-1] - times[0]
    positions = np.interp(np.linspace(0, starts[-1], num_frames), starts, np.arange(len(starts)))
    return sorted({0, *positions.round().astype(int).tolist()})


def square_processor(side: int, patch_size: int, normalisation: Normalisation) -> MidwayImageProcessor:
    """Return a processor that resizes frames to a square of whole patches, so that all videos cost the same."""
    side = max(1, round(side / patch_size)) * patch_size
    settings: dict[str, Any] = normalisation.to_dict()
    return MidwayImageProcessor(fit="resize", size=(side, side), multiple=patch_size, **settings)
