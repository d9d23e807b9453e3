"""Estimate the size of a pack or feature cache and the time to write it, from a few frames of a few videos."""

import math
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import numpy as np

from midway_hub.media.video import VideoError, open_video
from midway_hub.media.video.container import open_container, pick_stream
from midway_hub.training.data.packs.forms import read_frame, write_video
from midway_hub.training.data.packs.layout import PackError, PackSettings, frames_to_keep, packed_size

HEADERS = 200  # maximum number of videos whose headers are read
_NUM_SAMPLES = 8  # excerpts that are packed as a trial, from all over the videos
_SAMPLE_FRAMES = 15  # per excerpt, at least


@dataclass(frozen=True)
class Forecast:
    """Estimated cost of writing a pack or a feature cache.

    Attributes:
        videos: Number of input videos.
        frames: Number of frames that will be stored.
        bytes: Size of the output.
        free: Free disk space in bytes.
        seconds: Wall-clock time with all `processes` running in parallel.
        processes: Number of writing processes.
        pairs_per_second: Random pairs that one CPU core will read per second. For packs only.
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
        """A one-line summary."""
        hours, minutes = divmod(round(self.seconds / 60), 60)
        duration = f"{hours} h {minutes:02d} min" if hours else f"{self.seconds / 60:.1f} min"
        rate = self.pairs_per_second
        return (
            f"{self.videos} video{'s' * (self.videos != 1)}, about {self.frames} frames of "
            f"{self.bytes / max(1, self.frames) / 1e3:.0f} kB: {self.bytes / 1e9:.3g} GB "
            f"({self.free / 1e9:.3g} GB free), {duration} with {self.processes} "
            f"process{'es' * (self.processes != 1)}"
            + ("" if rate is None else f"; the pack will load at about {rate:.0f} pairs per second per CPU core")
        )


def forecast_files(files: Sequence[tuple[str, str]], folder: Path, settings: PackSettings) -> Forecast:
    """Estimate the cost of a pack by packing a few frames and extrapolating.

    Args:
        files: (name, path) of each video.
        folder: Where the pack would be written. Only its free space is read.

    Raises:
        PackError: No sampled video can be read, or the temporary folder is not writable.
    """
    # Pack a few frames of a few videos
    headers, reasons = read_headers([path for _, path in files], settings)
    try:
        positions = (np.arange(_NUM_SAMPLES if headers else 0) + 0.5) * len(headers) / _NUM_SAMPLES
        samples = _map_readable(positions, lambda at: _measure(headers[int(at)], at % 1, settings), reasons)
    except OSError as error:
        temp_dir = tempfile.gettempdir()
        raise PackError(
            f"could not write the estimate's samples to {temp_dir}: {error}; set TMPDIR to a writable folder"
        ) from error
    if not samples:
        raise PackError(f"none of the sampled videos can be read; check the inputs. First error: {reasons[0]}")

    # Size is proportional to the stored pixels, time to the decoded pixels
    stored_pixels = sum(sample.frames * sample.header.stored_pixels for sample in samples)
    decoded_pixels = sum(sample.frames * sample.header.pixels for sample in samples)
    bytes_per_pixel = sum(sample.bytes for sample in samples) / stored_pixels
    seconds_per_pixel = sum(sample.write_seconds for sample in samples) / decoded_pixels
    open_seconds = fmean(sample.open_seconds for sample in samples)

    # Extrapolate to the videos whose headers were read, and from those to all videos
    seconds = sum(open_seconds + header.kept * header.pixels * seconds_per_pixel for header in headers)
    scale = len(files) / min(HEADERS, len(files))
    processes = min(settings.processes or usable_cores(), len(files))
    return Forecast(
        videos=len(files),
        frames=round(scale * sum(header.kept for header in headers)),
        bytes=round(scale * bytes_per_pixel * sum(header.kept * header.stored_pixels for header in headers)),
        free=free_bytes(folder),
        seconds=scale * seconds / processes,
        processes=processes,
        pairs_per_second=1 / (2 * fmean(sample.read_seconds for sample in samples)),
    )


def usable_cores() -> int:
    """Return the number of CPU cores that this process may run on."""
    return os.process_cpu_count() or 1


def free_bytes(folder: Path) -> int:
    """Return the free space on the disk of a folder, which need not exist yet."""
    return shutil.disk_usage(next(path for path in [folder, *folder.absolute().parents] if path.exists())).free


def check_room(folder: Path, size: int, error: type[Exception], advice: str) -> None:
    """Check that the disk has room for a folder. Files that are already in the folder count towards its size.

    Args:
        size: Expected final size of the folder in bytes.
        error: The exception type to raise if there is not enough room.
        advice: How to make the output smaller. It ends the message.
    """
    available = free_bytes(folder) + sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())
    if size > available:
        raise error(
            f"{folder} needs about {size / 1e9:.3g} GB, but only {available / 1e9:.3g} GB is available; "
            f"choose another disk, or {advice}"
        )


class Header(NamedTuple):
    """Sizes derived from a video's header, without decoding it."""

    path: str
    pixels: int  # per original frame
    kept: int  # number of frames that will be stored
    stored_pixels: int  # per stored frame


def read_headers(paths: Sequence[str], settings: PackSettings) -> tuple[list[Header], list[str]]:
    """Read the headers of up to `HEADERS` evenly spaced videos.

    Returns:
        The headers of the readable videos, and an error message for each of the others.
    """
    reasons: list[str] = []
    indices = np.linspace(0, len(paths) - 1, min(HEADERS, len(paths))).round().astype(int)
    headers = _map_readable(indices, lambda index: _read_header(paths[index], settings), reasons)
    return headers, reasons


def _read_header(path: str, settings: PackSettings) -> Header:
    with open_container(Path(path)) as container:
        video = pick_stream(container, None, Path(path))
        context = video.codec_context
        if not context.width or not context.height:
            raise VideoError(f"{path}: its header gives no frame size; check that it plays")
        fps = float(video.average_rate or 25)
        num_frames = video.frames or round((container.duration or 0) / 1e6 * fps)
        width, height = packed_size(context.width, context.height, settings)
        kept = frames_to_keep(np.arange(num_frames) / fps, settings).size
        return Header(path=path, pixels=context.width * context.height, kept=kept, stored_pixels=width * height)


class _Sample(NamedTuple):
    """Measured cost of packing a few frames of one video."""

    header: Header
    frames: int
    bytes: int
    open_seconds: float  # to open the video
    write_seconds: float  # to decode and store all sampled frames
    read_seconds: float  # to read one stored frame


def _measure(header: Header, position: float, settings: PackSettings) -> _Sample:
    """Pack an excerpt at a `position` from 0 to 1 of a video into a temporary file, and read it back."""
    with tempfile.TemporaryDirectory(prefix="midway-hub-") as temporary:
        path = Path(temporary, "sample")
        started = time.perf_counter()
        with open_video(header.path, reader=settings.reader, num_threads=1) as reader:
            open_seconds = time.perf_counter() - started

            # Whole groups of pictures, since key frames are larger
            numbers = frames_to_keep(reader.timestamps, settings).ravel()
            length = math.ceil(_SAMPLE_FRAMES / settings.gop) * settings.gop
            numbers = numbers[int(position * max(0, len(numbers) - length)) :][:length]

            reader.get_frames(numbers[:1])  # seek before timing: packing itself reads sequentially
            started = time.perf_counter()
            rows, extradata = write_video(path, "sample", reader, numbers, settings)
            write_seconds = time.perf_counter() - started

        with path.open("rb") as file:
            read_frame(file, rows, 0, settings, extradata)  # warm-up
            started = time.perf_counter()
            for row in range(len(rows)):
                read_frame(file, rows, row, settings, extradata)
            read_seconds = (time.perf_counter() - started) / len(rows)
        return _Sample(
            header=header,
            frames=len(rows),
            bytes=path.stat().st_size + rows.nbytes,
            open_seconds=open_seconds,
            write_seconds=write_seconds,
            read_seconds=read_seconds,
        )


def _map_readable[T, R](items: Iterable[T], measure: Callable[[T], R], reasons: list[str]) -> list[R]:
    """Apply `measure` to each item. Unreadable videos are skipped, and their errors appended to `reasons`."""
    results = []
    for item in items:
        try:
            results.append(measure(item))
        except (VideoError, FileNotFoundError) as error:
            reasons.append(str(error))
    return results
