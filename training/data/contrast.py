"""Footage of more than 8 bits that would be almost uniform at 8 bits, as from thermal and 12-bit cameras.

The caches of a run and `pack` stretch it. That includes dim 10-bit colour video, and floats outside [0, 1].
"""

from contextlib import suppress

from midway_hub.media.video import FrameReader, VideoError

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
