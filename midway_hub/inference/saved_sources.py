"""Finding the frames of a saved result in the source that a user passes. Any other source is refused."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub.inference.core.saved_frames import thumbnail
from midway_hub.inference.features.video_folders import JoinedClips, is_video_folder, open_videos
from midway_hub.media.clip import Clip, FrameOrigin, Pixels, Reading
from midway_hub.media.identity import InputFiles
from midway_hub.media.inputs import open_clip
from midway_hub.media.video.images import FOLDER_FPS

MAX_DIFFERENCE = 3  # of 255, between the thumbnails of one frame from two decoders
ADVICE = "pass the source that the result was computed from"

Record = Mapping[str, Any]
"""As `describe_frames` returns it, with the `checksum` of the files in place of samples, or with a part of that.

If it has `source_length`, the frames' numbers are unknown, and the source must have so many frames.
"""


def frames_of(record: Record, source: Any, *, collection: bool = False) -> Clip:
    """Return the recorded frames of a source; without one, their origins. `collection` is as for `open_clip`.

    Raises:
        ValueError: The source lacks these frames, or shows others.
    """
    if source is None:
        return _MissingFrames(record)
    with _open(record, source, collection=collection) as clip:
        if (length := record.get("source_length")) and len(clip.numbers) not in (length, len(record["frames"])):
            raise ValueError(f"the result is of {length} frames, but the source has {len(clip.numbers)} frames")
        positions = _find(record, clip)
        step = positions[1] - positions[0] if len(positions) > 1 else 1
        is_even = positions == [*range(positions[0], positions[-1] + 1, step)]
        frames = clip.part(slice(positions[0], positions[-1] + 1, step)) if is_even else clip.at(positions)
        _check_files(record, frames)
        _check_samples(record, frames)
        return frames


def _open(record: Record, source: Any, *, collection: bool) -> Clip:
    """Read a source as the task did. The result of one frame also takes that frame alone."""
    reading = Reading(**{"frame_rate": FOLDER_FPS, **record.get("reading", {})})
    if is_video_folder(source):
        return JoinedClips(open_videos(source, reading))
    try:
        return open_clip(source, reading, collection=collection)
    except ValueError:
        if len(record["frames"]) > 1 or not reading.start:
            raise
        return open_clip(source, replace(reading, start=0), collection=collection)


def _find(record: Record, clip: Clip) -> list[int]:
    """Return the position of each recorded frame in a clip: that with its number and, if it has one, its name."""
    frames = enumerate(map(clip.frame, range(len(clip.numbers))))
    is_alone = len(clip.numbers) == 1 == len(record["frames"])
    positions = []
    for number, name, stem in zip(record["frames"], _column(record, "files"), _column(record, "stems"), strict=True):
        parts = Path(name).parts if name and stem else ()
        for position, frame in frames:
            file = frame.origin.file
            is_named_alike = not (parts and frame.stem and file) or file.parts[-len(parts) :] == parts
            if is_named_alike and (is_alone or frame.origin.frame == number):
                positions.append(position)
                break
        else:
            raise ValueError(f"the source lacks {f'{name} as ' if parts else ''}frame {number}; {ADVICE}")
    return positions


def _check_files(record: Record, frames: Clip) -> None:
    """Compare the checksum, which is of the frames' own files or, from a command, of its whole input."""
    if not record.get("checksum"):
        return
    own = dict.fromkeys(file for number in frames.numbers if (file := frames.origin(number).file))
    whole = [file for file in frames.files[:1] if file.is_dir()] or frames.files
    if all(InputFiles(files).checksum != record["checksum"] for files in (own, whole)):
        raise ValueError(f"the source's files differ from {record['files'][0]} in name or content; {ADVICE}")


def _check_samples(record: Record, frames: Clip) -> None:
    samples = record.get("samples") or []
    sampled = frames.at(position for position, _, _ in samples)
    for (_, size, colours), frame in zip(samples, sampled, strict=True):
        pixels = frame.rgb
        name = f"frame {frame.origin.frame} of {frame.origin.file or 'the source'}"
        if [*pixels.shape[:2]] != [*size]:
            raise ValueError(
                f"{name} has {pixels.shape[1]}×{pixels.shape[0]} pixels, but the result has {size[1]}×{size[0]}; "
                f"{ADVICE}"
            )
        if colours and np.abs(thumbnail(pixels) - np.array([*bytes.fromhex(colours)])).max() > MAX_DIFFERENCE:
            raise ValueError(f"{name} shows another image than the result's frame did; {ADVICE}")


def _column(record: Record, name: str) -> Sequence[Any]:
    return record.get(name) or [None] * len(record["frames"])


class _MissingFrames(Clip):
    """The numbers, times and names of frames whose pixels are not at hand. It counts them from 0."""

    every = 1
    fps = FOLDER_FPS

    def __init__(self, record: Record) -> None:
        self._frames = record["frames"]
        self.numbers = range(len(self._frames))
        self._reading = Reading(**record.get("reading", {}))
        times = np.array(_column(record, "times"), dtype=np.float64)
        self._times = np.where(np.isnan(times), np.divide(self._frames, FOLDER_FPS), times).tolist()
        self._files = [Path(name) if name else None for name in _column(record, "files")]
        self._stems = _column(record, "stems")

    def read(self, numbers: Sequence[int]) -> Sequence[Pixels]:
        raise ValueError("a saved result has no frames; pass its image or video too: load_result(PATH, SOURCE)")

    def origin(self, number: int) -> FrameOrigin:
        return FrameOrigin(self._files[number], self._frames[number], self._times[number])

    def stem(self, number: int) -> str | None:
        stem: str | None = self._stems[number]
        return stem
