"""What editing leaves in published video: blank, repeated and faded frames. See also `bars` and `transitions`."""

import logging
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from midway_hub.media.clip import Clip, Frame, Pixels, size_of
from midway_hub.media.video.depth import as_float

BLOCK = 8  # pixels along the side of the blocks that are averaged, which removes noise
BLANK_BLOCK_RANGE = 5 / 255  # between the brightest and the darkest block of a blank frame, at most
BLANK_PIXEL_RANGE = 48 / 255  # the same for its pixels, so that a small light is not taken for noise
MAX_OPENING = 10.0  # seconds that are searched for the end of a blank opening
FADE_START = 1.1  # factor by which the contrast grows from the first frame of a fade to the second, at least
FADE_STEP = 1.01  # the same between its later frames
MAX_PLAIN = 0.75  # share of the first full frame that may have the colour of the blank ones; bars cover less
MAX_FADED = 0.15  # brightness of a frame that has faded out, relative to that of an earlier one
MIN_CHANGE = 8  # grey levels by which a pixel has to change to count as moving; more than noise does
MIN_MOVING_SHARE = 0.002  # of the pixels, in a pair that is not still: 0.4 of a patch, in a grid of 14×14
BLACK_LEVEL = 24 / 255  # that no black pixel exceeds; compression and video's own black level stay below it
BOX_SAMPLES = (108, 192)  # rows and columns at which `lit_box` looks

logger = logging.getLogger("midway_hub")


class Box(NamedTuple):
    """A part of a frame, as shares of its height and its width."""

    top: float = 0.0
    bottom: float = 1.0
    left: float = 0.0
    right: float = 1.0


WHOLE_FRAME = Box()


def is_blank(frame: Frame) -> bool:
    """Return whether a frame has one colour, apart from noise."""
    if np.ptp(_block_colours(frame), axis=0).max() >= BLANK_BLOCK_RANGE:
        return False
    pixels = frame.array
    return bool((as_float(pixels.max(axis=(0, 1))) - as_float(pixels.min(axis=(0, 1)))).max() < BLANK_PIXEL_RANGE)


def shows_motion(first: np.ndarray, second: np.ndarray, min_change: int = MIN_CHANGE) -> bool:
    """Return whether two frames (H, W, 3) uint8 differ by more than noise, so that the second is no repeat."""
    changed = np.abs(first.astype(np.int16) - second) >= min_change
    return bool((changed[..., 0] | changed[..., 1] | changed[..., 2]).mean() >= MIN_MOVING_SHARE)


def has_faded(earlier: np.ndarray, frame: np.ndarray) -> bool:
    """Return whether a frame has faded to black since an earlier one of the same shape."""
    return bool(frame.sum() < MAX_FADED * earlier.sum())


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

    @property
    def has_ended(self) -> bool:
        """Whether the first full frame is known to have been taken."""
        return self._has_ended

    @property
    def is_blank(self) -> bool:
        """Whether all frames so far are blank."""
        return self._contrast is None

    def includes(self, frame: Frame) -> bool:
        """Take the next frame. This is true up to and including that first full frame, and false afterwards."""
        if self._has_ended:
            return False
        if self.is_blank and is_blank(frame):
            self._opens_blank = True
            return True

        contrast = float(_block_colours(frame).std(axis=0).mean())
        if self._contrast is None:
            self._contrast = contrast
            self._has_ended = not self._opens_blank
        elif contrast > self._growth * self._contrast:
            self._contrast = contrast
            self._growth = FADE_STEP
        else:
            self._has_ended = True
            return False
        return True


def first_full_frame(frames: Clip | Sequence[Frame]) -> int:
    """Return the number of a clip's first frame, or of the first one after a blank opening and its fade.

    A clip that stays blank for long gets its first frame. So does one whose first frames only show the plain background
    of what then enters it.
    """
    first = full = frames.frame(0) if isinstance(frames, Clip) else frames[0]
    if not is_blank(first):
        return first.origin.frame

    opening = Opening()
    for frame in frames:
        if frame.origin.time > first.origin.time + MAX_OPENING or not opening.includes(frame):
            break
        if not opening.is_blank:
            full = frame

    blank, shown = map(_block_colours, (first, full))
    is_background = (
        blank.shape == shown.shape and (np.abs(shown - blank).max(axis=1) < BLANK_BLOCK_RANGE).mean() > MAX_PLAIN
    )
    return (first if is_background else full).origin.frame


def without_blank(frames: Sequence[Frame]) -> Sequence[int]:
    """Return the positions of the frames that are not blank; of all, if all are."""
    return [position for position, frame in enumerate(frames) if not is_blank(frame)] or range(len(frames))


def lit_box(pixels: Pixels, including: Box | None = None) -> Box | None:
    """Return the box around all of a frame that is not black; None if there is none.

    The edge of a dark scene is black too, so pass the box of a video's earlier frames as `including`.
    """
    if including == WHOLE_FRAME:
        return including
    is_lit = sample_pixels(pixels, BOX_SAMPLES).max(axis=2) > BLACK_LEVEL
    if not is_lit.any():
        return including

    rows, columns = (np.flatnonzero(is_lit.any(axis=axis)).tolist() for axis in (1, 0))
    height, width = BOX_SAMPLES
    box = Box(rows[0] / height, (rows[-1] + 1) / height, columns[0] / width, (columns[-1] + 1) / width)
    if including is None:
        return box
    return Box(
        top=min(box.top, including.top),
        bottom=max(box.bottom, including.bottom),
        left=min(box.left, including.left),
        right=max(box.right, including.right),
    )


def sample_pixels(pixels: Pixels, grid: tuple[int, int], box: Box = WHOLE_FRAME) -> np.ndarray:
    """Return the pixels (rows, columns, 3) from 0 to 1 on a grid over a box."""
    height, width = size_of(pixels)
    rows = (height * np.linspace(box.top, box.bottom, 2 * grid[0] + 1)[1::2]).astype(int)
    columns = (width * np.linspace(box.left, box.right, 2 * grid[1] + 1)[1::2]).astype(int)
    if isinstance(pixels, np.ndarray):
        return as_float(pixels.take(rows, axis=0).take(columns, axis=1))
    sampled = pixels.numpy(force=True)[:, rows]  # `take` would first copy all of a frame whose channels come last
    return as_float(sampled.take(columns, axis=2).transpose(1, 2, 0))


def _block_colours(frame: Frame) -> np.ndarray:
    """Return the mean colour (blocks, 3) of each block, from 0 to 1."""
    pixels = frame.array
    side = max(1, min(BLOCK, min(pixels.shape[:2]) // BLOCK))
    rows, columns = (length // side for length in pixels.shape[:2])
    bands = as_float(pixels[: rows * side, : columns * side]).reshape(rows, side, columns * side, 3).mean(axis=1)
    return bands.reshape(rows * columns, side, 3).mean(axis=1)
