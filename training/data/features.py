"""A cache of encoder features for entire videos, which training on a frozen encoder reads instead of pixels.

The folder contains `features.json`, which describes the features, and one or more safetensors shards per video. They
are named like the shards of a checkpoint: `day/clip.mp4-00001-of-00003.safetensors`. A shard of n frames contains:

- `block_B`: tokens (n, 1+N, D), for every cached encoder block B.
- `pictures`: previews (n, 4h, 4w, 3) uint8, where (h, w) is the patch grid.
- `frame_indices`: (n,) int64.
- `timestamps`: (n,) float64, in seconds.
"""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import torch
import torch.nn.functional as F
from safetensors import SafetensorError, safe_open
from torch import Tensor

from midway_hub._utils.deletion import delete_files
from midway_hub._utils.files import fitting, no_empty_folder, read_json
from midway_hub._utils.reuse import IDENTITY, claim, files_identity
from midway_hub.inference.feature_files import Spool, StorageError, remove_leftovers
from midway_hub.media.video import FrameReader, VideoError, open_video
from midway_hub.processing.validation import need_finite
from midway_hub.training.data.clip import Clip, SampleError, choose_in_shots, make_clips, no_clip_error
from midway_hub.training.data.needs import PAIR, Frames, Needs
from midway_hub.training.data.packs.forecast import HEADERS, Forecast, check_room, free_bytes, read_headers
from midway_hub.training.data.packs.layout import PackSettings, frames_to_keep
from midway_hub.training.data.sources.videos import hash_files
from midway_hub.training.data.views import apply_views, draw_views

if TYPE_CHECKING:
    from midway_hub.training.data.settings import GapSettings

METADATA_FILE = "features.json"
FORMAT = 1  # version of the file format; increment it with every change
SHARD_BYTES = 2**28  # approximate size of a shard, and so the most work that a killed process loses
PREVIEW_PATCH_SIZE = 4  # pixels per patch side in the previews
MAX_OPEN_SHARDS = 256  # per process
MIN_VIDEOS_PER_PROCESS = 16  # with fewer videos, the work is distributed by shard instead of by video
REMEDY = "delete it and run the same cache-features command again to recompute it"

Dtype = Literal["float16", "float32"]
Encode = Callable[[Tensor], Mapping[int, Tensor]]
"""Maps views (n, 3, h, w) uint8 to tokens (n, 1+N, D) by encoder block."""


class FeaturesError(ValueError):
    """A feature cache cannot be read or written; the message says what to do."""


@dataclass(frozen=True)
class FeatureFacts:
    """The metadata of a feature cache.

    Attributes:
        encoder: Name of the encoder.
        encoder_sha256: Hash of its weights.
        blocks: The encoder blocks whose tokens are cached.
        size: Height and width of the encoder's input, in pixels.
        grid: Patch grid (h, w).
        width: Token dimension D.
        dtype: Type in which the tokens are stored.
        every: Every k-th frame of a video is cached.
        fps: Alternatively, the approximate number of cached frames per second of video.
        format: Version of the file format.
    """

    encoder: str
    encoder_sha256: str
    blocks: tuple[int, ...]
    size: tuple[int, int]
    grid: tuple[int, int]
    width: int
    dtype: Dtype = "float16"
    every: int = 1
    fps: float | None = None
    format: int = FORMAT

    @property
    def frame_bytes(self) -> int:
        """Bytes stored per frame: tokens, preview, and 16 for the frame index and timestamp."""
        num_patches = self.grid[0] * self.grid[1]
        token_bytes = len(self.blocks) * (1 + num_patches) * self.width * (2 if self.dtype == "float16" else 4)
        return token_bytes + num_patches * PREVIEW_PATCH_SIZE**2 * 3 + 16

    @property
    def shard_frames(self) -> int:
        """Frames per shard; the last shard of a video may have fewer."""
        return max(1, SHARD_BYTES // self.frame_bytes)


def read_metadata(folder: Path) -> tuple[FeatureFacts, list[str]]:
    """Read the metadata of a feature cache and the names of its videos.

    Raises:
        FileNotFoundError: The folder does not exist.
        FeaturesError: The metadata is missing, damaged, or in another format version.
    """
    if not folder.is_dir():
        raise FileNotFoundError(f"data.path: folder {folder} not found; create it with the cache-features command")
    file = folder / METADATA_FILE
    if not file.is_file():
        raise FeaturesError(
            f"{folder} contains no features ({METADATA_FILE} is missing); create them with the cache-features command"
        )

    stored = read_json(file, REMEDY, keys=("facts", "videos"))
    if not isinstance(stored["facts"], dict) or stored["facts"].get("format") != FORMAT:
        raise FeaturesError(
            f"{file} was written by another version of this package (expected {FORMAT}); run cache-features again "
            "in a new folder"
        )

    values: dict[str, Any] = {
        key: tuple(value) if isinstance(value, list) else value for key, value in stored["facts"].items()
    }
    try:
        return FeatureFacts(**values), [str(name) for name in stored["videos"]]
    except TypeError as error:
        raise FeaturesError(f"{file} is damaged: {error}; {REMEDY}") from error


def claim_features(
    folder: Path, facts: FeatureFacts, videos: Sequence[tuple[str, str]], *, checked: slice = slice(None)
) -> None:
    """Write the metadata of a new cache for `videos` (name, path), or check that an existing cache matches it.

    Only the contents of `videos[checked]` are read, to detect whether they have changed.

    Raises:
        FeaturesError: The folder contains other features, or other files.
    """
    # An encoder is identified by the hash of its weights, since its name may have changed
    if (folder / METADATA_FILE).is_file():
        facts = replace(facts, encoder=read_metadata(folder)[0].encoder)
    inputs = {"videos": [name for name, _ in videos], "videos_hash": hash_files(videos)}
    identity = {"files": {name: files_identity([path]) for name, path in videos[checked]}}
    request = {"facts": asdict(facts), **inputs, IDENTITY: identity}
    advice = "choose another folder, or delete that one"
    claim(folder / METADATA_FILE, request, error=FeaturesError, advice=advice, exclusive=True)


def shard_path(folder: Path, video: str, number: int, count: int) -> Path:
    """Return the path of shard `number` (zero-based) of a video that has `count` shards."""
    base = folder / video
    return base.with_name(fitting(base.name, f"-{number + 1:05}-of-{count:05}.safetensors", folder))


def _list_shards(folder: Path) -> tuple[set[str], set[int]]:
    """Return the relative paths of the shards on disk, and the numbers of shards per video that their names give."""
    paths = (path.relative_to(folder) for path in folder.rglob("*.safetensors"))
    existing = {str(path) for path in paths if not any(part.startswith(".midway-hub") for part in path.parts)}
    matches = (re.search(r"-of-(\d{5})\.", name) for name in existing)
    return existing, {int(match[1]) for match in matches if match}


def delete_features(folder: Path) -> None:
    """Delete the metadata of a cache, and the shards of the videos that it lists. Any other file stays."""
    if not (folder / METADATA_FILE).is_file():
        return
    _, videos = read_metadata(folder)
    _, counts = _list_shards(folder)
    shards = [shard_path(folder, name, number, count) for name in videos for count in counts for number in range(count)]
    remove_leftovers(folder)
    delete_files(folder, [*shards, folder / METADATA_FILE])


def find_complete_shards(folder: Path, videos: Sequence[str]) -> dict[str, list[Path]]:
    """Return the shards of each video, omitting the videos for which any shard is missing."""
    # A video's number of shards is not recorded, so try each count that occurs in a file name
    existing, counts = _list_shards(folder)
    complete = {}
    for video in videos:
        for count in counts:
            shards = [shard_path(folder, video, number, count) for number in range(count)]
            if all(str(path.relative_to(folder)) in existing for path in shards):
                complete[video] = shards
    return complete


# Reading


class FeatureSource:
    """A `ClipSource` that reads a complete feature cache.

    Gaps are measured in the frame numbers and times of the original videos. If every frame was cached, the same
    generator selects the same clips as with a `VideoSource`. `subset` limits sampling to some videos, and to
    the given frame numbers of each. `cuts` has, by video, the frame numbers that start a shot; no clip spans two shots.

    Raises:
        FileNotFoundError: The folder does not exist.
        FeaturesError: The cache is incomplete, empty or damaged.
    """

    def __init__(
        self,
        path: Path,
        gap: GapSettings,
        *,
        frames: Frames = PAIR,
        subset: Mapping[str, Sequence[int]] | None = None,
        cuts: Mapping[str, Sequence[int]] | None = None,
    ) -> None:
        self.subset = subset
        self.cuts = cuts or {}
        self.path = path
        self.gap = gap
        self.frames = frames
        self.facts, self.videos = read_metadata(path)
        if subset is not None:
            self.videos = [video for video in self.videos if video in subset]

        shards_by_video = find_complete_shards(path, self.videos)
        missing = [video for video in self.videos if video not in shards_by_video]
        if missing:
            raise FeaturesError(
                f"the features in {path} are incomplete: {len(missing)} of {len(self.videos)} videos are missing "
                f"(first: {missing[0]}); run the same cache-features command again to resume"
            )

        self._shards = [shards_by_video[video] for video in self.videos]
        self._shard_lengths = [[_count_frames(shard) for shard in shards] for shards in self._shards]
        if subset is None and not any(map(sum, self._shard_lengths)):
            raise FeaturesError(
                f"{path} contains no frames: none of its {len(self.videos)} videos could be read; check the videos "
                "and run cache-features again"
            )

    def __len__(self) -> int:
        return len(self.videos)

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Sample `count` clips from one video, with the tokens of block B in `features["frames/B"]`."""
        name = self.videos[index]
        try:
            # A video that could not be decoded has an empty shard that records why
            if not sum(self._shard_lengths[index]):
                reason = (_open_shard(self._shards[index][0]).metadata() or {}).get("failed", "it has no frames")
                raise SampleError(name, f"no features could be computed: {reason}", always=True)

            # Sample the frames
            frame_indices = self._read_column(index, "frame_indices")
            timestamps = self._read_column(index, "timestamps")
            times = frame_indices if self.gap.unit == "frames" else timestamps
            usable = np.flatnonzero(np.isin(frame_indices, frame_indices if self.subset is None else self.subset[name]))
            chosen = None
            if len(usable):
                cuts = np.searchsorted(frame_indices[usable], self.cuts.get(name, ()))
                chosen = choose_in_shots(times[usable], cuts, self.frames, self.gap.range, count, generator)
            if chosen is None:
                raise no_clip_error(name, f"features of {len(usable)} frames", self.frames, self.gap, times[usable])
            clip_rows = [tuple(rows) for rows in usable[np.array(chosen)].tolist()]

            # Read their previews and tokens
            all_rows = sorted({row for rows in clip_rows for row in rows})
            previews = dict(zip(all_rows, self._read_rows(index, "pictures", all_rows), strict=True))
            clips = make_clips(clip_rows, previews, name, frame_indices, timestamps)
            return [
                replace(clip, features=self._read_tokens(index, rows))
                for clip, rows in zip(clips, clip_rows, strict=True)
            ]
        except (OSError, SafetensorError) as error:
            raise SampleError(name, f"its features cannot be read: {error}; {REMEDY}") from error

    def fingerprint(self) -> dict[str, Any]:
        """Return the number of videos, a hash of the shards' names and sizes, and how the features were computed."""
        files = [(shard.relative_to(self.path).as_posix(), str(shard)) for shards in self._shards for shard in shards]
        metadata = json.loads(json.dumps(asdict(self.facts)))  # converts tuples to lists
        encoding = {name: metadata[name] for name in ("encoder", "encoder_sha256", "blocks", "size", "dtype")}
        return {"kind": "features", "items": len(self), "hash": hash_files(files), **encoding}

    def _read_column(self, video_index: int, column: str) -> np.ndarray:
        return np.concatenate([_open_shard(shard).get_tensor(column) for shard in self._shards[video_index]])

    def _read_tokens(self, video_index: int, rows: Sequence[int]) -> dict[str, np.ndarray]:
        return {f"frames/{block}": self._read_rows(video_index, f"block_{block}", rows) for block in self.facts.blocks}

    def _read_rows(self, video_index: int, column: str, rows: Sequence[int]) -> np.ndarray:
        """Read only the given rows of a column. Rows are counted across all shards of the video."""
        shard_ends = list(accumulate(self._shard_lengths[video_index]))
        values = []
        for row in rows:
            shard = int(np.searchsorted(shard_ends, row, side="right"))
            offset = row - (shard_ends[shard - 1] if shard else 0)
            values.append(_open_shard(self._shards[video_index][shard]).get_slice(column)[offset : offset + 1])
        return np.concatenate(values)


def _count_frames(shard: Path) -> int:
    try:
        return _open_shard(shard).get_slice("timestamps").get_shape()[0]
    except (OSError, SafetensorError) as error:
        raise FeaturesError(f"{shard} is damaged ({error}); {REMEDY}") from error


def _open_shard(path: Path) -> Any:
    return _open_cached(path, path.stat().st_mtime_ns)


@lru_cache(MAX_OPEN_SHARDS)
def _open_cached(path: Path, mtime_ns: int) -> Any:
    """Memory-map a shard. `mtime_ns` is part of the cache key, so that a rewritten file is opened again."""
    return safe_open(path, framework="np")


# Writing. Each shard is written atomically.


@dataclass(frozen=True)
class Written:
    """What one process wrote to a feature cache.

    Attributes:
        frames: Number of frames that it encoded.
        bytes: Total size of the shards that it wrote.
        kept: Number of videos that were already complete.
        failed: (name, reason) of the videos that could not be read.
    """

    frames: int = 0
    bytes: int = 0
    kept: int = 0
    failed: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True)
class Writer:
    """Encodes the frames of a video into the columns of a shard.

    Attributes:
        facts: The metadata of the cache.
        needs: The method's views, which must be a single group of uncropped frames.
        encode: Runs the encoder.
        batch: Frames per call of the encoder.
        reader: Name of the video reader.
        chosen: The frame numbers to cache, by the name of the video; None: as `facts` says.
        opener: Opens a video by its name; None: its path is opened with `reader`.
    """

    facts: FeatureFacts
    needs: Needs
    encode: Encode
    batch: int = 32
    reader: str = "auto"
    chosen: Mapping[str, Sequence[int]] | None = None
    opener: Callable[[str], FrameReader] | None = None

    @property
    def choice(self) -> PackSettings:
        """The temporal subsampling, in the form that `frames_to_keep` takes."""
        return PackSettings(every=self.facts.every, fps=self.facts.fps)

    def numbers(self, video: FrameReader) -> np.ndarray:
        """Return the indices (n,) of the frames to cache."""
        return frames_to_keep(video.timestamps, self.choice).ravel()

    def rows(self, video: FrameReader, numbers: np.ndarray) -> Iterator[dict[str, np.ndarray]]:
        """Encode the frames with indices `numbers`, and yield the columns of a shard for each batch."""
        for start in range(0, len(numbers), self.batch):
            indices = numbers[start : start + self.batch]
            views = self._make_views(video.get_frames(indices))
            with torch.inference_mode():
                tokens = self.encode(views)

            columns = {f"block_{block}": _to_storage_dtype(tokens[block], self.facts) for block in self.facts.blocks}
            yield {
                **columns,
                "pictures": _make_previews(views, self.facts.grid),
                "frame_indices": indices.astype(np.int64),
                "timestamps": np.asarray(video.timestamps, np.float64)[indices],
            }

    def _make_views(self, frames: np.ndarray) -> Tensor:
        """Preprocess frames exactly as the data loader would for this method."""
        clip = Clip(pictures=tuple(frames), name="video", frames=tuple(range(len(frames))), times=(0.0,) * len(frames))
        needs = replace(self.needs, frames=Frames("window", len(frames)))
        draw = draw_views(needs, clip.first.shape[:2], np.random.default_rng(0))
        (views,) = apply_views(clip, draw).values()
        return views


def write_features(
    videos: Sequence[tuple[str, str]],
    folder: Path,
    writer: Writer,
    *,
    rank: int = 0,
    world_size: int = 1,
    progress: Callable[[int], None] = lambda frames: None,
) -> Written:
    """Compute this process's share of a feature cache. Repeating the call resumes an interrupted run.

    Args:
        videos: (name, path) of all videos.
        folder: The folder of the cache.
        writer: Encodes the frames.
        rank: Index of this process.
        world_size: Number of processes that share the work.
        progress: Called after each batch with its number of frames.

    Raises:
        FeaturesError: The folder contains other data, or the features overflow float16.
        StorageError: A shard cannot be written. Those written before remain valid.
    """
    # The first process checks and records every video. The others check only those that they write.
    split_by_shard = len(videos) < MIN_VIDEOS_PER_PROCESS * world_size
    checked = slice(None) if rank == 0 or split_by_shard else slice(rank, None, world_size)
    with no_empty_folder(folder):
        claim_features(folder, writer.facts, videos, checked=checked)
    remove_leftovers(folder)
    complete = find_complete_shards(folder, [name for name, _ in videos])

    num_frames = 0
    num_bytes = 0
    num_kept = 0
    failed: list[tuple[str, str]] = []
    for video_index, (name, path) in enumerate(videos):
        # Work is assigned round-robin: by shard if there are few videos, otherwise by video
        def owns_shard(shard_index: int, video_index: int = video_index) -> bool:
            offset = shard_index if split_by_shard else 0
            return (video_index + offset) % world_size == rank

        if name in complete:
            num_kept += 1
        elif split_by_shard or owns_shard(0):
            for file, frames_or_reason in _write_video(name, path, folder, writer, owns_shard, progress):
                if isinstance(frames_or_reason, str):
                    failed.append((name, frames_or_reason))
                else:
                    num_frames += frames_or_reason
                    num_bytes += file.stat().st_size
    return Written(frames=num_frames, bytes=num_bytes, kept=num_kept, failed=tuple(failed))


def forecast_features(
    videos: Sequence[tuple[str, str]], folder: Path, writer: Writer, *, processes: int = 1
) -> Forecast:
    """Estimate the size of a feature cache and the time to compute it.

    Raises:
        FeaturesError: None of the sampled videos can be read.
    """
    # Read the headers of a sample of the videos, and time one batch of the first readable one
    headers, errors = read_headers([path for _, path in videos], writer.choice)
    timings = (_measure_seconds_per_frame(header.path, writer, errors) for header in headers)
    seconds_per_frame = next((timing for timing in timings if timing), None)
    if seconds_per_frame is None:
        raise FeaturesError(f"none of the sampled videos can be read; check data.path. First error: {errors[0]}")

    # Extrapolate to all videos
    num_frames = round(len(videos) / min(HEADERS, len(videos)) * sum(header.kept for header in headers))
    processes = min(processes, max(1, num_frames))
    return Forecast(
        videos=len(videos),
        frames=num_frames,
        bytes=num_frames * writer.facts.frame_bytes,
        free=free_bytes(folder),
        seconds=num_frames * seconds_per_frame / processes,
        processes=processes,
    )


def need_room(forecast: Forecast, folder: Path) -> None:
    """Raise a FeaturesError if the features do not fit on the disk. Files already in the folder count as free space."""
    advice = "keep fewer frames (--fps, --every) or blocks (model.levels)"
    check_room(folder, forecast.bytes, forecast.free, FeaturesError, advice)


def _write_video(
    name: str,
    path: str,
    folder: Path,
    writer: Writer,
    owns_shard: Callable[[int], bool],
    progress: Callable[[int], None],
) -> Iterator[tuple[Path, int | str]]:
    """Write the missing shards of a video that belong to this process.

    Yields:
        The path of each shard, with its number of frames or, if it is empty, the reason.
    """
    try:
        with writer.opener(name) if writer.opener else open_video(path, reader=writer.reader) as video:
            frame_indices = writer.numbers(video) if writer.chosen is None else np.array(writer.chosen[name])
            shard_frames = writer.facts.shard_frames
            num_shards = max(1, math.ceil(len(frame_indices) / shard_frames))
            for shard in filter(owns_shard, range(num_shards)):
                file = shard_path(folder, name, shard, num_shards)
                indices = frame_indices[shard * shard_frames : (shard + 1) * shard_frames]
                if file.is_file():
                    continue
                try:
                    _save_shard(folder, file, writer.rows(video, indices), progress, encoder=writer.facts.encoder)
                    yield file, len(indices)
                except VideoError as error:
                    yield _save_empty_shard(folder, file, error)
    except StorageError:
        raise
    except (VideoError, OSError) as error:
        # An unreadable video gets a single empty shard, so that the cache can still be completed
        if owns_shard(0):
            yield _save_empty_shard(folder, shard_path(folder, name, 0, 1), error)


def _save_shard(
    folder: Path, file: Path, batches: Iterable[dict[str, np.ndarray]], progress: Callable[[int], None], **metadata: str
) -> None:
    with Spool(folder) as spool:
        for columns in batches:
            for column, values in columns.items():
                spool.append(column, values)
            progress(len(columns["timestamps"]))
        spool.save(file, {"format": "pt", **metadata}, "safetensors")


def _save_empty_shard(folder: Path, file: Path, error: Exception) -> tuple[Path, str]:
    """Write a shard without frames that records the error; return its path and the error message."""
    empty = {"timestamps": np.zeros(0), "frame_indices": np.zeros(0, np.int64)}
    _save_shard(folder, file, [empty], lambda frames: None, failed=str(error))
    return file, str(error)


def _measure_seconds_per_frame(path: str, writer: Writer, errors: list[str]) -> float | None:
    """Time one batch after a warm-up. If the video cannot be read, append the reason to `errors` and return None."""
    try:
        with open_video(path, reader=writer.reader) as video:
            indices = writer.numbers(video)[: writer.batch]
            for _ in range(2):
                started = time.perf_counter()
                list(writer.rows(video, indices))
            return (time.perf_counter() - started) / len(indices)
    except (VideoError, OSError) as error:
        errors.append(str(error))
        return None


def _to_storage_dtype(tokens: Tensor, metadata: FeatureFacts) -> np.ndarray:
    """Convert tokens to the cache's dtype, after checking that they are finite and do not overflow it."""
    need_finite(tokens, f"what {metadata.encoder} makes of a frame")
    dtype = getattr(torch, metadata.dtype)
    largest = float(tokens.abs().max()) if tokens.numel() else 0.0
    if largest > torch.finfo(dtype).max:
        raise FeaturesError(
            f"features of {metadata.encoder} reach {largest:.3g}, above float16's maximum of 65504; use --dtype "
            "float32 and a new folder"
        )
    return tokens.to(dtype).cpu().numpy()


def _make_previews(views: Tensor, grid: tuple[int, int]) -> np.ndarray:
    """Downsample views (n, 3, H, W) to previews (n, 4h, 4w, 3) uint8."""
    previews = F.adaptive_avg_pool2d(views.float(), (PREVIEW_PATCH_SIZE * grid[0], PREVIEW_PATCH_SIZE * grid[1]))
    return previews.round().to(torch.uint8).permute(0, 2, 3, 1).contiguous().cpu().numpy()
