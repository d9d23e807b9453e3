"""A `Clip` is the frames that a task works on, each with its file, number and time, wherever they come from."""

import copy
from abc import ABC, abstractmethod
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from numbers import Real
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np

from midway_hub._utils.iterators import with_keys
from midway_hub._utils.validation import check_integer
from midway_hub.media.sampling import sampled
from midway_hub.media.video import FrameReader, VideoError, as_uint8, open_video
from midway_hub.media.video.images import FOLDER_FPS, ImageFilesReader, ImageReader, TiffStackReader
from midway_hub.media.video.timing import IMAGE_TIMING, Timing, missing_rate
from midway_hub.media.video.writer import MAX_FPS, SQUARE, write_video

if TYPE_CHECKING:
    from torch import Tensor

DECODED_TOGETHER = 4  # frames
BLOCK_PIXELS = 2**24  # pixels that are decoded at a time when a clip is read backward
MIN_FPS = 1e-6  # frames per second
SAMPLE_FPS = "sample_fps (--sample-fps)"  # as messages name it

type Pixels = np.ndarray | Tensor
"""RGB values: an array (H, W, 3), uint8 or float32 in [0, 1], or a float32 tensor (3, H, W) in [0, 1] on any device."""


@dataclass(frozen=True)
class Reading:
    """Which frames of a clip are read, and how.

    Attributes:
        every: Keep every k-th frame.
        start: Number of the first frame, from 0.
        end: Number of the frame before which to stop; default: read to the end.
        reader: The video reader, as for `open_video`.
        stretch: Map the range of values that the frames use to the full scale.
        bgr: Arrays and tensors have OpenCV's channel order.
        skip_broken: Leave out image files that cannot be decoded, with a warning that names them.
        sample_fps: Keep the frames that are nearest to so many regular times per second, in place of `every`.
        frame_rate: Frames per second of a source that has no times, such as a folder of frames. A video keeps its own.

    Raises:
        ValueError: A number has the wrong type or is out of range, or both `every` and `sample_fps` are set.
    """

    every: int = 1
    start: int = 0
    end: int | None = None
    reader: str = "auto"
    stretch: bool = False
    bgr: bool = False
    skip_broken: bool = False
    sample_fps: float | None = None
    frame_rate: float | None = None

    def __post_init__(self) -> None:
        check_integer("every", self.every, minimum=1)
        check_integer("start", self.start, minimum=0)
        if self.end is not None:
            check_integer("end", self.end, minimum=self.start + 1)

        for name in ("sample_fps", "frame_rate"):
            if (rate := getattr(self, name)) is None:
                continue
            if isinstance(rate, bool) or not isinstance(rate, Real) or not MIN_FPS <= float(rate) <= MAX_FPS:
                raise ValueError(
                    f"{name} (--{name.replace('_', '-')}) must be a number from {MIN_FPS:f} to {MAX_FPS:,}, "
                    f"got {rate!r}"
                )
            object.__setattr__(self, name, float(rate))  # as records store it
        if self.sample_fps is not None and self.every != 1:
            raise ValueError(
                f"every={self.every} (--every) and sample_fps={self.sample_fps:g} (--sample-fps) both select frames; "
                "pass only one"
            )

    @property
    def concerns_time(self) -> bool:
        """Whether any option selects frames or gives their rate."""
        return (self.every, self.start, self.end, self.sample_fps, self.frame_rate) != (1, 0, None, None, None)

    def timing(self, name: object, own: Timing = IMAGE_TIMING) -> Timing:
        """Return when the frames of a source are shown: by its `own` timing, unless that is only assumed.

        Raises:
            MissingRateError: `sample_fps` needs times, and neither the source nor `frame_rate` gives them.
        """
        if not own.is_assumed:
            return own
        if self.frame_rate is not None:
            return Timing(self.frame_rate)
        if self.sample_fps is not None:
            raise missing_rate(name, SAMPLE_FPS)
        return own

    def stride(self, fps: float) -> float:
        """Return the average number of frames from one that is kept to the next, at a source's frame rate."""
        return self.every if self.sample_fps is None else max(1, fps / self.sample_fps)

    def select(self, length: int, name: object, time: Callable[[int], float] = IMAGE_TIMING.time) -> Sequence[int]:
        """Return the numbers of the frames to keep, given the `time` in seconds of each number up to `length`.

        Raises:
            ValueError: The clip ends before `start`.
        """
        if self.start >= length:
            raise ValueError(f"there is no frame {self.start}: {name} has {length} readable frames, numbered from 0")
        numbers = range(length)[self.start : self.end : self.every]
        if self.sample_fps is None:
            return numbers
        return [number for number, _ in sampled(enumerate(numbers, self.start), time, self.sample_fps)]


ALL_FRAMES = Reading()


@dataclass(frozen=True)
class FrameOrigin:
    """Where a frame comes from.

    Attributes:
        file: The image or the video; None for frames in memory.
        frame: Its number in the video, folder or list, from 0.
        time: Seconds since frame 0. Without a `frame_rate`, images count as 24 frames per second.
    """

    file: Path | None
    frame: int
    time: float


class Crop(NamedTuple):
    """What a frame was cut from."""

    frame: Frame
    bars: tuple[int, int, int, int]  # pixels that were removed at its top, bottom, left and right


@dataclass(frozen=True)
class Frame:
    """One frame of a clip.

    Attributes:
        origin: Where it comes from.
        content: Its pixels, or a function that reads them.
        stem: The name of its image file without the extension, if that is unique in the clip.
        files: The files of the whole clip, which no output may replace.
        crop: Set if it is only the picture between the bars of a frame.
        reading: How its clip was read.
        profile: The ICC profile of an image in memory.
    """

    origin: FrameOrigin
    content: Pixels | Callable[[], Pixels]
    stem: str | None = None
    files: Sequence[Path] = ()
    crop: Crop | None = None
    reading: Reading = ALL_FRAMES
    profile: bytes | None = None

    @property
    def pixels(self) -> Pixels:
        """The pixels at full precision, for a network."""
        return self.content() if callable(self.content) else self.content

    @property
    def array(self) -> np.ndarray:
        """The pixels at full precision as an array (H, W, 3)."""
        pixels = self.pixels
        return pixels if isinstance(pixels, np.ndarray) else pixels.movedim(0, -1).numpy(force=True)

    @property
    def rgb(self) -> np.ndarray:
        """The pixels as (H, W, 3) uint8, for drawing."""
        return np.ascontiguousarray(as_uint8(self.array))

    def name(self, digits: int = 5) -> str:
        """Return the stem of its output files: that of its image, or else its number."""
        return self.stem or f"{self.origin.frame:0{digits}d}"


class Clip(ABC):
    """Selected frames of a video, a folder, a list, an array or an iterator, which are read when they are needed.

    A *number* counts all frames of the source, and a *position* the selected ones. Closing a clip releases its decoder.
    It can still be read and pickled afterwards, which lets results draw on their frames later.

    Attributes:
        numbers: Numbers of the selected frames.
        every: The stride between them; with `sample_fps`, its rounded average.
        fps: Selected frames per second, on average.
        files: The files and the folder that are read.
        has_times: Whether the source or the user gave the frames their times. Otherwise they count as 24 per second.
        note: Where a damaged video ends; usually empty.
        reader: Name of the decoder.
        start_time: Seconds by which frame 0 follows the start of the file.
        pixel_aspect: Width over height at which players show a pixel. Frames are read as they are stored.
    """

    numbers: Sequence[int]
    every: int
    fps: float
    files: Sequence[Path] = ()
    has_times = False
    note = ""
    reader = ImageReader.name
    start_time = 0.0
    pixel_aspect = SQUARE
    _reading = ALL_FRAMES
    _samples: Sequence[int] = ()  # with `sample_fps`, the numbers at which selected frames begin and end

    @abstractmethod
    def read(self, numbers: Sequence[int]) -> Sequence[Pixels] | np.ndarray:
        """Decode the frames of some numbers."""

    @abstractmethod
    def origin(self, number: int) -> FrameOrigin:
        """Return where the frame of a number comes from."""

    @abstractmethod
    def stem(self, number: int) -> str | None:
        """Return `Frame.stem` for the frame of a number."""

    def time(self, number: int) -> float:
        """Return the seconds from frame 0 to the frame of a number, which may be past the last one."""
        return number / FOLDER_FPS

    @property
    def count(self) -> int | None:
        """The number of selected frames; None for an iterator, which can be read only once."""
        return len(self.numbers)

    @property
    def duration(self) -> float:
        """Seconds from frame 0 to the end of a video, whichever frames are selected; else to that of the last frame."""
        return self.time(self.numbers[-1] + 1)

    @property
    def sample_fps(self) -> float | None:
        """The rate at which the frames were selected, if any."""
        return self._reading.sample_fps

    @property
    def stop(self) -> int:
        """The number of the frame at which the last selected one ends, which may be past the end of the source."""
        following = bisect_right(self._samples, self.numbers[-1])
        return self._samples[following] if following < len(self._samples) else self.numbers[-1] + self.every

    @property
    def timestamps(self) -> np.ndarray:
        """(count,) float64 seconds since frame 0."""
        return np.array([*map(self.time, self.numbers)], dtype=np.float64)

    @property
    def times(self) -> np.ndarray:
        """(count + 1,) seconds since the first selected frame at which each is shown, and at which the last ends."""
        times = np.array([self.time(number) for number in (*self.numbers, self.stop)])
        return times - times[0]

    @property
    def size(self) -> tuple[int, int]:
        """Height and width of the first selected frame in pixels."""
        return size_of(self.frame(0).pixels)

    def __iter__(self) -> Iterator[Frame]:
        return self.iterate()

    def iterate(self, batch: int = DECODED_TOGETHER) -> Iterator[Frame]:
        """Yield the frames in order; a video is decoded in the calling thread, `batch` frames at a time."""
        return (self._frame(number, self._read_one(number)) for number in self.numbers)

    def frame(self, position: int, pixels: Pixels | None = None) -> Frame:
        """Return the frame at a position. Unless its `pixels` are given, they are read when they are asked for."""
        number = self.numbers[position]
        return self._frame(number, partial(self._read_one, number) if pixels is None else pixels)

    def need_times(self, option: str) -> None:
        """Raise a `MissingRateError` if the frames have no times, by which an option is about to select them."""
        if not self.has_times:
            raise missing_rate(self.files[0] if self.files else "the clip", option)

    def names(self, digits: int = 5) -> list[str]:
        """Return `Frame.name` of every frame."""
        return [self.frame(position).name(digits) for position in range(len(self.numbers))]

    def part(self, positions: slice) -> Self:
        """Return some of the frames as a clip that shares this one's decoder."""
        part = copy.copy(self)
        part.numbers = self.numbers[positions]
        part.every = self.every * (positions.step or 1)
        part.fps = self.fps / (positions.step or 1)
        return part

    def at(self, positions: Iterable[int]) -> Self:
        """Do as `part` for ascending positions that are not evenly spaced."""
        part = copy.copy(self)
        part.numbers = [self.numbers[position] for position in positions]
        return part

    def write_video(
        self, out: str | Path, images: Iterable[np.ndarray], progress: Callable[[int], None] = lambda done: None
    ) -> int:
        """Write one image (H, W, 3) uint8 per frame as a video that plays like the clip, and return their number."""
        return write_video(
            out, images, fps=self.fps, shown_at=self.times, pixel_aspect=self.pixel_aspect, progress=progress
        )

    def close(self) -> None:  # noqa: B027  # only videos have a decoder
        """Release the decoder."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _read_one(self, number: int) -> Pixels:
        return self.read([number])[0]

    def _frame(self, number: int, content: Pixels | Callable[[], Pixels]) -> Frame:
        return Frame(self.origin(number), content, self.stem(number), self.files, reading=self._reading)


class _Decoder:
    """An open reader that the parts of a clip share. Once it is released, every use opens the video again."""

    def __init__(self, reopen: Callable[[], FrameReader], video: FrameReader | None = None) -> None:
        self._reopen = reopen
        self._video = video

    @contextmanager
    def opened(self) -> Iterator[FrameReader]:
        if self._video is not None:
            yield self._video
        else:
            with self._reopen() as video:
                yield video

    def release(self, *, close: bool) -> None:
        if self._video is not None and close:
            self._video.close()
        self._video = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _Decoder, (self._reopen,)


class VideoClip(Clip):
    """The frames of a `FrameReader`: a video, a folder of frames, a multi-page TIFF or an animation.

    Args:
        video: The open reader.
        reopen: Opens it again; must be picklable.
        reading: Which frames to keep.
        borrowed: The reader belongs to the caller, and stays open when the clip is closed.

    Attributes:
        path: The file or folder; None for a video in memory.
    """

    has_times = True

    def __init__(
        self, video: FrameReader, reopen: Callable[[], FrameReader], reading: Reading, *, borrowed: bool = False
    ) -> None:
        self._decoder = _Decoder(reopen, video)
        self._borrowed = borrowed
        self._reading = replace(reading, stretch=video.stretch)
        self._timestamps = np.append(video.timestamps, video.duration)
        fps = video.fps
        is_folder = isinstance(video, ImageFilesReader) and not video.index.still
        try:
            if is_folder or isinstance(video, TiffStackReader):
                timing = reading.timing(video.path)
                fps, self.has_times = timing.fps, not timing.is_assumed
                self._timestamps = np.arange(len(video) + 1) / fps
            self.numbers = reading.select(len(video), video.path, self.time)
        except ValueError:
            self.close()
            raise
        if reading.sample_fps is not None:
            self._samples = [*self.numbers, min(len(video), reading.end or len(video))]
        self.every = round(reading.stride(fps))
        self.fps = fps / reading.stride(fps)
        self.path: Path | None = video.path.absolute()
        self.reader = video.name
        self.start_time = video.start_time
        self.pixel_aspect = video.index.pixel_aspect
        if video.index.cut:
            self.note = f"only the first {len(video)} frames can be read: {video.index.cut}"

        self._images = tuple(file.absolute() for file in video.files) if is_folder else ()  # type: ignore[attr-defined]
        self.files = (self.path, *self._images)
        self._size: tuple[int, int] | None = (video.height, video.width)

    @classmethod
    def open(cls, path: str | Path, reading: Reading = ALL_FRAMES) -> Self:
        """Open anything that `open_video` takes; the errors are its own, and those of `Reading.select`."""
        opener = partial(open_video, reader=reading.reader, stretch=reading.stretch)
        return cls(opener(path), partial(opener, Path(path).absolute()), reading)

    def read(self, numbers: Sequence[int]) -> np.ndarray:
        with self._decoder.opened() as video:
            return video.get_frames(numbers, full_depth=True)

    def select_within(self, start: int, end: int) -> Self:
        """Return a `part` whose selection begins anew at the frame `start`, and stops before `end`. It may be empty."""
        start, end = max(start, self._reading.start), min(end, self._reading.end or end)
        part = self.part(slice(0))
        if start < end:
            part.numbers = replace(self._reading, start=start, end=end).select(self.length, self.path, self.time)
            part._samples = [*part.numbers, end]
        return part

    def opened(self) -> AbstractContextManager[FrameReader]:
        """Lend the reader. A video in memory has a file only for as long as that is open."""
        return self._decoder.opened()

    def origin(self, number: int) -> FrameOrigin:
        file = self._images[number] if self._images else self.path
        return FrameOrigin(file, number, round(self.time(number), 9))

    def stem(self, number: int) -> str | None:
        return self._images[number].stem if self._images else None

    @property
    def length(self) -> int:
        """The number of frames of the whole video, whichever are selected."""
        return len(self._timestamps) - 1

    @property
    def duration(self) -> float:
        return self.time(self.length)

    def time(self, number: int) -> float:
        return float(self._timestamps[min(number, len(self._timestamps) - 1)])

    @property
    def size(self) -> tuple[int, int]:
        return self._size or super().size

    def iterate(self, batch: int = DECODED_TOGETHER) -> Iterator[Frame]:
        with self._decoder.opened() as video:
            batch = 1 if isinstance(video, ImageReader) else batch  # so that a bad image loses no frame before it
            readable = self.numbers[: bisect_left(self.numbers, len(video))]  # the file may have changed since
            done = 0
            for numbers, frames in video.read_batches(readable, batch):
                done += len(frames)
                yield from map(self._frame, numbers.tolist(), frames, strict=False)
        if done != len(self.numbers):
            raise VideoError(f"expected {len(self.numbers)} frames of {video.path}, but only {done} could be read")

    def close(self) -> None:
        self._decoder.release(close=not self._borrowed)


class FrameSequence(Sequence[Any]):
    """The pixels of a clip as a sequence, which can be read in either direction at constant memory.

    Args:
        forward: The same pixels in order, which iteration then takes.
    """

    def __init__(self, clip: Clip, forward: Iterable[Pixels] | None = None) -> None:
        self._forward = forward
        self._clip = clip
        height, width = clip.size
        self._block_length = max(1, BLOCK_PIXELS // (height * width))
        self._start = 0
        self._block: Sequence[Pixels] | np.ndarray = ()

    def __len__(self) -> int:
        return len(self._clip.numbers)

    def __iter__(self) -> Iterator[Any]:
        return super().__iter__() if self._forward is None else iter(self._forward)

    def __getitem__(self, position: Any) -> Any:
        position = range(len(self))[position]
        if not 0 <= position - self._start < len(self._block):
            # Videos decode forwards only, so going backward reads a block that ends at the frame.
            self._start = max(0, position + 1 - self._block_length) if position < self._start else position
            self._block = self._clip.read(self._clip.numbers[self._start : position + 1])
        return self._block[position - self._start]


def with_frames[T](
    frames: Iterable[Frame], compute: Callable[[Iterator[Pixels]], Iterable[T]]
) -> Iterator[tuple[Frame, T]]:
    """Pair every output of `compute` with its frame: the n-th with the n-th, however far `compute` reads ahead."""
    return with_keys(((frame, frame.pixels) for frame in frames), compute)


def size_of(pixels: Pixels) -> tuple[int, int]:
    """Return the height and width of a frame."""
    height, width = pixels.shape[:2] if isinstance(pixels, np.ndarray) else pixels.shape[-2:]
    return height, width


def as_pixels(frame: Tensor) -> np.ndarray:
    """Turn a frame (3, H, W) in [0, 1] into (H, W, 3) uint8."""
    return (frame.movedim(0, -1).numpy() * 255).round().astype(np.uint8, order="C")
