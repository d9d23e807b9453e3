"""A run of any kind, from its configuration and directory to its report and exported weights; and the kinds by name."""

import contextlib
import dataclasses
import logging
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar, Generic, TypeVar

from midway_hub.hub import WeightsNotFoundError, origin_of
from midway_hub.media.files import write_json
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.settings import comparable
from midway_hub.training.engine.checkpoint import BEST
from midway_hub.training.engine.loop import Outcome, train
from midway_hub.training.engine.numerics import preserved_numerics
from midway_hub.training.engine.processes import Collectives, make_fabric
from midway_hub.training.engine.protocol import Derived, Plan, Run, Trainable
from midway_hub.training.engine.run_directory import stored_config
from midway_hub.training.recipes.configuration import (
    LENGTH,
    Configuration,
    as_begun,
    completed,
    overridden,
    places,
    read_values,
    validate,
)
from midway_hub.training.report import write_report
from midway_hub.training.report.export import checkpoint_steps, export_run, set_export_aside
from midway_hub.training.report.record import ORIGIN, read_run
from midway_hub.training.tasks.base import WeightsSettings

_log = logging.getLogger("midway_hub")

C = TypeVar("C", bound=Configuration)

KINDS = {
    "pretrain": "pretraining.Pretraining",
    "flow": "finetuning.FlowFinetuning",
    "segmentation": "finetuning.SegmentationFinetuning",
    "segment_motion": "segmenting_motion.SegmentingMotion",
}
"""The kinds of runs, and the class of each in this package, which is imported when it is used."""
_OTHER_RECIPES = {"init": "chain.InitConfig", "chain": "chain.Chain", "clips": "chain.MixedClipsConfig"}

VIDEO_INDEX = "video_index"
"""Folder of a run's directory that keeps the videos' lists of frames; it may be deleted at any time."""

SHARDS = "shards"  # folder of a run's directory that keeps which shards it began with, and what was unreachable since

READING_CLIPS = (
    *("data.workers", "data.prefetch", "data.start_method", "data.max_rejected"),
    *("data.cache_gib", "data.retries", "data.flow.cache_gib"),
)
"""Keys that say how clips are read, not which."""


class TrainingRun(Run, Generic[C]):
    """A run of a configuration. Each kind says how its data and what it trains are made.

    Args:
        longer: Resume a run that was to be shorter, too; what it exported stays under the name of its step.

    Attributes:
        config: The configuration; of a run that resumes, with the defaults that it began with.
        resumes: Whether the directory holds a checkpoint.
        plan: Every derived number, once the data is open.
        outcome: How the run ended, in every process.
    """

    kind: ClassVar[str]
    settings: ClassVar[type[Configuration]]
    changeable: ClassVar[tuple[str, ...]]
    """Keys outside the engine's that a resumed run may change, besides paths; the data's fingerprint is compared."""

    config: C
    plan: Plan
    outcome: Outcome

    def __init__(self, config: C, directory: Path, *, longer: bool = False) -> None:
        with contextlib.suppress(OSError, ValueError):  # what is wrong there is told when the directory is opened
            config = as_begun(config, validate(type(config), stored_config(directory), stored=True))
        self.config, self.directory, self.longer = config, directory, longer
        self.engine, self.seed = config.engine, config.seed
        self.resumes = bool(checkpoint_steps(directory))
        self.may_change = ("recipe", "description", *self.changeable, *places(config), *(LENGTH if longer else ()))

    # -- by kind ---------------------------------------------------------------------------------------------------

    @abstractmethod
    def open(self) -> None:
        """Open the data and make what is trained: sets `plan`, `trainable`, `batches` and `probes`."""

    @abstractmethod
    def inspect_data(self) -> dict[str, Any]:
        """Check that the data can be opened and suit the run, without starting it or writing anything.

        Returns:
            The fingerprint of the training data, as in the run's `data.json`, except for how samples are drawn.
        """

    @abstractmethod
    def save_samples(self, folder: Path) -> None:
        """Write pictures of a few samples as the network gets them."""

    @classmethod
    @abstractmethod
    def forecast(cls, config: Any) -> Plan:
        """Work out every derived number of a run on its data, without starting it or downloading anything."""

    @classmethod
    @abstractmethod
    def rebuild(cls, values: Mapping[str, Any], directory: Path) -> Trainable:
        """Make what a run trains, for weights to be loaded into: reads neither its data nor what it started from."""

    def derived(self) -> Sequence[Derived]:
        return self.plan.derived

    def learned(self) -> str | None:
        """Return a sentence on whether a finished run has learned, by what was measured; None: nothing tells."""
        found = last_values(self.directory, "evaluation/")
        told = [f"{name} {value:.3g}" for name, value in found.items() if not name.endswith("seconds")]
        return f"latest held-out metrics: {', '.join(told[:4])}" if told else None

    # -- alike in all ----------------------------------------------------------------------------------------------

    @classmethod
    def load(cls, recipe: str | Path, overrides: Sequence[str] = ()) -> C:
        """Read a recipe by name or path, such as a saved `config.yaml`, and apply dotted overrides.

        Raises:
            ConfigError: An unknown or mistyped key, a wrong type or an impossible number; all of them are listed.
        """
        return validate(cls.settings, read_values(recipe, overrides, kind=cls.kind, root=cls.settings))  # type: ignore[return-value]

    @classmethod
    def load_stored(cls, directory: Path, overrides: Sequence[str] = ()) -> C:
        """Read the configuration of a run, and apply dotted overrides."""
        values = completed(stored_config(directory), cls.settings)
        return validate(cls.settings, overridden(values, overrides, cls.settings))  # type: ignore[return-value]

    def share(self) -> dict[str, Any]:
        """Return which part of every step this process reads, as all batches take it."""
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
        """Train from the start or from the last whole checkpoint, then write report and weights; see `train`.

        No process returns before the weights are written.

        Returns:
            How the run ended; None in every process but the first.

        Raises:
            ConfigError: The configuration does not suit the data or the processes.
            OSError: Data or weights to start from cannot be had. A run with a checkpoint does not read the latter.
        """
        with preserved_numerics():
            self.fabric = make_fabric(self.engine)
            self.open()
            self.run_length = self.plan.run_length
            self.outcome = train(self)
        if self.outcome.state == "finished":
            with contextlib.closing(Collectives(self.fabric, self.engine)) as collectives:
                collectives.on_rank_zero(self._write_results, slow=True)
        return self.outcome if self.fabric.is_global_zero else None

    def _write_results(self) -> None:
        _log.info("training finished; writing the report and the export")
        write_report(self.directory)
        if (self.directory / "export").exists():
            return
        best = self.keep is not None and (self.outcome.checkpoint / BEST).exists()
        if self.keep is not None and not best:
            _log.warning(
                "%s was never evaluated; exporting the last weights instead of the best",
                self.keep.name.partition("/")[2],
            )
        self.export(self.directory, self.directory / "export", name=Path(self.config.recipe).stem, best=best)

    @classmethod
    def export(cls, directory: Path, out: Path, **options: Any) -> Path:
        """Write a run's weights as a network of the hub; see `export_run`."""
        return export_run(directory, out, build=lambda values: cls.rebuild(values, directory), load=cls.load, **options)

    def values(self) -> dict[str, Any]:
        return self.config.to_dict()

    def complete(self, values: Mapping[str, Any]) -> Mapping[str, Any]:
        return completed(values, type(self.config))

    def comparable(self, fingerprint: Mapping[str, Any]) -> Mapping[str, Any]:
        return comparable(fingerprint)

    def on_open(self) -> None:
        """Write what only the start knows: derived numbers, whose weights it begins with, pictures of a few samples."""
        if self.longer:
            set_export_aside(self.directory)
        write_json(self.directory / "derived.json", [dataclasses.asdict(number) for number in self.derived()])
        write_origin(self.directory, self.config.start)  # type: ignore[attr-defined]  # every kind has one
        if not (self.directory / "samples").exists():
            (self.directory / "samples").mkdir()
            self.save_samples(self.directory / "samples")


def write_origin(run_dir: Path, start: WeightsSettings) -> None:
    """Write whose weights a run begins with, for the card of what it makes of them; what is written there stays."""
    if start.weights is None or (run_dir / ORIGIN).exists():
        return
    with contextlib.suppress(WeightsNotFoundError):  # a run that has checkpoints of its own needs them no more
        write_json(run_dir / ORIGIN, dataclasses.asdict(origin_of(start.weights, revision=start.revision)))


def last_values(run_dir: Path, prefix: str) -> dict[str, float]:
    """Return the last logged value of every number whose name begins with a prefix, without that."""
    series = read_run(run_dir).series.items()
    found = {
        name.removeprefix(prefix): [v for v in values if v == v] for name, values in series if name.startswith(prefix)
    }
    return {name: values[-1] for name, values in found.items() if values}


def kind(name: str) -> type[TrainingRun[Any]]:
    """Return the kind of runs of a name."""
    if name not in KINDS:
        raise ValueError(f"unknown kind of run {name!r}; choose from: {', '.join(KINDS)}")
    return _imported(KINDS[name])


def kind_of_run(run_dir: str | Path) -> str:
    """Return the kind of a run by its directory; raises a FileNotFoundError where it is none."""
    try:
        return str(stored_config(Path(run_dir)).get("kind", "pretrain"))
    except FileNotFoundError:
        raise FileNotFoundError(
            f"{run_dir} is not a run directory: it has no config.yaml; start one with `pretrain`"
        ) from None


def settings_of(recipe_kind: str) -> type[Settings]:
    """Return what the recipes of a kind become, of kinds that do not train, too."""
    other = _OTHER_RECIPES.get(recipe_kind)
    return _imported(other) if other else kind(recipe_kind).settings


def _imported(name: str) -> Any:
    module, _, found = name.partition(".")
    return getattr(import_module(f"midway_hub.training.runs.{module}"), found)
