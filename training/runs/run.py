"""The base class of training runs, which trains and then writes the report and export, and the kinds of runs."""

import contextlib
import dataclasses
import logging
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar

from midway_hub._utils.files.addresses import local_path
from midway_hub._utils.files.atomic import whole_folder
from midway_hub._utils.files.json import write_json
from midway_hub.hub import WeightsNotFoundError
from midway_hub.hub.credits import find_origins, merged
from midway_hub.training import migrations
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data.settings import comparable
from midway_hub.training.engine.checkpoint import BEST
from midway_hub.training.engine.loop import Outcome, train
from midway_hub.training.engine.numerics import preserved_numerics
from midway_hub.training.engine.processes import Collectives, Interrupt, make_fabric
from midway_hub.training.engine.protocol import Derived, Plan, Probe, Run, Trainable, Verdict
from midway_hub.training.engine.run_directory import RunRecord, check_shared, stored_config
from midway_hub.training.recipes import LENGTH
from midway_hub.training.recipes.configuration import (
    Configuration,
    completed,
    load_configuration,
    places,
    validate,
    with_overrides,
)
from midway_hub.training.report import write_report
from midway_hub.training.report.export import checkpoint_steps, export_run, set_export_aside
from midway_hub.training.report.export_check import check_exportable
from midway_hub.training.report.record import ORIGIN, read_run
from midway_hub.training.runs.initial_weights import check_initial_weights, record_initial_weights
from midway_hub.training.runs.scores import ScoreMonitor
from midway_hub.training.runs.verdict import Finding, judge
from midway_hub.training.tasks.base import StartSettings, WeightsSettings

_log = logging.getLogger("midway_hub")


KINDS = {
    "pretrain": "runs.pretraining.Pretraining",
    "flow": "runs.finetuning.FlowFinetuning",
    "segmentation": "runs.finetuning.SegmentationFinetuning",
    "moving_objects": "experimental.guess_what_moves.run.MovingObjectsRun",
}
"""The class of each kind of run, as `module.Class` below `midway_hub.training`; it is imported on first use."""

# The settings classes of the recipes that are not training runs
_OTHER_RECIPE_KINDS = {
    "init": "runs.chain.InitConfig",
    "chain": "runs.chain_config.Chain",
    "clips": "runs.chain.MixedClipsConfig",
}

VIDEO_INDEX = "video_index"
"""Subfolder of a run directory that caches the videos' frame indexes; it may be deleted at any time."""

SHARDS = "shards"
"""Subfolder of a run directory that records the shards at the start of the run, and those unreachable since."""

CLIP_LOADING_KEYS = (
    "data.workers",
    "data.prefetch",
    "data.start_method",
    "data.max_rejected",
    "data.cache_gib",
    "data.retries",
    "data.flow.cache_gib",
)
"""Keys that affect how clips are loaded, but not which clips."""


class TrainingRun[C: Configuration](Run):
    """Base class of training runs. Each subclass builds the data and the `Trainable` of one kind of run.

    Args:
        config: The run's configuration.
        directory: The run directory; the run resumes if this contains a checkpoint.
        longer: Allow a resumed run to be longer than it was configured before. Its earlier export is kept under the
            name of its step.

    Attributes:
        config: The configuration. A resumed run keeps the defaults and the recipe that it started with.
        stored: The configuration that the directory contained, if any.
        resumes: Whether the directory contains a checkpoint.
        steps_done: The step of its last one, or 0.
        collectives: Connects the processes while `run` lasts.
        plan: Run length, batch sizes and other derived values; set by `open`.
        outcome: How the run ended; set by `run` in every process.
        signalled: Whether any process received a signal; a run finishes despite one in its last step or its export.
    """

    kind: ClassVar[str]
    settings: ClassVar[type[Configuration]]
    changeable: ClassVar[tuple[str, ...]]
    """Keys that a resumed run may change, besides paths and the engine's; the data's fingerprint is still compared."""
    how_to_measure: ClassVar[str] = "a new run with evaluation.every_steps has one"

    config: C
    collectives: Collectives
    plan: Plan
    outcome: Outcome
    signalled: bool = False

    def __init__(self, config: C, directory: Path, *, longer: bool = False) -> None:
        directory = local_path(directory)

        # An unreadable stored configuration is reported later, when the directory is opened
        self.stored: C | None = None
        with contextlib.suppress(OSError, ValueError):
            self.stored = validate(type(config), stored_config(directory))
            config = migrations.as_begun(config, self.stored, config.typed_keys)

        self.config = config
        self.directory = directory
        self.longer = longer
        self.engine = config.engine
        self.seed = config.seed
        steps = checkpoint_steps(directory)
        self.resumes = bool(steps)
        self.steps_done = max(steps, default=0)
        self.earlier = migrations.EarlierRun(directory, self.steps_done, longer=longer)
        self.may_change = ("recipe", "description", *self.changeable, *places(config), *(LENGTH if longer else ()))
        self.may_change += self.earlier.unrecorded_keys

    # Methods that each kind of run implements or overrides

    @abstractmethod
    def open(self) -> None:
        """Open the data and build the network; sets `plan`, `trainable`, `batches` and `probes`."""

    @abstractmethod
    def inspect_data(self) -> dict[str, Any]:
        """Check that the data can be opened and suit the run, without starting it or writing anything.

        Returns:
            The fingerprint of the training data, as in the run's `data.json`, except for how samples are drawn.
        """

    @abstractmethod
    def save_samples(self, folder: Path) -> None:
        """Save a few training samples as images, as the network receives them."""

    @classmethod
    @abstractmethod
    def forecast(cls, config: Any) -> Plan:
        """Compute the plan of a run on its data, without starting it or downloading anything."""

    @classmethod
    @abstractmethod
    def rebuild(cls, values: Mapping[str, Any], directory: Path) -> Trainable:
        """Build a run's `Trainable` to load a checkpoint into, without reading its data or its initial weights."""

    def derived(self) -> Sequence[Derived]:
        """Return the values derived from the configuration, each with its reason."""
        return self.plan.derived

    def findings(self) -> list[Finding]:
        """Return the logged measurements of a finished run."""
        findings = []
        for monitor, metrics in self._last_scores():
            summary = monitor.review(self.run_length.steps, metrics).summary
            if monitor.has_initial_value():
                findings.append(Finding(summary, monitor.shows_gain(metrics), monitor.describe_change(metrics)))
            else:
                findings.append(Finding(summary))

        is_outdated = any(isinstance(probe, ScoreMonitor) and probe.has_new_data() for probe in self.probes)
        metrics = {} if is_outdated else last_values(self.directory, "evaluation/")
        if entries := [f"{name} {value:.3g}" for name, value in metrics.items() if not name.endswith("seconds")]:
            findings.append(Finding(f"latest held-out metrics: {', '.join(entries[:4])}"))
        return findings

    def learned(self) -> str:
        """Summarise in one line how well a finished run has learned; empty if nothing was evaluated."""
        return "; ".join(map(str, self.findings()))

    def warmup_steps(self) -> int:
        """Return the length of the warm-up."""
        return self.plan.warmup_steps

    # Methods shared by all kinds

    def judge(self) -> Verdict:
        return judge(
            self.findings(),
            steps=self.run_length.steps,
            warmup_steps=self.warmup_steps(),
            peak_lr=self.plan.peak_lr,
            advice=self.how_to_measure,
        )

    def late_probes(self) -> list[Probe]:
        scored = [monitor for monitor, _ in self._last_scores()]
        return [probe for probe in self.probes if isinstance(probe, ScoreMonitor) and probe not in scored]

    def _last_scores(self) -> Iterator[tuple[ScoreMonitor, dict[str, float]]]:
        """Yield each monitor that has scored the last step on its present data, with its metrics."""
        record = read_run(self.directory)
        for probe in self.probes:
            if isinstance(probe, ScoreMonitor) and not probe.has_new_data():
                value = record.logged(f"{probe.name}/{probe.score.key}").get(self.plan.run_length.steps)
                if value is not None:
                    yield probe, {probe.score.key: value}

    @classmethod
    def load(cls, recipe: str | Path, overrides: Sequence[str] = ()) -> C:
        """Read a recipe by name or path, such as a saved `config.yaml`, and apply dotted overrides.

        Raises:
            ConfigError: An unknown or mistyped key, a wrong type or an invalid value; the message lists all of them.
        """
        return load_configuration(cls.settings, recipe, overrides, kind=cls.kind)  # type: ignore[return-value]

    @classmethod
    def load_stored(cls, directory: Path, overrides: Sequence[str] = ()) -> C:
        """Read the configuration of a run, and apply dotted overrides."""
        values = with_overrides(stored_config(directory), overrides, cls.settings)
        return validate(cls.settings, values).with_typed({}, overrides, is_stored=True)  # type: ignore[return-value]

    def batch_options(self) -> dict[str, Any]:
        """Return the keyword arguments that give a data loader this process's share of every step."""
        fabric = self.fabric
        return {
            "seed": self.seed,
            "run_length": self.plan.run_length,
            "rank": fabric.global_rank,
            "world_size": fabric.world_size,
            "accumulate": self.engine.accumulate,
            "pin_memory": fabric.device.type == "cuda",
        }

    def run(self) -> Outcome | None:
        """Train, resuming from the last complete checkpoint if any, then write the export and report; see `train`.

        No process returns before the weights are written.

        Returns:
            How the run ended; None in every process but the first.

        Raises:
            ConfigError: The configuration does not suit the data or the processes.
            OSError: The data or the initial weights could not be loaded. A resumed run does not load the latter.
            RunDirectoryNotSharedError: The run resumes, and its nodes do not have the same checkpoints.
            ValueError: A plugin has changed the network in a way that its export would lose.
        """
        self.check_resumable()
        with preserved_numerics():
            self.fabric = make_fabric(self.engine)
            with contextlib.closing(Collectives(self.fabric, self.engine)) as collectives:
                self.collectives = collectives
                check_shared(collectives, self.directory, self.resumes)
                self.open()
                check_exportable(self.trainable)
                self.run_length = self.plan.run_length

                # A signal ends a process during start-up, and is deferred afterwards. All processes switch together, so
                # that none waits for another that has ended.
                collectives.barrier()
                with Interrupt() as interrupt:
                    collectives.barrier()
                    self.outcome = train(self, interrupt)
                    if self.outcome.state == "finished":  # after the export, since the report shows the final state
                        collectives.on_rank_zero(lambda: write_report(self.directory), slow=True)
                    self.signalled = any(collectives.gather(interrupt.requested is not None))
        return self.outcome if self.fabric.is_global_zero else None

    def check_resumable(self) -> None:
        """Raise a ValueError if the directory contains a run of other files than this command would train with."""
        if self.resumes:
            check_initial_weights(self.directory, self.config)
        self.check_plugins()

    def check_plugins(self) -> None:
        """Raise a ConfigError if a plugin has been edited since the run trained with it; `resume` only warns."""
        if not self.steps_done or self.config.is_stored:
            return
        if changed := RunRecord(self.directory / "run.json").changed_plugins():
            raise ConfigError(
                f"the plugin {', '.join(changed)} has changed since the run in {self.directory} trained with it; "
                f"choose another directory to train with the present one, or continue the old run with `resume "
                f"{self.directory}`"
            )

    def on_finish(self, checkpoint: Path) -> None:
        """Export the weights, unless an earlier job has."""
        _log.info("training finished; writing the export and the report")
        if (self.directory / "export").exists():
            return

        has_best = self.keep is not None and (checkpoint / BEST).exists()
        if self.keep is not None and not has_best:
            _log.warning(
                "%s was never evaluated; exporting the last weights instead of the best",
                self.keep.name.partition("/")[2],
            )
        self.export(self.directory, self.directory / "export", name=Path(self.config.recipe).stem, best=has_best)

    @classmethod
    def export(cls, directory: Path, out: Path, **options: Any) -> Path:
        """Save a run's weights in the format that `from_pretrained` loads; see `export_run`."""
        return export_run(directory, out, build=lambda values: cls.rebuild(values, directory), load=cls.load, **options)

    def values(self) -> dict[str, Any]:
        return self.config.to_dict()

    def complete(self, values: Mapping[str, Any]) -> Mapping[str, Any]:
        return completed(values, type(self.config))

    def comparable(self, fingerprint: Mapping[str, Any]) -> Mapping[str, Any]:
        return comparable(fingerprint)

    def on_open(self) -> None:
        """Save the derived values, the origin of the initial weights and a few samples to the run directory."""
        if self.longer:
            set_export_aside(self.directory)
        write_json(self.directory / "derived.json", [dataclasses.asdict(number) for number in self.derived()])
        write_origin(self.directory, self.config.start)  # type: ignore[attr-defined]  # every kind has one
        if not self.resumes:
            record_initial_weights(self.directory, self.config)
        if not (self.directory / "samples").exists():
            with whole_folder(self.directory / "samples") as folder:
                self.save_samples(folder)


def write_origin(run_dir: Path, start: WeightsSettings) -> None:
    """Record where a run's initial weights came from, for its export to credit, unless that is recorded already."""
    head = start.head if isinstance(start, StartSettings) else None
    if not (start.weights or head) or (run_dir / ORIGIN).exists():
        return
    with contextlib.suppress(WeightsNotFoundError):  # a resumed run no longer needs its initial weights
        of_weights = find_origins(start.weights, revision=start.revision) if start.weights else ()
        origins = [dataclasses.asdict(origin) for origin in merged(of_weights, find_origins(head) if head else ())]
        base = origins[0] if of_weights else {}
        write_json(run_dir / ORIGIN, {**base, "origins": origins})


def last_values(run_dir: Path, prefix: str) -> dict[str, float]:
    """Return the last non-NaN value of every logged metric that starts with `prefix`, by its name without that."""
    metrics = {}
    for name, series in read_run(run_dir).series.items():
        if name.startswith(prefix):
            values = [value for value in series if value == value]  # false for NaN
            if values:
                metrics[name.removeprefix(prefix)] = values[-1]
    return metrics


def kind(name: str) -> type[TrainingRun[Any]]:
    """Return the class for a kind of run.

    Raises:
        ValueError: `name` is not in `KINDS`.
    """
    migrations.refuse_withdrawn(name)
    if name not in KINDS:
        raise ValueError(f"unknown kind of run {name!r}; choose from: {', '.join(KINDS)}")
    return _import_class(KINDS[name])


def kind_of_run(run_dir: str | Path) -> str:
    """Return the kind of the run in a directory.

    Raises:
        FileNotFoundError: It is not a run directory.
    """
    try:
        return str(stored_config(Path(run_dir)).get("kind", "pretrain"))
    except FileNotFoundError:
        raise FileNotFoundError(
            f"{run_dir} is not a run directory: it has no config.yaml; start one with `pretrain`"
        ) from None


def exporter(run_dir: Path) -> Callable[..., Path]:
    """Return the function that exports the run in a directory; see `TrainingRun.export`."""
    name = kind_of_run(run_dir)
    if name == migrations.SegmenterRun.kind:
        segmenter: Any = migrations.SegmenterRun(run_dir)
        return partial(export_run, build=lambda values: segmenter, command=segmenter.command)
    return kind(name).export


def settings_of(recipe_kind: str) -> type[Settings]:
    """Return the settings class for a kind of recipe, including the kinds that are not training runs."""
    class_path = _OTHER_RECIPE_KINDS.get(recipe_kind)
    return _import_class(class_path) if class_path else kind(recipe_kind).settings


def _import_class(class_path: str) -> Any:
    module, _, class_name = class_path.rpartition(".")
    return getattr(import_module(f"midway_hub.training.{module}"), class_name)
