"""The frames of a clip that a command works on: as pixels with their times, or as batches of model input."""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

import numpy as np
import torch
from torch import Tensor

from midway_hub.apply.sources import Source
from midway_hub.media.video import FrameReader, open_images, open_video
from midway_hub.media.video.images import FOLDER_FPS as FOLDER_FPS
from midway_hub.media.video.images import ImageReader
from midway_hub.media.video.images import numbered_pictures as numbered_pictures
from midway_hub.media.video.writer import write_video
from midway_hub.processing import MidwayImageProcessor

_BATCH = 4  # frames that are decoded at a time

T = TypeVar("T")

# -- pixels ------------------------------------------------------------------------------------------------------------


class Clip:
    """Every k-th frame of an open clip, from the frame `start` on.

    Attributes:
        indices: Numbers of the frames in the video.
        names: The stem of each frame's output files.
        times: (frames + 1,) seconds since the first frame at which each is shown, and at which the last one ends.
        fps: Frames per second, on average.
        note: Where the video was cut off; usually empty.

    Raises:
        ValueError: `every` is below 1.
    """

    def __init__(self, video: FrameReader, every: int, start: int = 0) -> None:
        if every < 1:
            raise ValueError(f"every must be at least 1, got {every}")
        self._video = video
        self.every = every
        self.indices = list(range(start, len(video), every))
        self.names = [video.frame_name(number) for number in self.indices]
        self.times = np.append(video.timestamps[start::every], video.duration) - video.timestamps[start]
        self.fps = video.fps / every
        cut = video.index.cut
        self.note = f"only the first {len(video)} frames can be read: {cut}" if cut else ""

    @property
    def notes(self) -> dict[str, str]:
        """The note as an entry of a result; empty if there is none."""
        return {"note": self.note} if self.note else {}

    def frames(self, first: int = 0, last: int = -1, *, full_depth: bool = False) -> Iterator[np.ndarray]:
        """Yield frames (H, W, 3) from one position in the clip to another; a few are in memory at a time.

        They are uint8. With `full_depth`, which is for a network's input, those of more than 8 bits are float32.
        """
        start, stop = self.indices[first], self.indices[last] + 1
        batch = 1 if isinstance(self._video, ImageReader) else _BATCH  # so that a bad image loses no frame before it
        for _, frames in self._video.iterate(start, stop, self.every, batch, full_depth=full_depth):
            yield from frames

    def sample_frames(self, count: int, *, full_depth: bool = False) -> Iterator[tuple[int, np.ndarray]]:
        """Yield at most `count` frames spread over the clip, with their numbers in the video."""
        total = len(self.indices)
        for position in np.unique(np.linspace(0, total - 1, min(count, total)).round().astype(int)):
            number = self.indices[position]
            yield number, self._video.get_frames([number], full_depth=full_depth)[0]

    def write(
        self, out: str | Path, pictures: Iterable[np.ndarray], progress: Callable[[int], None] = lambda done: None
    ) -> int:
        """Write one image per frame as a video with the clip's timing; see `write_video`."""
        return write_video(out, pictures, fps=self.fps, shown_at=self.times, progress=progress)


@contextmanager
def open_frames(
    source: str | Path, *, start: int = 0, every: int = 1, reader: str = "auto", stretch: bool = False
) -> Iterator[Clip]:
    """Open every k-th frame of anything that `open_video` takes, from the frame `start` on.

    Raises:
        ValueError: There is no such frame; and as `open_video`.
    """
    if start < 0:
        raise ValueError(f"start must be at least 0, got {start}")
    with open_video(source, reader=reader, stretch=stretch) as video:
        if start >= len(video):
            raise ValueError(f"there is no frame {start}: {source} has {len(video)} readable frames, numbered from 0")
        yield Clip(video, every, start)


def read_images(images: Sequence[str | Path], *, stretch: bool = False) -> list[np.ndarray]:
    """Read image files of one size exactly as the frames of a folder are read, (H, W, 3) each at full depth."""
    with open_images(images, stretch=stretch) as clip:
        return list(clip.get_frames(range(len(clip)), full_depth=True))


def as_pixels(frame: Tensor) -> np.ndarray:
    """Turn a frame (3, H, W) in [0, 1] into (H, W, 3) uint8."""
    return (frame.movedim(0, -1).numpy() * 255).round().astype(np.uint8, order="C")


def queued(items: Iterable[T], waiting: deque[T]) -> Iterator[T]:
    """Pass items on and append each to a queue, to pair them with results that come later."""
    for item in items:
        waiting.append(item)
        yield item


def ahead(items: Iterable[T], count: int = 2) -> Generator[T]:
    """Produce items in a background thread, up to `count` ahead; the thread ends when the generator is closed."""
    coming = iter(items)
    end = object()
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
        timestamps: (T,) float64, their times in seconds since the first frame; 0 for images.
        start_time: Seconds by which the first frame follows the start of the file.
        frame_size: (height, width) in pixels as decoded, known once a batch was read.
        input_size: (height, width) in pixels of the model input, likewise.
    """

    frame_size: tuple[int, int] | None = None
    input_size: tuple[int, int] | None = None

    def __init__(self, video: FrameReader, every: int, processor: MidwayImageProcessor, device: torch.device) -> None:
        super().__init__(video, every)
        self._processor = processor
        self._device = device
        self.reader = video.name
        self.start_time = video.start_time
        self.numbers = np.array(self.indices, dtype=np.int64)
        self.timestamps = np.asarray(video.timestamps, dtype=np.float64)[self.numbers]

    def __len__(self) -> int:
        return len(self.indices)

    def batches(self, size: int) -> Iterator[Tensor]:
        """Yield all frames in order, `size` at a time, (n, 3, H, W), normalised; only one batch is in memory."""
        done = 0
        for _, frames in self._video.iterate(0, len(self._video), self.every, size, full_depth=True):
            inputs = self._processor(torch.from_numpy(frames).to(self._device).movedim(-1, 1))
            self.frame_size = inputs.geometry.sizes[0]
            self.input_size = inputs.geometry.model_size
            done += len(frames)
            yield inputs["pixel_values"]
        if done != len(self):
            raise ValueError(f"expected {len(self)} frames, but only {done} could be read")


@contextmanager
def open_inputs(
    source: Source,
    processor: MidwayImageProcessor,
    device: torch.device,
    *,
    every: int = 1,
    apart: float | None = None,
    reader: str = "auto",
    stretch: bool = False,
) -> Iterator[Frames]:
    """Open an image, a pair of images or a video as model input on a device.

    Of a video, every k-th frame is kept, or frames about `apart` seconds from each other.

    Raises:
        ValueError: Not an image, or the images of a pair differ in size.
    """
    if source.kind != "video":
        with open_images(source.paths, stretch=stretch) as images:
            frames = Frames(images, 1, processor, device)
            frames.timestamps = np.zeros(len(frames))
            yield frames
        return
    with open_video(source.paths[0], reader=reader, stretch=stretch) as video:
        yield Frames(video, every if apart is None else max(1, round(apart * video.fps)), processor, device)
