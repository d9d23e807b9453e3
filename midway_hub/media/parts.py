"""Which frames of a video belong to a part that a table gives in seconds, for the commands and for stored features."""

import re
from pathlib import PurePath

TIME_ROUNDING = 1e-6  # seconds by which a frame may precede a time, and still count as shown at it
TIME_TOLERANCE = 0.5  # seconds by which a trimmed video may differ from its annotation, at most
LENGTH_TOLERANCE = 0.1  # the same as a share of its length


def frame_bounds(seconds: tuple[float, float]) -> tuple[float, float]:
    """Return the times from which, and before which, frames belong to a part."""
    return seconds[0] - TIME_ROUNDING, seconds[1] - TIME_ROUNDING


def is_trimmed(name: str, duration: float, seconds: tuple[float, float], *, is_likely: bool) -> bool:
    """Return whether a video is cut to a part already, so that all of it is meant.

    It must be no longer than the part. Unless trimming `is_likely`, as in a table of YouTube ids, it must also end
    before the part does, and have the part's length or a name such as `ID_000017_000027.mp4`.
    """
    start, end = seconds
    length = end - start
    if duration > length + TIME_TOLERANCE:
        return False
    if is_likely or duration + TIME_TOLERANCE >= end:
        return is_likely
    is_named = re.search(rf"[_-]0*{int(start)}[_-]0*{int(end)}$", PurePath(name).stem) is not None
    return is_named or abs(duration - length) <= min(TIME_TOLERANCE, LENGTH_TOLERANCE * length)
