"""Videos with ground-truth tracks: pickles in TAP-Vid's format, folders of frames, and synthetic scenes."""

import io
import pickle
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.atomic import whole_file
from midway_hub._utils.files.json import damaged, need_keys, read_json
from midway_hub._utils.files.pickles import ConversionError, load_pickle
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.media.finding import files_in
from midway_hub.media.picture_files import read_picture, upright_pixels
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.flow import WorldFlow
from midway_hub.training.data.sources.videos import hash_files
from midway_hub.training.data.synthetic import WorldSettings
from midway_hub.training.data.synthetic.scenes import render_tracks
from midway_hub.training.evaluation.tapvid import BENCHMARK_SIZE, PointVideo, to_normalised

PICKLE_KEYS = ("video", "points", "occluded")
TRACKS_FILE = "tracks.json"
FRAMES_FOLDER = "JPEGImages/480p"  # as in DAVIS
FRAMES_PER_INTERVAL = 3  # synthetic frames per `WorldSettings.seconds`, which gives 6 fps with its default


@dataclass(frozen=True)
class Layout:
    """The file names, size and frame rate of a published dataset."""

    files: str  # glob pattern
    videos: int | None = None  # None if unknown, or if it depends on when the videos were downloaded
    fps: float | None = None


LAYOUTS = {
    "davis": Layout("*davis*.pkl", videos=30, fps=24),
    "kinetics": Layout("*_of_*.pkl", fps=25),
    "robotap": Layout("*robotap*.pkl"),
    "rgb_stacking": Layout("*rgb_stacking*.pkl", videos=50),
    "pickle": Layout("*.pkl"),
}
"""Datasets by name; `pickle` is any other file in TAP-Vid's format."""


def find_layout(name: str) -> Layout:
    """Look up the layout of a dataset.

    Raises:
        ValueError: The name is unknown.
    """
    if name not in LAYOUTS:
        raise ValueError(f"unknown dataset {name!r}; choose from {', '.join(LAYOUTS)}, tracks, badja or world")
    return LAYOUTS[name]


class PickledVideos:
    """`PointVideos` from pickles in TAP-Vid's format, which are read without executing any code.

    A file contains a dictionary of videos by name, or a list of videos. A video's frames are one array (T, H, W, 3)
    uint8, or one encoded image (JPEG) each. Only one file at a time is kept in memory.

    Args:
        name: A key of `LAYOUTS`.
        root: A pickle, or a folder of pickles.

    Raises:
        FileNotFoundError: No file matches the dataset's layout.
        ValueError: The name is unknown, or a file is not in TAP-Vid's format.
    """

    size = (BENCHMARK_SIZE, BENCHMARK_SIZE)

    def __init__(self, name: str, root: Path) -> None:
        layout = find_layout(name)
        self.name = name
        self.fps = layout.fps
        self.expected = layout.videos

        self._files = [path for path in files_in(root, (".pkl",)) if path.match(layout.files)]
        if root.is_file():
            self._files = [root]
        if not self._files:
            raise FileNotFoundError(f"there is no {layout.files} in {root}; --root must be the pickle or its folder")

        self._cache: tuple[Path, dict[str, Mapping[str, Any]]] | None = None
        self._videos = [(file, name) for file in self._files for name in self._read(file)]

    def _read(self, file: Path) -> dict[str, Mapping[str, Any]]:
        """Return the videos of a file by name. The most recently read file is cached."""
        if self._cache is None or self._cache[0] != file:
            self._cache = None  # free the previous file before loading the next
            self._cache = file, _load_videos(file)
        return self._cache[1]

    def __len__(self) -> int:
        return len(self._videos)

    def __getitem__(self, index: int) -> PointVideo:
        file, name = self._videos[index]
        entry = self._read(file)[name]
        points = entry["points"]
        occluded = entry["occluded"]
        if not all(isinstance(array, np.ndarray) and array.dtype.kind in "biuf" for array in (points, occluded)):
            raise SampleError(name, "its points or occluded are not arrays of numbers", always=True)
        return PointVideo(name, _as_frames(entry["video"], name), points, occluded.astype(bool))

    def item_files(self, index: int) -> list[Path]:
        """Return the pickle that contains a video."""
        return [self._videos[index][0]]

    def missing(self) -> list[str]:
        return []

    def fingerprint(self) -> Mapping[str, Any]:
        files = hash_files((file.name, str(file)) for file in self._files)
        return {"name": self.name, "videos": len(self), "files": files}


class _EncodedFrames(Sequence[np.ndarray]):
    """Frames that are stored as encoded images, and decoded on access."""

    def __init__(self, encoded: Any, video_name: str) -> None:
        self._encoded = encoded
        self._video_name = video_name

    def __len__(self) -> int:
        return len(self._encoded)

    def __getitem__(self, index: Any) -> Any:
        from PIL import Image

        title = f"frame {index}"
        try:
            data = self._encoded[index]
            with Image.open(io.BytesIO(data.encode("latin-1") if isinstance(data, str) else data)) as image:
                return upright_pixels(image, title)
        except (OSError, TypeError, ValueError) as error:  # an unknown format or a corrupt image
            raise SampleError(self._video_name, f"{title} is not an image: {error}", always=True) from error


def _load_videos(file: Path) -> dict[str, Mapping[str, Any]]:
    """Load one pickle, and return a dictionary with the keys `PICKLE_KEYS` for each video, by name."""
    try:
        content = load_pickle(file)
    except ConversionError as error:
        raise ValueError(f"{file} cannot be read: {error}") from error

    if isinstance(content, dict):
        entries = content
    elif isinstance(content, list | tuple):
        entries = dict(enumerate(content))
    else:
        entries = {}

    # One malformed entry invalidates the file. A video without a name is named after the file and its index.
    videos: dict[str, Mapping[str, Any]] = {}
    for name, entry in entries.items():
        video = {_decode_key(key): value for key, value in entry.items()} if isinstance(entry, dict) else {}
        if not set(PICKLE_KEYS) <= set(video):
            videos = {}
            break
        videos[name if isinstance(name, str) else f"{file.stem} {_decode_key(name)}"] = video
    if not videos:
        raise ValueError(
            f"{file} is not a TAP-Vid pickle: expected a dictionary or a list of videos, each with "
            f"{', '.join(PICKLE_KEYS)}"
        )
    return videos


def _as_frames(video: Any, name: str) -> Sequence[np.ndarray]:
    """Return the `video` entry of a pickle as a sequence of frames (H, W, 3) uint8."""
    is_array = isinstance(video, np.ndarray)
    if is_array and video.dtype == np.uint8 and video.ndim == 4 and video.shape[3] == 3:
        return video
    if isinstance(video, list | tuple) or (is_array and video.ndim == 1 and video.dtype.kind in "SO"):
        return _EncodedFrames(video, name)
    description = f"an array {video.shape} of {video.dtype}" if is_array else type(video).__name__
    raise SampleError(name, f"video is {description}; expected (T, H, W, 3) uint8 or a JPEG per frame", always=True)


def _decode_key(key: Any) -> str:
    return key.decode(errors="replace") if isinstance(key, bytes) else str(key)


class FolderVideos:
    """`PointVideos` from a folder with `tracks.json` and `JPEGImages/480p/VIDEO/*.jpg`.

    The file maps each video's name to its `width` and `height`, `points` (N, T, 2) as x and y in pixels from the
    image's top left corner, and `occluded` (N, T).

    Raises:
        ValueError: The file does not have this format.
    """

    name = "tracks"
    fps = None
    size = (BENCHMARK_SIZE, BENCHMARK_SIZE)

    def __init__(self, root: Path) -> None:
        self._file = root / TRACKS_FILE
        self._advice = f"expected {{VIDEO: {{width, height, points, occluded}}}} in {TRACKS_FILE}"
        self._tracks = read_json(self._file, self._advice)
        for video in self._tracks.values():
            need_keys(video, self._file, self._advice, ("width", "height", "points", "occluded"))
        self._folders = {name: root / FRAMES_FOLDER / name for name in sorted(self._tracks)}

    def __len__(self) -> int:
        return len(self._folders)

    def __getitem__(self, index: int) -> PointVideo:
        name = list(self._folders)[index]
        video = self._tracks[name]
        try:
            points = np.array(video["points"], np.float64) / np.array([video["width"], video["height"]], np.float64)
            occluded = np.array(video["occluded"], bool)
        except (TypeError, ValueError) as error:
            raise damaged(self._file, f"the tracks of {name!r} are not arrays of numbers", self._advice) from error
        frames = [read_picture(file) for file in files_in(self._folders[name], (".jpg",))]
        return PointVideo(name, frames, points, occluded)

    def item_files(self, index: int) -> list[Path]:
        """Return the tracks file, and the folder of a video's frames."""
        return [self._file, list(self._folders.values())[index]]

    def missing(self) -> list[str]:
        return [str(folder) for folder in self._folders.values() if not folder.is_dir()]

    def fingerprint(self) -> Mapping[str, Any]:
        return {"name": self.name, "videos": len(self), "files": hash_files([(TRACKS_FILE, str(self._file))])}


def open_tracks(root: Path) -> FolderVideos | PickledVideos:
    """Open a folder with `tracks.json`, or else a pickle in TAP-Vid's format or a folder of them.

    Raises:
        FileNotFoundError: Neither exists at `root`.
    """
    if (root / TRACKS_FILE).is_file():
        return FolderVideos(root)
    if not root.is_file() and not files_in(root, (".pkl",)):
        raise FileNotFoundError(f"found neither {TRACKS_FILE} nor a TAP-Vid pickle in {root}; check --root")
    return PickledVideos("pickle", root)


class WorldVideos:
    """`PointVideos` of synthetic scenes, rendered on demand.

    Args:
        seeds: One per clip. `held_out_seeds` returns seeds that training never uses.
        frames: Number of frames per clip.
        points: Number of tracks per clip.
    """

    name = "world"
    size = None

    def __init__(self, settings: WorldSettings, seeds: Sequence[int], *, frames: int = 49, points: int = 24) -> None:
        self._pairs = WorldFlow(settings, seeds)
        self.settings = settings
        self.seeds = seeds
        self.frames = frames
        self.points = points
        self.fps = FRAMES_PER_INTERVAL / settings.seconds

    def __len__(self) -> int:
        return len(self.seeds)

    def __getitem__(self, index: int) -> PointVideo:
        """Render a clip. Its tracks have valid positions even where they are occluded."""
        seed = int(self.seeds[index])
        clip = render_tracks(self.settings, seed, self.frames, points=self.points, rate=FRAMES_PER_INTERVAL)
        frames = np.ascontiguousarray(clip.frames.permute(0, 2, 3, 1).numpy())  # (T, H, W, 3), used as a sequence
        points = to_normalised(clip.points, self.settings.size).astype(np.float32)
        return PointVideo(f"world {seed}", frames, points, clip.occluded)  # type: ignore[arg-type]

    def item_files(self, index: int) -> list[Path]:
        """Return the photographs that any item may show."""
        return self._pairs.item_files(index)

    def missing(self) -> list[str]:
        return []

    def fingerprint(self) -> Mapping[str, Any]:
        return {**self._pairs.fingerprint(), "frames": self.frames, "points": self.points, "fps": self.fps}


def write_world_pickle(videos: WorldVideos, out: Path, *, progress: Progress = no_progress) -> None:
    """Render all clips into memory, and write them in the format of TAP-Vid-DAVIS: a dictionary of videos by name."""
    entries: dict[str, dict[str, np.ndarray]] = {}
    for index in range(len(videos)):
        progress("clips", index, len(videos))
        video = videos[index]
        entries[video.name] = {"video": np.asarray(video.frames), "points": video.points, "occluded": video.occluded}
    progress("clips", len(videos), len(videos))

    with whole_file(out) as partial, partial.open("wb") as file:
        pickle.dump(entries, file, protocol=4)
