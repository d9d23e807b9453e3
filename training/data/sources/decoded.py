"""Small frames that are decoded once and stored uncompressed, for networks that are faster than a decoder."""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from PIL import Image

from midway_hub.media.files import damaged, whole_file
from midway_hub.media.video import open_video
from midway_hub.training.data.clip import Clip, choose_frames, make_clips, no_clip_error
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.settings import GapSettings

DECODED_AT_ONCE = 8  # frames at their original size
FRAMES_PER_ITEM = 32  # a longer video is visited that much more often


def file_of(folder: Path, name: str) -> Path:
    """Return the file of a video's frames."""
    return folder / f"{hashlib.sha256(name.encode(errors='backslashreplace')).hexdigest()[:32]}.npy"


def decode_video(
    path: str, numbers: Sequence[int], file: Path, *, short_side: int, reader: str, progress: Callable[[int], None]
) -> None:
    """Write some frames of a video as records of `number`, `time` and `pixels`, at constant memory.

    Args:
        path: The video.
        numbers: Of the frames, ascending.
        file: A .npy file.
        short_side: Pixels to which larger frames are reduced.
        reader: Name of the video reader.
        progress: Called with the number of further frames that are done.

    Raises:
        VideoError: A frame cannot be decoded.
    """
    with open_video(path, reader=reader) as video, whole_file(file) as partial, partial.open("wb") as out:
        size = video.get_frames(numbers[:1]).shape[1:3]
        height, width = (round(side * min(1, short_side / min(size))) for side in size)
        record = np.dtype([("number", "<i8"), ("time", "<f8"), ("pixels", "u1", (height, width, 3))])
        np.lib.format.write_array_header_1_0(
            out, {"descr": record.descr, "fortran_order": False, "shape": (len(numbers),)}
        )

        times = video.timestamps
        for start in range(0, len(numbers), DECODED_AT_ONCE):
            batch = numbers[start : start + DECODED_AT_ONCE]
            for number, frame in zip(batch, video.get_frames(batch), strict=True):
                pixels = np.asarray(Image.fromarray(frame).resize((width, height), reducing_gap=2))
                out.write(np.array((number, times[number], pixels), record).tobytes())
            progress(len(batch))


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
    """A `ClipSource` of the files that `decode_video` wrote.

    Args:
        folder: Contains the files.
        subset: The frame numbers to sample from, by the name of the video.
        gap: The gap between consecutive frames of a clip.
        fingerprint: That of the videos, since the files may be deleted and written again.
        frames: The kind of clip to sample.
    """

    def __init__(
        self,
        folder: Path,
        subset: Mapping[str, Sequence[int]],
        gap: GapSettings,
        fingerprint: Mapping[str, Any],
        frames: Frames = PAIR,
    ) -> None:
        self._folder = folder
        self._gap = gap
        self._fingerprint = dict(fingerprint)
        self._frames = frames
        self._index = {
            name: _Index.read(file, numbers)
            for name, numbers in subset.items()
            if (file := file_of(folder, name)).is_file()  # otherwise it could not be decoded
        }
        self._items = [name for name in self._index for _ in range(0, len(subset[name]), FRAMES_PER_ITEM)]

    def __len__(self) -> int:
        return len(self._items)

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Sample `count` clips from one video; see `ClipSource`."""
        name = self._items[index]
        record, offsets, numbers, seconds = self._index[name]
        times = numbers if self._gap.unit == "frames" else seconds
        chosen = choose_frames(times, self._frames, self._gap.range, count, generator)
        if chosen is None:
            raise no_clip_error(name, f"{len(numbers)} cached frames", self._frames, self._gap, times)
        file = file_of(self._folder, name)
        images = {
            row: np.fromfile(file, record, 1, offset=offsets[row])["pixels"][0] for clip in chosen for row in clip
        }
        return make_clips(chosen, images, name, numbers, seconds)

    def fingerprint(self) -> dict[str, Any]:
        return self._fingerprint
