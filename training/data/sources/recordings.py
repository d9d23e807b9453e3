"""Video files and folders of frames behind one reader, for the caches of a run."""

from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import numpy as np
from PIL import Image

from midway_hub.media.picture_files import opened_picture
from midway_hub.media.video import FrameReader, VideoError, open_video
from midway_hub.media.video.images import ImageFilesReader, index_images
from midway_hub.training.data.clip import DecodedFrame
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.sources.continuity import check_continuity
from midway_hub.training.data.sources.frames import FrameFolder, find_frame_folders, places_of, read_frame
from midway_hub.training.data.sources.videos import find_videos


class Recordings:
    """The videos of `data.source=videos` or `frames`.

    Attributes:
        paths: By the name of a video, its file or its first image.
    """

    def __init__(self, data: DataSettings) -> None:
        self._data = data
        root = Path(str(data.path))
        folders = []
        if data.source == "frames":
            folders = find_frame_folders(root, data.pattern, skip_label_maps=data.skip_label_maps)
        self._images = {_name_of(video): [root / video.folder / file for file in video.names] for video in folders}
        self._timelines = {_name_of(video): places_of(video.series, data.frame_times) for video in folders}
        self.paths = {name: str(files[0]) for name, files in self._images.items()}
        if not folders:
            self.paths = dict(find_videos(root, data.pattern))

    def files(self, name: str) -> list[Path]:
        """Return all files of a video."""
        return self._images.get(name) or [Path(self.paths[name])]

    def breaks(self) -> dict[str, np.ndarray]:
        """Return the images that follow a jump in the numbering, by video, if the gap counts frames and not time."""
        if self._data.gap.unit != "frames":
            return {}
        return {name: np.flatnonzero(np.diff(timeline.frames) > 1) + 1 for name, timeline in self._timelines.items()}

    def check_continuity(self) -> None:
        """Raise a ValueError if the videos are folders of unrelated photographs."""
        check_continuity(list(self._images.values()), read_frame, self._data.path)

    def open(self, name: str, stretched: Collection[str] = ()) -> FrameReader:
        """Open a video, and stretch its contrast if it is one of `stretched`.

        Raises:
            VideoError: It cannot be read.
        """
        video = self._open_images(name) if self._images else open_video(self.paths[name], reader=self._data.reader)
        video.stretch = name in stretched
        return video

    def decode(
        self, name: str, numbers: Iterable[int], short_side: int, stretched: Collection[str] = ()
    ) -> Iterator[DecodedFrame]:
        """Yield the frames with these ascending numbers, reduced to `short_side` pixels. Damaged ones are left out."""
        with self.open(name, stretched) as video:
            scale = min(1, short_side / min(video.width, video.height))
            size = (round(video.width * scale), round(video.height * scale))
            for number in numbers:
                try:
                    (frame,) = video.get_frames([number])
                except VideoError, OSError:
                    continue
                yield number, video.timestamps[number], np.asarray(Image.fromarray(frame).resize(size, reducing_gap=2))

    def _open_images(self, name: str) -> FrameReader:
        files = self._images[name]
        timeline = self._timelines[name]
        seconds = timeline.frames / self._data.frame_rate if timeline.seconds is None else timeline.seconds
        for file in files:  # the first readable one gives the size
            with suppress(OSError, ValueError), opened_picture(file, "frame") as (image, _):
                video = ImageFilesReader(index_images(file.parent, image, len(files)), files)
                video.timestamps = seconds
                return video
        raise VideoError(f"none of its {len(files)} images can be read")


def _name_of(video: FrameFolder) -> str:
    """Return a name that files can be called after: that of the video's own subfolder, or else of its first image."""
    has_subfolder = video.name == video.folder and video.folder != "."
    return video.folder if has_subfolder else Path(video.folder, video.names[0]).as_posix()
