"""Frames of videos, folders of pictures and images: as pixels with their times, or as batches of model input."""

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

import numpy as np
import torch
from torch import Tensor

from midway_hub.apply.sources import Source
from midway_hub.media.finding import files_in, one_series
from midway_hub.media.picture_files import read_picture
from midway_hub.media.video import FrameReader, open_video
from midway_hub.media.video.writer import write_video
from midway_hub.processing import MidwayImageProcessor, load_frame

FOLDER_FPS = 24.0  # frames per second of a folder of pictures, as DAVIS has them
_BATCH = 4

T = TypeVar("T")

# -- pixels ------------------------------------------------------------------------------------------------------------


class Pictures:
    """Picture files as the frames of a video, evenly spaced; its interface is that of `FrameReader`."""

    name = "pillow"

    def __init__(self, files: Sequence[Path], fps: float) -> None:
        self.files, self.fps, self.duration = files, fps, len(files) / fps
        self.timestamps = np.arange(len(files)) / fps

    def __len__(self) -> int:
        return len(self.files)

    def get_frames(self, indices: Sequence[int]) -> list[np.ndarray]:
        return [read_picture(self.files[index], "frame") for index in indices]

    def iterate(self, start: int, stop: int, step: int, batch: int) -> Iterator[tuple[list[int], list[np.ndarray]]]:
        for number in range(start, stop, step):
            yield [number], self.get_frames([number])


class Clip:
    """Every k-th frame of an open video, or of pictures, from the frame `start` on.

    Attributes:
        indices: Numbers of the frames in the video.
        names: What files that are made of each frame are called.
        times: (frames + 1,) seconds since the first frame at which each is shown, and at which the last one goes.
        fps: Frames per second, on average.
        note: Where the video was cut off; usually empty.

    Raises:
        ValueError: `every` is below 1.
    """

    def __init__(self, video: FrameReader | Pictures, every: int, start: int = 0) -> None:
        if every < 1:
            raise ValueError(f"every must be at least 1, got {every}")
        self._video, self.every = video, every
        self.indices = list(range(start, len(video), every))
        self.names = [video.files[n].stem if isinstance(video, Pictures) else f"{n:05d}" for n in self.indices]
        self.times = np.append(video.timestamps[start::every], video.duration) - video.timestamps[start]
        self.fps = video.fps / every
        cut = video.index.cut if isinstance(video, FrameReader) else None
        self.note = f"only the first {len(video)} frames can be read: {cut}" if cut else ""

    @property
    def notes(self) -> dict[str, str]:
        """The note, if there is one, as facts have it."""
        return {"note": self.note} if self.note else {}

    def frames(self, first: int = 0, last: int = -1) -> Iterator[np.ndarray]:
        """Yield frames, (H, W, 3) uint8, from one position in the clip to another; a few are in memory at a time."""
        for _, frames in self._video.iterate(self.indices[first], self.indices[last] + 1, self.every, _BATCH):
            yield from frames

    def sample_frames(self, count: int) -> Iterator[tuple[int, np.ndarray]]:
        """Yield at most `count` frames spread over the clip, with their numbers in the video."""
        total = len(self.indices)
        for position in sorted(set(np.linspace(0, total - 1, min(count, total)).round().astype(int).tolist())):
            yield self.indices[position], self._video.get_frames([self.indices[position]])[0]

    def write(
        self, out: str | Path, pictures: Iterable[np.ndarray], progress: Callable[[int], None] = lambda done: None
    ) -> int:
        """Write a video of what is made of the frames, each picture shown when its frame is; see `write_video`."""
        return write_video(out, pictures, fps=self.fps, shown_at=self.times, progress=progress)


@contextmanager
def open_frames(source: str | Path, *, start: int = 0, every: int = 1, reader: str = "auto") -> Iterator[Clip]:
    """Open a video, or a folder of pictures.

    Raises:
        ValueError: No pictures in the folder, pictures that are not the frames of one video, or no such frame.
    """
    if every < 1 or start < 0:
        raise ValueError(f"every must be at least 1 and start at least 0, got {every} and {start}")
    if Path(source).is_dir():
        files = numbered_pictures(Path(source))
        _check_start(source, start, len(files))
        yield Clip(Pictures(files, FOLDER_FPS), every, start)
        return
    with open_video(source, reader=reader) as video:
        _check_start(source, start, len(video))
        yield Clip(video, every, start)


def _check_start(source: str | Path, start: int, frames: int) -> None:
    if start >= frames:
        raise ValueError(f"{source} has {frames} frames that can be read, from 0; none is number {start}")


def numbered_pictures(folder: Path) -> list[Path]:
    """Return the pictures in a folder in the order of the numbers in their names, or refuse them with a ValueError."""
    found = [path.name for path in files_in(folder)]
    if not found:
        raise ValueError(f"folder {folder} holds no pictures; wanted frames such as 00000.jpg, 00001.jpg")
    try:
        return [folder / name for name in one_series(found).names]
    except ValueError as error:
        raise ValueError(f"the pictures in folder {folder} are not the frames of one video: {error}") from None


def load_pair(images: Sequence[str | Path]) -> list[Tensor]:
    """Read images, (3, H, W) in [0, 1] each; a ValueError tells where they are not of one size."""
    frames = [load_frame(path, name="image") for path in images]
    if any(frame.shape != frames[0].shape for frame in frames):
        sizes = [f"{path} {frame.shape[-2]}×{frame.shape[-1]}" for path, frame in zip(images, frames, strict=True)]
        raise ValueError(f"the two images must be of one size (height×width): {', '.join(sizes)}; resize one of them")
    return frames


def as_pixels(frame: Tensor) -> np.ndarray:
    """Turn a frame (3, H, W) in [0, 1] into (H, W, 3) uint8."""
    return (frame.movedim(0, -1).numpy() * 255).round().astype(np.uint8, order="C")


def ahead(items: Iterable[T], count: int = 2) -> Iterator[T]:
    """Work through items in a thread of its own, some ahead of where they are taken."""
    coming, end = iter(items), object()
    thread = ThreadPoolExecutor(1, thread_name_prefix="ahead")
    try:
        waiting = deque(thread.submit(next, coming, end) for _ in range(count))
        while (item := waiting.popleft().result()) is not end:
            waiting.append(thread.submit(next, coming, end))
            yield item  # type: ignore[misc]  # `end` is none of them
    finally:
        thread.shutdown(cancel_futures=True)


# -- model input -------------------------------------------------------------------------------------------------------


class Frames(Clip):
    """A clip as batches of model input.

    Attributes:
        numbers: (T,) int64, of the frames in the video.
        timestamps: (T,) float64, their times in seconds; 0 for images.
        frame_size: (height, width) in pixels as decoded, known once a batch was read.
        input_size: (height, width) in pixels of the model input, likewise.
    """

    frame_size: tuple[int, int] | None = None
    input_size: tuple[int, int] | None = None

    def __init__(
        self, video: FrameReader | Pictures, every: int, processor: MidwayImageProcessor, device: torch.device
    ) -> None:
        super().__init__(video, every)
        self.reader, self._processor, self._device = video.name, processor, device
        self.numbers = np.array(self.indices, dtype=np.int64)
        self.timestamps = np.asarray(video.timestamps, dtype=np.float64)[self.numbers]

    def __len__(self) -> int:
        return len(self.indices)

    def batches(self, size: int) -> Iterator[Tensor]:
        """Yield all frames in order, `size` at a time, (n, 3, H, W), normalised; only one batch is in memory."""
        done = 0
        for _, frames in self._video.iterate(0, len(self._video), self.every, size):
            inputs = self._processor(torch.from_numpy(np.asarray(frames)).to(self._device).movedim(-1, 1))
            self.frame_size, self.input_size = inputs.geometry.sizes[0], inputs.geometry.model_size
            done += len(frames)
            yield inputs["pixel_values"]
        if done != len(self):
            raise ValueError(f"{len(self)} frames were announced, {done} could be read")


@contextmanager
def open_inputs(
    source: Source,
    processor: MidwayImageProcessor,
    device: torch.device,
    *,
    every: int = 1,
    apart: float | None = None,
    reader: str = "auto",
) -> Iterator[Frames]:
    """Open an image, a pair of images or a video as model input on a device.

    Of a video, every k-th frame is kept, or frames about `apart` seconds from each other.

    Raises:
        ValueError: Not an image, or the images of a pair differ in size.
    """
    if source.kind != "video":
        load_pair(source.paths)
        yield Frames(Pictures(source.paths, math.inf), 1, processor, device)
        return
    with open_video(source.paths[0], reader=reader) as video:
        yield Frames(video, every if apart is None else max(1, round(apart * video.fps)), processor, device)
