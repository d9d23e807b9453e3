"""Footage of more than 8 bits that would be almost uniform at 8 bits, as from thermal and 12-bit cameras."""

import functools
import logging
from contextlib import suppress

import numpy as np

from midway_hub.media.video import FrameReader, VideoError
from midway_hub.media.video.depth import NARROW_RANGE

logger = logging.getLogger("midway_hub")

UNSCALED_FORMATS = ("I", "F")  # Pillow's 32-bit integers and floats, which may be counts or temperatures
STRETCH_ADVICE = "to stretch their contrast, pretrain with frame_cache={}, or convert videos with the pack command"


def needs_stretch(video: FrameReader) -> bool:
    """Return whether a video of more than 8 bits uses a narrow range of values, or values outside the full scale."""
    if not video.index.is_deep:
        return False
    if video.has_narrow_range():
        return True
    if video.index.pixel_format not in UNSCALED_FORMATS:
        return False
    with suppress(VideoError):
        video.get_frames([0])
        return False
    return True


def is_flat(frame: np.ndarray) -> bool:
    """Return whether a frame (H, W, 3) uint8 spans few grey levels, apart from hot pixels. It reads only a sample."""
    step = max(1, min(frame.shape[:2]) // 16)
    values = np.sort(frame[::step, ::step, 0], axis=None)
    outliers = len(values) // 100
    return bool(values[-1 - outliers] - values[outliers] < 255 * NARROW_RANGE)


@functools.lru_cache(maxsize=4096)
def warn_of_narrow_range(name: str) -> None:
    """Warn, once per video and process, that it is read without a stretch."""
    logger.warning(
        "%s: the frames use a narrow range of their bit depth, and will look almost uniform to the network; %s",
        name,
        STRETCH_ADVICE,
    )
