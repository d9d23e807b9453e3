"""Reading the directory of a run that is running, has finished or has crashed."""

import json
import math
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from midway_hub._utils.files.changes import flatten
from midway_hub._utils.files.redaction import without_folders
from midway_hub._utils.files.shared_paths import shown_name
from midway_hub.hub.credits import Origin, parse_origins
from midway_hub.training.configuration.text import parse_yaml
from midway_hub.training.migrations import upgrade_run

CONFIG = "config.yaml"
RUN = "run.json"
DATA = "data.json"
METRICS = "metrics.jsonl"
DERIVED = "derived.json"
ORIGIN = "origin.json"

PROBE_MIOU = "linear_probe/miou"  # the metric that `validation.labels` adds

_SAMPLE_NAMES = {"segmentation": "pictures", "segment_motion": "clips of three frames", "moving_objects": "frames"}
"""What a training sample is called, for the kinds of run that do not train on frame pairs."""


@dataclass(frozen=True)
class RunRecord:
    """The contents of a run directory. A field is empty if its file is missing or unreadable."""

    directory: Path
    config: dict[str, Any]  # every resolved setting
    run: dict[str, Any]  # state, versions, resumes, incidents, ...
    data: dict[str, Any]  # fingerprint and rejected files
    derived: list[dict[str, Any]]  # quantities derived from the settings, each with `name`, `value` and `reason`
    origin: dict[str, Any]  # provenance of the initial weights, if there were any
    steps: list[int]  # the steps at which metrics were logged, ascending
    series: dict[str, list[float]]  # each metric's value at each of `steps`; NaN where it was not logged
    unreadable: list[str]  # one message per missing or corrupt file

    @property
    def origins(self) -> list[Origin]:
        """The licensed weights that the run started from: its base, what that credits, and its initial head."""
        return [origin for origin in parse_origins(self.origin.get("origins", [self.origin])) if origin.licence]

    def setting(self, section: str, name: str) -> Any:
        """Return the setting `section.name`, or None if the configuration does not have it."""
        return (self.config.get(section) or {}).get(name)

    def logged(self, metric: str, *, until: float = math.inf) -> dict[int, float]:
        """Return the finite values of a metric by their step, up to the step `until`."""
        values = zip(self.steps, self.series.get(metric, ()), strict=False)
        return {step: value for step, value in values if step <= until and math.isfinite(value)}

    @property
    def kind(self) -> str:
        """The kind of run, such as `pretrain` or `flow`."""
        return self.config.get("kind", "pretrain")

    @property
    def step(self) -> int:
        """The latest step according to the heartbeat or the metrics."""
        return max(self.run.get("heartbeat", {}).get("step", 0), *self.steps[-1:], 0)

    @property
    def length(self) -> int | None:
        """The total number of optimizer steps, if known."""
        return self.run.get("steps") or self.config.get("steps")

    @property
    def batch_size(self) -> int | None:
        """The number of samples (frame pairs or images) per optimizer step, if known."""
        visits = self.setting("data", "visits_per_step")
        pairs = self.setting("data", "pairs_per_visit")
        return self.setting("data", "batch_size") or (visits * pairs if visits and pairs else None)

    @property
    def recipe(self) -> str:
        return shown_name(self.config.get("recipe") or "config.yaml")

    @property
    def class_names(self) -> set[str]:
        """The names in all lists of classes that the run's settings and the fingerprint of its data contain."""
        values = flatten({"config": self.config, "data": self.data})
        lists = [value for key, value in values.items() if key.endswith("classes") and isinstance(value, list)]
        return {str(name) for names in lists for name in names}

    @property
    def versions(self) -> dict[str, str | None]:
        return self.run.get("versions", {})

    def facts(self, step: int) -> dict[str, Any]:
        """Describe the training up to `step`, as table rows for the report and the model card."""
        run = self.run
        kind = self.kind

        # Amount of training
        rows: dict[str, Any] = {"recipe": self.recipe}
        rows["optimizer steps"] = f"{step:,}" + (f" of {self.length:,}" if self.length else "")
        if self.batch_size:
            samples = _SAMPLE_NAMES.get(kind, "frame pairs")
            rows[f"{samples} per step"] = f"{self.batch_size:,}"
            rows[f"{samples} seen"] = f"{step * self.batch_size:,}"

        if scores := self.logged(PROBE_MIOU, until=step):
            ends = sorted({min(scores), max(scores)})
            rows["linear probe mIoU"] = ", ".join(f"{scores[end]:.1f} at step {end:,}" for end in ends)

        # Hardware and time
        devices = Counter(run.get("devices", ()))
        rows["devices"] = ", ".join(f"{n} x {name}" if n > 1 else name for name, n in devices.items()) or "unknown"
        rows["precision"] = self.setting("engine", "precision") or "unknown"
        if hours := self.training_hours(step):
            rows["training hours"] = f"{hours:.2f}"

        # Initialisation
        rows["seed"] = self.config.get("seed", "unknown")
        if kind in ("flow", "segmentation"):
            rows["dynamics"] = self.setting("start", "dynamics")
            rows["encoder for both frames"] = self.setting("start", "encoder")
        elif start := run.get("start"):
            rows["starts from"] = f"{without_folders(str(start.get('weights')))}, sha256 {start.get('sha256')}"
            derived = {quantity["name"]: quantity["value"] for quantity in self.derived}
            rows |= {name: value for name, value in derived.items() if name.startswith(("weights of", "left out"))}

        # History of the run
        if changes := run.get("lengths"):
            rows["extended"] = "; ".join(
                f"from {change['from']:,} to {change['to']:,} steps at step {change['step']:,}" for change in changes
            )
        rows["resumes"] = len(run.get("resumes", ()))
        rows["incidents"] = run.get("incident_count", len(run.get("incidents", ())))

        quirks = [name for name, enabled in self.config.get("compat", {}).items() if enabled is True]
        return {**rows, "quirks of the released code": ", ".join(quirks) or "none"}

    def training_hours(self, step: int) -> float:
        """Sum the time spent in training steps up to `step`."""
        total_seconds = 0.0
        previous_step = 0
        # Each logged value is the mean time of the steps since the previous one
        for logged_step, seconds in zip(self.steps, self.series.get("seconds_per_step", ()), strict=False):
            if logged_step <= step and math.isfinite(seconds):
                total_seconds = total_seconds + (logged_step - previous_step) * seconds
                previous_step = logged_step
        return total_seconds / 3600


def read_run(run_dir: str | Path) -> RunRecord:
    """Read a run directory, even if the run is in progress or crashed while writing.

    Missing and corrupt files do not raise an error, but are listed in `RunRecord.unreadable`.

    Raises:
        FileNotFoundError: The directory contains neither `run.json` nor `config.yaml`.
    """
    directory = Path(run_dir)
    if not (directory / RUN).is_file() and not (directory / CONFIG).is_file():
        raise FileNotFoundError(
            f"{directory} is not a run directory: it contains neither {RUN} nor {CONFIG}. Give the folder that "
            "training wrote, e.g. runs/smoke"
        )
    problems: list[str] = []

    def read[T: (dict[str, Any], list[Any])](name: str, empty: T, *, optional: bool = False) -> T:
        """Parse a JSON or YAML file. Return `empty` if that fails, or if the content is of another type."""
        path = directory / name
        if optional and not path.is_file():
            return empty
        try:
            text = path.read_text(encoding="utf-8")
            value = json.loads(text) if path.suffix == ".json" else parse_yaml(text, name)
        except FileNotFoundError:
            problems.append(f"{name} is missing")
        except (OSError, ValueError, RecursionError) as error:
            problems.append(f"{name} cannot be read: {error}")
        else:
            if isinstance(value, type(empty)):
                return value
            problems.append(f"{name} contains a {type(value).__name__}, expected a {type(empty).__name__}")
        return empty

    steps, series = _read_metrics(directory / METRICS, problems)
    config = read(CONFIG, {})
    return RunRecord(
        directory=directory,
        config=config and upgrade_run(config),
        run=read(RUN, {}),
        data=read(DATA, {}),
        derived=read(DERIVED, [], optional=True),
        origin=read(ORIGIN, {}, optional=True),
        steps=steps,
        series=series,
        unreadable=problems,
    )


def _read_metrics(path: Path, problems: list[str]) -> tuple[list[int], dict[str, list[float]]]:
    """Read metrics.jsonl into `RunRecord.steps` and `RunRecord.series`, appending any error messages to `problems`."""
    if not path.is_file():
        problems.append(f"{path.name} is missing")
        return [], {}

    # If a step was logged twice, before a crash and after the resume, the later values win
    by_step: dict[int, dict[str, float]] = {}
    bad_lines = 0
    with path.open(encoding="utf-8", errors="replace") as lines:
        for line in filter(str.strip, lines):
            try:
                row = json.loads(line)
                metrics = {name: value for name, value in row.items() if isinstance(value, int | float)}
                by_step.setdefault(int(metrics.pop("step")), {}).update(metrics)
            except ValueError, TypeError, KeyError, AttributeError:
                bad_lines += 1
    if bad_lines:
        problems.append(f"{path.name}: unreadable lines: {bad_lines} (a killed run may leave a partial line)")

    steps = sorted(by_step)
    names = dict.fromkeys(name for step in steps for name in by_step[step])
    return steps, {name: [by_step[step].get(name, math.nan) for step in steps] for name in names}
