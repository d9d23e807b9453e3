"""Dissolves from one shot into another.

Neighbouring frames of a dissolve look alike, so it shows only over a span of frames. The two ends of such a span are
unrelated, and its middle is their blend, with half of their fine detail everywhere. Motion can also give a blend of the
coarse colours, but it keeps the detail, or blurs it unevenly. A flash or a shadow changes the brightness of the middle.
Dimming light lowers the detail too, but not relative to the brightness.

A tracker that notices hard cuts needs no such test for a fade through black, whose darkest frames do not continue each
other.
"""

import logging
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Self

import numpy as np

from midway_hub.media.clip import Frame, Pixels
from midway_hub.media.edits import Box, has_faded, lit_box, sample_pixels

SPANS = (4, 6, 8, 12, 16, 24, 34, 48, 68)  # frames from one end to the other
THUMBNAIL = (36, 64)  # rows and columns, at which detail is measured
OVERSAMPLING = 3  # pixels of the frame that are averaged along each side of a thumbnail's pixel
COARSE = (9, 16)  # rows and columns, at which colours are compared
REGIONS = (3, 4)  # rows and columns, each with its own measure of detail
NOISE = 1 / 255**2  # added to each measure of detail

MAX_CORRELATION = 0.4  # of the two ends
MIN_CHANGE = 0.08  # root mean square difference of their colours; an empty sky has less
MAX_CONTRAST_RATIO = 3.0  # between them; a fade to black may lead back to the same shot
MAX_IMBALANCE = 0.2  # by which their weights in the blend may differ from one half
MAX_RESIDUAL = 0.35  # distance of the middle from that blend, relative to the distance between the ends
DETAIL_QUANTILES = (0.1, 0.75)  # over the regions, of the middle's detail relative to that of the ends,
DETAIL_RANGE = (0.3, 0.8)  # which must lie within these limits


logger = logging.getLogger("midway_hub")


class TransitionFinder:
    """Finds dissolves in frames that arrive one by one. It looks only between any black bars."""

    def __init__(self) -> None:
        self._recent: deque[_Thumbnail] = deque(maxlen=max(SPANS) + 1)
        self._box: Box | None = None  # around all that any frame has shown

    def update(self, pixels: Pixels) -> int:
        """Take the next frame, and return how many frames ago a dissolve began, or 0.

        Each dissolve is reported once, when most of it has passed.
        """
        box = lit_box(pixels, including=self._box)
        if box != self._box:
            self._box = box
            self._recent.clear()
        if box is None:
            return 0

        last = _Thumbnail.of(pixels, box)
        self._recent.append(last)
        for span in SPANS:
            if span >= len(self._recent):
                break
            first = self._recent[-1 - span]
            middle = self._recent[-1 - span // 2]
            if _show_two_scenes(first, last) and _is_blend(first, middle, last):
                self._recent.clear()
                self._recent.append(last)
                return span
        return 0


class TransitionWarning:
    """Warns of the first dissolve or fade through black, for a published method that carries on into the next shot."""

    def __init__(self) -> None:
        self._dissolves = TransitionFinder()
        self._first_colours: np.ndarray | None = None
        self._was_dark = False
        self._has_warned = False

    def check(self, frame: Frame) -> None:
        """Take the next frame."""
        if self._has_warned:
            return
        colours = sample_pixels(frame.pixels, COARSE)
        if self._first_colours is None:
            self._first_colours = colours

        is_dark = has_faded(self._first_colours, colours)
        if self._dissolves.update(frame.pixels) or (self._was_dark and not is_dark):
            self._has_warned = True
            logger.warning(
                "the video dissolves or fades just before frame %d, and this method may carry points or masks into the "
                "next shot; follow each shot separately, or use the default tracker",
                frame.origin.frame,
            )
        self._was_dark = is_dark


def warning_of_transitions[T](results: Iterable[tuple[Frame, T]]) -> Iterator[tuple[Frame, T]]:
    """Pass on the frames of a clip with their results, and show each frame to a `TransitionWarning`."""
    warning = TransitionWarning()
    for frame, result in results:
        warning.check(frame)
        yield frame, result


@dataclass(frozen=True)
class _Thumbnail:
    colours: np.ndarray  # of the coarse cells, flattened
    pattern: np.ndarray  # the same without their mean, with unit length
    contrast: float  # their standard deviation
    detail: np.ndarray  # the mean squared gradient of each region

    @property
    def detail_at_equal_light(self) -> np.ndarray:
        return (self.detail + NOISE) / (float(self.colours.mean()) ** 2 + NOISE)

    @classmethod
    def of(cls, pixels: Pixels, box: Box) -> Self:
        rows, columns = THUMBNAIL
        image = _reduce(sample_pixels(pixels, (OVERSAMPLING * rows, OVERSAMPLING * columns), box), THUMBNAIL)
        grey = image.mean(axis=2, keepdims=True)
        down = np.diff(grey, axis=0, append=grey[-1:])
        across = np.diff(grey, axis=1, append=grey[:, -1:])

        colours = _reduce(image, COARSE)
        centred = (colours - colours.mean(axis=(0, 1))).ravel()
        return cls(
            colours=colours.ravel(),
            pattern=centred / (np.linalg.norm(centred) + 1e-9),
            contrast=float(centred.std()),
            detail=_reduce(down**2 + across**2, REGIONS).ravel(),
        )


def _reduce(image: np.ndarray, grid: tuple[int, int]) -> np.ndarray:
    """Average an image (H, W, C) over the cells of a grid whose rows and columns divide H and W."""
    rows, columns = grid
    bands = image.reshape(rows, -1, *image.shape[1:]).mean(axis=1)
    return bands.reshape(rows, columns, -1, image.shape[2]).mean(axis=2)


def _show_two_scenes(first: _Thumbnail, last: _Thumbnail) -> bool:
    weaker, stronger = sorted((first.contrast, last.contrast))
    if first.pattern @ last.pattern >= MAX_CORRELATION or stronger >= MAX_CONTRAST_RATIO * weaker:
        return False
    return bool(np.mean((last.colours - first.colours) ** 2) > MIN_CHANGE**2)


def _is_blend(first: _Thumbnail, middle: _Thumbnail, last: _Thumbnail) -> bool:
    change = last.colours - first.colours
    halfway = middle.colours - first.colours
    weight = halfway @ change / (change @ change)
    residual = np.linalg.norm(halfway - weight * change)
    if abs(weight - 0.5) > MAX_IMBALANCE or residual >= MAX_RESIDUAL * np.linalg.norm(change):
        return False

    relative_detail = middle.detail / ((1 - weight) * first.detail + weight * last.detail + NOISE)
    low, high = np.quantile(relative_detail, DETAIL_QUANTILES)
    of_ends = (1 - weight) * first.detail_at_equal_light + weight * last.detail_at_equal_light
    high_at_equal_light = np.quantile(middle.detail_at_equal_light / of_ends, DETAIL_QUANTILES[1])
    return bool(DETAIL_RANGE[0] < low and max(high, high_at_equal_light) < DETAIL_RANGE[1])
