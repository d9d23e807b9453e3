"""The result of a comparison, as a table and as JSON."""

import json
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any

import numpy as np

from midway_hub._utils.messages import some_of
from midway_hub.training.comparison.motion_pairs import MotionPairs
from midway_hub.training.evaluation.probes.labels import ProbeLabels
from midway_hub.training.evaluation.probes.learning import ERROR, TRANSFER
from midway_hub.training.evaluation.probes.motion import LATENTS, MATCHING
from midway_hub.training.report.record import RunRecord

PROBE = "probe"
AGREEMENT = "agreement"  # the same score, on model-labelled frames
MASKS = "masks"

COLUMNS = {
    PROBE: ("probe mIoU", ".1f"),
    AGREEMENT: ("agreement mIoU", ".1f"),
    MATCHING: ("matching R²", "z.2f"),
    LATENTS: ("latents R²", "z.2f"),
    MASKS: ("masks J", ".1f"),
    ERROR: ("prediction error", ".2f"),
    TRANSFER: ("transfer error", ".2f"),
    "samples": ("samples", ",.0f"),
    "minutes": ("minutes", ".1f"),
}
"""The heading and the number format of each value."""

MAX_TABLE_SETTINGS = 3  # per row; the page and the JSON have all


@dataclass(frozen=True)
class Entry:
    """The results of one network."""

    name: str
    values: dict[str, float]  # by the keys of `COLUMNS`
    predictions: list[np.ndarray]  # class ids (H, W), for each of `Comparison.previews`
    record: RunRecord | None = None


@dataclass
class Row:
    """A network, or several that differ only in their seed."""

    name: str
    entries: list[Entry]
    settings: dict[str, Any] = field(default_factory=dict)  # those that differ between the runs
    is_reference: bool = False

    def values(self, key: str) -> list[float]:
        """Return a value of each entry that has it."""
        return [entry.values[key] for entry in self.entries if key in entry.values]

    def cell(self, key: str) -> str:
        """Format the mean of a value, with its range if the seeds differ."""
        if not (values := self.values(key)):
            return ""
        mean, low, high = (format(value, COLUMNS[key][1]) for value in (fmean(values), min(values), max(values)))
        return mean if low == high else f"{mean} ({low}{' to ' if low.startswith('-') else '-'}{high})"


@dataclass(frozen=True)
class Comparison:
    """The rows of the compared networks in the given order, followed by the two references."""

    rows: list[Row]
    score: str  # `PROBE` or `AGREEMENT`
    labels: ProbeLabels
    previews: list[tuple[np.ndarray, np.ndarray]]  # a few small validation images, with their labels
    motion: MotionPairs | None = None  # the examples of the motion probe, if there are any
    caveats: tuple[str, ...] = ()  # such as why there are none

    @property
    def columns(self) -> list[str]:
        """The keys of the values that any row has."""
        return list(filter(self.values, COLUMNS))

    def values(self, key: str) -> list[float]:
        """Return a value of each entry that has it, in all rows."""
        return [value for row in self.rows for value in row.values(key)]

    def table(self) -> tuple[list[str], list[list[str]]]:
        """Return the header and the rows of the table."""
        header = ["name", *(COLUMNS[key][0] for key in self.columns)]
        lines = [[row.name, *map(row.cell, self.columns)] for row in self.rows]
        if any(row.settings for row in self.rows):
            header.append("settings that differ")
            for line, row in zip(lines, self.rows, strict=True):
                settings = [f"{key}={format_setting(value)}" for key, value in row.settings.items()]
                line.append(some_of(settings, MAX_TABLE_SETTINGS, " "))
        return header, lines

    def settings_table(self) -> tuple[list[str], list[list[str]]]:
        """Return the header and the rows of a table of all settings that differ between the runs."""
        runs = [row for row in self.rows if row.entries[0].record]
        keys = dict.fromkeys(key for row in runs for key in row.settings)
        lines = [[key, *(format_setting(row.settings.get(key, "not used")) for row in runs)] for key in keys]
        return ["setting", *(row.name for row in runs)], lines

    def notes(self) -> list[str]:
        """Return what a reader of the table has to know."""
        notes = [f"Labels: {self.labels.description}."]
        if self.score == AGREEMENT:
            notes.append("Agreement means little unless these labels are right. Check them on the page.")
        if self.motion is not None:
            notes.append(f"Motion: {self.motion.description}.")
            notes.append("R² is 1 if a linear layer reads that flow exactly, from matched features or from latents.")
        notes += self.caveats
        if ERROR in self.columns:
            notes.append("The errors are each run's last validation, on its own features. Lower is better.")
        if any(len(row.entries) > 1 for row in self.rows):
            notes.append("A row of several seeds gives their mean and range.")
        elif sum(row.entries[0].record is not None for row in self.rows) > 1:
            notes.append("Each row is one seed. Add runs with another seed before you trust a small difference.")
        return notes

    def to_dict(self) -> dict[str, Any]:
        """Return the results as plain data. A row has the means, and its `entries` have the values of each seed."""
        rows = [
            {
                "name": row.name,
                "reference": row.is_reference,
                **{key: fmean(row.values(key)) if row.values(key) else None for key in self.columns},
                "settings": row.settings,
                "entries": [{"name": entry.name, **entry.values} for entry in row.entries],
            }
            for row in self.rows
        ]
        motion = self.motion and self.motion.description
        return {
            "score": self.score,
            "labels": self.labels.description,
            "motion": motion,
            "caveats": list(self.caveats),
            "rows": rows,
        }


def format_setting(value: Any) -> str:
    """Format a value as an override would spell it."""
    return value if isinstance(value, str) else json.dumps(value, separators=(",", ":"), ensure_ascii=False)
