"""Black bars around the picture of a video: finding them, and reading a clip without them.

A task runs on `without_bars(clip)`, and pads its results with the help of `uncropped`. So it answers as it does for the
picture alone, but in the shapes and coordinates of the input.
"""

import copy
import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain, islice
from typing import Literal, NamedTuple, Self

import numpy as np

from midway_hub.media.clip import DECODED_TOGETHER, Clip, Crop, Frame, FrameOrigin, Pixels, size_of
from midway_hub.media.edits import BLACK_LEVEL, Opening
from midway_hub.media.video import VideoError
from midway_hub.media.video.depth import as_float, evenly_spaced

SAMPLED_FRAMES = 8  # spread over a clip, which must all have its bars
SAMPLED_PIXELS = 128  # of each row and each column
MIN_FRAMES = 2  # of a clip; a single image is taken as it is
MAX_READ_AHEAD = 60  # frames of an iterator's blank opening and its fade, after which its bars are sought
MIN_BAR = 0.02  # thickness of a bar, as a share of the frame's side
MAX_BAR = 0.375  # a little more than beside upright video in a wide frame
MAX_DIFFERENCE = 0.02  # between the thicknesses of opposite bars
RINGING = 8  # pixels of a bar next to the picture, which compression may light up
MAX_LIT = 0.01  # share of any other line of a bar that is not black
MAX_EDGE_MOTION = 2  # pixels between frames, beyond which an edge is that of an object on a black ground
MIN_EDGE = 0.6  # share of the picture's first line that is lit in some frame; an object on a black ground has less
MIN_DARK_EDGE = 0.25  # the same at the opposite bar, where the picture may be partly dark

logger = logging.getLogger("midway_hub")


class Bars(NamedTuple):
    """The thickness in pixels of the bar on each side of a frame."""

    top: int = 0
    bottom: int = 0
    left: int = 0
    right: int = 0

    @property
    def corner(self) -> np.ndarray:
        """The x and y of the picture's top left pixel."""
        return np.array([self.left, self.top], np.float32)

    def slices(self, size: tuple[int, int]) -> tuple[slice, slice]:
        """Return the rows and columns of the picture in a frame of a height and width."""
        return slice(self.top, size[0] - self.bottom), slice(self.left, size[1] - self.right)

    def crop(self, pixels: Pixels) -> Pixels:
        """Return the picture of a frame, or that part of a map (H, W)."""
        rows, columns = self.slices(size_of(pixels))
        if isinstance(pixels, np.ndarray):
            return np.ascontiguousarray(pixels[rows, columns])
        return pixels[:, rows, columns].contiguous()

    def contains(self, points: np.ndarray, size: tuple[int, int]) -> np.ndarray:
        """Return whether points (P, 2) lie in the picture of a frame of a height and width."""
        last = [size[1] - self.right - 1, size[0] - self.bottom - 1]
        return np.asarray(((points >= self.corner) & (points <= last)).all(axis=1))

    def pad(self, values: np.ndarray, mode: Literal["constant", "edge"] = "constant") -> np.ndarray:
        """Extend an array (h, w, ...) from the picture to the frame, with zeros or with the values at its edge."""
        if not any(self):
            return values
        return np.pad(values, [self[:2], self[2:], *[(0, 0)] * (values.ndim - 2)], mode)


NO_BARS = Bars()


def find_bars(frames: Iterable[Pixels]) -> Bars:
    """Return the bars that some frames of a video all have. It stops reading as soon as there can be none.

    Bars come in equal pairs, and each has a straight edge that stays in place, unlike the border of a dark scene.
    """
    lit: list[np.ndarray] = []
    edges: list[set[int]] = [set() for _ in NO_BARS]
    for pixels in frames:
        shares = _lit_shares(pixels)
        for positions, lines in zip(edges, _from_each_side(shares), strict=True):
            positions.update(_sharp_edge(lines))
        if lit and [*map(len, lit)] != [*map(len, shares)]:
            return NO_BARS
        lit = [np.maximum(*pair) for pair in zip(lit or shares, shares, strict=True)]
        if not any(map(_has_black_ends, lit)) or any(max(each) - min(each) > MAX_EDGE_MOTION for each in edges if each):
            return NO_BARS
    return Bars(*chain.from_iterable(map(_bar_pair, lit)))


def first_bars(pixels: Pixels) -> Bars:
    """Return the bars of a stream, for a task that has to choose them in its first frame and for good.

    One frame cannot tell a picture from an object that will move over a black ground, unless it spans the frame.
    """
    bars = find_bars([pixels])
    return NO_BARS if all(bars) else bars


def next_bars(bars: Bars, pixels: Pixels) -> Bars:
    """Return the bars of a stream's next frame. Those of the frame before stay while they can, as in a dark scene."""
    return bars if any(bars) and has_bars(pixels, bars) else find_bars([pixels])


def sample_frames(numbers: Sequence[int], read: Callable[[list[int]], Iterable[Pixels]]) -> Iterator[Pixels]:
    """Read a few frames for `find_bars`. A damaged one is skipped, since the task reports it when it gets there."""
    for position in evenly_spaced(len(numbers), SAMPLED_FRAMES):
        with suppress(OSError, ValueError, VideoError):
            yield from read([numbers[position]])


def without_bars(
    clip: Clip, can_crop: Callable[[Bars], bool] = lambda bars: True, *, separate: bool = False, ahead: int = 0
) -> Clip:
    """Return the picture of a clip as a clip. If something is shown or followed on its bars, they stay.

    Args:
        clip: Of an iterator, the first frame is read now, with any blank opening; but none if it is `separate`.
        can_crop: Whether the task can do without some bars, which it cannot if it was asked to follow something there.
        separate: The task takes each frame or pair by itself, so that one which lacks the bars can be passed on whole.
        ahead: Frames of an iterator that the task reads ahead anyway. Its bars are then found in these, as in a clip.
    """
    if clip.count is None and separate:
        return _CroppedStream(clip)
    if clip.count is None:
        stream = clip if isinstance(clip, WithOpening) else WithOpening(clip, ahead)
        if ahead and len(stream.opening) >= MIN_FRAMES:
            bars = find_bars(stream.opening[each].pixels for each in evenly_spaced(len(stream.opening), SAMPLED_FRAMES))
        else:
            bars = first_bars(stream.opening[-1].pixels)
        return CroppedClip(stream, bars) if any(bars) and can_crop(bars) else stream
    if clip.count < MIN_FRAMES:
        return clip

    samples: dict[int, Pixels] = {}

    def read(numbers: list[int]) -> list[Pixels]:
        samples.update(zip(numbers, clip.read(numbers), strict=True))
        return [samples[number] for number in numbers]

    bars = find_bars(sample_frames(clip.numbers, read))
    if any(bars) and can_crop(bars):
        return CroppedClip(clip, bars, separate=separate)

    # Subtitles hide the bars only in some of the frames
    if not any(bars) and len(samples) > 1 and any(any(find_bars([pixels])) for pixels in samples.values()):
        logger.warning(
            "some frames show something in the black bars, which therefore stay; crop them if it is only text"
        )
    return _WithFirstFrame(clip, samples[clip.numbers[0]]) if clip.numbers[0] in samples else clip


def bars_of(clip: Clip) -> Bars:
    """Return what `without_bars` has cropped."""
    return clip.bars if isinstance(clip, CroppedClip) else NO_BARS


def uncropped(frame: Frame) -> tuple[Frame, Bars]:
    """Return a frame of `without_bars` as the input has it, and the bars that were cropped from it."""
    return (frame, NO_BARS) if frame.crop is None else (frame.crop.frame, Bars(*frame.crop.bars))


def cropped(frame: Frame, bars: Bars) -> Frame:
    """Return the picture of a frame; `uncropped` undoes this."""
    return replace(frame, content=bars.crop(frame.pixels), crop=Crop(frame, bars)) if any(bars) else frame


class _Wrapper(Clip):
    """A clip that is like another one, except where a subclass says otherwise."""

    def __init__(self, clip: Clip) -> None:
        self._clip = clip
        for name in ("numbers", "every", "fps", "files", "note", "reader", "start_time", "pixel_aspect", "_reading"):
            setattr(self, name, getattr(clip, name))
        self._samples = clip._samples
        self.has_times = clip.has_times

    @property
    def count(self) -> int | None:
        return self._clip.count

    @property
    def size(self) -> tuple[int, int]:
        return self._clip.size

    def read(self, numbers: Sequence[int]) -> Sequence[Pixels] | np.ndarray:
        return self._clip.read(numbers)

    def origin(self, number: int) -> FrameOrigin:
        return self._clip.origin(number)

    def stem(self, number: int) -> str | None:
        return self._clip.stem(number)

    def time(self, number: int) -> float:
        return self._clip.time(number)

    def part(self, positions: slice) -> Self:
        part = copy.copy(self)
        _Wrapper.__init__(part, self._clip.part(positions))
        return part


class _WithFirstFrame(_Wrapper):
    """A clip whose first frame has been decoded already, and is not decoded again."""

    def __init__(self, clip: Clip, first: Pixels) -> None:
        super().__init__(clip)
        self._first = clip.frame(0, first)

    def iterate(self, batch: int = DECODED_TOGETHER) -> Iterator[Frame]:
        if self.numbers[0] != self._first.origin.frame:  # a part may start later
            yield from self._clip.iterate(batch)
            return

        # The batches stay those of the clip, since a damaged frame loses all of its batch
        yield self._first
        for positions in (slice(1, batch), slice(batch, None)):
            if self.numbers[positions]:
                yield from self._clip.part(positions).iterate(batch)


class WithOpening(_Wrapper):
    """An iterator that has been read up to the first frame that shows its scene in full, and for `ahead` frames."""

    def __init__(self, clip: Clip, ahead: int = 0) -> None:
        super().__init__(clip)
        self._size = clip.size
        self._frames = iter(clip)
        self.opening: deque[Frame] = deque()
        opening = Opening()
        for frame in islice(self._frames, MAX_READ_AHEAD):
            self.opening.append(frame)
            opening.includes(frame)
            if opening.has_ended:
                break
        self.opening.extend(islice(self._frames, max(0, ahead - len(self.opening))))

    @property
    def size(self) -> tuple[int, int]:
        return self._size

    def iterate(self, batch: int = DECODED_TOGETHER) -> Iterator[Frame]:
        while self.opening:
            yield self.opening.popleft()
        yield from self._frames


class CroppedClip(_Wrapper):
    """The picture between the bars of a clip. Closing it leaves that clip open."""

    def __init__(self, clip: Clip, bars: Bars, *, separate: bool = False) -> None:
        super().__init__(clip)
        self._separate = separate
        self.bars = bars
        self._frame_size = clip.size
        self._lit_frames: set[int] = set()  # that show something in the bars; its parts share this set

    @property
    def size(self) -> tuple[int, int]:
        rows, columns = self.bars.slices(self._frame_size)
        return rows.stop - rows.start, columns.stop - columns.start

    def read(self, numbers: Sequence[int]) -> list[Pixels]:
        return [*map(self.bars.crop, self._clip.read(numbers))]

    def frame(self, position: int, pixels: Pixels | None = None) -> Frame:
        return replace(super().frame(position, pixels), crop=Crop(self._clip.frame(position), self.bars))

    def iterate(self, batch: int = DECODED_TOGETHER) -> Iterator[Frame]:
        for frame in self._clip.iterate(batch):
            if size_of(frame.pixels) != self._frame_size or (self._separate and not has_bars(frame.pixels, self.bars)):
                yield frame
                continue
            if not self._lit_frames and not has_bars(frame.pixels, self.bars):
                self._lit_frames.add(frame.origin.frame)
                logger.warning(
                    "frame %d shows something in the black bars of the video, which are ignored", frame.origin.frame
                )
            yield cropped(frame, self.bars)


class CroppedImages(_Wrapper):
    """Unrelated images, each without the bars that it seems to have."""

    def iterate(self, batch: int = DECODED_TOGETHER) -> Iterator[Frame]:
        return (cropped(frame, find_bars([frame.pixels])) for frame in self._clip.iterate(batch))


class _CroppedStream(_Wrapper):
    """The frames of an iterator, each without its `next_bars`."""

    def iterate(self, batch: int = DECODED_TOGETHER) -> Iterator[Frame]:
        bars = NO_BARS
        size = None
        for frame in self._clip.iterate(batch):
            bars = next_bars(bars if size_of(frame.pixels) == size else NO_BARS, frame.pixels)
            size = size_of(frame.pixels)
            yield cropped(frame, bars)


def has_bars(pixels: Pixels, bars: Bars) -> bool:
    """Return whether some bars are black in a frame, and its picture has not moved into them."""
    return all(
        _is_black(lit, thickness) and (lit[: max(0, thickness - MAX_EDGE_MOTION)] < MIN_EDGE).all()
        for lit, thickness in zip(_from_each_side(_lit_shares(pixels)), bars, strict=True)
    )


def _lit_shares(pixels: Pixels) -> list[np.ndarray]:
    """Return the share of each row (H,) and of each column (W,) that is not black."""
    image = pixels if isinstance(pixels, np.ndarray) else pixels.movedim(0, -1).numpy(force=True)
    shares = []
    for lines in (image, image.swapaxes(0, 1)):
        samples = lines[:, :: max(1, lines.shape[1] // SAMPLED_PIXELS)]
        brightest = np.maximum(np.maximum(samples[..., 0], samples[..., 1]), samples[..., 2])
        shares.append((as_float(brightest) > BLACK_LEVEL).mean(axis=1))
    return shares


def _from_each_side(shares: Sequence[np.ndarray]) -> list[np.ndarray]:
    """Order the result of `_lit_shares` from each side inwards, as the fields of `Bars` are."""
    return [lines[::step] for lines in shares for step in (1, -1)]


def _sharp_edge(lit: np.ndarray) -> list[int]:
    """Return the first line that is well lit, if those before it are black; or else nothing."""
    edge = int(np.argmax(lit >= MIN_EDGE))
    return [edge] if edge > 1 and (lit[: edge - 1] <= MAX_LIT).all() else []


def _is_black(lit: np.ndarray, thickness: float) -> bool:
    """Return whether the first lines of a frame can be a bar, given their `_lit_shares`."""
    return bool((lit[: int(max(thickness / 2, thickness - RINGING))] <= MAX_LIT).all())


def _has_black_ends(lit: np.ndarray) -> bool:
    return all(_is_black(each, max(2, MIN_BAR * len(lit))) for each in (lit, lit[::-1]))


def _edge(lit: np.ndarray) -> tuple[int, float]:
    """Return the line at which the black ends, and the share of it along which it does."""
    start = int(np.argmax(lit > MAX_LIT))
    near = lit[start : start + RINGING + 1]
    return start + int(np.argmax(near >= MIN_EDGE * near.max())), float(near.max())


def _bar_pair(lit: np.ndarray) -> tuple[int, int]:
    """Return the thickness of the bars at both ends of a frame's lines, given their `_lit_shares`."""
    ends = (lit, lit[::-1])
    (first, last), lengths = zip(*map(_edge, ends), strict=True)
    has_edges = min(lengths) >= MIN_DARK_EDGE and max(lengths) >= MIN_EDGE
    is_equal = abs(first - last) <= MAX_DIFFERENCE * len(lit)
    is_bar_sized = max(2, MIN_BAR * len(lit)) <= min(first, last) <= MAX_BAR * len(lit)
    return (
        (first, last)
        if has_edges and is_equal and is_bar_sized and all(map(_is_black, ends, (first, last), strict=True))
        else (0, 0)
    )
