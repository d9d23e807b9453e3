"""Videos with ground-truth tracks: pickles in TAP-Vid's format, folders of frames, and synthetic scenes."""

import io
import pickle
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub.hub.pickles import ConversionError, load_pickle
from midway_hub.media.files import damaged, need_keys, read_json, whole_file
from midway_hub.media.finding import files_in
from midway_hub.media.picture_files import read_picture, upright_pixels
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.flow import WorldFlow
from midway_hub.training.data.sources.videos import hash_files
from midway_hub.training.data.synthetic import WorldSettings
from midway_hub.training.data.synthetic.scenes import render_tracks
from midway_hub.training.evaluation.loop import Progress
from midway_hub.training.evaluation.tapvid import SIDE, PointVideo, to_shares

KEYS = ("video", "points", "occluded")
TRACKS_FILE = "tracks.json"
FRAMES_FOLDER = "JPEGImages/480p"  # as in DAVIS
RATE = 3  # frames between two moments of a scene: 6 a second with the default `seconds`


@dataclass(frozen=True)
class Layout:
    """How a dataset is published."""

    files: str  # pattern of its files' names
    videos: int | None = None  # None: that depends on when they were downloaded, or is not known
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
    """Return a dataset's layout; an unknown name raises a ValueError."""
    if name not in LAYOUTS:
        raise ValueError(f"unknown dataset {name!r}; choose from {', '.join(LAYOUTS)}, badja or world")
    return LAYOUTS[name]


class PickledVideos:
    """`PointVideos` from pickles, which are read without running any code.

    One file at a time is held in memory. A file holds a dictionary of videos by name or a list of them; a video's
    frames are one array (T, H, W, 3) uint8, or a picture file each (JPEG).

    Args:
        root: The pickle, or the folder of them.
    """

    size = (SIDE, SIDE)

    def __init__(self, name: str, root: Path) -> None:
        layout = find_layout(name)
        self.name, self.fps, self.expected = name, layout.fps, layout.videos
        self._files = [path for path in files_in(root, (".pkl",)) if path.match(layout.files)]
        if root.is_file():
            self._files = [root]
        if not self._files:
            raise FileNotFoundError(f"there is no {layout.files} in {root}; --root must be the pickle or its folder")
        self._held: tuple[Path, dict[str, Mapping[str, Any]]] | None = None
        self._videos = [(file, name) for file in self._files for name in self._read(file)]

    def _read(self, file: Path) -> dict[str, Mapping[str, Any]]:
        """Return the videos of a file by name; the one that was read last is kept."""
        if self._held is None or self._held[0] != file:
            self._held = None  # before the next one takes its place in memory
            self._held = file, _videos_of(file)
        return self._held[1]

    def __len__(self) -> int:
        return len(self._videos)

    def __getitem__(self, index: int) -> PointVideo:
        file, name = self._videos[index]
        parts = self._read(file)[name]
        points, occluded = (parts[key] for key in KEYS[1:])
        if not all(isinstance(each, np.ndarray) and each.dtype.kind in "biuf" for each in (points, occluded)):
            raise SampleError(name, "its points or occluded are not arrays of numbers", always=True)
        return PointVideo(name, _frames_of(parts["video"], name), points, occluded.astype(bool))

    def missing(self) -> list[str]:
        return []

    def fingerprint(self) -> Mapping[str, Any]:
        files = hash_files((file.name, str(file)) for file in self._files)
        return {"name": self.name, "videos": len(self), "files": files}


class _Pictures(Sequence[np.ndarray]):
    """Frames that are stored as picture files, decoded one by one."""

    def __init__(self, stored: Any, name: str) -> None:
        self._stored, self._name = stored, name

    def __len__(self) -> int:
        return len(self._stored)

    def __getitem__(self, index: Any) -> Any:
        from PIL import Image

        title = f"frame {index}"
        try:
            stored = self._stored[index]
            with Image.open(io.BytesIO(stored.encode("latin-1") if isinstance(stored, str) else stored)) as image:
                return upright_pixels(image, title)
        except (OSError, TypeError, ValueError) as error:  # an unknown kind of file, or a damaged one
            raise SampleError(self._name, f"{title} is not an image: {error}", always=True) from error


def _videos_of(file: Path) -> dict[str, Mapping[str, Any]]:
    """Read the videos of one file: their parts by their names."""
    try:
        held = load_pickle(file)
    except ConversionError as error:
        raise ValueError(f"{file} cannot be read: {error}") from error
    named = held if isinstance(held, dict) else dict(enumerate(held)) if isinstance(held, list | tuple) else {}
    videos: dict[str, Mapping[str, Any]] = {}
    for name, parts in named.items():
        texts = {_text(key): value for key, value in parts.items()} if isinstance(parts, dict) else {}
        if not set(KEYS) <= set(texts):
            videos = {}
            break
        videos[name if isinstance(name, str) else f"{file.stem} {_text(name)}"] = texts
    if not videos:
        raise ValueError(
            f"{file} is not a TAP-Vid pickle: expected a dictionary or a list of videos, each with {', '.join(KEYS)}"
        )
    return videos


def _frames_of(stored: Any, name: str) -> Sequence[np.ndarray]:
    is_array = isinstance(stored, np.ndarray)
    if is_array and stored.dtype == np.uint8 and stored.ndim == 4 and stored.shape[3] == 3:
        return stored
    if isinstance(stored, list | tuple) or (is_array and stored.ndim == 1 and stored.dtype.kind in "SO"):
        return _Pictures(stored, name)
    seen = f"an array {stored.shape} of {stored.dtype}" if is_array else type(stored).__name__
    raise SampleError(name, f"video is {seen}; expected (T, H, W, 3) uint8 or a JPEG per frame", always=True)


def _text(key: Any) -> str:
    return key.decode(errors="replace") if isinstance(key, bytes) else str(key)


class FolderVideos:
    """`PointVideos` from a folder with `tracks.json` and `JPEGImages/480p/VIDEO/*.jpg`.

    The file maps each video's name to its `width` and `height`, `points` (N, T, 2) as x and y in pixels from the
    image's corner, and `occluded` (N, T).

    Raises:
        ValueError: The file is not of this form.
    """

    name = "tracks"
    fps = None
    size = (SIDE, SIDE)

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

    def missing(self) -> list[str]:
        return [str(folder) for folder in self._folders.values() if not folder.is_dir()]

    def fingerprint(self) -> Mapping[str, Any]:
        return {"name": self.name, "videos": len(self), "files": hash_files([(TRACKS_FILE, str(self._file))])}


def open_tracks(root: Path) -> FolderVideos | PickledVideos:
    """Open a folder with `tracks.json`, or else a pickle in TAP-Vid's format or a folder of them.

    Raises:
        FileNotFoundError: There is neither.
    """
    if (root / TRACKS_FILE).is_file():
        return FolderVideos(root)
    if not root.is_file() and not files_in(root, (".pkl",)):
        raise FileNotFoundError(f"found neither {TRACKS_FILE} nor a TAP-Vid pickle in {root}; check --root")
    return PickledVideos("pickle", root)


class WorldVideos:
    """`PointVideos` of synthetic scenes, rendered on demand.

    Args:
        seeds: One per clip; `held_out_seeds` gives those that no training sees.
    """

    name = "world"
    size = None

    def __init__(self, settings: WorldSettings, seeds: Sequence[int], *, frames: int = 49, points: int = 24) -> None:
        self._pairs = WorldFlow(settings, seeds)
        self.settings, self.seeds, self.frames, self.points = settings, seeds, frames, points
        self.fps = RATE / settings.seconds

    def __len__(self) -> int:
        return len(self.seeds)

    def __getitem__(self, index: int) -> PointVideo:
        """Render a clip; see `PointVideos`. Occluded points have positions too."""
        seed = int(self.seeds[index])
        made = render_tracks(self.settings, seed, self.frames, points=self.points, rate=RATE)
        frames = np.ascontiguousarray(made.frames.permute(0, 2, 3, 1).numpy())
        points = to_shares(made.points, self.settings.size).astype(np.float32)
        return PointVideo(f"world {seed}", frames, points, made.occluded)  # type: ignore[arg-type]  # rows are frames

    def missing(self) -> list[str]:
        return []

    def fingerprint(self) -> Mapping[str, Any]:
        return {**self._pairs.fingerprint(), "frames": self.frames, "points": self.points, "fps": self.fps}


def write_world_pickle(videos: WorldVideos, out: Path, *, progress: Progress = lambda what, done, total: None) -> None:
    """Write clips, all at once, as a pickle in the form of TAP-Vid-DAVIS: a dictionary of videos by name."""
    held: dict[str, dict[str, np.ndarray]] = {}
    for done in range(len(videos)):
        progress("clips", done, len(videos))
        video = videos[done]
        held[video.name] = {"video": np.asarray(video.frames), "points": video.points, "occluded": video.occluded}
    progress("clips", len(videos), len(videos))
    with whole_file(out) as partial, partial.open("wb") as file:
        pickle.dump(held, file, protocol=4)
