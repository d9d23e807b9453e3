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
from PIL import Image
from torch import Tensor

from midway_hub.apply.frames import FOLDER_FPS, numbered_pictures, open_frames
from midway_hub.apply.sources import find_sources, missing_file
from midway_hub.media.download import cached_download
from midway_hub.media.finding import files_in, kind_of
from midway_hub.media.video.writer import write_video
from midway_hub.processing import load_frame

URL_PREFIXES = ("http://", "https://")
STACK_AXES = 4  # of an array of frames: (T, H, W, C) or (T, C, H, W)


class FrameSource(ABC):
    """Frames (3, H, W) float32 in [0, 1] that are read when they are needed.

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
        """Read one frame; positions count the frames that are kept."""

    @abstractmethod
    def times(self) -> list[float]:
        """Return the time of every frame in seconds since the first."""

    @abstractmethod
    def write_video(self, path: Path, images: Iterable[np.ndarray]) -> None:
        """Write one image (H, W, 3) uint8 per frame as a video with the timing of the frames."""


class VideoFile(FrameSource):
    """Every k-th frame of a video file or a multi-page TIFF. The file is open only while frames are read."""

    def __init__(self, path: Path, every: int) -> None:
        self._path = path.absolute()
        self.every = every
        self.files = [self._path]
        with open_frames(path) as clip:
            self.length = len(clip.indices)
            self._times = clip.times[:-1:every]

    def __iter__(self) -> Iterator[Tensor]:
        with open_frames(self._path, every=self.every) as clip:
            yield from map(load_frame, clip.frames(full_depth=True))

    def frame(self, position: int) -> Tensor:
        with open_frames(self._path, every=self.every) as clip:
            (frame,) = clip.frames(position, position, full_depth=True)
        return load_frame(frame)

    def times(self) -> list[float]:
        return self._times.round(9).tolist()

    def write_video(self, path: Path, images: Iterable[np.ndarray]) -> None:
        with open_frames(self._path, every=self.every) as clip:
            clip.write(path, images)


class FrameList(FrameSource):
    """Every k-th item of a list or an iterator; each is anything that `load_frame` takes."""

    def __init__(self, items: list[Any] | Iterator[Any], every: int = 1) -> None:
        self.every = every
        self._items: Any = islice(items, 0, None, every)
        self.length = None
        self.files = []
        if isinstance(items, list):
            self._items = [_local_image(item) for item in self._items]
            self.length = len(items)
            self.files = [item for item in self._items if isinstance(item, Path)]

    def __iter__(self) -> Iterator[Tensor]:
        return (self._load(item, position) for position, item in enumerate(self._items))

    def frame(self, position: int) -> Tensor:
        return self._load(self._items[position], position)

    def times(self) -> list[float]:
        return [round(position * self.every / FOLDER_FPS, 9) for position in range(len(self._items))]

    def write_video(self, path: Path, images: Iterable[np.ndarray]) -> None:
        write_video(path, images, fps=FOLDER_FPS / self.every)

    def _load(self, item: Any, position: int) -> Tensor:
        name = "the image" if self.length == 1 else f"frame {position * self.every}"
        return load_frame(item, name=name).detach()


class SingleImage(FrameList):
    """One image, whose results have no time axis."""

    def __init__(self, image: Any) -> None:
        super().__init__([image])


def open_source(source: Any, *, every: int, stream: bool, any_names: bool = False) -> FrameSource:
    """Find out what a source is.

    Args:
        source: As for the top-level functions.
        every: Keep every k-th frame.
        stream: Leave an iterator unread, instead of making a list of it.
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
        return _open_path(_local_path(source), every, any_names=any_names)
    if isinstance(source, Image.Image):
        return SingleImage(source)
    if isinstance(source, np.ndarray | Tensor):
        if source.ndim > STACK_AXES:
            raise ValueError(f"expected an image or one clip, got shape {tuple(source.shape)}; pass clips one by one")
        if source.ndim < STACK_AXES:
            return SingleImage(source)
    elif not isinstance(source, Iterable) or isinstance(source, bytes | bytearray | Mapping | set):
        raise TypeError(
            f"expected a path, a URL, a PIL image, an array, a tensor or a list of frames, got {type(source).__name__}"
        )

    frames = FrameList(iter(source) if stream and not hasattr(source, "__len__") else list(source), every)
    if frames.count == 0:
        raise ValueError(f"expected at least one frame, got an empty {type(source).__name__}")
    return frames


def open_pairs(source: Any, target: Any, *, task: str, every: int, stream: bool) -> FrameSource:
    """Open two images, or with no `target` a clip of at least two frames; otherwise as `open_source`."""
    if target is not None:
        if every != 1:
            raise ValueError(f"every={every!r} applies to videos, but two images were given; leave it out")
        return FrameList([source, target])

    frames = open_source(source, every=every, stream=stream)
    if isinstance(frames, SingleImage):
        raise ValueError(f"{task} needs two images or a video, got one image; call {task}(first, second)")
    if frames.count == 1:
        stride = f" with every={every}" if every > 1 else ""
        raise ValueError(f"{task} needs at least two frames, got one{stride}")
    return frames


def check_positive(name: str, value: Any) -> None:
    """Raise a ValueError unless an option is a positive integer."""
    if not isinstance(value, Integral) or isinstance(value, bool) or int(value) < 1:
        raise ValueError(f"{name} must be a positive integer, got {value!r}")


def _open_path(path: Path, every: int, *, any_names: bool) -> FrameSource:
    if path.is_dir():
        return FrameList(list(_images_in(path, any_names=any_names)), every)
    found = find_sources(path).items
    if len(found) == 1 and found[0].kind == "video":
        return VideoFile(found[0].paths[0], every)
    if kind_of(path) == "image":
        return SingleImage(path)
    return FrameList([each.paths[0] for each in found], every)  # a .txt list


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
    if path.is_dir() or kind_of(path) == "video":
        raise ValueError(f"expected an image, got the clip {path}; pass videos and folders alone, one per call")
    return path.absolute()
