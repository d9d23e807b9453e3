"""Reading packs, local or remote: clips for training, and verification."""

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

from midway_hub.training.data.clip import Clip, SampleError, choose_frames, make_clips, too_short
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.packs.forms import DamagedFrameError, member_name, read_frame
from midway_hub.training.data.packs.layout import (
    FACTS,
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
from midway_hub.training.data.shards.remote import Facts, ShardCache, ShardError, copy, key_of, read_small

if TYPE_CHECKING:
    from midway_hub.training.data.settings import GapSettings

_DECODED = 2  # frames of each video that `verify` decodes
_AT_ONCE = 16
_REMEDY = "run check-pack to find all damage, and pack again with the same settings to repair it"


class PackSource:
    """Clips from a finished pack; the gap goes by the frame numbers and times of the originals.

    A pack of all frames gives the clips that a `VideoSource` of the originals gives for the same generator. A PackError
    says that it is not a pack, not finished, damaged, or holds no video.
    """

    def __init__(
        self, path: Path, gap: GapSettings, *, frames: Frames = PAIR, folder: PackFolder | None = None
    ) -> None:
        self.path, self.gap, self.frames = Path(path), gap, frames
        self._folder = folder or PackFolder(self.path)
        facts = self._folder.facts()
        self.settings = PackSettings(**facts.settings)
        self.rejected: list[Rejected] = []  # videos that packing left out
        self._items: list[tuple[int, PackedVideo]] = []
        if missing := [number for number in range(facts.shards) if not self._folder.is_finished(number)]:
            raise PackError(
                f"pack {self._folder.name} is incomplete: {len(missing)} of {facts.shards} shards are missing (the "
                f"first is {missing[0]}); run the same pack command again to resume"
            )
        digest = hashlib.sha256()
        for number in range(facts.shards):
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
        """Take `count` clips of one video; see `ClipSource`."""
        shard, video = self._items[index]
        try:
            rows = np.array(self._folder.rows(shard)[slice(*video.rows)])
            chosen = self._choose(video, rows, count, generator)
            with self._folder.opened(video.file) as file:
                places = sorted({place for clip in chosen for place in clip})
                pictures = {place: read_frame(file, video, rows, self.settings, place) for place in places}
        except (DamagedFrameError, PackError, OSError, ValueError) as error:
            raise SampleError(f"{self._folder.name}/{video.file}", f"{error}; {_REMEDY}") from error
        return make_clips(chosen, pictures, video.name, rows["number"], rows["seconds"])

    def fingerprint(self) -> dict[str, Any]:
        """Return kind, form, number of items and a hash of all checksums."""
        return {"kind": "pack", "form": self.settings.form, "items": len(self), "hash": self._hash}

    def _choose(
        self, video: PackedVideo, rows: np.ndarray, count: int, generator: np.random.Generator
    ) -> list[tuple[int, ...]]:
        times, runs = rows["number" if self.gap.unit == "frames" else "seconds"], len(rows) // video.run
        if runs == 1:
            chosen = choose_frames(times, self.frames, self.gap.range, count, generator) or []
        else:
            chosen = []
            for start in (video.run * generator.integers(runs, size=count)).tolist():
                clips = choose_frames(times[start : start + video.run], self.frames, self.gap.range, 1, generator)
                chosen += [tuple(start + place for place in clip) for clip in clips or []]
        if len(chosen) < count:
            kept = f"{len(rows)} frames in the pack, in runs of {video.run} (set by every, fps, max_frames and run)"
            raise too_short(f"{self._folder.name}/{video.file}", kept, self.frames, self.gap)
        return chosen


# Remote packs


class RemotePackSource(PackSource):
    """Clips from a pack behind a URL, in an order that mixes few of its shards at a time; see `ShardedSource`."""

    left_out: Sequence[tuple[str, str]] = ()

    def __init__(
        self, address: str, cache: ShardCache, gap: GapSettings, *, mixed: int, retries: int, frames: Frames = PAIR
    ) -> None:
        folder = _RemoteFolder(address, cache, retries)
        super().__init__(Path(), gap, frames=frames, folder=folder)
        folder.records.clear()
        self._mixed = mixed
        self._shards = [shard for shard, _ in self._items]

    def fingerprint(self) -> dict[str, Any]:
        """Return that of the pack, and how its shards are mixed: from a folder, its videos come in another order."""
        return super().fingerprint() | {"mixed_shards": self._mixed}

    def order(self, generator: np.random.Generator) -> np.ndarray:
        return mixed_order(np.unique(self._shards, return_counts=True)[1].tolist(), self._mixed, generator)

    def shard_of(self, index: int) -> int:
        return self._shards[index]

    def fetch(self, number: int) -> None:
        files = {video.file for shard, video in self._items if shard == number}
        with suppress(ShardError):
            for name in (self._folder.file_of(number, "npy"), *sorted(files)):
                self._folder.opened(name).close()


class _RemoteFolder(PackFolder):
    """Reads `pack.json` and the manifests at the start, and other files through the cache."""

    def __init__(self, address: str, cache: ShardCache, retries: int) -> None:
        super().__init__(Path(), redacted(address))
        self._address, self._cache, self._retries = address, cache, retries
        self._stored: dict[str, StoredFile] = {}
        self.records: dict[str, bytes | None] = {}
        self._load([FACTS])
        self._load([self.file_of(number, "json") for number in range(self.facts().shards)])

    def read(self, name: str) -> bytes:
        if (data := self.records.get(name)) is None:
            raise FileNotFoundError(name)
        return data

    def is_finished(self, number: int) -> bool:
        return self.records.get(self.file_of(number, "json")) is not None

    def manifest(self, number: int) -> Manifest:
        manifest = super().manifest(number)
        self._stored |= manifest.files
        return manifest

    def opened(self, name: str) -> IO[bytes]:
        """Open a file of frames, checked by its sha256 when it is downloaded; a ShardError says that it cannot be."""
        stored, address = self._stored[name], self._url(name)
        facts = Facts(stored.bytes, digest=f"sha256:{stored.sha256}")
        return self._cache.opened(
            key_of(stored),
            redacted(address),
            stored.bytes,
            lambda file, reserve: copy(address, file, facts, self._retries, reserve),
        )

    def rows(self, number: int) -> np.ndarray:
        return _remote_rows(self, number)

    def _url(self, name: str) -> str:
        parts = urlsplit(self._address)
        return parts._replace(path=f"{parts.path.rstrip('/')}/{name}").geturl()

    def _load(self, names: list[str]) -> None:
        with ThreadPoolExecutor(_AT_ONCE) as pool:
            found = pool.map(lambda name: read_small(self._url(name), self._retries), names)
            self.records.update(zip(names, found, strict=True))


@functools.lru_cache(maxsize=32)
def _remote_rows(folder: _RemoteFolder, number: int) -> np.ndarray:
    with folder.opened(folder.file_of(number, "npy")) as file:
        return np.load(file, allow_pickle=False)


# Verification


@dataclass(frozen=True)
class VerifyReport:
    """The findings of `verify`: the number of shards, the frames of sound ones, and problems by shard."""

    folder: Path
    shards: int
    frames: int
    problems: dict[int, list[str]]

    @property
    def ok(self) -> bool:
        return not self.problems

    @property
    def text(self) -> str:
        """The findings in lines, with what to do."""
        if self.ok:
            return f"{self.folder}: all {self.shards} shards are intact, {self.frames} frames"
        lines = [f"  shard {number}: {problem}" for number, found in self.problems.items() for problem in found]
        head = f"{self.folder}: {len(self.problems)} of {self.shards} shards are missing or damaged:"
        return "\n".join(
            [head, *lines, "To repair it, pack again with the same videos and settings; intact shards are kept."]
        )


def verify(path: Path, *, processes: int = 1, progress: Callable[[int, int], None] | None = None) -> VerifyReport:
    """Check every file of a pack against its sha256, its index against the files, and decode some frames of each video.

    `progress` is called with the number of shards that are checked, and of all. A PackError says that there is no pack.
    """
    folder = PackFolder(Path(path))
    facts = folder.facts()
    check = functools.partial(_check_shard, folder, PackSettings(**facts.settings))
    frames, problems = 0, {}
    for done, (number, stored, found) in enumerate(run_tasks(check, range(facts.shards), processes), start=1):
        if found:
            problems[number] = found
        else:
            frames += stored
        if progress:
            progress(done, facts.shards)
    return VerifyReport(folder.path, facts.shards, frames, dict(sorted(problems.items())))


def _check_shard(folder: PackFolder, settings: PackSettings, number: int) -> Iterator[tuple[int, int, list[str]]]:
    """Yield the number of a shard, its frames, and what is wrong with it."""
    try:
        manifest = folder.manifest(number)
    except PackError as error:
        yield number, 0, [str(error)]
        return
    problems = list(folder.differences(manifest))
    if not problems:  # else the rest would follow from them
        rows = folder.rows(number)
        problems = list(_index_problems(folder, manifest, rows, settings))
        problems = problems or list(_decode_problems(folder, manifest, rows, settings))
    yield number, sum(video.rows[1] - video.rows[0] for video in manifest.videos), problems


def _index_problems(folder: PackFolder, manifest: Manifest, rows: np.ndarray, settings: PackSettings) -> Iterator[str]:
    """Compare the manifest with the rows, and in the form jpeg these with the members of the tar file."""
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
    for video in manifest.videos:
        part = rows[slice(*video.rows)]
        try:
            with folder.opened(video.file) as file:
                for place in np.linspace(0, len(part) - 1, _DECODED).astype(int).tolist():
                    shape = read_frame(file, video, part, settings, place).shape
                    if shape != (video.height, video.width, 3):
                        yield f"{video.name} has frames of {shape[1]}x{shape[0]}, not {video.width}x{video.height}"
        except DamagedFrameError as error:
            yield str(error)
