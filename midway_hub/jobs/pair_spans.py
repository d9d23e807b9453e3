"""The warning that the motion latents of a job describe different lengths of time."""

import logging

import numpy as np

from midway_hub.batching import Pairing
from midway_hub.media.clip import Clip
from midway_hub.media.time_steps import StepRange, constant_rate, rate_advice

logger = logging.getLogger("midway_hub")


class PairSpans:
    """The shortest and the longest time between the frames of a pair, in the videos so far."""

    def __init__(self) -> None:
        self._range = StepRange()
        self._rates: set[float | None] = set()  # of the videos, as `constant_rate` returns them

    def add(self, clip: Clip, pairing: Pairing) -> None:
        """Include the pairs of a clip, and warn when the spans first differ."""
        if self._range.is_uneven or not clip.has_times:
            return
        times = clip.timestamps
        spans = (times[pairing.offset :] - times[: -pairing.offset])[:: pairing.stride]
        if not len(spans):
            return
        intervals = np.diff([clip.time(number) for number in range(clip.numbers[0], clip.numbers[-1] + 1)])
        self._rates.add(constant_rate(intervals))
        self._range.add(clip.files[0].name if clip.files else "the clip", spans)
        if self._range.is_uneven:
            logger.warning(
                "pairs of frames span %s, so the same motion gives different latents; %s",
                self._range,
                rate_advice(self._rates, clip.sample_fps),
            )
