"""Small frames that are decoded once and stored uncompressed, for networks that are faster than a decoder."""

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from PIL import Image

from midway_hub._utils.files import damaged, whole_file
from midway_hub.media.video import FrameReader, VideoError
from midway_hub.training.data.clip import Clip, choose_in_shots, make_clips, no_clip_error
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.settings import GapSettings

FRAMES_PER_ITEM = 32  # a longer video is visited that much more often

DecodedFrame = tuple[int, float, np.ndarray]
"""The number of a frame, its time in seconds, and its pixels (H, W, 3) uint8."""


def file_of(folder: Path, name: str) -> Path:
    """Return the file of a video's frames."""
    return folder / f"{hashlib.sha256(name.encode(errors='backslashreplace')).hexdigest()[:32]}.npy"


def decode_frames(video: FrameReader, numbers: Iterable[int], short_side: int) -> Iterator[DecodedFrame]:
    """Yield the frames with these ascending numbers, reduced to `short_side` pixels. Damaged ones are left out."""
    scale = min(1, short_side / min(video.width, video.height))
    size = (round(video.width * scale), round(video.height * scale))
    for number in numbers:
        try:
            (frame,) = video.get_frames([number])
        except (VideoError, OSError):
            continue
        yield number, video.timestamps[number], np.asarray(Image.fromarray(frame).resize(size, reducing_gap=2))


def write_frames(file: Path, frames: Iterator[DecodedFrame]) -> None:
    """Write a .npy file with records of `number`, `time` and `pixels`, at constant memory; none without frames."""
    first = next(frames, None)
    if first is None:
        return
    record = np.dtype([("number", "<i8"), ("time", "<f8"), ("pixels", "u1", first[2].shape)])
    header = {"descr": record.descr, "fortran_order": False}

    file.parent.mkdir(exist_ok=True)
    with whole_file(file) as partial, partial.open("wb") as out:
        np.lib.format.write_array_header_1_0(out, header | {"shape": (0,)})
        count = 0
        for frame in chain([first], frames):
            out.write(np.array(frame, record).tobytes())
            count += 1
        out.seek(0)  # numpy pads the header, so that the length can grow in place
        np.lib.format.write_array_header_1_0(out, header | {"shape": (count,)})


def read_frames(file: Path, numbers: Sequence[int]) -> Iterator[DecodedFrame]:
    """Yield those of the frames that a file of `write_frames` has."""
    if file.is_file():
        index = _Index.read(file, numbers)
        for offset, number, seconds in zip(index.offsets, index.numbers, index.seconds, strict=True):
            yield number, seconds, np.fromfile(file, index.record, 1, offset=offset)["pixels"][0]


def has_frames(file: Path, numbers: Sequence[int]) -> bool:
    """Return whether a file of `write_frames` exists, and has all these frames."""
    return file.is_file() and len(_Index.read(file, numbers).numbers) == len(numbers)


class _Index(NamedTuple):
    """Where some frames are in a video's file."""

    record: np.dtype
    offsets: np.ndarray  # bytes
    numbers: np.ndarray
    seconds: np.ndarray

    @classmethod
    def read(cls, file: Path, numbers: Sequence[int]) -> "_Index":
        try:
            records = np.load(file, mmap_mode="r")
        except (ValueError, EOFError) as error:
            raise damaged(file, str(error), "delete it, and run the command again") from error
        rows = np.flatnonzero(np.isin(records["number"], numbers))
        offsets = records.offset + rows * records.itemsize
        return cls(records.dtype, offsets, np.array(records["number"][rows]), np.array(records["time"][rows]))


class DecodedVideos:
    """A `ClipSource` of the files that `write_frames` wrote.

    Args:
        folder: Contains the files.
        subset: The frame numbers to sample from, by the name of the video.
        gap: The gap between consecutive frames of a clip.
        fingerprint: That of the videos, since the files may be deleted and written again.
        frames: The kind of clip to sample.
        cuts: By video, the frame numbers that start a shot. No clip spans two shots.
        left_out: See `FilteredSource`.
    """

    def __init__(
        self,
        folder: Path,
        subset: Mapping[str, Sequence[int]],
        gap: GapSettings,
        fingerprint: Mapping[str, Any],
        frames: Frames = PAIR,
        *,
        cuts: Mapping[str, Sequence[int]],
        left_out: Sequence[tuple[str, str]] = (),
    ) -> None:
        self.left_out = left_out
        self._folder = folder
        self._gap = gap
        self._fingerprint = dict(fingerprint)
        self._frames = frames
        self._index = {
            name: _Index.read(file, numbers)
            for name, numbers in subset.items()
            if (file := file_of(folder, name)).is_file()  # otherwise it could not be decoded
        }
        self._cuts = {name: np.searchsorted(index.numbers, cuts.get(name, ())) for name, index in self._index.items()}
        self._items = [name for name in self._index for _ in range(0, len(subset[name]), FRAMES_PER_ITEM)]

    def __len__(self) -> int:
        return len(self._items)

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Sample `count` clips from one video; see `ClipSource`."""
        name = self._items[index]
        record, offsets, numbers, seconds = self._index[name]
        times = numbers if self._gap.unit == "frames" else seconds
        chosen = choose_in_shots(times, self._cuts[name], self._frames, self._gap.range, count, generator)
        if chosen is None:
            raise no_clip_error(name, f"{len(numbers)} cached frames", self._frames, self._gap, times)
        file = file_of(self._folder, name)
        images = {
            row: np.fromfile(file, record, 1, offset=offsets[row])["pixels"][0] for clip in chosen for row in clip
        }
        return make_clips(chosen, images, name, numbers, seconds)

    def fingerprint(self) -> dict[str, Any]:
        return self._fingerprint
