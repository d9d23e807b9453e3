"""A cache of encoder features for entire videos, which training on a frozen encoder reads instead of pixels.

It is a store (see `store`) whose `features.json` describes the features. Its `pictures` are previews (4h, 4w, 3), where
(h, w) is the patch grid.
"""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, astuple, dataclass, replace
from operator import add
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.files.atomic import no_empty_folder
from midway_hub._utils.files.changes import as_json
from midway_hub._utils.files.deletion import delete_files
from midway_hub._utils.files.json import read_json
from midway_hub._utils.files.reuse import IDENTITY, claim
from midway_hub._utils.files.scratch import remove_leftovers
from midway_hub._utils.messages import some_of
from midway_hub.inference.core.array_files import StorageError
from midway_hub.media.identity import DECODING_REVISION, files_identity
from midway_hub.media.video import FrameReader, VideoError, open_video
from midway_hub.models.processing.validation import need_finite
from midway_hub.training.data import store
from midway_hub.training.data.clip import Clip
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
MIN_VIDEOS_PER_PROCESS = 16  # with fewer videos, the work is distributed by shard instead of by video
TIME_TOLERANCE = 1e-3  # seconds, to which some containers round their times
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
    identity = {
        "files": {name: files_identity([path]) for name, path in videos[checked]},
        "revision": DECODING_REVISION,
    }
    request = {"facts": asdict(facts), **inputs, IDENTITY: identity}
    advice = "choose another folder, or delete that one"
    claim(folder / METADATA_FILE, request, error=FeaturesError, advice=advice, exclusive=True)


def _check_times(folder: Path, videos: Mapping[str, str], reader: str) -> None:
    """Refuse a cache whose frames have other times than in their videos, unless it records how they were decoded."""
    file = folder / METADATA_FILE
    if not file.is_file() or "revision" in read_json(file, REMEDY).get(IDENTITY, {}):
        return

    mistimed = []
    for name, shards in store.existing_shards(folder, videos):
        cached = store.open_stored(name, shards)
        try:
            with open_video(videos[name], reader=reader) as video:
                times = np.asarray(video.timestamps).take(cached.numbers, mode="clip")
        except VideoError, OSError:  # nothing better could be computed from it
            continue
        if not np.allclose(cached.seconds, times, rtol=0, atol=TIME_TOLERANCE):
            mistimed.append(name)
    if mistimed:
        raise FeaturesError(
            f"cannot reuse {folder}: the cached times of {some_of(mistimed)} are wrong, because an earlier release "
            "misread these videos or they have changed. Choose another folder, or delete their .safetensors files "
            "from this one to compute them again"
        )


def delete_features(folder: Path) -> None:
    """Delete the metadata of a cache, and the shards of the videos that it lists. Any other file stays."""
    if (folder / METADATA_FILE).is_file():
        store.delete_shards(folder, read_metadata(folder)[1])
        delete_files(folder, [folder / METADATA_FILE])


def open_features(folder: Path, gap: GapSettings, frames: Frames = PAIR) -> store.StoredVideos:
    """Open a complete feature cache as a `ClipSource`.

    Its fingerprint has the number of videos, a hash of the shards' names and sizes, and how they were computed.

    Raises:
        FileNotFoundError: The folder does not exist.
        FeaturesError: The cache is incomplete or empty.
        DamagedFileError: A shard cannot be read.
    """
    facts, videos = read_metadata(folder)
    shards = store.find_shards(folder, videos)
    if missing := [video for video in videos if video not in shards]:
        raise FeaturesError(
            f"the features in {folder} are incomplete: {len(missing)} of {len(videos)} videos are missing "
            f"(first: {missing[0]}); run the same cache-features command again to resume"
        )

    files = [(shard.relative_to(folder).as_posix(), str(shard)) for video in videos for shard in shards[video]]
    encoding = {name: getattr(facts, name) for name in ("encoder", "encoder_sha256", "blocks", "size", "dtype")}
    fingerprint = {"kind": "features", "items": len(videos), "hash": hash_files(files), **as_json(encoding)}
    source = store.StoredVideos(folder, videos, gap, fingerprint, frames=frames)
    if not source.num_frames:
        raise FeaturesError(
            f"{folder} contains no frames: none of its {len(videos)} videos could be read; check the videos and run "
            "cache-features again"
        )
    return source


# Writing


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

    def __add__(self, other: Written) -> Written:
        return Written(*map(add, astuple(self), astuple(other), strict=True))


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

    def rows(
        self, video: FrameReader, numbers: np.ndarray, progress: Callable[[int], None] = lambda frames: None
    ) -> Iterator[store.Columns]:
        """Encode the frames with indices `numbers`, and yield the columns of a shard for each batch."""
        for start in range(0, len(numbers), self.batch):
            indices = numbers[start : start + self.batch]
            views = self._make_views(video.get_frames(indices))
            with torch.inference_mode():
                tokens = self.encode(views)

            progress(len(indices))
            yield {
                **{
                    f"{store.BLOCK}{block}": _to_storage_dtype(tokens[block], self.facts) for block in self.facts.blocks
                },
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
        FeaturesError: The folder contains other data or wrong times, or the features overflow float16.
        StorageError: A shard cannot be written. Those written before remain valid.
    """
    if writer.chosen is None:  # a run that chose its frames goes on with the times that it began with
        _check_times(folder, dict(videos), writer.reader)

    # The first process checks and records every video. The others check only those that they write.
    split_by_shard = len(videos) < MIN_VIDEOS_PER_PROCESS * world_size
    checked = slice(None) if rank == 0 or split_by_shard else slice(rank, None, world_size)
    with no_empty_folder(folder):
        claim_features(folder, writer.facts, videos, checked=checked)
    remove_leftovers(folder)
    complete = store.find_shards(folder, [name for name, _ in videos])

    # Work is assigned round-robin: by shard if there are few videos, otherwise by video
    written = Written(kept=len(complete))
    for index, (name, path) in enumerate(videos):
        first_shard = (rank - index) % world_size
        if name not in complete and (split_by_shard or first_shard == 0):
            own_shards = slice(first_shard, None, world_size if split_by_shard else 1)
            written = sum(_write_video(name, path, folder, writer, own_shards, progress), written)
    return written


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
    check_room(folder, forecast.bytes, FeaturesError, advice)


def _write_video(
    name: str, path: str, folder: Path, writer: Writer, own_shards: slice, progress: Callable[[int], None]
) -> Iterator[Written]:
    """Write those of a video's `own_shards` that are missing, and yield what each contains."""

    def write_failed(file: Path, error: Exception) -> Written:
        """Write an empty shard that records the error, so that the cache can still be completed."""
        store.write_shard(folder, file, [], failed=str(error))
        return Written(failed=((name, str(error)),))

    try:
        with writer.opener(name) if writer.opener else open_video(path, reader=writer.reader) as video:
            numbers = writer.numbers(video) if writer.chosen is None else np.array(writer.chosen[name])
            shards = np.split(numbers, range(writer.facts.shard_frames, len(numbers), writer.facts.shard_frames))
            for shard, indices in list(enumerate(shards))[own_shards]:
                file = store.shard_path(folder, name, shard, len(shards))
                if file.is_file():
                    continue
                try:
                    store.write_shard(folder, file, writer.rows(video, indices, progress), encoder=writer.facts.encoder)
                    yield Written(frames=len(indices), bytes=file.stat().st_size)
                except VideoError as error:
                    yield write_failed(file, error)
    except StorageError:
        raise
    except (VideoError, OSError) as error:
        if own_shards.start == 0:
            yield write_failed(store.shard_path(folder, name), error)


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
