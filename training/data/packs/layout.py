"""The settings and files of a pack. Each file is written atomically, and a shard's manifest is written last.

pack.json            settings, versions, the source videos, and the number of videos per shard
shards/00000.json    manifest of a shard: its files with their sha256, its videos, and the rejected videos with reasons
shards/00000.npy     index with one row per frame: original number and timestamp, byte range in the file, checksum
shards/00000.tar     the shard's frames, with form=jpeg
videos/NAME.mp4      the shard's videos, with form=h264
.parts/              unfinished files
"""

import hashlib
import io
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import IO, Any, Literal, Self

import numpy as np
from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from midway_hub._utils.files.atomic import publish
from midway_hub._utils.files.hashes import hash_file
from midway_hub.training.configuration.settings import Settings

INFO_FILE = "pack.json"
LAYOUT_VERSION = 1
ROW_DTYPE = np.dtype([("number", "<i8"), ("seconds", "<f8"), ("offset", "<i8"), ("length", "<u4"), ("crc32", "<u4")])
"""Index row of a stored frame: its number and timestamp in the original video, and its byte range and checksum."""

_FORM_SETTINGS = {"jpeg": ("jpeg_quality",), "h264": ("crf", "gop")}  # settings that apply to one form only
_RUNTIME_SETTINGS = ("processes", "max_rejected")  # settings that do not affect the content
_READ_THREADS = 16
_REBUILD_ADVICE = "run the pack command again to rebuild this shard"


class PackError(RuntimeError):
    """A pack cannot be written or read."""


class PackSettings(Settings):
    """How videos are packed. All settings except `processes` and `max_rejected` affect the pack's content."""

    form: Literal["jpeg", "h264"] = "jpeg"
    """`jpeg`: tar shards of JPEG frames, the fastest to read. `h264`: one MP4 per video with a key frame every `gop`
    frames; a fifth to a third of the size, at a third to half of the speed.
    """

    short_side: int | None = Field(default=360, ge=16)
    """Downscale frames to this short side in pixels (never upscale); null keeps the original size."""

    jpeg_quality: int = Field(default=90, ge=1, le=100)
    """JPEG quality; below 90 the network may learn the artefacts."""

    crf: int = Field(default=20, ge=0, le=51)
    """x264 constant rate factor; lower is better and larger (6 lower doubles the size)."""

    gop: int = Field(default=5, ge=1, le=250)
    """Key frame interval for `h264`; reading a frame decodes half as many on average."""

    every: int = Field(default=1, ge=1)
    """Keep every n-th frame. `data.gap` still counts original frames, so some gaps become unavailable."""

    fps: float | None = Field(default=None, gt=0)
    """Keep at most this many frames per second, instead of `every`."""

    max_frames: int | None = Field(default=None, ge=2)
    """Maximum frames per video; longer videos are packed as evenly spaced runs of consecutive frames."""

    run: int = Field(default=90, ge=2)
    """Minimum frames in such a run. Pairs never cross runs, so it must exceed the largest gap."""

    shard_bytes: int = Field(default=1 << 30, ge=1)
    """Approximate shard size in bytes; each process writes one shard at a time."""

    reader: str = "auto"
    """Video reader for the source files."""

    processes: int | None = Field(default=None, ge=1)
    """Number of packing processes; null uses one per available CPU core."""

    max_rejected: float = Field(default=0.05, ge=0, le=1)
    """Fraction of the videos that may be unreadable before packing stops."""

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.fps is not None and self.every != 1:
            raise ValueError(f"set either every or fps, not both; got every={self.every} and fps={self.fps:g}")
        if self.max_frames is not None and self.max_frames < self.run:
            raise ValueError(
                f"max_frames={self.max_frames} is less than run={self.run}; raise max_frames, or lower run (it must "
                "exceed the largest gap between the frames of a pair)"
            )
        return self

    def content(self) -> dict[str, Any]:
        """Return the settings that affect the pack's content, as JSON values."""
        other_form_settings = next(names for form, names in _FORM_SETTINGS.items() if form != self.form)
        return self.model_dump(mode="json", exclude={*_RUNTIME_SETTINGS, *other_form_settings})


def frames_to_keep(timestamps: np.ndarray, settings: PackSettings) -> np.ndarray:
    """Choose the frames of a video to store: subsample by `every` or `fps`, then limit them to `max_frames`.

    Args:
        timestamps: (n,) time of every frame in seconds.

    Returns:
        Increasing frame numbers, (runs, length) int64. The frames of a run are consecutive after subsampling.
    """
    # Subsample
    if settings.fps is None:
        numbers = np.arange(0, len(timestamps), settings.every)
    else:
        # Keep the first frame of each tick of 1/fps seconds. Half a microsecond is added so that rounding cannot put
        # a frame that lies exactly on a boundary, such as 3/30 s, into the previous tick.
        ticks = np.floor((timestamps + 5e-7) * settings.fps)
        numbers = np.flatnonzero(np.diff(ticks, prepend=-1) > 0)
    if settings.max_frames is None or len(numbers) <= settings.max_frames:
        return numbers[None]

    # Too many frames: take evenly spaced runs, or a single run from the middle
    runs = settings.max_frames // settings.run
    length = settings.max_frames // runs
    last_start = len(numbers) - length
    starts = np.linspace(0, last_start, runs).round().astype(np.int64) if runs > 1 else np.array([last_start // 2])
    return numbers[starts[:, None] + np.arange(length)]


def packed_size(width: int, height: int, settings: PackSettings) -> tuple[int, int]:
    """Return the width and height of the stored frames. For H.264 both are even, as chroma subsampling requires."""
    factor = 1.0 if settings.short_side is None else min(1.0, settings.short_side / min(width, height))
    if settings.form == "h264":
        return max(2, 2 * round(width * factor / 2)), max(2, 2 * round(height * factor / 2))
    return max(1, round(width * factor)), max(1, round(height * factor))


def contained_name(video: str) -> str:
    """Return a video's name as a path that stays inside a folder. In a list, names may be absolute or contain `..`."""
    path = PurePath(video)
    escaped = {"..": "_parent_", path.anchor: "_root_" + path.drive.strip(":\\")}
    return "/".join(escaped.get(part, part) for part in path.parts)


@dataclass(frozen=True, slots=True)
class StoredFile:
    """Size and hash of a file as it was written."""

    bytes: int
    sha256: str

    @classmethod
    def of(cls, path: Path) -> Self:
        """Read a file to compute its size and hash."""
        return cls(path.stat().st_size, hash_file(path))


@dataclass(frozen=True, slots=True)
class PackedVideo:
    """Manifest entry of one video."""

    name: str  # path of the original, relative to the input folder
    file: str  # file that contains its frames, relative to the pack
    rows: tuple[int, int]  # start and stop (exclusive) of its rows in the shard's index
    run: int  # number of frames in each run of consecutive frames
    width: int  # of the stored frames
    height: int
    extradata: str = ""  # with form=h264, the decoder's configuration as hex


@dataclass(frozen=True, slots=True)
class Rejected:
    """A video that was left out of the pack, and the reason."""

    file: str
    reason: str


class _Record(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")

    def to_bytes(self) -> bytes:
        return self.model_dump_json(indent=1).encode()


class Manifest(_Record):
    """The content of a finished shard."""

    files: dict[str, StoredFile]
    videos: list[PackedVideo]
    rejected: list[Rejected]
    revision: int | None = None  # `DECODING_REVISION` when it was written; earlier releases wrote none

    @property
    def frames(self) -> int:
        """The number of stored frames."""
        return sum(video.rows[1] - video.rows[0] for video in self.videos)


class PackInfo(_Record):
    """The content of `pack.json`."""

    layout: int  # version of the file layout
    settings: dict[str, Any]  # `PackSettings.content()` of the first run
    videos: list[tuple[str, int]]  # name and size in bytes of every video, in order
    videos_per_shard: int  # each shard takes this many consecutive entries of `videos`
    bytes_expected: int  # estimated size of the whole pack
    versions: dict[str, str]  # of the packages that wrote it
    identity: dict[str, Any] = {}  # of the videos' contents; earlier releases wrote none

    @property
    def shards(self) -> int:
        """The number of shards."""
        return -(-len(self.videos) // self.videos_per_shard)


class PackFolder:
    """Reads and writes the files of a pack. Error messages refer to it as `name`, which defaults to its path."""

    def __init__(self, path: Path, name: str | None = None) -> None:
        self.path = path
        self.name = name or str(path)
        self.parts = path / ".parts"

    def shard_file(self, number: int, kind: Literal["json", "npy", "tar"]) -> str:
        """Return the relative path of a shard's manifest (json), index (npy) or frames (tar)."""
        return f"shards/{number:05d}.{kind}"

    def read(self, name: str) -> bytes:
        """Read a small file.

        Raises:
            FileNotFoundError: The pack has no such file.
        """
        return (self.path / name).read_bytes()

    def open(self, name: str) -> IO[bytes]:
        """Open a file for reading."""
        return (self.path / name).open("rb")

    def info(self) -> PackInfo:
        """Read `pack.json`.

        Raises:
            PackError: It is missing, is damaged, or has another layout version.
        """
        try:
            info = self._read_record(PackInfo, INFO_FILE, "pack again into an empty folder")
        except FileNotFoundError, NotADirectoryError:
            raise PackError(
                f"{self.name} is not a pack: it has no {INFO_FILE}; create one with the pack command"
            ) from None
        if info.layout != LAYOUT_VERSION:
            problem = f"{self.name}/{INFO_FILE} has layout {info.layout}, this version reads {LAYOUT_VERSION}"
            raise PackError(f"{problem}; pack the videos again")
        return info

    def manifests(self) -> list[Manifest]:
        """Read the manifests of all shards, several at a time, because the pack may be remote.

        Raises:
            PackError: One is missing or damaged.
        """
        with ThreadPoolExecutor(_READ_THREADS) as pool:
            return list(pool.map(self.manifest, range(self.info().shards)))

    def manifest(self, number: int) -> Manifest:
        """Read a shard's manifest.

        Raises:
            PackError: It is missing or damaged.
        """
        name = self.shard_file(number, "json")
        try:
            return self._read_record(Manifest, name, _REBUILD_ADVICE)
        except FileNotFoundError:
            raise PackError(
                f"shard {number} is incomplete: {self.name}/{name} is missing; repeat the pack command to resume"
            ) from None

    def rows(self, number: int) -> np.ndarray:
        """Memory-map a shard's index: one `ROW_DTYPE` row per frame.

        Raises:
            PackError: The index is damaged.
            OSError: The index is missing.
        """
        path = self.path / self.shard_file(number, "npy")
        try:
            rows = np.load(path, mmap_mode="r", allow_pickle=False)
            if getattr(rows, "dtype", None) != ROW_DTYPE or rows.ndim != 1:
                raise ValueError("it lists no frames")
        except (ValueError, EOFError) as error:
            raise PackError(f"{path} is damaged ({error}); {_REBUILD_ADVICE}") from None
        return rows

    def check_files(self, manifest: Manifest) -> Iterator[str]:
        """Yield a message for each file of a shard that does not match the manifest. Reads the files in full."""
        for name, expected in manifest.files.items():
            path = self.path / name
            if not path.is_file():
                yield f"{name} is missing"
            elif (size := path.stat().st_size) != expected.bytes:
                yield f"{name} has {size} bytes, expected {expected.bytes}"
            elif StoredFile.of(path) != expected:
                yield f"{name} has changed since it was written (sha256 mismatch)"

    def part(self, name: str) -> Path:
        """Return the path at which this process writes a file until it is published."""
        return self.parts / f"{hashlib.sha256(os.fsencode(name)).hexdigest()[:16]}.{os.getpid()}"

    def publish(self, name: str) -> StoredFile:
        """Flush a finished part to disk and give it its name; return its size and hash."""
        part = self.part(name)
        stored = StoredFile.of(part)
        target = self.path / name
        target.parent.mkdir(parents=True, exist_ok=True)
        publish(part, target)
        return stored

    def write(self, name: str, data: bytes) -> StoredFile:
        """Write a small file atomically; return its size and hash."""
        self.part(name).write_bytes(data)
        return self.publish(name)

    def write_rows(self, number: int, rows: np.ndarray) -> dict[str, StoredFile]:
        """Write a shard's index; return its entry for `Manifest.files`."""
        buffer = io.BytesIO()
        np.save(buffer, rows, allow_pickle=False)
        name = self.shard_file(number, "npy")
        return {name: self.write(name, buffer.getvalue())}

    def _read_record[R: _Record](self, record_type: type[R], name: str, remedy: str) -> R:
        try:
            return record_type.model_validate_json(self.read(name))
        except ValidationError as error:
            first_error = error.errors()[0]
            problem = " ".join([".".join(map(str, first_error["loc"])), first_error["msg"]]).strip()
            raise PackError(f"{self.name}/{name} is damaged ({problem}); {remedy}") from None
