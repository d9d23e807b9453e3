"""Choose single frames of a user's videos, each with the neighbours that its flow leads to."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from midway_hub._utils.progress import Progress, no_progress
from midway_hub.media.video import FrameReader
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data.clip import DecodedFrame
from midway_hub.training.data.footage import MIN_RUN_LENGTH, STILL, Footage, FootageChooser
from midway_hub.training.data.needs import Frames
from midway_hub.training.data.rejections import format_rejected
from midway_hub.training.data.settings import DataSettings, GapSettings
from midway_hub.training.data.shots import MOTION_SIZE
from midway_hub.training.data.sources.recordings import Recordings
from midway_hub.training.data.sources.videos import hash_files
from midway_hub.training.experimental.guess_what_moves.settings import VideoSettings

logger = logging.getLogger("midway_hub")


OFFSETS = (1, -1, 2, -2)  # from a frame to its neighbours, in units of `data.gap`
WINDOW = Frames("window", 1 + len(OFFSETS))
SPACING = 2  # between chosen frames, at least, in the same units; closer ones teach little more


@dataclass(frozen=True)
class Sample:
    """A frame of a video, by its number, and the numbers of up to four neighbours in the same shot."""

    video: str
    frame: int
    neighbours: tuple[int, ...]


@dataclass(frozen=True)
class Selection:
    """The samples of a run.

    Attributes:
        training: In the order of the videos, and of the frames in each.
        held_out: Likewise. They share no frame with the training samples.
        footage: The parts of the videos that they come from, and the videos that were left out.
    """

    training: list[Sample]
    held_out: list[Sample]
    footage: Footage


class Videos:
    """The videos of a run's `data` section.

    Raises:
        FileNotFoundError: `data.path` does not exist.
        ValueError: It is not set, or contains no videos.
    """

    def __init__(self, data: VideoSettings) -> None:
        if data.path is None:
            raise ConfigError("this recipe learns from your videos; add data.path=FOLDER")
        self._data = data
        self._gap = GapSettings(frames=(data.gap, data.gap))
        self._recordings = Recordings(
            DataSettings(
                source=data.source,
                path=data.path,
                pattern=data.pattern,
                skip_label_maps=data.skip_label_maps,
                gap=self._gap,
            )
        )

    def __len__(self) -> int:
        return len(self._recordings.paths)

    def open(self, name: str, footage: Footage) -> FrameReader:
        """Open a video as it was read when `footage` was chosen."""
        return self._recordings.open(name, footage.stretched)

    def fingerprint(self) -> dict[str, Any]:
        """Return the number of videos, and a hash of the names and sizes of their files."""
        files = [(name, str(file)) for name in self._recordings.paths for file in self._recordings.files(name)]
        return {"kind": self._data.source, "items": len(self), "hash": hash_files(files)}

    def select(self, *, scan: bool, progress: Progress = no_progress) -> Selection:
        """Choose at most `data.max_frames` samples, spread over all videos.

        Args:
            scan: Also decode the frames, to avoid damage, cuts and still periods. Otherwise only indexes are read.
            progress: Told how many frames have been scanned.

        Raises:
            ConfigError: Nothing moves, no video can be used, or there is too little to hold out frames.
            ValueError: The frames are unrelated photographs.
        """
        data = self._data
        self._recordings.check_continuity()
        run_length = max(MIN_RUN_LENGTH, len(OFFSETS) * data.gap + 1)  # of consecutive frames; one run per sample
        chooser = FootageChooser(
            self._recordings.paths,
            self._recordings.open,
            self._gap,
            fps=None,
            max_frames=run_length * data.max_frames,
            held_out=data.held_out,
            frames=WINDOW,
            cuts=self._recordings.breaks(),
        )
        planned = chooser.choose()
        self._check(planned)

        footage = planned
        if scan:
            footage = chooser.choose(lambda name, numbers: self._decode(name, numbers, planned, progress))
            self._check(footage)
            self._report(footage)

        held_out = _samples(footage.held_out, footage.cuts, data.gap)
        held_out = evenly_spaced(held_out, max(1, round(data.held_out * data.max_frames)))
        training = evenly_spaced(_samples(footage.training, footage.cuts, data.gap), data.max_frames - len(held_out))
        return Selection(training=training, held_out=held_out, footage=footage)

    def _decode(self, name: str, numbers: list[int], planned: Footage, progress: Progress) -> Iterator[DecodedFrame]:
        for done, frame in enumerate(self._recordings.decode(name, numbers, max(MOTION_SIZE), planned.stretched), 1):
            progress(f"searching {name} for motion", done, len(numbers))
            yield frame

    def _check(self, footage: Footage) -> None:
        data = self._data
        if not footage.training and set(footage.rejected.values()) == {STILL}:
            raise ConfigError(
                f"nothing moves in {data.path} within data.gap={data.gap} frames; use other footage, or raise data.gap"
            )
        if not footage.training:
            raise ConfigError(f"no video in {data.path} can be used:\n{format_rejected(footage.left_out)}")
        if not footage.held_out:
            raise ConfigError(
                f"{data.path} has too few usable frames to hold out data.held_out={data.held_out:g} of them; add "
                "footage, or raise data.held_out"
            )

    def _report(self, footage: Footage) -> None:
        if footage.left_out:
            files = format_rejected(footage.left_out)
            logger.warning(
                "skipping %d of %d videos, in whole or in part:\n%s", len(footage.left_out), len(self), files
            )
        if len(footage.frames) + len(footage.rejected) < len(self):
            logger.warning("using %d of %d videos; for more, raise data.max_frames", len(footage.frames), len(self))


def _samples(frames: Mapping[str, Sequence[int]], cuts: Mapping[str, Sequence[int]], gap: int) -> list[Sample]:
    """Return the frames of each video that have the most neighbours, at least `SPACING` gaps apart."""
    samples = []
    for name, numbers in frames.items():
        shot_of = dict(zip(numbers, np.searchsorted(cuts.get(name, ()), numbers, side="right"), strict=True))
        neighbours = {
            number: tuple(number + gap * offset for offset in OFFSETS if shot_of.get(number + gap * offset) == shot)
            for number, shot in shot_of.items()
        }
        most = max(map(len, neighbours.values()))

        next_free = 0
        for number in numbers:
            if len(neighbours[number]) == most and number >= next_free:
                samples.append(Sample(video=name, frame=number, neighbours=neighbours[number]))
                next_free = number + SPACING * gap
    return samples


def evenly_spaced[T](samples: Sequence[T], count: int) -> list[T]:
    """Return at most `count` of the samples, spread over all of them."""
    count = min(count, len(samples))
    return [samples[(2 * index + 1) * len(samples) // (2 * count)] for index in range(count)]
