"""A folder of videos as the input of one call: their frames in one sequence, and pairs only within each video."""

import logging
import os
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any

from midway_hub.media.clip import DECODED_TOGETHER, Clip, Frame, FrameOrigin, Pixels, Reading, VideoClip
from midway_hub.media.finding import VIDEO_SUFFIXES, files_in
from midway_hub.media.sources import CLIPS, find_clips
from midway_hub.media.video import VideoError

logger = logging.getLogger("midway_hub")


class NamedVideo(VideoClip):
    """A video among others, whose name is part of the names of its frames' output files."""

    title = ""

    def stem(self, number: int) -> str:
        return f"{self.title}_{number:05d}"


class JoinedClips(Clip):
    """The frames of several clips, one clip after another. Their origins stay the same."""

    def __init__(self, clips: Sequence[Clip]) -> None:
        self._frames = [(clip, number) for clip in clips for number in clip.numbers]
        self.numbers = range(len(self._frames))
        self.every = 1
        self.fps = clips[0].fps
        self._reading = clips[0]._reading
        self.files = tuple(file for clip in clips for file in clip.files)

    def read(self, numbers: Sequence[int]) -> list[Pixels]:
        return [pixels for part in self._parts(numbers) for pixels in part.read(part.numbers)]

    def iterate(self, batch: int = DECODED_TOGETHER) -> Iterator[Frame]:
        frames = (frame for part in self._parts(self.numbers) for frame in part.iterate(batch))
        return (self._frame(number, frame.pixels) for number, frame in zip(self.numbers, frames, strict=True))

    def _parts(self, numbers: Sequence[int]) -> Iterator[Clip]:
        """Group some frames by their clips, so that each video is opened only once for them."""
        for clip, frames in groupby((self._frames[number] for number in numbers), key=lambda frame: frame[0]):
            yield clip.at(bisect_left(clip.numbers, own_number) for _, own_number in frames)

    def origin(self, number: int) -> FrameOrigin:
        clip, own_number = self._frames[number]
        return clip.origin(own_number)

    def stem(self, number: int) -> str | None:
        clip, own_number = self._frames[number]
        return clip.stem(own_number)

    def time(self, number: int) -> float:
        return number / self.fps


def is_video_folder(source: Any) -> bool:
    """Return whether a source is a folder that has at least as many videos as images, which may be their thumbnails.

    A folder with neither also counts, because its videos may be in subfolders.
    """
    if not isinstance(source, str | os.PathLike):
        return False
    folder = Path(source).expanduser()
    if not folder.is_dir():
        return False
    images = set(files_in(folder))
    videos = set(files_in(folder, VIDEO_SUFFIXES)) - images
    return len(videos) >= len(images)


def open_videos(folder: str | os.PathLike[str], reading: Reading) -> list[Clip]:
    """Find the videos and the folders of frames below a folder. Each is open only while it is read.

    Raises:
        ValueError: There are none, or one ends before `reading.start`.
        VideoError: One cannot be read. With `reading.skip_broken`, a warning names it instead.
    """
    videos: list[Clip] = []
    for source in find_clips(Path(folder).expanduser(), CLIPS).items:
        try:
            with NamedVideo.open(source.paths[0], reading) as video:
                video.title = source.name.replace("/", "--")
                videos.append(video)
        except VideoError as error:
            if not reading.skip_broken:
                raise
            logger.warning("skipped: %s", error)
    if not videos:
        raise ValueError(f"none of the videos in {folder} can be read")
    return videos
