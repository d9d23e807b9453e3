"""The warning that the videos of a dataset differ in the time from one frame to the next."""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple, Self

import numpy as np

from midway_hub._utils.warnings import warn_user
from midway_hub.inference.features.folders import ExtractedFile
from midway_hub.media.time_steps import StepRange, constant_rate, rate_advice, usual_range

type Steps = Sequence[Sequence[float]]
"""A video's shortest and longest usual step, in seconds and then in frames."""


class Timeline(NamedTuple):
    """A video's steps in seconds and in frames: between consecutive rows, or within each pair of `motion`."""

    name: str
    seconds: np.ndarray
    frames: np.ndarray

    @classmethod
    def of_file(cls, file: ExtractedFile) -> Self:
        arrays = file.read(dict.fromkeys(("timestamps", _number_key(file.is_of_frames)), slice(None)))
        return cls.of_arrays(file.source, arrays, is_of_frames=file.is_of_frames)

    @classmethod
    def of_arrays(cls, name: str, arrays: Mapping[str, np.ndarray], *, is_of_frames: bool) -> Self:
        values = arrays["timestamps"], arrays[_number_key(is_of_frames)]
        return cls(name, *(each[1:] - each[:-1] if is_of_frames else each[:, 1] - each[:, 0] for each in values))

    @property
    def has_steps(self) -> bool:
        """False for an image, a single frame, and frames without times."""
        return len(self.seconds) > 0 and self.seconds[0] > 0

    def summary(self) -> Steps:
        return [usual_range(self.seconds), usual_range(self.frames)]


def warn_of_uneven_steps(timelines: Iterable[Timeline], sample_fps: float | None) -> None:
    """Warn if videos differ in their steps, given the `sample_fps` that they were read with."""
    timed = [each for each in timelines if each.has_steps]
    for bound in np.array([usual_range(each.seconds) for each in timed]).T:  # each one's shortest, and then its longest
        spans = StepRange()
        for index in (bound.argmin(), bound.argmax()):
            spans.add(timed[index].name, bound[[index]])
        if spans.is_uneven:
            rates = {constant_rate(each.seconds / each.frames) for each in timed}
            advice = rate_advice(rates, sample_fps)
            warn_user(f"the steps between frames span {spans}, so the same motion looks different; {advice}")
            return


def _number_key(is_of_frames: bool) -> str:
    return "frame_indices" if is_of_frames else "pairs"
