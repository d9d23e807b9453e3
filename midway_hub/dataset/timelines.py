"""The warning that the videos of a dataset differ in the time from one frame to the next."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple, Self

import numpy as np

from midway_hub._utils.files.json import load_json
from midway_hub._utils.warnings import warn_user
from midway_hub.inference.features.folders import ExtractedFile
from midway_hub.media.time_steps import StepRange, constant_rate, rate_advice, usual_range


class Timeline(NamedTuple):
    """A video's steps in seconds and in frames: between consecutive rows, or within each pair of `motion`."""

    name: str
    seconds: np.ndarray
    frames: np.ndarray

    @classmethod
    def of_file(cls, file: ExtractedFile) -> Self:
        names = ("timestamps", _number_key(file.layout))
        return cls.of_arrays(file.source, file.read(dict.fromkeys(names, slice(None))))

    @classmethod
    def of_arrays(cls, name: str, arrays: Mapping[str, np.ndarray]) -> Self:
        return cls(name, _steps(arrays["timestamps"]), _steps(arrays[_number_key(arrays)]))


def warn_of_uneven_steps(timelines: Iterable[Timeline], settings: Mapping[str, str]) -> None:
    """Warn if videos differ in their steps. Images, and frames without times, do not count."""
    timed = [each for each in timelines if len(each.seconds) and each.seconds[0] > 0]
    for bound in np.array([usual_range(each.seconds) for each in timed]).T:  # each one's shortest, and then its longest
        spans = StepRange()
        for index in (bound.argmin(), bound.argmax()):
            spans.add(timed[index].name, bound[[index]])
        if spans.is_uneven:
            rates = {constant_rate(each.seconds / each.frames) for each in timed}
            advice = rate_advice(rates, load_json(settings.get("sample_fps", "null")))
            warn_user(f"the steps between frames span {spans}, so the same motion looks different; {advice}")
            return


def _number_key(arrays: Mapping[str, object]) -> str:
    return "frame_indices" if "frame_indices" in arrays else "pairs"


def _steps(values: np.ndarray) -> np.ndarray:
    return values[:, 1] - values[:, 0] if values.ndim == 2 else values[1:] - values[:-1]
