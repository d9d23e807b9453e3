"""Monitors that compare one score of a run with its value before training."""

import contextlib
import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from midway_hub._utils.files.json import read_json, write_json
from midway_hub.training.engine.protocol import Probe, Review, Trainable

MIN_MIOU_GAIN = 2.0  # points by which a mean IoU has to rise to count as a gain
MIN_ERROR_DROP = 0.02  # fraction by which an error has to fall to count as a gain


@dataclass(frozen=True)
class Score:
    """The metric that tells whether a run has learned.

    Attributes:
        key: Its name among the metrics of its probe.
        label: Its name in the log and the summary.
        min_gain: The smallest rise that counts. None: it is an error, which has to fall by `MIN_ERROR_DROP`.
        threshold: The value to beat as well, such as that of a constant answer. Any head soon beats its random start.
    """

    key: str
    label: str
    min_gain: float | None
    threshold: float = 0.0

    def is_gain(self, before: float, after: float) -> bool:
        """Return whether a change is a clear improvement; False if a value is NaN."""
        if self.min_gain is None:
            return after < (1 - MIN_ERROR_DROP) * before and after < (1 - MIN_ERROR_DROP) * self.threshold
        return after >= before + self.min_gain and after > self.threshold


class ScoreMonitor:
    """Makes a probe a `Monitor`, which the engine also runs before the first step and after the last.

    Args:
        probe: Measures the score.
        score: Which of its metrics counts.
        directory: The run directory, which keeps the initial value.
        measured_on: Identifies the data, as JSON. If a resumed run has other data, it has no initial value.
    """

    def __init__(self, probe: Probe, score: Score, directory: Path, measured_on: Any) -> None:
        self.name = probe.name
        self.every = probe.every
        self.score = score
        self._probe = probe
        self._file = directory / f"{probe.name}_before.json"
        self._data_file = directory / f"{probe.name}_data.json"  # exists only if the data are not those of step 0
        self._measured_on = measured_on

    def __call__(self, trainable: Trainable) -> dict[str, float]:
        return self._probe(trainable)

    def review(self, step: int, metrics: Mapping[str, float]) -> Review:
        """Describe the score of a step. That of step 0 is saved for later comparisons."""
        value = metrics[self.score.key]
        if step == 0:
            write_json(self._file, {self.score.key: value, "measured_on": self._measured_on})
            self._data_file.unlink(missing_ok=True)
        elif self._last_data() != {"measured_on": self._measured_on}:
            write_json(self._data_file, {"measured_on": self._measured_on})

        before = self._initial_value() if step else math.nan
        if math.isnan(before):
            return Review(summary=f"{self.score.label} {value:#.3g}", warnings={})
        goal = (
            f" over both that and a trivial guess, which has {self.score.threshold:.3g}" if self.score.threshold else ""
        )
        verdict = "" if self.score.is_gain(before, value) else f" (no clear gain{goal})"
        return Review(summary=f"{self.score.label} {before:#.3g} before, {value:#.3g} after{verdict}", warnings={})

    def has_initial_value(self) -> bool:
        """Return whether the score was measured before training, on the same data."""
        return not math.isnan(self._initial_value())

    def describe_change(self, metrics: Mapping[str, float]) -> str:
        """Return the score before training and the one among the probe's metrics, in words."""
        return f"the {self.score.label} went from {self._initial_value():#.3g} to {metrics[self.score.key]:#.3g}"

    def shows_gain(self, metrics: Mapping[str, float]) -> bool:
        """Return whether the score among the probe's metrics is clearly better than before training."""
        return self.score.is_gain(self._initial_value(), metrics.get(self.score.key, math.nan))

    def has_new_data(self) -> bool:
        """Return whether the last score is known to be from other data."""
        return self._last_data() not in (None, {"measured_on": self._measured_on})

    def _last_data(self) -> dict[str, Any] | None:
        for file in (self._data_file, self._file):
            with contextlib.suppress(OSError, ValueError):
                return {"measured_on": read_json(file, keys=("measured_on",))["measured_on"]}
        return None

    def _initial_value(self) -> float:
        with contextlib.suppress(OSError, ValueError):  # runs of earlier releases have no such file
            record = read_json(self._file, keys=(self.score.key, "measured_on"))
            if record["measured_on"] == self._measured_on:
                return record[self.score.key]
        return math.nan
