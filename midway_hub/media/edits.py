"""What editing leaves in published video: blank frames, and an opening that fades in from them."""

import logging

import numpy as np

from midway_hub.media.clip import Clip, Frame
from midway_hub.media.video.depth import as_float

BLOCK = 8  # pixels along the side of the blocks that are averaged, which removes noise but not a small, bright object
BLANK_CONTRAST = 8 / 255  # between the brightest and the darkest block of a blank frame, at most
FADE_START = 1.1  # factor by which the contrast grows from the first frame of a fade to the second, at least
FADE_STEP = 1.01  # the same between its later frames

logger = logging.getLogger("midway_hub")


def is_blank(frame: Frame) -> bool:
    """Return whether a frame has one colour, apart from noise."""
    return _is_uniform(_block_colours(frame))


def warn_if_blank(frame: Frame) -> None:
    """Log a warning if a frame in which points or objects were given is blank."""
    if is_blank(frame):
        logger.warning(
            "frame %d is blank, so there is nothing in it to follow; choose another with --query-frame (query_frame= "
            "in Python)",
            frame.origin.frame,
        )


class Opening:
    """Follows the first frames of a video, to find the first one that shows the scene in full."""

    def __init__(self) -> None:
        self._has_ended = False
        self._opens_blank = False
        self._contrast: float | None = None  # of the latest frame, once the blank ones are over
        self._growth = FADE_START
        self.is_blank = True  # whether all frames so far are

    def includes(self, frame: Frame) -> bool:
        """Take the next frame. This is true up to and including that first full frame, and false afterwards."""
        if self._has_ended:
            return False
        colours = _block_colours(frame)
        contrast = float(colours.std(axis=0).mean())

        if self._contrast is None and _is_uniform(colours):
            self._opens_blank = True
        elif self._contrast is None:
            self.is_blank = False
            self._contrast = contrast
            self._has_ended = not self._opens_blank
        elif contrast > self._growth * self._contrast:
            self._contrast = contrast
            self._growth = FADE_STEP
        else:
            self._has_ended = True
            return False
        return True


def first_full_frame(clip: Clip) -> int:
    """Return the number of a clip's first frame, or of the first one after a blank opening and its fade.

    An iterator cannot be read ahead, so it always gets its first frame. So does a clip that is blank throughout.
    """
    number = clip.numbers[0]
    if clip.count is None or not is_blank(clip.frame(0)):
        return number

    opening = Opening()
    for frame in clip:
        if not opening.includes(frame):
            break
        if not opening.is_blank:
            number = frame.origin.frame
    return number


def _block_colours(frame: Frame) -> np.ndarray:
    """Return the mean colour (blocks, 3) of each block, from 0 to 1."""
    pixels = frame.array
    side = max(1, min(BLOCK, min(pixels.shape[:2]) // BLOCK))
    rows, columns = (length // side for length in pixels.shape[:2])
    bands = as_float(pixels[: rows * side, : columns * side]).reshape(rows, side, columns * side, 3).mean(axis=1)
    return bands.reshape(rows * columns, side, 3).mean(axis=1)


def _is_uniform(colours: np.ndarray) -> bool:
    return bool(np.ptp(colours, axis=0).max() < BLANK_CONTRAST)
