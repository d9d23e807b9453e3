"""Sample clips from videos that are stored as folders of images, whose names give their order and timing."""

import logging
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

import numpy as np

from midway_hub._utils.messages import some_of
from midway_hub.media.finding import count_endings
from midway_hub.media.picture_files import read_picture
from midway_hub.media.series import Series, series_of
from midway_hub.media.sources import training_sources
from midway_hub.media.video.images import FOLDER_FPS
from midway_hub.training.data.clip import (
    TIME_TOLERANCE,
    Clip,
    SampleError,
    choose_frames,
    find_pair_ranges,
    no_clip_error,
)
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.settings import GapSettings, TimeUnit
from midway_hub.training.data.sources.continuity import FRAME_RATE_ADVICE, check_continuity
from midway_hub.training.data.sources.label_maps import is_named_as_labels, looks_like_labels
from midway_hub.training.data.sources.videos import find_files, hash_files

logger = logging.getLogger("midway_hub")

UNITS_PER_SECOND: dict[TimeUnit, int] = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
CUT_FACTOR = 10  # in irregular numbering, a step of this many median steps is a cut, which no pair spans
INSPECTED_VIDEOS = 32  # at most, of those whose names do not suggest label maps


class FrameFolder(NamedTuple):
    """The image files of one video.

    Attributes:
        folder: Their folder, relative to the root of the dataset.
        names: Their file names, in temporal order.
        name: Name of the video: the folder or, if that contains several videos, a pattern such as `day/left_*.png`.
        series: The numbering that was parsed from the file names.
    """

    folder: str
    names: list[str]
    name: str
    series: Series


def find_frame_folders(path: Path, pattern: str = "*", *, skip_label_maps: bool = True) -> list[FrameFolder]:
    """Find the videos that are stored as images in `path` and its subfolders.

    Frames are sorted in natural order. Several videos in one folder, such as those of two cameras, are distinguished by
    their file names (`midway_hub.media.series.series_of`). Files that fit no video are skipped with a warning.

    Args:
        path: The root of the dataset.
        pattern: A glob that selects the images, e.g. `frame_*.png`.
        skip_label_maps: Leave out the videos that are label maps by both name and content, unless all are.

    Raises:
        FileNotFoundError: The path does not exist.
        ValueError: The path is a file, no image matches the pattern, or the file names in a folder define no order.
    """
    if path.is_file():
        raise ValueError(
            f"data.source=frames needs a folder of images, but {path} is a file; for a video, use data.source=videos"
        )

    names_by_folder: dict[str, list[str]] = {}
    images = find_files(path, "image")
    for item in training_sources([item for item in images if PurePosixPath(item.name).match(pattern)], path):
        image = PurePosixPath(item.name)
        names_by_folder.setdefault(image.parent.as_posix(), []).append(image.name)
    if not names_by_folder:
        extensions = count_endings(Counter(item.paths[0].suffix.lower() for item in images))
        raise ValueError(f"no image in {path} matches data.pattern={pattern!r}; found {extensions}")

    videos: list[FrameFolder] = []
    for folder in sorted(names_by_folder):
        videos.extend(_split_into_videos(path, folder, names_by_folder[folder]))
    return _check_for_label_maps(path, videos, skip=skip_label_maps)


def _check_for_label_maps(root: Path, videos: list[FrameFolder], *, skip: bool) -> list[FrameFolder]:
    """Warn of the videos that seem to be label maps, and return those to train on."""

    def is_uniform(video: FrameFolder) -> bool:
        return looks_like_labels([root / video.folder / name for name in video.names])

    # Neither sign is enough: people wear masks, and cartoons have uniform regions
    named = [video for video in videos if is_named_as_labels(f"{video.folder}/{video.names[0]}")]
    labels = {video.name for video in named if is_uniform(video)}
    footage = [video for video in videos if video.name not in labels]
    is_skipped = skip and bool(footage)
    if labels and is_skipped:
        logger.warning("%s: leaving out label maps (data.skip_label_maps): %s", root, some_of(sorted(labels)))
    elif labels:
        logger.warning("%s: training on label maps as if they were footage: %s", root, some_of(sorted(labels)))

    # Without such a name, a uniform video stands out only among others that are not
    lossless = [video for video in footage if not video.names[0].lower().endswith((".jpg", ".jpeg"))]
    inspected = [
        lossless[index] for index in np.linspace(0, len(lossless) - 1, min(len(lossless), INSPECTED_VIDEOS), dtype=int)
    ]
    suspects = [video.name for video in inspected if is_uniform(video)] if len(footage) > 1 else []
    if suspects and (len(suspects) < len(inspected) or len(lossless) < len(footage)):
        logger.warning(
            "%s: training on images that look like label maps: %s; if they are, exclude them with data.pattern",
            root,
            some_of(suspects),
        )
    return footage if is_skipped else videos


def _split_into_videos(root: Path, folder: str, names: list[str]) -> Iterator[FrameFolder]:
    """Group the images of one folder into videos by their names."""
    try:
        videos, strays = series_of(names)
    except ValueError as error:
        raise ValueError(f"folder {root / folder}: {error}, or choose files with data.pattern") from None

    if strays:
        examples = ", ".join(strays[:3])
        logger.warning(
            "%s: skipped %d files that are not named like the frames: %s", root / folder, len(strays), examples
        )
    if len(videos) > 1:
        patterns = ", ".join(f"{series.form} ({len(series.names)})" for series in videos[:4])
        logger.info("%s contains %d videos: %s", root / folder, len(videos), patterns)

    for series in videos:
        name = f"{folder}/{series.form}" if len(videos) > 1 else folder
        yield FrameFolder(folder=folder, names=[*series.names], name=name, series=series)


@dataclass(frozen=True)
class Timeline:
    """The position in time of each of a video's n images.

    Attributes:
        frames: (n,) int64 frame numbers, starting at 0. They jump at missing frames and at cuts.
        seconds: (n,) float64 times relative to the first frame; None unless the file names are read as timestamps.
        missing: Number of frames that are missing from a regular numbering.
        remark: A note for the user; empty if the numbering is regular and complete.
    """

    frames: np.ndarray
    seconds: np.ndarray | None = None
    missing: int = 0
    remark: str = ""


def places_of(series: Series, unit: TimeUnit | None = None) -> Timeline:
    """Derive the timeline of a video from its file names.

    If the numbers in the names increase in equal steps, a missing file leaves a hole: the frames on either side are not
    consecutive. Irregular numbers, such as a camera's timestamps, only define the order. Such frames are consecutive,
    except where a step is at least `CUT_FACTOR` times the median, which is treated as a cut.

    Args:
        series: The file names and their numbering.
        unit: If given, the names are also read as timestamps in this unit.

    Raises:
        ValueError: `unit` is given, but the names contain no timestamps.
    """
    consecutive = np.arange(len(series.names))
    seconds = None
    if unit is not None:
        if series.stamps is None:
            raise ValueError(
                f"data.frame_times={unit} needs timestamps in the file names, got {series.names[0]}; set it to null"
            )
        scale = UNITS_PER_SECOND[unit] * 10**series.decimals
        seconds = np.array([(stamp - series.stamps[0]) / scale for stamp in series.stamps])
    if series.numbers is None or len(series.numbers) < 2:
        return Timeline(consecutive, seconds)

    # Subtract as Python integers, because nanosecond timestamps may be too large for numpy
    numbers = np.array([number - series.numbers[0] for number in series.numbers], dtype=np.float64)
    steps = np.diff(numbers)
    median_step = float(np.median(steps))
    min_step = float(steps.min())

    # Regular and complete
    if (steps == median_step).all():
        return Timeline(consecutive, seconds)

    # Regular, with missing frames: every step is a multiple of the usual one
    if median_step == min_step and not (steps % min_step).any():
        frames = np.rint(numbers / min_step).astype(np.int64)
        missing = int(frames[-1]) + 1 - len(frames)
        first_hole = int(np.argmax(steps > min_step))
        example = f"{series.names[first_hole]} is followed by {series.names[first_hole + 1]}"
        return Timeline(frames, seconds, missing=missing, remark=f"{missing} frames are missing: {example}")

    # Irregular: every step counts as one frame, except at cuts
    increments = np.where(steps >= CUT_FACTOR * median_step, np.ceil(steps / median_step), 1).astype(np.int64)
    num_cuts = int((increments > 1).sum())
    cuts_note = f", {num_cuts} of them treated as cuts" if num_cuts else ""
    remark = f"its frame numbers increase in steps of {min_step:.6g} to {steps.max():.6g}{cuts_note}"
    return Timeline(np.concatenate([[0], np.cumsum(increments)]), seconds, missing=0, remark=remark)


@dataclass(frozen=True)
class Clock:
    """Measures gaps between images: by the timestamps in their names if `frame_times` is set, else by `frame_rate`."""

    gap: GapSettings
    frame_rate: float = FOLDER_FPS
    frame_times: TimeUnit | None = None

    @property
    def uses_timestamps(self) -> bool:
        """Whether gaps are measured by the timestamps in the file names, rather than in frames."""
        return self.frame_times is not None and self.gap.unit == "seconds"

    @property
    def range(self) -> tuple[float, float]:
        """The minimum and maximum gap, in the unit of `positions`."""
        scale = 1 if self.gap.unit == "frames" or self.uses_timestamps else self.frame_rate
        min_gap, max_gap = self.gap.range
        return float(min_gap * scale), float(max_gap * scale)

    def positions(self, places: Timeline) -> np.ndarray:
        """Return the position (n,) of each image: seconds if `uses_timestamps`, otherwise its frame number."""
        return places.seconds if self.uses_timestamps and places.seconds is not None else places.frames

    def seconds(self, places: Timeline, first: int, second: int) -> float:
        """Return the time from image `first` to image `second`."""
        if places.seconds is not None:
            return float(places.seconds[second] - places.seconds[first])
        return int(places.frames[second] - places.frames[first]) / self.frame_rate


def clips_of_frames(
    name: str,
    files: Sequence[str],
    places: Timeline,
    clock: Clock,
    frames: Frames,
    count: int,
    generator: np.random.Generator,
    read: Callable[[int], np.ndarray],
    *,
    first: int | None = None,
) -> list[Clip]:
    """Sample clips from a video that is stored as images.

    Args:
        name: Name of the video.
        files: File names of its images, in order.
        places: Their timeline.
        clock: Measures the gaps between them.
        frames: The kind of clip to sample.
        count: Number of clips.
        generator: The source of randomness.
        read: Maps an index into `files` to the image, (H, W, 3) uint8.
        first: For pairs, a fixed first frame; by default it is sampled.

    Raises:
        SampleError: The video is too short, or the frames of a clip differ in size.
    """
    positions = clock.positions(places)
    if first is not None:
        # Search only the frames within the largest gap of `first`, and one more, which shows that this gap fits
        end = np.searchsorted(positions, positions[first] + clock.range[1] + TIME_TOLERANCE, side="right") + 1
        positions = positions[first:end]
    clip_offsets = choose_frames(positions, frames, clock.range, count, generator, first=None if first is None else 0)
    if clip_offsets is None:
        times = positions * (clock.gap.range[1] / clock.range[1])  # in the unit of the gap
        raise no_clip_error(name, f"{len(positions)} frames", frames, clock.gap, times)

    clips = []
    for offsets in clip_offsets:
        indices = tuple((first or 0) + offset for offset in offsets)
        images = tuple(map(read, indices))
        for index, image in zip(indices, images, strict=True):
            if image.shape != images[0].shape:
                sizes = " and ".join(f"{frame.shape[1]}x{frame.shape[0]}" for frame in (images[0], image))
                raise SampleError(name, f"frames {files[indices[0]]} and {files[index]} differ in size: {sizes}")
        times = tuple(clock.seconds(places, indices[0], index) for index in indices)
        clips.append(Clip(pictures=images, name=name, frames=indices, times=times))
    return clips


def read_frame(source: Path | bytes, name: str) -> np.ndarray:
    """Decode an image file, given by its path or its contents, to (H, W, 3) uint8.

    Raises:
        SampleError: It cannot be read.
    """
    try:
        return read_picture(source, name)
    except (OSError, ValueError) as error:
        raise SampleError(name, f"cannot be read as an image: {error}") from error


class FrameSource:
    """A `ClipSource` that reads folders of images.

    Args:
        path: The root of the dataset; see `find_frame_folders`.
        gap: The gap between consecutive frames of a clip.
        pattern: A glob that selects the images.
        frame_rate: Frames per second, unless `frame_times` is given.
        frame_times: The unit of the timestamps in the file names, if these are to be used.
        every_pair: Make each frame that leaves room for the largest gap an item, so that it starts a pair once per
            pass. By default an item is a video.
        skip_label_maps: See `find_frame_folders`.
        frames: The kind of clip to sample.

    Raises:
        FileNotFoundError: The path does not exist.
        ValueError: There are no usable images, or their names lack the timestamps for `frame_times`; or, with
            `every_pair`, the clips are not pairs or no video is long enough.
    """

    def __init__(
        self,
        path: Path,
        gap: GapSettings,
        *,
        pattern: str = "*",
        frame_rate: float = FOLDER_FPS,
        frame_times: TimeUnit | None = None,
        every_pair: bool = False,
        skip_label_maps: bool = True,
        frames: Frames = PAIR,
    ) -> None:
        self.path = path
        self.gap = gap
        self.every_pair = every_pair
        self.frames = frames
        self._clock = Clock(gap, frame_rate, frame_times)
        if every_pair and frames.kind != "pair":
            raise ValueError(
                f"data.every_pair supports only frame pairs, but this method needs {frames}; set it to false"
            )

        self.folders = find_frame_folders(path, pattern, skip_label_maps=skip_label_maps)
        self._timelines = [self._read_timeline(video) for video in self.folders]
        if not every_pair:
            return

        # The items are the valid first frames of all videos, numbered consecutively
        self._first_frames = [
            find_pair_ranges(self._clock.positions(timeline), self._clock.range)[0] for timeline in self._timelines
        ]
        self._item_ends = np.cumsum([len(first_frames) for first_frames in self._first_frames])
        if not self._item_ends[-1]:
            longest = max(len(video.names) for video in self.folders)
            raise ValueError(
                f"no folder in {path} has enough frames for a gap of {gap} (the longest has {longest}); lower data.gap"
            )

    def __len__(self) -> int:
        return int(self._item_ends[-1]) if self.every_pair else len(self.folders)

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Sample `count` clips from one item; see `ClipSource`."""
        video_index = index
        first = None
        if self.every_pair:
            video_index = int(np.searchsorted(self._item_ends, index, side="right"))
            index_from_end = index - self._item_ends[video_index]  # negative
            first = int(self._first_frames[video_index][index_from_end])
        folder, files, name, _ = self.folders[video_index]

        def read(frame: int) -> np.ndarray:
            return read_frame(self.path / folder / files[frame], f"{folder}/{files[frame]}")

        timeline = self._timelines[video_index]
        return clips_of_frames(name, files, timeline, self._clock, self.frames, count, generator, read, first=first)

    def check_continuity(self) -> None:
        """Raise a ValueError if the images are unrelated photographs."""

        def read(file: str, name: str) -> np.ndarray:
            return read_frame(self.path / file, name)

        videos = [[f"{video.folder}/{name}" for name in video.names] for video in self.folders]
        check_continuity(videos, read, self.path, FRAME_RATE_ADVICE)

    def fingerprint(self) -> dict[str, Any]:
        """Return the numbers of items and files, a hash of the files' names and sizes, and any numbering problems."""
        files = [f"{video.folder}/{name}" for video in self.folders for name in video.names]
        problems = {
            "missing_frames": sum(timeline.missing for timeline in self._timelines),
            "videos_of_uneven_numbers": sum(
                bool(timeline.remark) and not timeline.missing for timeline in self._timelines
            ),
        }
        return {
            "kind": "frames",
            "items": len(self),
            "files": len(files),
            "hash": hash_files((name, str(self.path / name)) for name in files),
            **{problem: count for problem, count in problems.items() if count},
        }

    def _read_timeline(self, video: FrameFolder) -> Timeline:
        """Derive the timeline of a video, and log missing frames or irregular numbering."""
        unit = self._clock.frame_times
        location = self.path / video.name
        try:
            timeline = places_of(video.series, unit)
        except ValueError as error:
            raise ValueError(f"{location}: {error}") from None

        if timeline.missing:
            logger.warning("%s: %s. Frames on either side are not treated as consecutive", location, timeline.remark)
        elif timeline.remark:
            advice = "" if unit else "; if they are timestamps, set data.frame_times=ns (or us, ms, s)"
            logger.info("%s: %s; the frames are used in order%s", location, timeline.remark, advice)
        return timeline
