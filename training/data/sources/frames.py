"""Clips from decoded frames, one folder of numbered images per video, and when each frame was, by its name."""

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

import numpy as np

from midway_hub.media.finding import Series, count_endings, series_of
from midway_hub.media.picture_files import read_picture
from midway_hub.training.data.clip import SLACK, Clip, SampleError, choose_frames, too_short, within_gap
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.settings import GapSettings, TimeUnit
from midway_hub.training.data.sources.videos import find_files, hash_files

logger = logging.getLogger("midway_hub")

SECONDS: dict[TimeUnit, int] = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
"""Units of time in a second."""
CUT = 10  # usual steps from which an irregular one is a cut: no pair of frames spans it


class FrameFolder(NamedTuple):
    """Decoded frames of one video: their folder below the one searched, file names in order, and the video's name.

    The name is the folder, and where it holds several videos, the form of the names, too: `day/left_*.png`.
    """

    folder: str
    names: list[str]
    name: str
    series: Series


def find_frame_folders(path: Path, pattern: str = "*") -> list[FrameFolder]:
    """Find the folders of decoded frames: `path` itself if it holds images, and all folders below it that do.

    Frames are in natural order. Those of several videos in one folder, such as two cameras', are told apart by their
    names (`midway_hub.media.finding.series_of`); files named unlike all others are left out with a warning. Errors
    name a folder that is not there, or holds no image that matches the pattern (e.g. `frame_*.png`) or has an order.
    """
    if path.is_file():
        raise ValueError(
            f"data.source=frames needs a folder of images, but {path} is a file; for a video, use data.source=videos"
        )
    folders: dict[str, list[str]] = {}
    items = [PurePosixPath(item.name) for item in find_files(path, "image")]
    for item in items:
        if item.match(pattern):
            folders.setdefault(item.parent.as_posix(), []).append(item.name)
    if not folders:
        held = count_endings(Counter(item.suffix.lower() for item in items))
        raise ValueError(f"no image in {path} matches data.pattern={pattern!r}; found {held}")
    return [video for folder in sorted(folders) for video in _videos_of(path, folder, folders[folder])]


def _videos_of(path: Path, folder: str, names: list[str]) -> Iterator[FrameFolder]:
    try:
        found, strays = series_of(names)
    except ValueError as error:
        raise ValueError(f"folder {path / folder}: {error}, or choose files with data.pattern") from None
    if strays:
        shown = ", ".join(strays[:3])
        logger.warning("%s: skipped %d files that are not named like the frames: %s", path / folder, len(strays), shown)
    if len(found) > 1:
        forms = ", ".join(f"{series.form} ({len(series.names)})" for series in found[:4])
        logger.info("%s contains %d videos: %s", path / folder, len(found), forms)
    for series in found:
        yield FrameFolder(folder, [*series.names], f"{folder}/{series.form}" if len(found) > 1 else folder, series)


@dataclass(frozen=True)
class Places:
    """Where the frames of a video are."""

    frames: np.ndarray  # (n,) int64 frame numbers
    seconds: np.ndarray | None = None  # (n,) float64, times from the first one; None where names tell none
    missing: int = 0  # frames that a regular numbering leaves out
    remark: str = ""  # what users should know; empty where the numbering is regular and complete


def places_of(series: Series, unit: TimeUnit | None = None) -> Places:
    """Read places and, in a `unit`, times out of the names of one video's frames, or raise a ValueError.

    Numbers in equal steps are places, so that a frame that is missing leaves its place empty: the frames around it are
    not consecutive. Numbers in other steps, such as a camera's timestamps, give an order alone: the frames are
    consecutive, but for steps of ten usual ones and more, which are cuts.
    """
    in_order, seconds = np.arange(len(series.names)), None
    if unit is not None:
        if series.stamps is None:
            raise ValueError(
                f"data.frame_times={unit} needs timestamps in the file names, got {series.names[0]}; set it to null"
            )
        scale = SECONDS[unit] * 10**series.decimals
        seconds = np.array([(stamp - series.stamps[0]) / scale for stamp in series.stamps])
    if series.numbers is None or len(series.numbers) < 2:
        return Places(in_order, seconds)
    # Python's own numbers first: timestamps of nanoseconds may be beyond those of numpy.
    numbers = np.array([number - series.numbers[0] for number in series.numbers], dtype=np.float64)
    steps = np.diff(numbers)
    usual, least = float(np.median(steps)), float(steps.min())
    if (steps == usual).all():
        return Places(in_order, seconds)
    if usual == least and not (steps % least).any():
        frames = np.rint(numbers / least).astype(np.int64)
        missing, gap = int(frames[-1]) + 1 - len(frames), int(np.argmax(steps > least))
        seen = f"{series.names[gap]} is followed by {series.names[gap + 1]}"
        return Places(frames, seconds, missing, f"{missing} frames are missing: {seen}")
    jumps = np.where(steps >= CUT * usual, np.ceil(steps / usual), 1).astype(np.int64)
    cuts = int((jumps > 1).sum())
    cut = f", {cuts} of them treated as cuts" if cuts else ""
    remark = f"its frame numbers increase in steps of {least:.6g} to {steps.max():.6g}{cut}"
    return Places(np.concatenate([[0], np.cumsum(jumps)]), seconds, 0, remark)


@dataclass(frozen=True)
class Clock:
    """Measures how far apart decoded frames are: by the times in their names (`frame_times`), or their frame rate."""

    gap: GapSettings
    frame_rate: float = 30.0
    frame_times: TimeUnit | None = None

    @property
    def timed(self) -> bool:
        """Whether gaps are measured by the times in names."""
        return self.frame_times is not None and self.gap.unit == "seconds"

    @property
    def range(self) -> tuple[float, float]:
        """The least and the largest gap, in the unit of `axis`."""
        scale = 1 if self.gap.unit == "frames" or self.timed else self.frame_rate
        least, most = self.gap.range
        return float(least * scale), float(most * scale)

    def axis(self, places: Places) -> np.ndarray:
        """Return where the frames of a video are, in the unit that gaps are measured in."""
        return places.seconds if self.timed and places.seconds is not None else places.frames

    def seconds(self, places: Places, first: int, second: int) -> float:
        if places.seconds is not None:
            return float(places.seconds[second] - places.seconds[first])
        return int(places.frames[second] - places.frames[first]) / self.frame_rate


def clips_of_frames(
    name: str,
    files: Sequence[str],
    places: Places,
    clock: Clock,
    frames: Frames,
    count: int,
    generator: np.random.Generator,
    read: Callable[[int], np.ndarray],
    *,
    first: int | None = None,
) -> list[Clip]:
    """Take clips of a video's decoded frames; a SampleError says that it is too short, or frames do not fit together.

    `read` reads a frame, given its number among the `files`: (H, W, 3) uint8. `first` is the first frame of all clips,
    if it is not drawn.
    """
    axis = clock.axis(places)
    if first is not None:  # what it can reach, and the frame behind that, which shows that there is room
        axis = axis[first : np.searchsorted(axis, axis[first] + clock.range[1] + SLACK, side="right") + 1]
    chosen = choose_frames(axis, frames, clock.range, count, generator, first=None if first is None else 0)
    if chosen is None:
        raise too_short(name, f"{len(axis)} frames", frames, clock.gap)
    clips = []
    for numbers in (tuple((first or 0) + number for number in clip) for clip in chosen):
        images = tuple(map(read, numbers))
        for number, image in zip(numbers, images, strict=True):
            if image.shape != images[0].shape:
                sizes = " and ".join(f"{it.shape[1]}x{it.shape[0]}" for it in (images[0], image))
                raise SampleError(name, f"frames {files[numbers[0]]} and {files[number]} differ in size: {sizes}")
        times = tuple(clock.seconds(places, numbers[0], number) for number in numbers)
        clips.append(Clip(images, name, numbers, times))
    return clips


def read_frame(source: Path | bytes, name: str) -> np.ndarray:
    """Read a decoded frame, (H, W, 3) uint8; a SampleError says that it cannot be read."""
    try:
        return read_picture(source, name)
    except (OSError, ValueError) as error:
        raise SampleError(name, f"cannot be read as an image: {error}") from error


class FrameSource:
    """Clips from folders of images; an item is a video or, with `every_pair`, a first frame.

    With `every_pair`, every frame that leaves room for the largest gap is the first of a pair once per pass. Errors are
    those of `find_frame_folders`, and a ValueError if names give no times, or no video is long enough for `every_pair`.
    """

    def __init__(
        self,
        path: Path,
        gap: GapSettings,
        *,
        pattern: str = "*",
        frame_rate: float = 30.0,
        frame_times: TimeUnit | None = None,
        every_pair: bool = False,
        frames: Frames = PAIR,
    ) -> None:
        self.path, self.gap, self.every_pair, self.frames = path, gap, every_pair, frames
        self._clock = Clock(gap, frame_rate, frame_times)
        if every_pair and frames.kind != "pair":
            raise ValueError(
                f"data.every_pair supports only frame pairs, but this method needs {frames}; set it to false"
            )
        self.folders = find_frame_folders(path, pattern)
        self._places = [self._read_places(video) for video in self.folders]
        if not every_pair:
            return
        self._firsts = [within_gap(self._clock.axis(places), self._clock.range)[0] for places in self._places]
        self._ends = np.cumsum([len(firsts) for firsts in self._firsts])
        if not self._ends[-1]:
            longest = max(len(video.names) for video in self.folders)
            raise ValueError(
                f"no folder in {path} has enough frames for a gap of {gap} (the longest has {longest}); lower data.gap"
            )

    def __len__(self) -> int:
        return int(self._ends[-1]) if self.every_pair else len(self.folders)

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        number, first = index, None
        if self.every_pair:
            number = int(np.searchsorted(self._ends, index, side="right"))
            first = int(self._firsts[number][index - self._ends[number]])  # counted from the end
        folder, files, name, _ = self.folders[number]

        def read(frame: int) -> np.ndarray:
            return read_frame(self.path / folder / files[frame], f"{folder}/{files[frame]}")

        places, clock = self._places[number], self._clock
        return clips_of_frames(name, files, places, clock, self.frames, count, generator, read, first=first)

    def fingerprint(self) -> dict[str, Any]:
        """Return kind, number of items and of files, a hash of the files' names and sizes, and what is amiss."""
        named = [f"{video.folder}/{name}" for video in self.folders for name in video.names]
        amiss = {
            "missing_frames": sum(places.missing for places in self._places),
            "videos_of_uneven_numbers": sum(bool(places.remark) and not places.missing for places in self._places),
        }
        return {
            "kind": "frames",
            "items": len(self),
            "files": len(named),
            "hash": hash_files((name, str(self.path / name)) for name in named),
            **{what: count for what, count in amiss.items() if count},
        }

    def _read_places(self, video: FrameFolder) -> Places:
        """Read places out of names, and log where they are not what a decoder writes."""
        unit, where = self._clock.frame_times, self.path / video.name
        try:
            places = places_of(video.series, unit)
        except ValueError as error:
            raise ValueError(f"{where}: {error}") from None
        if places.missing:
            logger.warning("%s: %s. Frames on either side are not treated as consecutive", where, places.remark)
        elif places.remark:
            advice = "" if unit else "; if they are timestamps, set data.frame_times=ns (or us, ms, s)"
            logger.info("%s: %s; the frames are used in order%s", where, places.remark, advice)
        return places
