"""When the times between frames differ too much to be compared, and which `--sample-fps` makes them equal."""

import math
from collections.abc import Collection, Sequence

import numpy as np

MAX_RATIO = 1.15  # of the longest step to the shortest; 24 and 25 frames per second are alike, 25 and 30 are not
ROUNDING = 1e-3  # seconds, to which some containers round their timestamps
OUTLIER_SHARE = 0.1  # of a video's steps at either end, which do not count, so that a few frames may be dropped
RATE_TOLERANCE = 0.005  # of a frame rate; 29.97 frames per second count as 30
MAX_ODD_SHARE = 0.02  # of the pairs that may span one frame more or less, at a rate that is advised


class StepRange:
    """The shortest and the longest usual time step of some videos."""

    def __init__(self) -> None:
        self._shortest = (math.inf, "")  # seconds, and the name of the video
        self._longest = (0.0, "")

    def add(self, name: str, steps: np.ndarray) -> None:
        """Include the steps of a video, in seconds. There must be at least one."""
        short, long = usual_range(steps)
        self._shortest = min(self._shortest, (short, name))
        self._longest = max(self._longest, (long, name))

    @property
    def is_uneven(self) -> bool:
        return _differ(self._shortest[0], self._longest[0])

    def __str__(self) -> str:
        return "{:.3g} seconds in {} and {:.3g} in {}".format(*self._shortest, *self._longest)


def constant_rate(intervals: np.ndarray) -> float | None:
    """Return a video's frame rate, given the seconds between its consecutive frames; None if it varies."""
    short, long = usual_range(intervals)
    if _differ(short, long):
        return None
    rate = 1 / float(intervals[intervals <= long + ROUNDING].mean())
    return round(rate) if math.isclose(rate, round(rate), rel_tol=RATE_TOLERANCE) else rate


def rate_advice(rates: Collection[float | None], sample_fps: float | None) -> str:
    """Say which `--sample-fps`, up to the present one, gives equal steps in videos of these `constant_rate`s."""
    constant = [rate for rate in rates if rate is not None]
    if len(constant) < len(rates):
        return "a frame rate varies, so no --sample-fps (sample_fps=) is exact, but a low one gives similar spans"
    if even := _even_rate(constant, sample_fps or math.inf):
        return f"--sample-fps {even:.4g} (sample_fps=) gives equal spans in the videos so far"
    return "no --sample-fps (sample_fps=) divides all frame rates, but a low one gives similar spans"


def usual_range(steps: np.ndarray) -> tuple[float, float]:
    """Return the shortest and the longest of a video's steps, apart from outliers."""
    ordered = np.sort(steps)  # np.quantile would take longer than opening a file of features
    last = len(ordered) - 1
    return float(ordered[round(OUTLIER_SHARE * last)]), float(ordered[round((1 - OUTLIER_SHARE) * last)])


def _differ(short: float, long: float) -> bool:
    return long > MAX_RATIO * short + ROUNDING


def _even_rate(rates: Sequence[float], limit: float) -> float | None:
    """Return the highest rate up to a limit that divides all frame rates; None if it is below about 1."""
    lowest = min(rates)
    for stride in range(1, math.ceil(lowest) + 1):
        strides = np.array(rates) * stride / lowest
        if lowest / stride <= limit and np.abs(strides - strides.round()).max() <= MAX_ODD_SHARE:
            return lowest / stride
    return None
