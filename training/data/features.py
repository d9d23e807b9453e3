"""Features of whole videos, computed once: what training on a frozen encoder reads in the place of pixels.

`features.json` in a folder says what they are, safetensors files hold a video each, or a part of one. A file holds n
frames: `block_B` (n, 1+N, D) for every block that is kept, `pictures` (n, 4h, 4w, 3) uint8 to look at, `frame_indices`
(n,) int64 and `timestamps` (n,) float64 seconds. Files are named as checkpoints' shards are:
`day/clip.mp4-00001-of-00003.safetensors`.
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

from midway_hub.apply.feature_files import Spool, StorageError, remove_leftovers
from midway_hub.apply.writing import claim
from midway_hub.media.files import fitting, no_empty_folder, read_json
from midway_hub.media.video import FrameReader, VideoError, open_video
from midway_hub.processing.validation import need_finite
from midway_hub.training.data.clip import Clip, SampleError, choose_frames, make_clips, too_short
from midway_hub.training.data.needs import PAIR, Frames, Needs
from midway_hub.training.data.packs.forecast import HEADERS, Forecast, check_room, free_bytes, read_headers
from midway_hub.training.data.packs.layout import PackSettings, frames_to_keep
from midway_hub.training.data.sources.videos import hash_files
from midway_hub.training.data.views import apply_views, draw_views

if TYPE_CHECKING:
    from midway_hub.training.data.settings import GapSettings

RECORD = "features.json"
FORMAT = 1  # version of the files; to be raised with every change of them
SHARD_BYTES = 2**28  # approximate size of a file, which is lost when a process is killed
PIXELS = 4  # side of a patch in the small pictures
OPEN = 256  # files that a process keeps open
SHARED_FROM = 16  # videos per process from which processes share videos; fewer are shared file by file
REMEDY = "delete it and run the same cache-features command again to recompute it"

Dtype = Literal["float16", "float32"]
Encode = Callable[[Tensor], Mapping[int, Tensor]]
"""From views (n, 3, h, w) uint8 to tokens (n, 1+N, D) by block."""


class FeaturesError(ValueError):
    """A folder of features cannot be used; the message says what to do."""


@dataclass(frozen=True)
class FeatureFacts:
    """The facts that all features of a folder share."""

    encoder: str
    encoder_sha256: str  # hash of its weights
    blocks: tuple[int, ...]  # blocks whose tokens are kept
    size: tuple[int, int]  # height and width in pixels of the frames that it saw
    grid: tuple[int, int]  # patch grid (h, w)
    width: int  # width D of a token
    dtype: Dtype = "float16"
    every: int = 1  # of a video, every k-th frame is kept
    fps: float | None = None  # or about as many frames a second
    format: int = FORMAT

    @property
    def frame_bytes(self) -> int:
        patches = self.grid[0] * self.grid[1]
        tokens = len(self.blocks) * (1 + patches) * self.width * (2 if self.dtype == "float16" else 4)
        return tokens + patches * PIXELS**2 * 3 + 16

    @property
    def shard_frames(self) -> int:
        """Frames of a file; the last one of a video may have fewer."""
        return max(1, SHARD_BYTES // self.frame_bytes)


def read_facts(folder: Path) -> tuple[FeatureFacts, list[str]]:
    """Read the facts of a folder, and the names of its videos; errors as of `FeatureSource`."""
    if not folder.is_dir():
        raise FileNotFoundError(f"data.path: folder {folder} not found; create it with the cache-features command")
    record = folder / RECORD
    if not record.is_file():
        raise FeaturesError(
            f"{folder} contains no features ({RECORD} is missing); create them with the cache-features command"
        )
    said = read_json(record, REMEDY, keys=("facts", "videos"))
    if not isinstance(said["facts"], dict) or said["facts"].get("format") != FORMAT:
        raise FeaturesError(
            f"{record} was written by another version of this package (expected {FORMAT}); run cache-features again "
            "in a new folder"
        )
    values: dict[str, Any] = {k: tuple(v) if isinstance(v, list) else v for k, v in said["facts"].items()}
    try:
        return FeatureFacts(**values), [str(name) for name in said["videos"]]
    except TypeError as error:
        raise FeaturesError(f"{record} is damaged: {error}; {REMEDY}") from error


def claim_features(folder: Path, facts: FeatureFacts, videos: Sequence[tuple[str, str]]) -> None:
    """Record that a new folder is to hold features of videos (name, path); refuse one that holds anything else."""
    if (folder / RECORD).is_file():  # the same weights may be called otherwise by now: the hash tells
        facts = replace(facts, encoder=read_facts(folder)[0].encoder)
    named = {"videos": [name for name, _ in videos], "videos_hash": hash_files(videos)}
    claim(folder, RECORD, {"facts": asdict(facts), **named}, FeaturesError)


def shard_path(folder: Path, video: str, number: int, count: int) -> Path:
    """Return where part `number`, from 0, of `count` of a video lies."""
    place = folder / video
    return place.with_name(fitting(place.name, f"-{number + 1:05}-of-{count:05}.safetensors", folder))


def shards_of(folder: Path, videos: Sequence[str]) -> dict[str, list[Path]]:
    """Find the files of every video that has all of them."""
    paths = (path.relative_to(folder) for path in folder.rglob("*.safetensors"))
    there = {str(path) for path in paths if not any(part.startswith(".midway-hub") for part in path.parts)}
    counts = {int(found[1]) for name in there if (found := re.search(r"-of-(\d{5})\.", name))}
    complete = {}
    for video in videos:
        for count in counts:
            shards = [shard_path(folder, video, number, count) for number in range(count)]
            if all(str(path.relative_to(folder)) in there for path in shards):
                complete[video] = shards
    return complete


# Reading


class FeatureSource:
    """Clips from a finished folder of features; the gap goes by the frame numbers and times of the videos.

    A folder with all frames gives the clips that a `VideoSource` of the videos gives for the same generator. Errors are
    a FileNotFoundError where there is no folder, and a FeaturesError where it is not finished or a file is damaged.
    """

    def __init__(self, path: Path, gap: GapSettings, *, frames: Frames = PAIR) -> None:
        self.path, self.gap, self.frames = path, gap, frames
        self.facts, self.videos = read_facts(path)
        found = shards_of(path, self.videos)
        missing = [video for video in self.videos if video not in found]
        if missing:
            raise FeaturesError(
                f"the features in {path} are incomplete: {len(missing)} of {len(self.videos)} videos are missing "
                f"(first: {missing[0]}); run the same cache-features command again to resume"
            )
        self._shards = [found[video] for video in self.videos]
        self._rows = [[_count_frames(shard) for shard in shards] for shards in self._shards]
        if not any(map(sum, self._rows)):
            raise FeaturesError(
                f"{path} contains no frames: none of its {len(self.videos)} videos could be read; check the videos "
                "and run cache-features again"
            )

    def __len__(self) -> int:
        return len(self.videos)

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Take `count` clips of one video; see `ClipSource`."""
        name = self.videos[index]
        try:
            if not sum(self._rows[index]):
                reason = (_open(self._shards[index][0]).metadata() or {}).get("failed", "it has no frames")
                raise SampleError(name, f"no features could be computed: {reason}", always=True)
            numbers, seconds = (self._whole(index, column) for column in ("frame_indices", "timestamps"))
            times = numbers if self.gap.unit == "frames" else seconds
            chosen = choose_frames(times, self.frames, self.gap.range, count, generator)
            if chosen is None:
                raise too_short(name, f"features of {len(numbers)} frames", self.frames, self.gap)
            places = sorted({place for clip in chosen for place in clip})
            pictures = dict(zip(places, self._rows_of(index, "pictures", places), strict=True))
            return [
                replace(
                    clip, features={f"frames/{b}": self._rows_of(index, f"block_{b}", its) for b in self.facts.blocks}
                )
                for clip, its in zip(make_clips(chosen, pictures, name, numbers, seconds), chosen, strict=True)
            ]
        except (OSError, SafetensorError) as error:
            raise SampleError(name, f"its features cannot be read: {error}; {REMEDY}") from error

    def fingerprint(self) -> dict[str, Any]:
        """Return kind, number of items, a hash of the files' names and sizes, and what the features are."""
        files = [(str(shard.relative_to(self.path)), str(shard)) for shards in self._shards for shard in shards]
        facts = json.loads(json.dumps(asdict(self.facts)))
        said = {name: facts[name] for name in ("encoder", "encoder_sha256", "blocks", "size", "dtype")}
        return {"kind": "features", "items": len(self), "hash": hash_files(files), **said}

    def _whole(self, index: int, column: str) -> np.ndarray:
        return np.concatenate([_open(shard).get_tensor(column) for shard in self._shards[index]])

    def _rows_of(self, index: int, column: str, places: Sequence[int]) -> np.ndarray:
        """Read some rows of a column, and nothing else of the files."""
        ends = list(accumulate(self._rows[index]))
        found = []
        for place in places:
            shard = int(np.searchsorted(ends, place, side="right"))
            row = place - (ends[shard - 1] if shard else 0)
            found.append(_open(self._shards[index][shard]).get_slice(column)[row : row + 1])
        return np.concatenate(found)


def _count_frames(shard: Path) -> int:
    try:
        return _open(shard).get_slice("timestamps").get_shape()[0]
    except (OSError, SafetensorError) as error:
        raise FeaturesError(f"{shard} is damaged ({error}); {REMEDY}") from error


def _open(path: Path) -> Any:
    return _opened(path, path.stat().st_mtime_ns)


@lru_cache(OPEN)
def _opened(path: Path, modified: int) -> Any:
    """Map a file into memory; one that was rewritten since is another."""
    return safe_open(path, framework="np")


# Writing: a file at a time, which appears whole or not at all


@dataclass(frozen=True)
class Written:
    """The work of a process: frames and bytes written, videos that were finished, and (name, reason) of failed ones."""

    frames: int = 0
    bytes: int = 0
    kept: int = 0
    failed: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True)
class Writer:
    """Turns frames into the columns of a file."""

    facts: FeatureFacts
    needs: Needs  # the views of the method: one group, of whole frames
    encode: Encode
    batch: int = 32  # frames that the encoder sees at a time
    reader: str = "auto"

    @property
    def choice(self) -> PackSettings:
        return PackSettings(every=self.facts.every, fps=self.facts.fps)

    def numbers(self, video: FrameReader) -> np.ndarray:
        return frames_to_keep(video.timestamps, self.choice).ravel()

    def rows(self, video: FrameReader, numbers: np.ndarray) -> Iterator[dict[str, np.ndarray]]:
        """Compute named columns, batch by batch."""
        for start in range(0, len(numbers), self.batch):
            some = numbers[start : start + self.batch]
            views = self._views(video.get_frames(some))
            with torch.inference_mode():
                tokens = self.encode(views)
            columns = {f"block_{block}": _stored(tokens[block], self.facts) for block in self.facts.blocks}
            yield {
                **columns,
                "pictures": _small(views, self.facts.grid),
                "frame_indices": some.astype(np.int64),
                "timestamps": np.asarray(video.timestamps, np.float64)[some],
            }

    def _views(self, frames: np.ndarray) -> Tensor:
        """Make the views that the method would be given of these frames."""
        clip = Clip(tuple(frames), "video", tuple(range(len(frames))), (0.0,) * len(frames))
        needs = replace(self.needs, frames=Frames("window", len(frames)))
        (views,) = apply_views(clip, draw_views(needs, clip.first.shape[:2], np.random.default_rng(0))).values()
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
    """Compute this process's share of the features of videos (name, path); the same call resumes a run that was killed.

    `progress` is called with the number of frames that were just finished. A FeaturesError says that the folder holds
    something else, a StorageError that a file cannot be written; finished ones are whole.
    """
    with no_empty_folder(folder):
        claim_features(folder, writer.facts, videos)
    remove_leftovers(folder)
    finished, by_file = shards_of(folder, [name for name, _ in videos]), len(videos) < SHARED_FROM * world_size
    frames = size = kept = 0
    failed: list[tuple[str, str]] = []
    for number, (name, path) in enumerate(videos):

        def is_mine(part: int, number: int = number) -> bool:
            return (number + part * by_file) % world_size == rank

        if name in finished:
            kept += 1
        elif by_file or is_mine(0):
            for file, written in _write_video(name, path, folder, writer, is_mine, progress):
                if isinstance(written, str):
                    failed.append((name, written))
                else:
                    frames, size = frames + written, size + file.stat().st_size
    return Written(frames, size, kept, tuple(failed))


def forecast_features(
    videos: Sequence[tuple[str, str]], folder: Path, writer: Writer, *, processes: int = 1
) -> Forecast:
    """Forecast size and time from the headers of some videos, and from a batch of the first that can be read."""
    headers, reasons = read_headers([path for _, path in videos], writer.choice)
    seconds = next((rate for header in headers if (rate := _seconds_per_frame(header.path, writer, reasons))), None)
    if seconds is None:
        raise FeaturesError(f"none of the sampled videos can be read; check data.path. First error: {reasons[0]}")
    frames = round(len(videos) / min(HEADERS, len(videos)) * sum(header.kept for header in headers))
    processes = min(processes, max(1, frames))
    size = frames * writer.facts.frame_bytes
    return Forecast(len(videos), frames, size, free_bytes(folder), frames * seconds / processes, processes)


def need_room(forecast: Forecast, folder: Path) -> None:
    """Raise a FeaturesError if the disk has no room for the features; existing files count as free."""
    advice = "keep fewer frames (--fps, --every) or blocks (model.levels)"
    check_room(folder, forecast.bytes, forecast.free, FeaturesError, advice)


def _write_video(
    name: str, path: str, folder: Path, writer: Writer, is_mine: Callable[[int], bool], progress: Callable[[int], None]
) -> Iterator[tuple[Path, int | str]]:
    """Write this process's missing files of a video; yields each with its frames, or the reason why it is empty."""
    try:
        with open_video(path, reader=writer.reader) as video:
            numbers, per_file = writer.numbers(video), writer.facts.shard_frames
            count = max(1, math.ceil(len(numbers) / per_file))
            for part in filter(is_mine, range(count)):
                file, some = shard_path(folder, name, part, count), numbers[part * per_file : (part + 1) * per_file]
                if file.is_file():
                    continue
                try:
                    _save(folder, file, writer.rows(video, some), progress, encoder=writer.facts.encoder)
                    yield file, len(some)
                except VideoError as error:
                    yield _save_empty(folder, file, error)
    except StorageError:
        raise
    except (VideoError, OSError) as error:
        if is_mine(0):
            yield _save_empty(folder, shard_path(folder, name, 0, 1), error)


def _save(
    folder: Path, file: Path, rows: Iterable[dict[str, np.ndarray]], progress: Callable[[int], None], **metadata: str
) -> None:
    with Spool(folder) as spool:
        for columns in rows:
            for column, values in columns.items():
                spool.append(column, values)
            progress(len(columns["timestamps"]))
        spool.save(file, {"format": "pt", **metadata}, "safetensors")


def _save_empty(folder: Path, file: Path, error: Exception) -> tuple[Path, str]:
    empty = {"timestamps": np.zeros(0), "frame_indices": np.zeros(0, np.int64)}
    _save(folder, file, [empty], lambda frames: None, failed=str(error))
    return file, str(error)


def _seconds_per_frame(path: str, writer: Writer, reasons: list[str]) -> float | None:
    """Time a batch, after one that warms up."""
    try:
        with open_video(path, reader=writer.reader) as video:
            numbers = writer.numbers(video)[: writer.batch]
            for _ in range(2):
                started = time.perf_counter()
                list(writer.rows(video, numbers))
            return (time.perf_counter() - started) / len(numbers)
    except (VideoError, OSError) as error:
        reasons.append(str(error))
        return None


def _stored(tokens: Tensor, facts: FeatureFacts) -> np.ndarray:
    need_finite(tokens, f"what {facts.encoder} makes of a frame")
    dtype = getattr(torch, facts.dtype)
    if tokens.numel() and (largest := float(tokens.abs().max())) > torch.finfo(dtype).max:
        raise FeaturesError(
            f"features of {facts.encoder} reach {largest:.3g}, above float16's maximum of 65504; use --dtype float32 "
            "and a new folder"
        )
    return tokens.to(dtype).cpu().numpy()


def _small(views: Tensor, grid: tuple[int, int]) -> np.ndarray:
    """Return small pictures (n, 4h, 4w, 3) uint8 of views (n, 3, H, W)."""
    small = F.adaptive_avg_pool2d(views.float(), (PIXELS * grid[0], PIXELS * grid[1]))
    return small.round().to(torch.uint8).permute(0, 2, 3, 1).contiguous().cpu().numpy()
