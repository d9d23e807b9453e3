"""Clips from video files, opened once for several (paper, appendix A), and how files of a dataset are found."""

import hashlib
import logging
from collections import Counter
from collections.abc import Iterable
from pathlib import Path, PurePosixPath
from typing import Any, Literal

import numpy as np

from midway_hub.apply.sources import Source, find_sources
from midway_hub.media.finding import count_endings
from midway_hub.media.video import VideoError, available_readers, open_video
from midway_hub.training.data.clip import Clip, SampleError, choose_frames, make_clips, too_short
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.settings import GapSettings

logger = logging.getLogger("midway_hub")

OTHERS = {
    "image": "for videos, use data.source=videos",
    "video": "for a folder of frames use data.source=frames, and for a pack data.source=pack",
}


def find_files(path: Path, kind: Literal["image", "video"]) -> tuple[Source, ...]:
    """Find the images or videos of a folder, a list, or one file; errors say what there is instead."""
    try:
        found = find_sources(path, kinds=(kind,))
    except FileNotFoundError as error:
        raise FileNotFoundError(f"data.path: {error} (resolved to {path.absolute()})") from None
    except ValueError as error:
        raise ValueError(f"data.path: {error}; {OTHERS[kind]}") from None
    if str(found.left_out):
        logger.warning("%s: %s", path, found.left_out)
    return found.items


def find_videos(path: Path, pattern: str = "*") -> list[tuple[str, str]]:
    """Return (name, path) of the videos of a folder and all folders below it, a `.txt` list, or one video.

    Those of a folder are sorted as text: runs in progress depend on the order. `pattern` is matched against the end of
    the path below the folder, e.g. `*.mov`, `day/*.mp4`. Errors as `find_files`.
    """
    items = find_files(path, "video")
    if path.is_dir():
        items = tuple(sorted(items, key=lambda item: PurePosixPath(item.name)))
    found = [(item.name, str(item.paths[0])) for item in items if PurePosixPath(item.name).match(pattern)]
    if not found:
        others = Counter(PurePosixPath(item.name).suffix.lower() for item in items)
        raise ValueError(f"no video in {path} matches data.pattern={pattern!r}; found {count_endings(others)}")
    return found


def hash_files(files: Iterable[tuple[str, str]]) -> str:
    """Hash names and sizes of files (name, path), which finds added, missing and cut-off ones without reading them."""
    digest = hashlib.sha256()
    for name, path in files:
        try:
            size = Path(path).stat().st_size
        except OSError:
            size = -1
        digest.update(f"{name}\0{size}\n".encode())
    return digest.hexdigest()


class VideoSource:
    """Clips of exactly the frames asked for, from the videos that `find_videos` finds, whose errors are raised.

    `index_cache` is a folder that keeps the videos' lists of frames between visits, processes and restarts. A
    ValueError says that the video reader cannot be used here.
    """

    def __init__(
        self,
        path: Path,
        gap: GapSettings,
        *,
        pattern: str = "*",
        reader: str = "auto",
        index_cache: Path | None = None,
        frames: Frames = PAIR,
    ) -> None:
        if reader != "auto" and (state := available_readers().get(reader, "unknown")).startswith(("not ", "cannot ")):
            raise ValueError(f"data.reader={reader} is unavailable: {state}; use data.reader=auto")
        self.gap, self.frames = gap, frames
        self._options = {"reader": reader, "index_cache": index_cache}
        self.files = find_videos(path, pattern)

    def __len__(self) -> int:
        return len(self.files)

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Open one video and take `count` clips from it; see `ClipSource`."""
        name, path = self.files[index]
        return clips_of_video(path, name, self.gap, count, generator, frames=self.frames, **self._options)

    def fingerprint(self) -> dict[str, Any]:
        return {"kind": "videos", "items": len(self), "hash": hash_files(self.files)}


def clips_of_video(
    path: str,
    name: str,
    gap: GapSettings,
    count: int,
    generator: np.random.Generator,
    *,
    frames: Frames = PAIR,
    **options: Any,
) -> list[Clip]:
    """Open one video with `options` of `open_video`, and take clips; a SampleError says that it cannot give them."""
    try:
        video = open_video(path, num_threads=1, **options)
    except (VideoError, OSError) as error:
        raise SampleError(name, _reason(error, path), always=isinstance(error, VideoError)) from error
    with video:
        numbers = np.arange(len(video))
        times = numbers if gap.unit == "frames" else video.timestamps
        chosen = choose_frames(times, frames, gap.range, count, generator)
        if chosen is None:
            kept = f"{len(video)} frames ({video.duration:.2f} s, {video.fps:.3g} fps)"
            raise too_short(name, kept, frames, gap)
        places = np.unique(np.ravel(chosen))
        try:
            pictures = dict(zip(places.tolist(), video.get_frames(places), strict=True))
        except (VideoError, OSError) as error:
            raise SampleError(name, _reason(error, path)) from error
        return make_clips(chosen, pictures, name, numbers, video.timestamps)


def _reason(error: Exception, path: str) -> str:
    return str(error).removeprefix(f"{path}: ")
