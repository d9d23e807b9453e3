"""Find video files and sample clips from them. Each opened video yields several clips (paper, appendix A)."""

import copy
import hashlib
import logging
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path, PurePosixPath
from typing import Any, Literal, Self

import numpy as np

from midway_hub.media.finding import count_endings
from midway_hub.media.sources import Source, find_clips, training_sources
from midway_hub.media.video import VideoError, available_readers, open_video
from midway_hub.training.data.clip import Clip, IndexedVideo, SampleError
from midway_hub.training.data.contrast import STRETCH_ADVICE
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.settings import GapSettings

logger = logging.getLogger("midway_hub")

ALL_FRAMES = slice(None)

# By the kind of file that was expected, the advice to give if there is none
SOURCE_HINTS = {
    "image": "for videos, use data.source=videos",
    "video": "for a folder of frames use data.source=frames",
}
PACK_HINT = "for tar files use data.source=pack (or webdataset), and pretrain with frame_cache=null feature_cache=null"


def find_files(path: Path, kind: Literal["image", "video"]) -> tuple[Source, ...]:
    """Find the images or videos in a folder, a list, or a single file.

    Raises:
        FileNotFoundError: The path does not exist.
        ValueError: It contains no file of this kind; the message says what it contains instead.
    """
    try:
        listing = find_clips(path, kinds=(kind,))
    except FileNotFoundError as error:
        raise FileNotFoundError(f"data.path: {error} (resolved to {path.absolute()})") from None
    except ValueError as error:
        hint = PACK_HINT if any(path.rglob("*.tar")) else SOURCE_HINTS[kind]
        raise ValueError(f"data.path: {error}; {hint}") from None

    if str(listing.left_out):
        logger.warning("%s: %s", path, listing.left_out)
    return listing.items


def find_videos(path: Path, pattern: str = "*") -> list[tuple[str, str]]:
    """Find the videos of a dataset, without those that are held out.

    Args:
        path: A folder, which is searched recursively, a `.txt` list, or one video.
        pattern: A glob that is matched against the end of the path within the folder, e.g. `*.mov` or `day/*.mp4`.

    Returns:
        (name, path) of each video.

    Raises:
        FileNotFoundError: The path does not exist.
        ValueError: There are no videos, or none matches the pattern.
    """
    items = find_files(path, "video")
    if path.is_dir():  # lexicographic, not natural order: runs in progress depend on it
        items = tuple(sorted(items, key=lambda item: PurePosixPath(item.name)))

    matching = [item for item in items if PurePosixPath(item.name).match(pattern)]
    videos = [(item.name, str(item.paths[0])) for item in training_sources(matching, path)]
    if not videos:
        extensions = Counter(PurePosixPath(item.name).suffix.lower() for item in items)
        raise ValueError(f"no video in {path} matches data.pattern={pattern!r}; found {count_endings(extensions)}")
    return videos


def hash_files(files: Iterable[tuple[str, str]]) -> str:
    """Hash the names and sizes of files (name, path), to detect added, missing and truncated ones without reading."""
    digest = hashlib.sha256()
    for name, path in files:
        try:
            size = Path(path).stat().st_size
        except OSError:
            size = -1
        digest.update(f"{name}\0{size}\n".encode())
    return digest.hexdigest()


class VideoSource:
    """A `ClipSource` that decodes video files, with frame-accurate seeking.

    Args:
        path: A folder, a `.txt` list, or one video; see `find_videos`.
        gap: The gap between consecutive frames of a clip.
        pattern: A glob that selects the videos.
        reader: Name of the video reader.
        index_cache: A folder that caches the frame index of each video across visits, processes and restarts.
        frames: The kind of clip to sample.

    Raises:
        FileNotFoundError: The path does not exist.
        ValueError: No video matches, or the reader is unavailable.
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
        if reader != "auto":
            status = available_readers().get(reader, "unknown")
            if status.startswith(("not ", "cannot ")):
                raise ValueError(f"data.reader={reader} is unavailable: {status}; use data.reader=auto")

        self.gap = gap
        self.frames = frames
        self._open_options = {"reader": reader, "index_cache": index_cache}
        self.files = find_videos(path, pattern)
        self._all_files = self.files
        self._spans: dict[str, slice] = {}  # the frames to sample from, for videos that are not used whole

    def __len__(self) -> int:
        return len(self.files)

    def split(self, first_held_out: Mapping[str, int]) -> tuple[Self, Self]:
        """Return a source for training, and one of held-out pairs. Both keep the fingerprint of all videos.

        Args:
            first_held_out: The number of the first held-out frame, by the name of the video; 0 holds out all of it.
        """
        training = copy.copy(self)
        training.files = [(name, path) for name, path in self.files if first_held_out.get(name) != 0]
        training._spans = {name: slice(first) for name, first in first_held_out.items()}

        held_out = copy.copy(self)
        held_out.frames = PAIR
        held_out.files = [(name, path) for name, path in self.files if name in first_held_out]
        held_out._spans = {name: slice(first, None) for name, first in first_held_out.items()}
        return training, held_out

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Open one video and sample `count` clips from it; see `ClipSource`."""
        name, path = self.files[index]
        span = self._spans.get(name, ALL_FRAMES)
        return clips_of_video(
            path, name, self.gap, count, generator, frames=self.frames, span=span, **self._open_options
        )

    def fingerprint(self) -> dict[str, Any]:
        return {"kind": "videos", "items": len(self._all_files), "hash": hash_files(self._all_files)}


def clips_of_video(
    path: str,
    name: str,
    gap: GapSettings,
    count: int,
    generator: np.random.Generator,
    *,
    frames: Frames = PAIR,
    span: slice = ALL_FRAMES,
    **options: Any,
) -> list[Clip]:
    """Open one video and sample `count` clips from its frames `span`. `options` are passed to `open_video`.

    Raises:
        SampleError: The video cannot be opened or is too short, or a sampled frame cannot be decoded.
    """
    try:
        video = open_video(path, num_threads=1, **options)
    except (VideoError, OSError) as error:
        raise SampleError(name, _message_without_path(error, path), always=isinstance(error, VideoError)) from error

    detail = f" ({video.duration:.2f} s, {video.fps:.3g} fps)"
    indexed = IndexedVideo(name, np.arange(len(video)), video.timestamps, video.get_frames, detail=detail)
    with video:
        try:
            return indexed.select(span).clips(frames, gap, count, generator)
        except (VideoError, OSError) as error:
            reason, task_option, _ = _message_without_path(error, path).partition("use --stretch")
            raise SampleError(name, reason + STRETCH_ADVICE if task_option else reason) from error


def _message_without_path(error: Exception, path: str) -> str:
    return str(error).removeprefix(f"{path}: ")
