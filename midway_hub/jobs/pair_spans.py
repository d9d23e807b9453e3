"""The warning that the motion latents of a job describe different lengths of time."""

import logging
import math
from collections.abc import Sequence

import numpy as np

from midway_hub.batching import Pairing
from midway_hub.media.clip import Clip, VideoClip
from midway_hub.media.video.images import ImageReader

MAX_RATIO = 1.15  # of the longest span to the shortest; 24 and 25 frames per second are alike, 25 and 30 are not
ROUNDING = 1e-3  # seconds, to which some containers round their timestamps
QUANTILES = (0.1, 0.9)  # of the spans in a video, so that a few dropped frames do not count
RATE_TOLERANCE = 0.005  # of a frame rate; 29.97 frames per second count as 30
MAX_ODD_SHARE = 0.02  # of the pairs that may span one frame more or less, at a rate that is advised

logger = logging.getLogger("midway_hub")


class PairSpans:
    """The shortest and the longest time between the frames of a pair, in the videos so far."""

    def __init__(self) -> None:
        self._shortest = (math.inf, "")  # seconds, and the name of the video
        self._longest = (0.0, "")
        self._rates: set[float | None] = set()  # of the videos, as `_constant_rate` returns them

    def add(self, clip: Clip, pairing: Pairing) -> None:
        """Include the pairs of a clip, and warn when the spans first differ. Images have no times of their own."""
        if self._differ or not isinstance(clip, VideoClip) or clip.reader == ImageReader.name:
            return
        times = clip.timestamps
        spans = (times[pairing.offset :] - times[: -pairing.offset])[:: pairing.stride]
        if not len(spans):
            return
        self._rates.add(_constant_rate(clip))
        short, long = np.quantile(spans, QUANTILES, method="nearest").tolist()
        self._shortest = min(self._shortest, (short, clip.files[0].name))
        self._longest = max(self._longest, (long, clip.files[0].name))
        if self._differ:
            logger.warning(
                "pairs of frames span %.3g seconds in %s and %.3g in %s, so the same motion gives different latents; "
                "%s",
                *self._shortest,
                *self._longest,
                self._advice(clip.sample_fps),
            )

    def _advice(self, sample_fps: float | None) -> str:
        rates = [rate for rate in self._rates if rate is not None]
        if len(rates) < len(self._rates):
            return "a frame rate varies, so no --sample-fps (sample_fps=) is exact, but a low one gives similar spans"
        if even := _even_rate(rates, sample_fps or math.inf):
            return f"--sample-fps {even:.4g} (sample_fps=) gives equal spans in the videos so far"
        return "no --sample-fps (sample_fps=) divides all frame rates, but a low one gives similar spans"

    @property
    def _differ(self) -> bool:
        return self._longest[0] > MAX_RATIO * self._shortest[0] + ROUNDING


def _constant_rate(clip: VideoClip) -> float | None:
    """Return the rate of all frames from the first selected one to the last; None if it varies."""
    intervals = np.diff([clip.time(number) for number in range(clip.numbers[0], clip.numbers[-1] + 1)])
    short, long = np.quantile(intervals, QUANTILES, method="nearest").tolist()
    if long > MAX_RATIO * short + ROUNDING:
        return None
    rate = 1 / float(intervals[intervals <= long + ROUNDING].mean())
    return round(rate) if math.isclose(rate, round(rate), rel_tol=RATE_TOLERANCE) else rate


def _even_rate(rates: Sequence[float], limit: float) -> float | None:
    """Return the highest rate up to a limit that divides all frame rates; None if it is below about 1."""
    lowest = min(rates)
    for stride in range(1, math.ceil(lowest) + 1):
        strides = np.array(rates) * stride / lowest
        if lowest / stride <= limit and np.abs(strides - strides.round()).max() <= MAX_ODD_SHARE:
            return lowest / stride
    return None
