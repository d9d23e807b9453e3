"""Read training clips from local and remote packs, and verify packs."""

from __future__ import annotations

import functools
import hashlib
import tarfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import urlsplit

import numpy as np

from midway_hub.training.data.clip import Clip, SampleError, choose_frames, make_clips, no_clip_error
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.packs.forms import DamagedFrameError, member_name, read_frame
from midway_hub.training.data.packs.layout import (
    INFO_FILE,
    Manifest,
    PackedVideo,
    PackError,
    PackFolder,
    PackSettings,
    Rejected,
    StoredFile,
)
from midway_hub.training.data.packs.packing import run_tasks
from midway_hub.training.data.sampler import mixed_order
from midway_hub.training.data.shards.addresses import redacted
from midway_hub.training.data.shards.remote import Facts, ShardCache, ShardError, cache_key, download, read_small

if TYPE_CHECKING:
    from midway_hub.training.data.settings import GapSettings

_VERIFIED_FRAMES = 2  # frames per video that `verify` decodes
_MAX_REQUESTS = 16  # concurrent downloads of manifests
_REPAIR_ADVICE = "run check-pack to find all damage, and pack again with the same settings to repair it"


class PackSource:
    """A `ClipSource` that reads a finished pack.

    Gaps are measured in the frame numbers and timestamps of the original videos. With the same generator, a pack of
    all frames gives the same clips as a `VideoSource` of the originals.

    Args:
        gap: Range of the distance between neighbouring frames of a clip.
        frames: How many frames a clip has, and how they are arranged.
        folder: Reads the pack's files instead of `path`; used for remote packs.

    Raises:
        PackError: The folder is not a pack, or the pack is incomplete, damaged or empty.
    """

    def __init__(
        self, path: Path, gap: GapSettings, *, frames: Frames = PAIR, folder: PackFolder | None = None
    ) -> None:
        self.path = Path(path)
        self.gap = gap
        self.frames = frames
        self._folder = folder or PackFolder(self.path)
        info = self._folder.info()
        self.settings = PackSettings(**info.settings)
        self.rejected: list[Rejected] = []  # videos that packing left out
        self._items: list[tuple[int, PackedVideo]] = []  # shard number and manifest entry of each video

        if missing := [number for number in range(info.shards) if not self._folder.is_finished(number)]:
            raise PackError(
                f"pack {self._folder.name} is incomplete: {len(missing)} of {info.shards} shards are missing (the "
                f"first is {missing[0]}); run the same pack command again to resume"
            )

        # Collect the videos, and hash the checksums of all files for the fingerprint
        digest = hashlib.sha256()
        for number in range(info.shards):
            manifest = self._folder.manifest(number)
            self.rejected += manifest.rejected
            self._items += [(number, video) for video in manifest.videos]
            digest.update("".join(file.sha256 for file in manifest.files.values()).encode())
        if not self._items:
            raise PackError(
                f"pack {self._folder.name} contains no videos: all {len(self.rejected)} were rejected; check the "
                "source videos and pack again"
            )
        self._hash = digest.hexdigest()

    def __len__(self) -> int:
        return len(self._items)

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Draw `count` clips from one video; see `ClipSource`."""
        shard, video = self._items[index]
        try:
            rows = np.array(self._folder.rows(shard)[slice(*video.rows)])
            chosen = self._draw_positions(video, rows, count, generator)
            with self._folder.open(video.file) as file:
                positions = sorted({position for clip in chosen for position in clip})
                images = {position: read_frame(file, video, rows, self.settings, position) for position in positions}
        except (DamagedFrameError, PackError, OSError, ValueError) as error:
            raise SampleError(f"{self._folder.name}/{video.file}", f"{error}; {_REPAIR_ADVICE}") from error
        return make_clips(chosen, images, video.name, rows["number"], rows["seconds"])

    def fingerprint(self) -> dict[str, Any]:
        """Return what identifies the data: the form, the number of videos and a hash of all checksums."""
        return {"kind": "pack", "form": self.settings.form, "items": len(self), "hash": self._hash}

    def _draw_positions(
        self, video: PackedVideo, rows: np.ndarray, count: int, generator: np.random.Generator
    ) -> list[tuple[int, ...]]:
        """Draw the frames of `count` clips, as indices into `rows`."""
        times = rows["number" if self.gap.unit == "frames" else "seconds"]
        runs = len(rows) // video.run
        if runs == 1:
            chosen = choose_frames(times, self.frames, self.gap.range, count, generator) or []
        else:
            # A clip must not cross runs, so draw a run for each clip first
            chosen = []
            for start in (video.run * generator.integers(runs, size=count)).tolist():
                clips = choose_frames(times[start : start + video.run], self.frames, self.gap.range, 1, generator)
                chosen += [tuple(start + position for position in clip) for clip in clips or []]

        if len(chosen) < count:
            kept = f"{len(rows)} frames in the pack, in runs of {video.run} (set by every, fps, max_frames and run)"
            raise no_clip_error(f"{self._folder.name}/{video.file}", kept, self.frames, self.gap, times[: video.run])
        return chosen


# Remote packs


class RemotePackSource(PackSource):
    """A `ShardedSource` that reads a pack from a URL, downloading its files into a cache.

    Args:
        mixed: Number of shards whose videos are shuffled together at any time.
        retries: How often a failed request is repeated.
    """

    left_out: Sequence[tuple[str, str]] = ()

    def __init__(
        self, address: str, cache: ShardCache, gap: GapSettings, *, mixed: int, retries: int, frames: Frames = PAIR
    ) -> None:
        folder = _RemoteFolder(address, cache, retries)
        super().__init__(Path(), gap, frames=frames, folder=folder)
        folder.records.clear()  # the manifests are parsed by now
        self._mixed = mixed
        self._shards = [shard for shard, _ in self._items]

    def fingerprint(self) -> dict[str, Any]:
        """Add `mixed_shards` to the pack's fingerprint, because a local pack is read in a different order."""
        return super().fingerprint() | {"mixed_shards": self._mixed}

    def order(self, generator: np.random.Generator) -> np.ndarray:
        return mixed_order(np.unique(self._shards, return_counts=True)[1].tolist(), self._mixed, generator)

    def shard_of(self, index: int) -> int:
        return self._shards[index]

    def fetch(self, number: int) -> None:
        files = {video.file for shard, video in self._items if shard == number}
        with suppress(ShardError):
            for name in (self._folder.shard_file(number, "npy"), *sorted(files)):
                self._folder.open(name).close()


class _RemoteFolder(PackFolder):
    """A remote pack: `pack.json` and the manifests are downloaded up front, other files on demand into the cache."""

    def __init__(self, address: str, cache: ShardCache, retries: int) -> None:
        super().__init__(Path(), redacted(address))
        self._address = address
        self._cache = cache
        self._retries = retries
        self._stored: dict[str, StoredFile] = {}
        self.records: dict[str, bytes | None] = {}  # contents of the JSON files by name; None if missing
        self._download_records([INFO_FILE])
        self._download_records([self.shard_file(number, "json") for number in range(self.info().shards)])

    def read(self, name: str) -> bytes:
        data = self.records.get(name)
        if data is None:
            raise FileNotFoundError(name)
        return data

    def is_finished(self, number: int) -> bool:
        return self.records.get(self.shard_file(number, "json")) is not None

    def manifest(self, number: int) -> Manifest:
        manifest = super().manifest(number)
        self._stored |= manifest.files
        return manifest

    def open(self, name: str) -> IO[bytes]:
        """Open a file from the cache, downloading it and checking its sha256 if necessary.

        Raises:
            ShardError: The file cannot be downloaded or cached.
        """
        stored = self._stored[name]
        address = self._url(name)
        metadata = Facts(stored.bytes, digest=f"sha256:{stored.sha256}")
        return self._cache.open(
            cache_key(stored),
            redacted(address),
            stored.bytes,
            lambda file, reserve: download(address, file, metadata, self._retries, reserve),
        )

    def rows(self, number: int) -> np.ndarray:
        return _remote_rows(self, number)

    def _url(self, name: str) -> str:
        parts = urlsplit(self._address)
        return parts._replace(path=f"{parts.path.rstrip('/')}/{name}").geturl()

    def _download_records(self, names: list[str]) -> None:
        with ThreadPoolExecutor(_MAX_REQUESTS) as pool:
            contents = pool.map(lambda name: read_small(self._url(name), self._retries), names)
            self.records.update(zip(names, contents, strict=True))


@functools.lru_cache(maxsize=32)
def _remote_rows(folder: _RemoteFolder, number: int) -> np.ndarray:
    with folder.open(folder.shard_file(number, "npy")) as file:
        return np.load(file, allow_pickle=False)


# Verification


@dataclass(frozen=True)
class VerifyReport:
    """Result of `verify`. `frames` counts the intact shards only, and `problems` lists messages by shard number."""

    folder: Path
    shards: int
    frames: int
    problems: dict[int, list[str]]

    @property
    def ok(self) -> bool:
        return not self.problems

    @property
    def text(self) -> str:
        """The report as text: one line per problem, and how to repair the pack."""
        if self.ok:
            return f"{self.folder}: all {self.shards} shards are intact, {self.frames} frames"
        lines = [f"  shard {number}: {problem}" for number, problems in self.problems.items() for problem in problems]
        head = f"{self.folder}: {len(self.problems)} of {self.shards} shards are missing or damaged:"
        return "\n".join(
            [head, *lines, "To repair it, pack again with the same videos and settings; intact shards are kept."]
        )


def verify(path: Path, *, processes: int = 1, progress: Callable[[int, int], None] | None = None) -> VerifyReport:
    """Verify a pack: check every file's sha256, compare the index with the files, and decode a few frames per video.

    Args:
        progress: Called with the number of checked shards and the total.

    Raises:
        PackError: The folder has no valid `pack.json`.
    """
    folder = PackFolder(Path(path))
    info = folder.info()
    check = functools.partial(_check_shard, folder, PackSettings(**info.settings))

    frames = 0
    problems = {}
    results = run_tasks(check, range(info.shards), processes)
    for done, (number, shard_frames, shard_problems) in enumerate(results, start=1):
        if shard_problems:
            problems[number] = shard_problems
        else:
            frames += shard_frames
        if progress:
            progress(done, info.shards)
    return VerifyReport(folder=folder.path, shards=info.shards, frames=frames, problems=dict(sorted(problems.items())))


def _check_shard(folder: PackFolder, settings: PackSettings, number: int) -> Iterator[tuple[int, int, list[str]]]:
    """Yield one result for `run_tasks`: the shard's number, its frame count, and its problems."""
    try:
        manifest = folder.manifest(number)
    except PackError as error:
        yield number, 0, [str(error)]
        return

    # Stop at the first check that fails, because the later ones would report the same damage
    problems = list(folder.check_files(manifest))
    if not problems:
        rows = folder.rows(number)
        problems = list(_index_problems(folder, manifest, rows, settings))
        problems = problems or list(_decode_problems(folder, manifest, rows, settings))
    yield number, sum(video.rows[1] - video.rows[0] for video in manifest.videos), problems


def _index_problems(folder: PackFolder, manifest: Manifest, rows: np.ndarray, settings: PackSettings) -> Iterator[str]:
    """Compare the manifest with the index and, for form=jpeg, the index with the members of the tar file."""
    expected = [
        (member_name(video.name, number), offset, length)
        for video in manifest.videos
        for number, _, offset, length, _ in rows[slice(*video.rows)].tolist()
    ]
    if len(expected) != len(rows):
        yield f"its manifest does not match its {len(rows)} rows"
    elif settings.form == "jpeg" and expected:
        name = manifest.videos[0].file
        with tarfile.open(folder.path / name, "r:") as tar:
            members = [(member.name, member.offset_data, member.size) for member in tar]
        if members != expected:
            yield f"the contents of {name} do not match its index"


def _decode_problems(folder: PackFolder, manifest: Manifest, rows: np.ndarray, settings: PackSettings) -> Iterator[str]:
    """Decode a few frames of each video, and check their size."""
    for video in manifest.videos:
        video_rows = rows[slice(*video.rows)]
        try:
            with folder.open(video.file) as file:
                for position in np.linspace(0, len(video_rows) - 1, _VERIFIED_FRAMES).astype(int).tolist():
                    shape = read_frame(file, video, video_rows, settings, position).shape
                    if shape != (video.height, video.width, 3):
                        yield f"{video.name} has frames of {shape[1]}x{shape[0]}, not {video.width}x{video.height}"
        except DamagedFrameError as error:
            yield str(error)
