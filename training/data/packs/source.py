"""Read training clips from local and remote packs, and verify packs."""

import functools
import hashlib
import tarfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from urllib.parse import urlsplit

import numpy as np

from midway_hub.training.data.clip import Clip, IndexedVideo, SampleError
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.packs.forms import DamagedFrameError, member_name, read_frame
from midway_hub.training.data.packs.layout import (
    Manifest,
    PackedVideo,
    PackError,
    PackFolder,
    PackSettings,
    StoredFile,
)
from midway_hub.training.data.packs.workers import run_tasks
from midway_hub.training.data.sampler import mixed_order
from midway_hub.training.data.shards.addresses import redacted
from midway_hub.training.data.shards.remote import Facts, ShardCache, ShardError, cache_key, download, read_small

if TYPE_CHECKING:
    from midway_hub.training.data.settings import GapSettings

_REPAIR_ADVICE = "run check-pack to find all damage, and pack again with the same settings to repair it"


class PackSource:
    """A `ClipSource` that reads a finished pack.

    Gaps are measured in the frame numbers and timestamps of the original videos. With the same generator, a pack of
    all frames gives the same clips as a `VideoSource` of the originals.

    Args:
        gap: Range of the distance between neighbouring frames of a clip.
        frames: How many frames a clip has, and how they are arranged.

    Attributes:
        rejected: The videos that packing left out.

    Raises:
        PackError: The folder is not a pack, or the pack is incomplete, damaged or empty.
    """

    def __init__(self, folder: Path | PackFolder, gap: GapSettings, *, frames: Frames = PAIR) -> None:
        self.gap = gap
        self.frames = frames
        self._folder = folder if isinstance(folder, PackFolder) else PackFolder(folder)
        self.settings = PackSettings(**self._folder.info().settings)

        manifests = self._folder.manifests()
        checksums = "".join(file.sha256 for manifest in manifests for file in manifest.files.values())
        self._hash = hashlib.sha256(checksums.encode()).hexdigest()
        self._items = [(shard, video) for shard, manifest in enumerate(manifests) for video in manifest.videos]
        self.rejected = [video for manifest in manifests for video in manifest.rejected]
        if not self._items:
            raise PackError(
                f"pack {self._folder.name} contains no videos: all {len(self.rejected)} were rejected; check the "
                "source videos and pack again"
            )

    def __len__(self) -> int:
        return len(self._items)

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Draw `count` clips from one video; see `ClipSource`."""
        shard, video = self._items[index]
        try:
            indexed = _index_video(self._folder, video, self._folder.rows(shard), self.settings)
            return indexed.clips(self.frames, self.gap, count, generator)
        except (DamagedFrameError, PackError, OSError, ValueError) as error:
            raise SampleError(
                f"{self._folder.name}/{video.file}", f"{video.name}: {error}; {_REPAIR_ADVICE}"
            ) from error

    def fingerprint(self) -> dict[str, Any]:
        """Return what identifies the data: the form, the number of videos and a hash of all checksums."""
        return {"kind": "pack", "form": self.settings.form, "items": len(self), "hash": self._hash}


def _index_video(
    folder: PackFolder, video: PackedVideo, shard_rows: np.ndarray, settings: PackSettings
) -> IndexedVideo:
    """Return a packed video, whose runs of consecutive frames are its shots."""
    rows = np.array(shard_rows[slice(*video.rows)])

    def read(numbers: np.ndarray) -> list[np.ndarray]:
        positions = np.searchsorted(rows["number"], numbers).tolist()
        with folder.open(video.file) as file:
            return [read_frame(file, rows, position, settings, video.extradata) for position in positions]

    detail = f" in the pack, in runs of {video.run} (set by every, fps, max_frames and run)"
    cuts = rows["number"][:: video.run].tolist()
    return IndexedVideo(video.name, rows["number"], rows["seconds"], read, cuts=cuts, detail=detail)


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
        super().__init__(_RemoteFolder(address, cache, retries), gap, frames=frames)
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

    def read(self, name: str) -> bytes:
        data = read_small(self._url(name), self._retries)
        if data is None:
            raise FileNotFoundError(name)
        return data

    def manifest(self, number: int) -> Manifest:
        manifest = super().manifest(number)
        self._stored.update(manifest.files)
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


def verify(
    path: Path, *, processes: int = 1, progress: Callable[[int, int], None] = lambda done, total: None
) -> VerifyReport:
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
        progress(done, info.shards)
    return VerifyReport(folder=folder.path, shards=info.shards, frames=frames, problems=dict(sorted(problems.items())))


def _check_shard(folder: PackFolder, settings: PackSettings, number: int) -> tuple[int, int, list[str]]:
    """Return a shard's number, its frame count, and its problems."""
    try:
        manifest = folder.manifest(number)
    except PackError as error:
        return number, 0, [str(error)]

    # Stop at the first check that fails, because the later ones would report the same damage
    problems = list(folder.check_files(manifest))
    if not problems:
        rows = folder.rows(number)
        problems = list(_index_problems(folder, manifest, rows, settings))
        problems = problems or list(_decode_problems(folder, manifest, rows, settings))
    return number, manifest.frames, problems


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
    """Decode the first and the last frame of each video, and check their size."""
    for video in manifest.videos:
        indexed = _index_video(folder, video, rows, settings)
        try:
            images = indexed.read(indexed.numbers[[0, -1]])
        except DamagedFrameError as error:
            yield f"{video.name}: {error}"
            continue
        for height, width in {image.shape[:2] for image in images} - {(video.height, video.width)}:
            yield f"{video.name} has frames of {width}x{height}, not {video.width}x{video.height}"
