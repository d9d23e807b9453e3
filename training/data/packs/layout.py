"""The files of a pack: each is written whole, and the manifest that lists them last.

pack.json            settings, versions, the videos it is made from, how many of them make a shard
shards/00000.json    manifest of a shard: its files with sha256, its videos, what was rejected and why
shards/00000.npy     one row per frame: number and time in the original, place in the file, checksum
shards/00000.tar     its frames, in the form jpeg
videos/NAME.mp4      its videos, in the form h264
.parts/              unfinished files
"""

import hashlib
import io
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Literal, Self, TypeVar

import numpy as np
from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from midway_hub.media.files import publish
from midway_hub.training.configuration.settings import Settings

FACTS = "pack.json"
LAYOUT = 1  # version of the files
ROW = np.dtype([("number", "<i8"), ("seconds", "<f8"), ("offset", "<i8"), ("length", "<u4"), ("crc32", "<u4")])
"""A stored frame: its number and time in the original, and place and checksum of its bytes in the file."""
_ONLY_IN = {"jpeg": ("jpeg_quality",), "h264": ("crf", "gop")}
_CHANGE_NOTHING = ("processes", "max_rejected")
_MENDED = "run the pack command again to rebuild this shard"


class PackError(RuntimeError):
    """A pack cannot be made, or cannot be used; the message says why and what to do."""


class PackSettings(Settings):
    """How videos are packed. All but `processes` and `max_rejected` decide what the pack holds."""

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
        """Return what decides the content of a pack, as plain values."""
        other = next(names for form, names in _ONLY_IN.items() if form != self.form)
        return self.model_dump(mode="json", exclude={*_CHANGE_NOTHING, *other})


def frames_to_keep(timestamps: np.ndarray, settings: PackSettings) -> np.ndarray:
    """Choose frames of a video by `every` or `fps`, and within the budget `max_frames`, given the times (n,) of all.

    Returns increasing frame numbers, (runs, length) int64; a run has no gaps but those of thinning out.
    """
    if settings.fps is None:
        numbers = np.arange(0, len(timestamps), settings.every)
    else:
        # Half a microsecond, so that 3/30 s counts as the start of the third tick of 1/30 s.
        ticks = np.floor((timestamps + 5e-7) * settings.fps)
        numbers = np.flatnonzero(np.diff(ticks, prepend=-1) > 0)
    if settings.max_frames is None or len(numbers) <= settings.max_frames:
        return numbers[None]
    runs = settings.max_frames // settings.run
    length = settings.max_frames // runs
    room = len(numbers) - length
    starts = np.linspace(0, room, runs).round().astype(np.int64) if runs > 1 else np.array([room // 2])
    return numbers[starts[:, None] + np.arange(length)]


def packed_size(width: int, height: int, settings: PackSettings) -> tuple[int, int]:
    """Return width and height of stored frames; they are even in H.264, whose colour has half the resolution."""
    factor = 1.0 if settings.short_side is None else min(1.0, settings.short_side / min(width, height))
    if settings.form == "h264":
        return max(2, 2 * round(width * factor / 2)), max(2, 2 * round(height * factor / 2))
    return max(1, round(width * factor)), max(1, round(height * factor))


@dataclass(frozen=True, slots=True)
class StoredFile:
    """Size and hash of a file as it was written."""

    bytes: int
    sha256: str

    @classmethod
    def of(cls, path: Path) -> Self:
        """Measure a file."""
        with path.open("rb") as file:
            return cls(path.stat().st_size, hashlib.file_digest(file, "sha256").hexdigest())


@dataclass(frozen=True, slots=True)
class PackedVideo:
    """The frames of one video."""

    name: str  # its path below the folder that was packed
    file: str  # the file that holds it, relative to the pack
    rows: tuple[int, int]  # first row of its frames and the one behind the last, in the rows of its shard
    run: int  # length of a run of neighbouring frames
    width: int  # as stored
    height: int
    extradata: str = ""  # in the form h264 the decoder's configuration, hexadecimal


@dataclass(frozen=True, slots=True)
class Rejected:
    """A video that is not in the pack, and why."""

    file: str
    reason: str


class _Record(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")

    def encoded(self) -> bytes:
        return self.model_dump_json(indent=1).encode()


class Manifest(_Record):
    """The content of a finished shard."""

    files: dict[str, StoredFile]
    videos: list[PackedVideo]
    rejected: list[Rejected]


class PackFacts(_Record):
    """The content of `pack.json`."""

    layout: int  # version of the files
    settings: dict[str, Any]  # `PackSettings.content()` of the first run
    videos: list[tuple[str, int]]  # name and size in bytes of every video, in order
    videos_per_shard: int  # neighbours in that order that make a shard
    bytes_expected: int  # forecast size of the whole pack
    versions: dict[str, str]  # the packages that made it

    @property
    def shards(self) -> int:
        return -(-len(self.videos) // self.videos_per_shard)


R = TypeVar("R", bound=_Record)


class PackFolder:
    """Reads and writes the files of a pack; `name` is what errors call it, by default its path."""

    def __init__(self, path: Path, name: str | None = None) -> None:
        self.path, self.name = path, name or str(path)
        self.parts = path / ".parts"

    def file_of(self, number: int, kind: Literal["json", "npy", "tar"]) -> str:
        """Return the name of a shard's manifest, rows or frames."""
        return f"shards/{number:05d}.{kind}"

    def read(self, name: str) -> bytes:
        """Read a small file; a FileNotFoundError says that there is none."""
        return (self.path / name).read_bytes()

    def opened(self, name: str) -> IO[bytes]:
        return (self.path / name).open("rb")

    def facts(self) -> PackFacts:
        """Read `pack.json`; a PackError says that it is missing, damaged or of another version."""
        try:
            facts = self._record(PackFacts, FACTS, "pack again into an empty folder")
        except (FileNotFoundError, NotADirectoryError):
            raise PackError(f"{self.name} is not a pack: it has no {FACTS}; create one with the pack command") from None
        if facts.layout != LAYOUT:
            seen = f"{self.name}/{FACTS} has layout {facts.layout}, this version reads {LAYOUT}"
            raise PackError(f"{seen}; pack the videos again")
        return facts

    def is_finished(self, number: int) -> bool:
        return (self.path / self.file_of(number, "json")).is_file()

    def manifest(self, number: int) -> Manifest:
        """Read a shard's manifest; a PackError says that it is missing or damaged."""
        name = self.file_of(number, "json")
        try:
            return self._record(Manifest, name, _MENDED)
        except FileNotFoundError:
            raise PackError(f"shard {number} is incomplete: {self.name}/{name} is missing") from None

    def rows(self, number: int) -> np.ndarray:
        """Map a shard's rows into memory; a PackError says that they are damaged, an OSError that they are missing."""
        path = self.path / self.file_of(number, "npy")
        try:
            rows = np.load(path, mmap_mode="r", allow_pickle=False)
            if getattr(rows, "dtype", None) != ROW or rows.ndim != 1:
                raise ValueError("it lists no frames")
        except (ValueError, EOFError) as error:
            raise PackError(f"{path} is damaged ({error}); {_MENDED}") from None
        return rows

    def differences(self, manifest: Manifest) -> Iterator[str]:
        """Compare the files of a shard with its manifest, and say what differs; reads all of them."""
        for name, expected in manifest.files.items():
            path = self.path / name
            if not path.is_file():
                yield f"{name} is missing"
            elif (size := path.stat().st_size) != expected.bytes:
                yield f"{name} has {size} bytes, expected {expected.bytes}"
            elif StoredFile.of(path) != expected:
                yield f"{name} has changed since it was written (sha256 mismatch)"

    def publish(self, part: Path, name: str) -> StoredFile:
        """Move a finished part to its place, once it is surely on the disk."""
        stored, target = StoredFile.of(part), self.path / name
        target.parent.mkdir(parents=True, exist_ok=True)
        publish(part, target)
        return stored

    def write(self, name: str, data: bytes) -> StoredFile:
        """Write a small file whole."""
        part = self.parts / f"{Path(name).name}.{os.getpid()}"
        part.write_bytes(data)
        return self.publish(part, name)

    def write_rows(self, number: int, rows: np.ndarray) -> dict[str, StoredFile]:
        """Write a shard's rows; returns the file by its name."""
        buffer = io.BytesIO()
        np.save(buffer, rows, allow_pickle=False)
        name = self.file_of(number, "npy")
        return {name: self.write(name, buffer.getvalue())}

    def _record(self, kind: type[R], name: str, remedy: str) -> R:
        try:
            return kind.model_validate_json(self.read(name))
        except ValidationError as error:
            first = error.errors()[0]
            seen = " ".join([".".join(map(str, first["loc"])), first["msg"]]).strip()
            raise PackError(f"{self.name}/{name} is damaged ({seen}); {remedy}") from None
