"""What every frame reader promises, and the rules that all of them share."""

import ctypes
import math
import operator
import os
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property, partial
from pathlib import Path
from typing import ClassVar

import numpy as np

from midway_hub._utils.threads import READ_TIMEOUT, OrderedPool
from midway_hub._utils.timestamps import has_early_pauses
from midway_hub.media.video.depth import (
    NARROW_RANGE,
    RANGE_SAMPLES,
    Range,
    as_uint8,
    default_range,
    evenly_spaced,
    to_unit_range,
    value_range,
    whole_range,
)

_open_readers: weakref.WeakSet[FrameReader] = weakref.WeakSet()
_whole_ranges: dict[tuple, Range] = {}  # by clip, which results and data loaders open again and again


def _keep_open_readers() -> None:
    """Keep inherited readers in forked children: freeing one would wait for ever for threads that are not there."""
    for reader in _open_readers:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(reader))


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_keep_open_readers)


class FrameReader(ABC):
    """Frame-exact random access to a clip: one video stream, a folder of frames or a multi-page TIFF.

    Frames are numbered in display order, as in a full decode with FFmpeg: frames hidden by an edit list and undecodable
    leading frames are not counted.

    `len(reader)` is the number of frames whose data is in the file. For a truncated file, these are the frames before
    the truncation; requesting a later one raises a `VideoError`. Corruption *inside* the data is detected only when a
    frame is decoded, and also raises a `VideoError`: a neighbouring frame is never substituted. It may go unnoticed in
    a frame that is neither requested nor referred to, since that need not be decoded.

    Use a reader only in the process and thread that opened it. It cannot be pickled, and raises `VideoError` in a
    forked child. Pass the path to the worker and open the reader there.

    Attributes:
        name: The reader's name, a key of `READERS`.
        width: Width in pixels as displayed, rotation applied. Non-square pixels are not rescaled.
        height: Height in pixels as displayed, rotation applied.
        fps: Average frames per second: `len(reader) / duration`.
        duration: Seconds from the start of the first frame to the end of the last.
        rotation: Clockwise rotation applied for display: 0, 90, 180 or 270 degrees.
        timestamps: (len,) seconds since the first frame, strictly increasing.
        start_time: Offset in seconds of the first frame from the start of the file, for example when the audio starts
            earlier. Add it to `timestamps` to get the times that a player shows.
        stretch: Whether the clip's range of values is mapped to the full scale.
    """

    name: ClassVar[str]
    package: ClassVar[str]
    reports_damage: ClassVar[bool]

    def _describe(self, index: VideoIndex, num_threads: int) -> None:
        self.index = index
        self.num_threads = num_threads
        self.path = index.path
        self._identity = (index.path.absolute(), index.path.stat().st_mtime_ns)
        self.width, self.height, self.rotation = index.width, index.height, index.rotation
        self.timestamps = index.timestamps
        self.start_time = index.start_time
        self.stretch = False
        self._range: tuple[float, float] | None = None
        self.duration = index.duration
        self.fps = len(index) / index.duration
        self._pid: int | None = os.getpid()
        self._decoding, self._busy = threading.RLock(), False
        self._iterated: Sequence[int] | None = None  # all frames of an iteration, while it reads a batch of them
        _open_readers.add(self)

    @staticmethod
    def refusal(index: VideoIndex) -> str | None:
        """Return the reason why this reader would misread a file, or None."""
        return None

    @abstractmethod
    def _read(self, indices: Sequence[int]) -> Iterable[np.ndarray]:
        """Decode frames of strictly increasing numbers.

        Each is (height, width, 3) uint8 or uint16, (height, width, 4) uint16 with transparency, or (height, width) in
        its own type for grey of more than 8 bits. The reader does not use their memory again.
        """

    def _read_to_stretch(self, indices: Sequence[int]) -> Iterable[np.ndarray]:
        """Decode frames like `_read`, but all colour of more than 8 bits as uint16."""
        return self._read(indices)

    @abstractmethod
    def _release(self) -> None:
        """Free the decoder."""

    def __len__(self) -> int:
        return len(self.index)

    def frame_name(self, number: int) -> str:
        """Return a name for a frame's output files: the image's stem for a folder, otherwise the frame number."""
        return f"{number:05d}"

    def get_frames(self, indices: Sequence[int] | np.ndarray, *, full_depth: bool = False) -> np.ndarray:
        """Decode the requested frames, in the given order.

        Args:
            indices: Frame numbers in any order; repeats allowed, negatives count from the end.
            full_depth: Keep the precision of frames of more than 8 bits: grey 16-bit and float images and video.

        Returns:
            (n, height, width, 3) uint8, RGB. With `full_depth`, float32 in [0, 1] if frames have more than 8 bits.

        Raises:
            TypeError: An index is not an integer.
            IndexError: An index is out of range.
            VideoError: A frame cannot be decoded, or lies beyond the end of a truncated file.
        """
        self._check_usable()
        if not isinstance(indices, Iterable):
            raise TypeError(f"indices must be a sequence of frame numbers, got {indices!r}; pass [{indices!r}]")
        numbers = np.array([self._position(i) for i in indices], dtype=np.int64)
        with self._reading():
            return self._stacked_frames(numbers, full_depth=full_depth)

    def _stacked_frames(self, indices: np.ndarray, *, full_depth: bool) -> np.ndarray:
        """Decode frames of valid numbers, in any order, into one array."""
        frames = np.empty((len(indices), self.height, self.width, 3), np.uint8)
        places: dict[int, list[int]] = {}
        for place, number in enumerate(indices.tolist()):
            places.setdefault(number, []).append(place)
        numbers = sorted(places)
        for number, frame in zip(numbers, self._converted(numbers, full_depth), strict=True):
            if frame.dtype != np.uint8 and frames.dtype == np.uint8:
                frames = to_unit_range(frames)
            for place in places[number]:  # a list as the index would copy more slowly
                frames[place] = frame if frame.dtype == frames.dtype else to_unit_range(frame)
        return frames

    def _separate_frames(self, indices: np.ndarray) -> list[np.ndarray]:
        """Do as `get_frames` at full depth for increasing numbers, if possible without copying the frames."""
        frames = list(self._converted([self._position(number) for number in indices], full_depth=True))
        if all(frame.flags.c_contiguous and frame.flags.writeable and frame.shape[2] == 3 for frame in frames):
            return frames

        # Grey, or with padded rows
        batch = np.empty((len(frames), self.height, self.width, 3), np.result_type(*frames))
        for row, frame in zip(batch, frames, strict=True):
            row[:] = frame if frame.dtype == batch.dtype else to_unit_range(frame)
        return list(batch)

    @contextmanager
    def _reading(self, iterated: Sequence[int] | None = None) -> Iterator[None]:
        """Keep the decoder for this thread, and open. `iterated` are all frames of the iteration that is reading."""
        self._check_usable()  # in a forked child, the lock may belong to a thread that is not there
        with self._decoding:
            self._check_usable()  # while this waited, it may have been closed
            self._busy, self._iterated = True, iterated
            try:
                yield
            finally:
                self._busy, self._iterated = False, None
                if self._pid is None:  # closed meanwhile, by the garbage collector or because the read had stalled
                    self._release()

    def _converted(self, numbers: Sequence[int], full_depth: bool) -> Iterator[np.ndarray]:
        """Yield frames (height, width, 3 or 1), stretched if asked for: uint8, or float32 to keep their depth."""
        if not numbers:
            return
        stretch = self._measure_range() if self.stretch else None
        read = self._read_to_stretch if self.stretch else self._read
        for number, pixels in zip(numbers, read(numbers), strict=True):
            if pixels.dtype == np.uint8 and stretch is None:
                yield pixels
                continue
            try:
                values = to_unit_range(np.atleast_3d(pixels), stretch or default_range(pixels, self._whole_range))
            except ValueError as error:
                raise FrameValueError(f"{self.path}: frame {number} cannot be read: {error}") from None
            yield values if full_depth and pixels.dtype != np.uint8 and pixels.ndim == 2 else as_uint8(values)

    def has_narrow_range(self) -> bool:
        """Return whether frames have more than 8 bits and use so few of their values that they should be stretched."""
        with self._reading():
            first = list(self._decodable([0]))
            if all(frame.dtype == np.uint8 for frame in first) or np.ptp(value_range(first)) >= NARROW_RANGE:
                return False
            low, high = self._measure_range()
        return high - low < NARROW_RANGE

    def _measure_range(self) -> tuple[float, float]:
        if self._range is None:
            self._range = value_range(self._decodable(evenly_spaced(len(self), RANGE_SAMPLES)))
        return self._range

    def _whole_range(self) -> Range:
        key = (*self._identity, self.index.stream, len(self), self._measure_range())
        if key not in _whole_ranges:
            _whole_ranges[key] = whole_range(self._measure_range(), self._decodable(range(len(self))))
        return _whole_ranges[key]

    def _decodable(self, numbers: Sequence[int]) -> Iterator[np.ndarray]:
        """Yield frames at full depth; a damaged one is skipped, and reported only when a caller asks for it."""
        for number in numbers:
            with suppress(VideoError):
                yield from self._read_to_stretch([number])

    def index_at(self, seconds: float) -> int:
        """Return the index of the frame that is displayed at the given time.

        Args:
            seconds: Seconds since the first frame, from 0 up to `duration`.

        Returns:
            The frame's number.

        Raises:
            ValueError: The time lies outside the video.
        """
        if not (math.isfinite(seconds) and 0 <= seconds <= self.duration):
            raise ValueError(f"{self.path}: there is no frame at {seconds} s; the video is {self.duration:.3f} s long")
        slack = min(5e-7, 0.01 / self.fps)  # so that 0.1 + 0.2 finds the frame of 0.3
        return int(np.searchsorted(self.timestamps, seconds + slack, side="right")) - 1

    def iterate(
        self, start: int = 0, stop: int | None = None, step: int = 1, batch: int = 8, *, full_depth: bool = False
    ) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield batches of frames in order, decoding the next batch in the background.

        Args:
            start: Index of the first frame, as in a slice.
            stop: Index at which to stop (exclusive), as in a slice.
            step: Stride between frames, at least 1.
            batch: Frames per batch.
            full_depth: As for `get_frames`.

        Yields:
            (n,) int64 frame numbers and (n, height, width, 3) uint8 frames, n at most `batch`. At most two batches are
            in memory. Other calls on the reader wait until the batch in progress has been decoded.

        Raises:
            ValueError: `step` or `batch` is below 1.
        """
        if step < 1 or batch < 1:
            raise ValueError(f"step and batch must be at least 1, got step={step} and batch={batch}")
        numbers = range(len(self))[start:stop:step]
        batches = self._batches(partial(self._stacked_frames, full_depth=full_depth), numbers, batch)
        return self._one_ahead(batches, count=math.ceil(len(numbers) / batch))

    def read_batches(self, numbers: Sequence[int], batch: int) -> Iterator[tuple[np.ndarray, list[np.ndarray]]]:
        """Yield batches of any increasing frame numbers, each with a list of its frames at full depth.

        Unlike `iterate`, it decodes in the calling thread, so that the caller decides how far to read ahead.
        """
        return self._batches(self._separate_frames, numbers, batch)

    def _batches[T](
        self, read: Callable[[np.ndarray], T], numbers: Sequence[int], batch: int
    ) -> Iterator[tuple[np.ndarray, T]]:
        for start in range(0, len(numbers), batch):
            current = np.array(numbers[start : start + batch], np.int64)
            with self._reading(iterated=numbers):
                frames = read(current)
            yield current, frames

    def _one_ahead[T](self, batches: Iterator[T], count: int) -> Iterator[T]:
        """Pass on `count` batches, while a thread decodes the next."""
        with OrderedPool[T]("reader", threads=1, close_timeout=READ_TIMEOUT) as pool:
            for position in range(count):
                self._check_usable()  # a forked child has no thread that would ever answer
                if position == 0:
                    pool.submit(batches.__next__)
                (current,) = pool.remaining()
                if position + 1 < count:
                    pool.submit(batches.__next__)
                yield current

    def close(self) -> None:
        """Release the file and the decoder; safe to call more than once.

        If a read in another thread does not end within two seconds, that thread releases them when it does.
        """
        if self._pid != os.getpid():
            return
        is_locked = self._decoding.acquire(timeout=READ_TIMEOUT)
        was_open, self._pid = self._pid is not None, None
        if is_locked:
            try:
                if was_open and not self._busy:
                    self._release()
            finally:
                self._decoding.release()

    def __enter__(self) -> FrameReader:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def __reduce__(self) -> tuple:
        raise TypeError(
            "a frame reader has an open decoder and cannot be pickled; pass the path instead and call open_video again"
        )

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.path.name}: {len(self)} frames of {self.width}x{self.height}>"

    def _check_usable(self) -> None:
        if self._pid is None:
            raise VideoError(f"{self.path}: this reader is closed; open the video again with open_video")
        if self._pid != os.getpid():
            raise VideoError(
                f"{self.path}: this reader was opened in process {self._pid} and is used in its forked child "
                f"{os.getpid()}; decoders do not survive a fork: call open_video inside the worker"
            )

    def _position(self, number: int) -> int:
        """A frame number within the video, from one that may be negative."""
        if isinstance(number, bool | np.bool_):
            raise TypeError(
                "frame numbers must be integers, got a boolean; convert a mask to indices with np.flatnonzero"
            )
        try:
            number = operator.index(number)
        except TypeError:
            raise TypeError(f"frame numbers must be integers, got {number!r}") from None
        length = len(self)
        if -length <= number < length:
            return number % length
        cut = self.index.cut
        if cut and length <= number and (self.index.announced is None or number < self.index.announced):
            raise VideoError(
                f"{self.path}: frame {number} cannot be read; only the first {length} frames are readable: {cut}"
            )
        raise IndexError(f"{self.path}: frame {number} is out of range; the video has {length} frames")


# -- the list of a video's frames: their times, and where decoding has to start to reach each of them ------------------


class VideoError(RuntimeError):
    """A video cannot be opened, or a frame of it cannot be decoded; the message names file, frame and reason."""


class FrameValueError(VideoError, ValueError):
    """Images do not form a clip, or a frame has a size or values that the clip cannot have."""


NO_TIME = -(1 << 63)  # the time of a packet that has none
STILL = "still"  # the format of a file that is a single picture
IMAGES = "images"  # the format of a folder of frames or a TIFF stack

# Colour tags, as numbered in ITU-T H.273
UNSPECIFIED = 2
YCGCO = 8  # a matrix
PQ = 16  # a transfer
HLG = 18  # a transfer
HDR_TRANSFERS = (PQ, HLG)
SRGB = 13  # a transfer
BT2020 = 9  # primaries
DCI_P3 = 11  # primaries
DISPLAY_P3 = 12  # primaries
WIDE_GAMUTS = (BT2020, DCI_P3, DISPLAY_P3)

ALPHA_FORMATS = ("yuva", "ya", "gbrap", "rgba", "bgra", "argb", "abgr")  # how their names begin

DEEP_IMAGE_MODES = ("I", "F")  # how Pillow's modes of more than 8 bits begin


def ticks(time: int | None) -> int:
    """A PyAV time, `NO_TIME` where there is none."""
    return NO_TIME if time is None else time


@dataclass(frozen=True, eq=False)
class Packets:
    """The complete packets of one stream, in decode order."""

    pts: np.ndarray  # (n,) int64 presentation times in ticks, or `NO_TIME`
    dts: np.ndarray  # (n,) int64 decode times in ticks, or `NO_TIME`
    size: np.ndarray  # (n,) int64 bytes
    key: np.ndarray  # (n,) bool, the container says that decoding may start here
    discard: np.ndarray  # (n,) bool, needed for decoding and not shown (edit list)

    def __len__(self) -> int:
        return len(self.pts)

    @cached_property
    def leading(self) -> np.ndarray:
        """(n,) bool, shown before the key frame that precedes them in decode order (open GOP)."""
        last_key = np.maximum.accumulate(np.where(self.key, np.arange(len(self)), 0))
        return self.pts < self.pts[last_key]


@dataclass(frozen=True, eq=False)
class VideoIndex:
    """Everything that reading frames by number has to know about a file."""

    path: Path  # the file
    stream: int  # index of the video stream within the container
    is_default_stream: bool  # it is the one that FFmpeg picks
    format: str  # FFmpeg's name of the container format, `STILL` or `IMAGES`
    codec: str  # FFmpeg's name of the codec
    pixel_format: str  # FFmpeg's name of the stored pictures' format
    # pixels as displayed
    width: int
    height: int
    # signs (a, b, c, d) of the display matrix: a stored point (x, y) is shown at (ax + cy, bx + dy)
    matrix: tuple[int, int, int, int]
    time_base: Fraction  # seconds per tick
    pts: np.ndarray  # (frames,) int64 ticks at which the frames are shown, increasing
    end: int  # tick at which the last frame leaves the screen
    # the packets; None where their times are no guide, so that frames can only be counted from the start
    packets: Packets | None
    only_idr: bool  # every key frame resets the decoder (H.264; True for other codecs)
    announced: int | None  # frames that the container announces; None where it does not say
    cut: str | None  # why frames are missing at the end; None for a whole file
    start_time: float = 0.0  # seconds from the start of the file's earliest stream to the first frame
    pixel_aspect: Fraction = Fraction(1)  # width over height of a pixel as displayed
    transfer: int = UNSPECIFIED  # the transfer characteristics
    colour_matrix: int = UNSPECIFIED  # the matrix from RGB to the stored channels
    primaries: int = UNSPECIFIED  # the colour primaries

    def __len__(self) -> int:
        return len(self.pts)

    @cached_property
    def timestamps(self) -> np.ndarray:
        """(frames,) float64 seconds since the first frame."""
        seconds = self._elapsed * self.time_base.numerator / self.time_base.denominator
        seconds.flags.writeable = False
        return seconds

    @cached_property
    def _elapsed(self) -> np.ndarray:
        """(frames,) ticks since the first frame."""
        packets, times = self.packets, self.pts
        if packets is not None and has_early_pauses(self.format, self.codec, packets.pts, packets.dts):
            times = packets.dts[self.ordinals]
        return times - times[0]

    @property
    def still(self) -> bool:
        return self.format == STILL

    @property
    def is_deep(self) -> bool:
        """Whether the frames have more than 8 bits per channel. Of images, this is known only for grey."""
        if self.format in (STILL, IMAGES):
            return self.pixel_format.startswith(DEEP_IMAGE_MODES)
        return self.bits > 8

    @property
    def bits(self) -> int:
        """The bits per channel of a video stream."""
        from av import VideoFormat

        return max(component.bits for component in VideoFormat(self.pixel_format).components)

    @property
    def needs_colour_conversion(self) -> bool:
        """Whether a decoder's usual conversion to RGB gives wrong colours."""
        is_usual = self.transfer not in HDR_TRANSFERS and self.primaries not in WIDE_GAMUTS
        return not is_usual or self.colour_matrix == YCGCO or self.pixel_format.startswith(ALPHA_FORMATS)

    @property
    def duration(self) -> float:
        """Seconds from the start of the first frame to the end of the last."""
        return float((int(self._elapsed[-1]) + self.end - int(self.pts[-1])) * self.time_base)

    @property
    def rotation(self) -> int:
        """Degrees clockwise by which the stored pictures are turned for display."""
        a, b = self.matrix[:2]
        return {(1, 0): 0, (0, 1): 90, (-1, 0): 180, (0, -1): 270}[a, b]

    @property
    def mirrored(self) -> bool:
        a, b, c, d = self.matrix
        return a * d - b * c < 0

    @cached_property
    def decoded_pts(self) -> np.ndarray:
        """(m,) increasing ticks of all pictures that come out: `pts`, and what an edit list hides before them."""
        if self.packets is None:
            return self.pts
        hidden = self.packets.pts[self.packets.discard]
        return np.concatenate([np.unique(hidden[hidden < self.pts[0]]), self.pts])

    @cached_property
    def has_packet_per_frame(self) -> bool:
        """Whether each packet is a whole frame, and not one field of an interlaced one or a picture without output."""
        if self.packets is None:
            return False
        pts = self.packets.pts
        in_range = (pts >= self.decoded_pts[0]) & (pts <= self.pts[-1])
        return NO_TIME not in pts and int(in_range.sum()) == len(self.decoded_pts)

    @cached_property
    def ordinals(self) -> np.ndarray:
        """(frames,) place of each frame's packet in decode order."""
        if self.packets is None:
            return np.arange(len(self))
        shown = np.flatnonzero(~self.packets.discard)
        order = shown[np.argsort(self.packets.pts[shown], kind="stable")]
        return order[np.searchsorted(self.packets.pts[order], self.pts)]

    @cached_property
    def entries(self) -> np.ndarray:
        """(frames,) place of the packet at which decoding has to start for each frame.

        The last key frame that is neither decoded nor shown after the frame: starting at a later one would leave the
        leading pictures of an open GOP without what they refer to.
        """
        entries = np.zeros(len(self), np.int64)
        if self.packets is None:
            return entries
        keys = np.flatnonzero(self.packets.key)
        if not len(keys):
            return entries
        slot = np.searchsorted(keys, self.ordinals, side="right") - 1
        while len(late := np.flatnonzero((slot >= 0) & (self.packets.pts[keys[slot]] > self.pts))):
            slot[late] -= 1
        return np.where(slot >= 0, keys[slot], 0)

    def entry_before(self, entry: int) -> int | None:
        """The entry point before one, None at the first."""
        if self.packets is None or entry == 0:
            return None
        earlier = np.flatnonzero(self.packets.key[:entry])
        return int(earlier[-1]) if len(earlier) else 0

    def settled_at(self, number: int) -> int:
        """The last tick, in display order, of the pictures that are decoded up to a frame, itself included."""
        if self.packets is None:
            return int(self.pts[number])
        return int(self.packets.pts[self.entries[number] : self.ordinals[number] + 1].max())
