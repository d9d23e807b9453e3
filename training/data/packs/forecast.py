"""Forecasts of size and time for packs and features, measured on a few frames of a few videos."""

import os
import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import NamedTuple, TypeVar

import numpy as np

from midway_hub.media.video import VideoError, open_video
from midway_hub.media.video.container import open_container
from midway_hub.training.data.packs.forms import WRITERS, key_interval, read_frame, stored_frames
from midway_hub.training.data.packs.layout import PackError, PackFolder, PackSettings, frames_to_keep, packed_size

HEADERS = 200  # videos whose headers a forecast reads
_SAMPLES = 4
_SPOTS, _SPOT_FRAMES = 3, 15
_READ = 24

T = TypeVar("T")
R = TypeVar("R")


@dataclass(frozen=True)
class Forecast:
    """The cost of writing a pack or features: sizes in bytes, and the seconds that `processes` take together.

    `free` is what the disk has, `pairs_per_second` how many random pairs one CPU core then reads from a pack.
    """

    videos: int
    frames: int
    bytes: int
    free: int
    seconds: float
    processes: int
    pairs_per_second: float | None = None

    @property
    def text(self) -> str:
        hours, minutes = divmod(round(self.seconds / 60), 60)
        lasting = f"{hours} h {minutes:02d} min" if hours else f"{self.seconds / 60:.1f} min"
        rate = self.pairs_per_second
        return (
            f"{self.videos} video{'s' * (self.videos != 1)}, about {self.frames} frames of "
            f"{self.bytes / max(1, self.frames) / 1e3:.0f} kB: {self.bytes / 1e9:.3g} GB "
            f"({self.free / 1e9:.3g} GB free), {lasting} with {self.processes} "
            f"process{'es' * (self.processes != 1)}"
            + ("" if rate is None else f"; the pack will load at about {rate:.0f} pairs per second per CPU core")
        )


def forecast_files(files: Sequence[tuple[str, str]], folder: Path, settings: PackSettings) -> Forecast:
    """Forecast a pack of files (name, path) by packing a few frames; a PackError says that none can be read."""
    headers, reasons = read_headers([path for _, path in files], settings)
    try:
        samples = try_each(spread(headers, _SAMPLES), lambda header: _measure(header, settings), reasons)
    except OSError as error:
        place = tempfile.gettempdir()
        raise PackError(
            f"could not write the estimate's samples to {place}: {error}; set TMPDIR to a writable folder"
        ) from error
    if not samples:
        raise PackError(f"none of the sampled videos can be read; check the inputs. First error: {reasons[0]}")
    scale = len(files) / min(HEADERS, len(files))
    pixels = sum(sample.frames * sample.header.stored_pixels for sample in samples)
    bytes_per_pixel = sum(sample.bytes for sample in samples) / pixels
    seconds_per_pixel = sum(s.storing for s in samples) / sum(s.frames * s.header.pixels for s in samples)
    opening = fmean(sample.opening for sample in samples)
    seconds = sum(opening + header.kept * header.pixels * seconds_per_pixel for header in headers)
    processes = min(settings.processes or usable_cores(), len(files))
    return Forecast(
        videos=len(files),
        frames=round(scale * sum(header.kept for header in headers)),
        bytes=round(scale * bytes_per_pixel * sum(header.kept * header.stored_pixels for header in headers)),
        free=free_bytes(folder),
        seconds=scale * seconds / processes,
        processes=processes,
        pairs_per_second=1 / (2 * fmean(sample.reading for sample in samples)),
    )


def usable_cores() -> int:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def free_bytes(folder: Path) -> int:
    return shutil.disk_usage(next(place for place in [folder, *folder.absolute().parents] if place.exists())).free


def check_room(folder: Path, size: int, free: int, error: type[Exception], advice: str) -> None:
    """Raise an error if what a folder will hold is larger than what it holds and what is free."""
    room = free + sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())
    if size > room:
        raise error(
            f"{folder} needs about {size / 1e9:.3g} GB, but only {room / 1e9:.3g} GB is available; "
            f"choose another disk, or {advice}"
        )


class Header(NamedTuple):
    """Facts from a video's header."""

    path: str
    pixels: int  # of a frame
    kept: int  # frames that will be stored
    stored_pixels: int  # of one of these


def read_headers(paths: Sequence[str], settings: PackSettings) -> tuple[list[Header], list[str]]:
    """Read the headers of some videos, and why others cannot be read."""
    reasons: list[str] = []
    return try_each(spread(paths, HEADERS), lambda path: _read_header(path, settings), reasons), reasons


def _read_header(path: str, settings: PackSettings) -> Header:
    with open_container(Path(path)) as container:
        video = container.streams.best("video")
        if video is None or not video.width or not video.height:
            raise VideoError(f"{path}: has no video stream")
        rate = float(video.average_rate or 25)
        count = video.frames or round((container.duration or 0) / 1e6 * rate)
        width, height = packed_size(video.width, video.height, settings)
        kept = frames_to_keep(np.arange(count) / rate, settings).size
        return Header(path, video.width * video.height, kept, width * height)


class _Sample(NamedTuple):
    """The cost of a few frames of a video."""

    header: Header
    frames: int
    bytes: int
    opening: float  # seconds to open the video,
    storing: float  # to store the frames,
    reading: float  # and to read one of them


def _measure(header: Header, settings: PackSettings) -> _Sample:
    """Pack some spots of a video into a temporary folder."""
    with tempfile.TemporaryDirectory(prefix="midway-hub-") as temporary, ExitStack() as stack:
        folder, now = PackFolder(Path(temporary)), time.perf_counter
        folder.parts.mkdir()
        started = now()
        reader = stack.enter_context(open_video(header.path, reader=settings.reader, num_threads=1))
        opening, storing = now() - started, 0.0
        writer = stack.enter_context(closing(WRITERS[settings.form](folder, 0, settings)))
        writer.begin("sample", packed_size(reader.width, reader.height, settings), 1)
        for numbers in _spots(frames_to_keep(reader.timestamps, settings).ravel(), key_interval(settings)):
            reader.get_frames(numbers[:1])  # seeking there is not what packing will do
            started = now()
            for frame in stored_frames(reader, numbers, settings):
                writer.add(*frame)
            storing += now() - started
        started = now()
        video, rows = writer.end(0)
        storing += now() - started
        size = sum(file.bytes for file in writer.finish().values()) + rows.nbytes
        file = stack.enter_context(folder.opened(video.file))
        read_frame(file, video, rows, settings, 0)
        started = now()
        for place in np.random.default_rng(0).integers(0, len(rows), _READ).tolist():
            read_frame(file, video, rows, settings, place)
        return _Sample(header, len(rows), size, opening, storing, (now() - started) / _READ)


def _spots(numbers: np.ndarray, interval: int) -> list[np.ndarray]:
    """Return some stretches of the frames to be stored, each of whole intervals between key frames."""
    length = -(-_SPOT_FRAMES // interval) * interval
    if len(numbers) <= _SPOTS * length:
        return [numbers]
    starts = np.linspace(0, len(numbers) - length, _SPOTS).astype(int)
    return [numbers[start : start + length] for start in starts]


def try_each(items: Sequence[T], measure: Callable[[T], R], reasons: list[str]) -> list[R]:
    """Return what could be measured; append the reasons why others could not."""
    results = []
    for item in items:
        try:
            results.append(measure(item))
        except (VideoError, FileNotFoundError) as error:
            reasons.append(str(error))
    return results


def spread(items: Sequence[T], count: int) -> list[T]:
    """Return at most `count` of the items, evenly spread."""
    places = np.linspace(0, len(items) - 1, min(count, len(items))).round().astype(int)
    return [items[place] for place in places.tolist()]
