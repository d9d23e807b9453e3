"""Reader of a run directory, whatever state the run is in."""

import json
import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from midway_hub.training.configuration.text import parse_yaml

CONFIG, RUN, DATA, METRICS, DERIVED = "config.yaml", "run.json", "data.json", "metrics.jsonl", "derived.json"
ORIGIN = "origin.json"

_SAMPLES = {"segmentation": "pictures", "segment_motion": "clips of three frames"}

T = TypeVar("T", dict[str, Any], list[Any])


@dataclass(frozen=True)
class RunRecord:
    """The files of a run directory as plain data; empty where there is none yet."""

    directory: Path
    config: dict[str, Any]  # every resolved setting
    run: dict[str, Any]  # state, versions, resumes, incidents, ...
    data: dict[str, Any]  # fingerprint and rejected files
    derived: list[dict[str, Any]]  # numbers by name, value and reason
    origin: dict[str, Any]  # whose weights it began with, if any
    steps: list[int]  # at which something was logged, ascending
    series: dict[str, list[float]]  # metric at each of `steps`; NaN where it was not logged
    unreadable: list[str]  # a sentence each

    def setting(self, section: str, name: str) -> Any:
        return (self.config.get(section) or {}).get(name)

    @property
    def step(self) -> int:
        """The last step that the run or its log tells of."""
        return max(self.run.get("heartbeat", {}).get("step", 0), *self.steps[-1:], 0)

    @property
    def length(self) -> int | None:
        """Optimizer steps of the whole run, if they are known."""
        return self.run.get("steps") or self.config.get("steps")

    @property
    def batch_size(self) -> int | None:
        """Frame pairs (or pictures) of one optimizer step, if the configuration tells."""
        visits, pairs = self.setting("data", "visits_per_step"), self.setting("data", "pairs_per_visit")
        return self.setting("data", "batch_size") or (visits * pairs if visits and pairs else None)

    @property
    def recipe(self) -> str:
        return self.config.get("recipe") or "config.yaml"

    @property
    def versions(self) -> dict[str, str | None]:
        return self.run.get("versions", {})

    def facts(self, step: int) -> dict[str, Any]:
        """Describe how the weights after `step` steps were trained."""
        run, kind = self.run, self.config.get("kind", "pretrain")
        devices = Counter(run.get("devices", ()))
        facts: dict[str, Any] = {"recipe": self.recipe}
        facts["optimizer steps"] = f"{step:,}" + (f" of {self.length:,}" if self.length else "")
        if self.batch_size:
            what = _SAMPLES.get(kind, "frame pairs")
            facts |= {f"{what} per step": f"{self.batch_size:,}", f"{what} seen": f"{step * self.batch_size:,}"}
        facts["devices"] = ", ".join(f"{n} x {name}" if n > 1 else name for name, n in devices.items()) or "unknown"
        facts["precision"] = self.setting("engine", "precision") or "unknown"
        if hours := self._hours(step):
            facts["training hours"] = f"{hours:.2f}"
        facts["seed"] = self.config.get("seed", "unknown")
        if kind != "pretrain":
            facts["dynamics"] = self.setting("start", "dynamics")
            facts["encoder for both frames"] = self.setting("start", "encoder")
        elif start := run.get("start"):
            facts["starts from"] = f"{start.get('weights')}, sha256 {start.get('sha256')}"
            said = {number["name"]: number["value"] for number in self.derived}
            facts |= {name: value for name, value in said.items() if name.startswith(("weights of", "left out"))}
        if changes := run.get("lengths"):
            longer = (f"from {each['from']:,} to {each['to']:,} steps at step {each['step']:,}" for each in changes)
            facts["extended"] = "; ".join(longer)
        facts["resumes"] = len(run.get("resumes", ()))
        facts["incidents"] = run.get("incident_count", len(run.get("incidents", ())))
        quirks = [name for name, on in self.config.get("compat", {}).items() if on is True]
        return {**facts, "quirks of the released code": ", ".join(quirks) or "none"}

    def _hours(self, step: int) -> float:
        """Hours of the steps themselves: each line has the mean time of the steps since the line before."""
        total, before = 0.0, 0
        for at, seconds in zip(self.steps, self.series.get("seconds_per_step", ()), strict=False):
            if at <= step and math.isfinite(seconds):
                total, before = total + (at - before) * seconds, at
        return total / 3600


def read_run(run_dir: str | Path) -> RunRecord:
    """Read the directory of a run that is running, has ended, or crashed while it wrote.

    A damaged or missing file is named in `unreadable`, not raised.

    Raises:
        FileNotFoundError: It has neither `run.json` nor `config.yaml`.
    """
    directory = Path(run_dir)
    if not (directory / RUN).is_file() and not (directory / CONFIG).is_file():
        raise FileNotFoundError(
            f"{directory} is not a run directory: it contains neither {RUN} nor {CONFIG}. Give the folder that "
            "training wrote, e.g. runs/smoke"
        )
    trouble: list[str] = []

    def read(name: str, empty: T, *, optional: bool = False) -> T:
        path = directory / name
        if optional and not path.is_file():
            return empty
        try:
            text = path.read_text(encoding="utf-8")
            value = json.loads(text) if path.suffix == ".json" else parse_yaml(text, name)
        except FileNotFoundError:
            trouble.append(f"{name} is missing")
        except (OSError, ValueError, RecursionError) as error:
            trouble.append(f"{name} cannot be read: {error}")
        else:
            if isinstance(value, type(empty)):
                return value
            trouble.append(f"{name} contains a {type(value).__name__}, expected a {type(empty).__name__}")
        return empty

    steps, series = _columns(directory / METRICS, trouble)
    return RunRecord(
        directory=directory,
        config=read(CONFIG, {}),
        run=read(RUN, {}),
        data=read(DATA, {}),
        derived=read(DERIVED, [], optional=True),
        origin=read(ORIGIN, {}, optional=True),
        steps=steps,
        series=series,
        unreadable=trouble,
    )


def flatten(nested: Mapping[str, Any], separator: str = ".") -> dict[str, Any]:
    """Join the keys of nested mappings: `{"a": {"b": 1}}` becomes `{"a.b": 1}`."""
    flat: dict[str, Any] = {}
    for name, value in nested.items():
        if isinstance(value, Mapping) and value:
            flat.update({f"{name}{separator}{inner}": leaf for inner, leaf in flatten(value, separator).items()})
        else:
            flat[str(name)] = value
    return flat


def _columns(path: Path, trouble: list[str]) -> tuple[list[int], dict[str, list[float]]]:
    """Read metrics. A step that was logged twice, before a crash and after the resume, has what was logged last."""
    if not path.is_file():
        trouble.append(f"{path.name} is missing")
        return [], {}
    merged: dict[int, dict[str, float]] = {}
    bad = 0
    with path.open(encoding="utf-8", errors="replace") as lines:
        for line in filter(str.strip, lines):
            try:
                row = json.loads(line)
                numbers = {name: value for name, value in row.items() if isinstance(value, int | float)}
                merged.setdefault(int(numbers.pop("step")), {}).update(numbers)
            except (ValueError, TypeError, KeyError, AttributeError):
                bad += 1
    if bad:
        trouble.append(f"{path.name}: unreadable lines: {bad} (a killed run may leave a partial line)")
    steps = sorted(merged)
    names = dict.fromkeys(name for step in steps for name in merged[step])
    return steps, {name: [merged[step].get(name, math.nan) for step in steps] for name in names}
