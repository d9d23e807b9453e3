"""The store of uncompressed frames and features: the output of `cache-features`, and the caches of a run.

A video has one or more safetensors shards, which are named like those of a checkpoint:
`day/clip.mp4-00001-of-00003.safetensors`. Each is written atomically. A shard of n frames contains:

- `frame_indices`: (n,) int64.
- `timestamps`: (n,) float64, in seconds.
- `pictures`: (n, H, W, 3) uint8; the frames or, beside features, their previews.
- `block_B`: tokens (n, 1+N, D), for every encoder block B whose features are stored.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from safetensors import SafetensorError, safe_open

from midway_hub._utils.files.deletion import delete_files
from midway_hub._utils.files.json import DamagedFileError, damaged
from midway_hub._utils.files.names import name_with_suffix
from midway_hub._utils.files.scratch import remove_leftovers
from midway_hub.inference.core.array_files import Spool
from midway_hub.training.data.clip import Clip, Gap, IndexedVideo, SampleError
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.packs.layout import contained_name

BLOCK = "block_"  # prefix of the columns of features
REMEDY = "delete it, and run the command that wrote it again"
_CACHED_INDEXES = 1024  # shards per process

Columns = dict[str, np.ndarray]
"""The arrays of some consecutive rows of a shard, by name."""


def shard_path(folder: Path, video: str, number: int = 0, count: int = 1) -> Path:
    """Return the path of shard `number` (zero-based) of a video that has `count` shards."""
    base = folder / contained_name(video)
    return base.with_name(name_with_suffix(base.name, f"-{number + 1:05}-of-{count:05}.safetensors", folder))


def find_shards(folder: Path, videos: Iterable[str]) -> dict[str, list[Path]]:
    """Return the shards of each video, omitting the videos for which any shard is missing."""
    existing = set(folder.rglob("*.safetensors"))
    candidates = _possible_shards(folder, videos, existing)
    return {video: shards for video, shards in candidates if existing.issuperset(shards)}


def existing_shards(folder: Path, videos: Iterable[str]) -> Iterator[tuple[str, list[Path]]]:
    """Yield each video that has any shards, with these shards. The video need not be complete."""
    existing = set(folder.rglob("*.safetensors"))
    for video, shards in _possible_shards(folder, videos, existing):
        if present := [shard for shard in shards if shard in existing]:
            yield video, present


def delete_shards(folder: Path, videos: Iterable[str]) -> None:
    """Delete the shards of some videos, also of incomplete ones. Any other file stays."""
    remove_leftovers(folder)
    delete_files(folder, [shard for _, shards in existing_shards(folder, videos) for shard in shards])


def _possible_shards(folder: Path, videos: Iterable[str], existing: Iterable[Path]) -> Iterator[tuple[str, list[Path]]]:
    """Yield a video's shards for each count that occurs in a file name, because its own is not recorded."""
    counts = {int(match[1]) for path in existing if (match := re.search(r"-of-(\d{5})\.safetensors$", path.name))}
    for video in videos:
        for count in counts:
            yield video, [shard_path(folder, video, number, count) for number in range(count)]


def write_shard(folder: Path, file: Path, batches: Iterable[Columns], **metadata: str) -> None:
    """Write a shard of the store in `folder`, at constant memory. It may have no frames.

    Raises:
        StorageError: It cannot be written.
    """
    folder.mkdir(parents=True, exist_ok=True)
    with Spool(folder) as spool:
        spool.append("frame_indices", np.zeros(0, np.int64))
        spool.append("timestamps", np.zeros(0, np.float64))
        for columns in batches:
            for column, values in columns.items():
                spool.append(column, values)
        spool.save(file, {"format": "pt", **metadata}, "safetensors")


def open_stored(name: str, shards: Sequence[Path]) -> IndexedVideo:
    """Open a video by its shards. Its features, if it has any, are named `frames/B` by encoder block.

    Raises:
        DamagedFileError: A shard cannot be read.
    """
    indexes = [_read_index(shard, _version(shard)) for shard in shards]
    numbers = np.concatenate([index.numbers for index in indexes])
    seconds = np.concatenate([index.seconds for index in indexes])
    starts = np.cumsum([0, *(len(index.numbers) for index in indexes)])
    blocks = sorted({block for index in indexes for block in index.blocks})

    # No shard stays open: Windows could not replace it, and its pages would count towards the memory of every worker
    def read(column: str, frames: np.ndarray) -> Iterator[np.ndarray]:
        for row in np.searchsorted(numbers, frames).tolist():
            shard = int(np.searchsorted(starts, row, side="right")) - 1
            offset = row - int(starts[shard])
            with safe_open(shards[shard], framework="np") as file:
                yield file.get_slice(column)[offset : offset + 1][0]

    def read_features(frames: np.ndarray) -> Columns:
        return {f"frames/{block}": np.stack(list(read(f"{BLOCK}{block}", frames))) for block in blocks}

    failures = "".join(f" ({index.failure})" for index in indexes if index.failure)
    detail = f" in the cache{failures}"
    return IndexedVideo(name, numbers, seconds, partial(read, "pictures"), features=read_features, detail=detail)


class _ShardIndex(NamedTuple):
    numbers: np.ndarray
    seconds: np.ndarray
    blocks: list[int]
    failure: str | None  # why it has no frames


def _version(shard: Path) -> tuple[int, int]:
    status = shard.stat()
    return status.st_mtime_ns, status.st_size


@lru_cache(_CACHED_INDEXES)
def _read_index(shard: Path, version: tuple[int, int]) -> _ShardIndex:
    """Read what a shard contains. `version` is part of the cache key, so that a rewritten file is read again."""
    try:
        with safe_open(shard, framework="np") as file:
            columns = file.keys()
            return _ShardIndex(
                numbers=file.get_tensor("frame_indices"),
                seconds=file.get_tensor("timestamps"),
                blocks=[int(column.removeprefix(BLOCK)) for column in columns if column.startswith(BLOCK)],
                failure=(file.metadata() or {}).get("failed"),
            )
    except (OSError, SafetensorError) as error:
        raise damaged(shard, str(error), REMEDY) from error


class StoredVideos:
    """A `ClipSource` that reads a store.

    Gaps are measured in the frame numbers and times of the original videos. If every frame was stored, the same
    generator selects the same clips as with a `VideoSource`.

    Args:
        folder: The store.
        videos: The video of each item; one may occur several times. Those that the store lacks are left out.
        gap: The gap between consecutive frames of a clip.
        fingerprint: What identifies the data. For a run's cache, which may be deleted, it is that of the videos.
        frames: The kind of clip to sample.
        subset: By video, the frame numbers to sample from; None: all.
        cuts: By video, the frame numbers that start a shot. No clip spans two shots.

    Attributes:
        shards: The files of each video.
        num_frames: How many frames these contain in all.

    Raises:
        DamagedFileError: A shard cannot be read.
    """

    left_out: Sequence[tuple[str, str]] = ()

    def __init__(
        self,
        folder: Path,
        videos: Sequence[str],
        gap: Gap,
        fingerprint: Mapping[str, Any],
        *,
        frames: Frames = PAIR,
        subset: Mapping[str, Sequence[int]] | None = None,
        cuts: Mapping[str, Sequence[int]] | None = None,
    ) -> None:
        self.shards = find_shards(folder, dict.fromkeys(videos))
        self.videos = [name for name in videos if name in self.shards]
        self.num_frames = sum(len(open_stored(name, shards).numbers) for name, shards in self.shards.items())
        self._gap = gap
        self._fingerprint = dict(fingerprint)
        self._frames = frames
        self._subset = None if subset is None else {name: np.array(numbers) for name, numbers in subset.items()}
        self._cuts = cuts or {}

    def __len__(self) -> int:
        return len(self.videos)

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Sample `count` clips from one video; see `ClipSource`."""
        name = self.videos[index]
        try:
            video = replace(open_stored(name, self.shards[name]), cuts=self._cuts.get(name, ()))
            if not len(video.numbers):
                raise SampleError(name, f"has no frames{video.detail}", always=True)
            if self._subset is not None:
                video = video.select(np.isin(video.numbers, self._subset[name]))
            return video.clips(self._frames, self._gap, count, generator)
        except (OSError, SafetensorError, DamagedFileError) as error:
            raise SampleError(name, f"its cache cannot be read: {error}") from error

    def fingerprint(self) -> dict[str, Any]:
        return self._fingerprint
