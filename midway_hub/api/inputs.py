"""Whatever the top-level functions are given, as frames: files, URLs, folders, images, arrays and lists."""

import os
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from numbers import Integral
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub.apply.frames import FOLDER_FPS, numbered_pictures, open_frames
from midway_hub.apply.sources import find_sources, missing_file
from midway_hub.media.download import cached_download
from midway_hub.media.finding import files_in, kind_of
from midway_hub.media.video.depth import range_samples, to_unit_range, value_range, warn_if_narrow
from midway_hub.media.video.writer import write_video
from midway_hub.processing.arrays import is_grey_stack, pixels_from_array
from midway_hub.processing.frames import decode_frame, load_frame

URL_PREFIXES = ("http://", "https://")
STACK_AXES = 4  # of an array of frames: (T, H, W, C) or (T, C, H, W)


class FrameSource(ABC):
    """Frames (3, H, W) float32 in [0, 1] that are read when they are needed.

    Positions count the frames that are kept, and numbers those of the original video or list.

    Attributes:
        length: The number of frames of the original video or list; None for an iterator, which is read only once.
        every: The stride between the frames in the original video or list.
        files: The files that the frames are read from.
    """

    length: int | None
    every: int
    files: Sequence[Path]

    @property
    def count(self) -> int | None:
        """The number of frames that are kept, if it is known."""
        return None if self.length is None else len(range(0, self.length, self.every))

    @abstractmethod
    def __iter__(self) -> Iterator[Tensor]: ...

    @abstractmethod
    def frame(self, position: int) -> Tensor:
        """Read one frame."""

    def number(self, position: int) -> int:
        """Return the number of a frame in the original video or list."""
        return position * self.every

    def time(self, position: int) -> float:
        """Return the time of a frame in seconds since the first."""
        return round(self.number(position) / FOLDER_FPS, 9)

    def write_video(self, path: Path, images: Iterable[np.ndarray]) -> None:
        """Write one image (H, W, 3) uint8 per frame as a video with the timing of the frames."""
        write_video(path, images, fps=FOLDER_FPS / self.every)


class VideoFile(FrameSource):
    """Every k-th frame of a video file, a multi-page TIFF or an animation. It is open only while frames are read."""

    def __init__(self, path: Path, every: int, *, stretch: bool = False) -> None:
        self._path = path.absolute()
        self._stretch = stretch
        self.every = every
        self.files = [self._path]
        with open_frames(path) as clip:
            self.length = len(clip.indices)
            self._times = clip.times[:-1:every].round(9)

    def __iter__(self) -> Iterator[Tensor]:
        with open_frames(self._path, every=self.every, stretch=self._stretch) as clip:
            yield from map(load_frame, clip.frames(full_depth=True))

    def frame(self, position: int) -> Tensor:
        with open_frames(self._path, every=self.every, stretch=self._stretch) as clip:
            (frame,) = clip.frames(position, position, full_depth=True)
        return load_frame(frame)

    def time(self, position: int) -> float:
        return float(self._times[position])

    def write_video(self, path: Path, images: Iterable[np.ndarray]) -> None:
        with open_frames(self._path, every=self.every) as clip:
            clip.write(path, images)


class FrameList(FrameSource):
    """Every k-th item of a list or an iterator; each is anything that `load_frame` takes.

    Args:
        items: A list, or an iterator. An iterator may yield the same object again with new pixels, as cameras do.
        every: Keep every k-th item.
        stretch: Map the range of values to the full scale. That of an iterator is measured on its first frame.
    """

    def __init__(self, items: list[Any] | Iterator[Any], every: int = 1, *, stretch: bool = False) -> None:
        self.every = every
        self.length = None
        self.files = []
        self._stretch = stretch
        self._range: tuple[float, float] | None = None
        self._items: Any = islice(items, 0, None, every)
        if isinstance(items, list):
            self._items = [_local_image(item) for item in self._items]
            self.length = len(items)
            self.files = [item for item in self._items if isinstance(item, Path)]
        else:
            self._items = map(_snapshot, self._items)

    def __iter__(self) -> Iterator[Tensor]:
        return (self._load(item, position) for position, item in enumerate(self._items))

    def frame(self, position: int) -> Tensor:
        return self._load(self._items[position], position)

    def _load(self, item: Any, position: int) -> Tensor:
        pixels, name = decode_frame(item, "the image" if self.length == 1 else f"frame {self.number(position)}")
        if self._range is None and (self._stretch or pixels.dtype in (np.uint16, torch.uint16)):
            self._range = self._measure_range(pixels)
            if not self._stretch:
                warn_if_narrow(self.files[0] if self.files else "the input", *self._range)

        if self._stretch:
            try:
                values = to_unit_range(_as_numpy(pixels), self._range)
            except ValueError as error:
                raise ValueError(f"{name} cannot be read: {error}") from None
            pixels = torch.from_numpy(values) if isinstance(pixels, Tensor) else values
        return pixels_from_array(pixels, name).detach()

    def _measure_range(self, current: np.ndarray | Tensor) -> tuple[float, float]:
        if self.count is None:
            return value_range([_as_numpy(current)])
        samples = (decode_frame(self._items[each], f"frame {self.number(each)}") for each in range_samples(self.count))
        return value_range(_as_numpy(pixels) for pixels, _ in samples)


class SingleImage(FrameList):
    """One image, whose results have no time axis."""

    def __init__(self, image: Any, *, stretch: bool = False) -> None:
        super().__init__([image], stretch=stretch)


class StreamedFrame(FrameSource):
    """The frame at `position` of a stream: a copy (H, W, 3) uint8 of its pixels, with its number and time."""

    def __init__(self, pixels: np.ndarray, stream: FrameSource, position: int) -> None:
        self.length = stream.length
        self.every = stream.every
        self.files = stream.files
        self._pixels = pixels
        self._number = stream.number(position)
        self._time = stream.time(position)

    def __iter__(self) -> Iterator[Tensor]:
        yield self.frame(0)

    def frame(self, position: int) -> Tensor:
        return load_frame(self._pixels)

    def number(self, position: int) -> int:
        return self._number

    def time(self, position: int) -> float:
        return self._time


def open_source(
    source: Any, *, every: int, stream: bool, stretch: bool = False, any_names: bool = False
) -> FrameSource:
    """Find out what a source is.

    Args:
        source: As for the top-level functions.
        every: Keep every k-th frame.
        stream: Leave an iterator unread, instead of making a list of it.
        stretch: Map the range of values that the frames use to the full scale.
        any_names: Accept a folder whose images are not the numbered frames of one video.

    Returns:
        Its frames.

    Raises:
        FileNotFoundError: There is no such file or folder.
        TypeError: The source is of an unsupported type.
        ValueError: It is empty or contains several videos, or `every` is not a positive integer.
    """
    check_positive("every", every)
    if isinstance(source, str | os.PathLike):
        return _open_path(_local_path(source), every, stretch=stretch, any_names=any_names)
    if isinstance(source, Image.Image):
        return SingleImage(source, stretch=stretch)
    if isinstance(source, np.ndarray | Tensor):
        if source.ndim > STACK_AXES:
            raise ValueError(f"expected an image or one clip, got shape {tuple(source.shape)}; pass clips one by one")
        if source.ndim < STACK_AXES and not is_grey_stack(source):
            return SingleImage(source, stretch=stretch)
    elif not isinstance(source, Iterable) or isinstance(source, bytes | bytearray | Mapping | set):
        raise TypeError(
            f"expected a path, a URL, a PIL image, an array, a tensor or a list of frames, got {type(source).__name__}"
        )

    items: list[Any] | Iterator[Any]
    if isinstance(source, list | tuple | np.ndarray | Tensor):
        items = list(source)
    elif stream and not hasattr(source, "__len__"):
        items = iter(source)
    else:  # frames that are skipped keep their place, but not their memory
        items = [None if number % every else _snapshot(item) for number, item in enumerate(source)]
    frames = FrameList(items, every, stretch=stretch)
    if frames.count == 0:
        raise ValueError(f"expected at least one frame, got an empty {type(source).__name__}")
    return frames


def open_pairs(source: Any, target: Any, *, task: str, every: int, stream: bool, stretch: bool = False) -> FrameSource:
    """Open two images, or with no `target` a clip of at least two frames; otherwise as `open_source`."""
    if target is not None:
        if every != 1:
            raise ValueError(f"every={every!r} applies to videos, but two images were given; leave it out")
        return FrameList([source, target], stretch=stretch)

    frames = open_source(source, every=every, stream=stream, stretch=stretch)
    if isinstance(frames, SingleImage):
        advice = ", or give a stack of grey frames a channel axis" if getattr(source, "ndim", 0) == 3 else ""
        raise ValueError(f"{task} needs two images or a video, got one image; call {task}(first, second){advice}")
    if frames.count == 1:
        stride = f" with every={every}" if every > 1 else ""
        raise ValueError(f"{task} needs at least two frames, got one{stride}")
    return frames


def check_positive(name: str, value: Any) -> None:
    """Raise a ValueError unless an option is a positive integer."""
    if not isinstance(value, Integral) or isinstance(value, bool) or int(value) < 1:
        raise ValueError(f"{name} must be a positive integer, got {value!r}")


def _open_path(path: Path, every: int, *, stretch: bool, any_names: bool) -> FrameSource:
    if path.is_dir():
        return FrameList(list(_images_in(path, any_names=any_names)), every, stretch=stretch)
    found = find_sources(path).items
    if len(found) == 1 and found[0].kind == "video":
        return VideoFile(found[0].paths[0], every, stretch=stretch)
    if kind_of(path) == "image":
        return SingleImage(path, stretch=stretch)
    return FrameList([each.paths[0] for each in found], every, stretch=stretch)  # a .txt list


def _images_in(folder: Path, *, any_names: bool) -> Sequence[Path]:
    images = files_in(folder)
    if not images:
        raise ValueError(f"folder {folder} contains no images; pass a folder of frames, or videos one by one")
    if not any_names:
        return numbered_pictures(folder)
    with suppress(ValueError):
        return numbered_pictures(folder)
    return images


def _local_path(source: str | os.PathLike[str]) -> Path:
    if isinstance(source, str) and source.startswith(URL_PREFIXES):
        return cached_download(source)
    return Path(source).expanduser()


def _local_image(item: Any) -> Any:
    """Make a path absolute, so that a result finds it later, and refuse one that is not an image file."""
    if not isinstance(item, str | os.PathLike) or str(item).startswith(URL_PREFIXES):
        return item
    path = _local_path(item)
    if not path.exists():
        raise missing_file(path)
    if path.is_dir() or (kind_of(path) == "video" and path.suffix.lower() != ".gif"):  # a GIF may be a still image
        raise ValueError(f"expected an image, got the clip {path}; pass videos and folders alone, one per call")
    return path.absolute()


def _snapshot(item: Any) -> Any:
    """Copy the pixels of an image in memory, so that the iterator that yielded it may overwrite them."""
    if isinstance(item, Image.Image):
        return decode_frame(item, "frame")[0]
    if isinstance(item, Tensor):
        return item.detach().clone()
    return item.copy() if isinstance(item, np.ndarray) else item


def _as_numpy(pixels: np.ndarray | Tensor) -> np.ndarray:
    if isinstance(pixels, np.ndarray):
        return pixels
    return (pixels.float() if pixels.is_floating_point() else pixels).numpy(force=True)  # NumPy has no bfloat16
