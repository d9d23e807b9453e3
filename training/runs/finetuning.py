"""Finetuning runs, for flow and for segmentation, and the measurements during them."""

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, cast

from midway_hub import MidwayConfig, MidwayNetwork, hub
from midway_hub.hub.connection import WeightsNotFoundError
from midway_hub.hub.weight_files import PREPROCESSOR
from midway_hub.media.files import read_json, write_text
from midway_hub.models.heads.base import HeadConfig
from midway_hub.models.heads.dpt import FlowHeadConfig
from midway_hub.processing import read_processor
from midway_hub.training.data.segmentation.cached import CachedExamples
from midway_hub.training.engine.processes import processes_wanted
from midway_hub.training.engine.protocol import Derived, Plan, RunLength, Trainable
from midway_hub.training.evaluation.flow import flow_probe
from midway_hub.training.evaluation.segmentation import segmentation_probe
from midway_hub.training.methods.backbone import synchronise_batch_norm
from midway_hub.training.recipes.configuration import validate
from midway_hub.training.runs.run import TrainingRun
from midway_hub.training.tasks import base
from midway_hub.training.tasks.config import (
    EVALUATION,
    AnyConfig,
    EvaluationSettings,
    FlowConfig,
    SegmentationConfig,
    make_task_plan,
)
from midway_hub.training.tasks.flow import FlowTask
from midway_hub.training.tasks.segmentation import SegmentationTask, head_config

ARCHITECTURE = "architecture.json"
"""What the run's network is made of: a checkpoint is loaded into it without the weights that the run started from."""

FEATURES = "features"
"""The folder of a run's directory in which `data.cache` keeps encoded images; it may be deleted at any time."""


class Finetuning(TrainingRun[AnyConfig]):
    """A run that trains a head, with or without what it stands on."""

    changeable = (
        *("data.roots", "data.teacher.videos", "data.options.images", "data.options.labels"),
        *("data.collages.photographs", "data.collages.things"),
        *("data.workers", "data.prefetch", "data.max_rejected", "data.max_missing"),
        "evaluation",
    )

    def open(self) -> None:
        config, fabric = self.config, self.fabric
        self.examples = config.data.examples()
        self.plan = make_task_plan(config, items=len(self.examples), world_size=fabric.world_size)
        restored = self.resumes and (self.directory / ARCHITECTURE).is_file()
        model = _restored(config, self.directory) if restored else None
        self.trainable = task = build_task(config, self.plan.run_length, model=model)
        if isinstance(self.examples, CachedExamples):
            self.examples.encode(task.network.model.to(fabric.device), self.directory / FEATURES)
        normalisation = task.network.model.image_processor.normalisation
        self.batches = config.data.batches(self.examples, normalisation=normalisation, **self.share())
        if fabric.world_size > 1:
            synchronise_batch_norm(task.network, fabric.device)
        self.probes = [Evaluating(config.evaluation, self._open)] if config.evaluation.every_steps else []
        self.keep = config.evaluation.best_by()

    def inspect_data(self) -> dict[str, Any]:
        config, evaluation = self.config, self.config.evaluation
        examples = config.data.examples()
        make_task_plan(config, items=len(examples), world_size=processes_wanted(config.engine))
        for name in evaluation.names() if evaluation.every_steps else ():
            if name != "world":  # read one sample, since some datasets open nothing before that
                config.data.held_out(name, evaluation.root, evaluation.limit)[0]
        return dict(examples.fingerprint())

    def on_open(self) -> None:
        super().on_open()
        model = cast(base.Task, self.trainable).network.model
        model.image_processor.save_pretrained(self.directory)
        write_text(self.directory / ARCHITECTURE, model.config.to_json_string(use_diff=False))

    def derived(self) -> Sequence[Derived]:
        return (*self.plan.derived, *what_is_kept(self.config))

    def save_samples(self, folder: Path) -> None:
        self.config.data.save_pictures(self.examples, folder, seed=self.seed)

    def _open(self, name: str) -> Callable[[Any], dict[str, float]]:
        config, evaluation = self.config, self.config.evaluation
        if isinstance(config, FlowConfig):
            pairs = config.data.held_out(name, evaluation.root, evaluation.limit)
            return flow_probe(pairs, evaluation.limit, overlap=config.evaluation.overlap)
        return segmentation_probe(config.data.held_out(name, evaluation.root, evaluation.limit), evaluation.limit)

    @classmethod
    def forecast(cls, config: AnyConfig) -> Plan:
        items = len(config.data.examples())
        plan = make_task_plan(config, items=items, world_size=processes_wanted(config.engine))
        return dataclasses.replace(plan, derived=(*plan.derived, *what_is_kept(config)))

    @classmethod
    def rebuild(cls, values: Mapping[str, Any], directory: Path) -> Trainable:
        config: AnyConfig = validate(cls.settings, values, stored=True)  # type: ignore[assignment]
        run_length = make_task_plan(config, items=1, world_size=1).run_length
        return build_task(config, run_length, model=_restored(config, directory))


class FlowFinetuning(Finetuning):
    """A run of kind `flow`."""

    kind, settings = "flow", FlowConfig


class SegmentationFinetuning(Finetuning):
    """A run of kind `segmentation`."""

    kind, settings = "segmentation", SegmentationConfig


def build_task(config: AnyConfig, run_length: RunLength, *, model: MidwayNetwork | None = None) -> base.Task:
    """Make what is trained, drawn from the run's seed; `model` is its network where it is there already."""
    which, head = head_of(config)
    made = model or base.starting_network(config.start, head, which=which, seed=config.seed, named=config.task.head)
    if isinstance(config, FlowConfig):
        return FlowTask(made, config.task, run_length, freeze=config.start.freeze)
    first_unlisted = None if config.data.cache is None else config.data.cache.first_unlisted
    return SegmentationTask(made, config.task, run_length, freeze=config.start.freeze, first_unlisted=first_unlisted)


def head_of(config: AnyConfig) -> tuple[base.HeadName, HeadConfig]:
    """Return the head that a run trains: what a network calls it, and what it is made of."""
    if isinstance(config, FlowConfig):
        return "flow_head", FlowHeadConfig.of({**config.task.head, "tile": config.data.example_size()})
    return "segmentation_head", head_config(config.task, *config.data.classes())


def what_is_kept(config: AnyConfig) -> Iterator[Derived]:
    """Tell what of the checkpoint a run continues with, as far as that can be known without a download."""
    start, (which, head) = config.start, head_of(config)
    if start.weights is None:
        return
    try:
        found = hub.resolve(start.weights, revision=start.revision, local_files_only=True)
    except WeightsNotFoundError as error:
        yield Derived("kept of the checkpoint", "known after the download", str(error))
        return
    old = MidwayConfig.from_pretrained(found.directory)
    old.target_network = "shared"
    if start.head is not None:
        yield Derived("kept of the checkpoint", "all but the head", f"start.head: {start.head}")
        return
    new = base.headed(old, start, head, which, config.task.head)
    for part, text in base.inherit(base.meta_network(old), base.meta_network(new), start, which).described().items():
        yield Derived(f"weights of the {part}", text, "start.weights: tensors with matching name, shape and meaning")
    if getattr(old, which) is not None:
        for key in base.inherited_keys(new, which):
            why = "as configured" if key in config.task.head else "as in the checkpoint"
            yield Derived(f"task.head.{key}", getattr(new, which)[key], why)


def _restored(config: AnyConfig, run_dir: Path) -> MidwayNetwork:
    """Make the network of a run that has begun, for weights to be loaded into."""
    architecture = read_json(run_dir / ARCHITECTURE, "resume the run to rewrite it")
    model, processor = MidwayNetwork(MidwayConfig.from_dict(architecture)), run_dir / PREPROCESSOR
    model.image_processor = read_processor(
        processor if processor.is_file() else None, patch_size=model.config.patch_size
    )
    return base.trained_by(model, config.start, head_of(config)[0])


class Evaluating:
    """The configuration's measurements as one of the engine's probes.

    `open` opens a dataset by its name, when it is first needed, and returns what measures a network on it.
    """

    name = EVALUATION

    def __init__(
        self, evaluation: EvaluationSettings, open: Callable[[str], Callable[[Any], dict[str, float]]]
    ) -> None:
        self.every, self._names, self._open = evaluation.every_steps, evaluation.names(), open
        self._probes: dict[str, Callable[[Any], dict[str, float]]] = {}

    def __call__(self, trainable: Trainable) -> dict[str, float]:
        """Measure what is being trained; of several datasets each by its name, and the mean as if of one."""
        self._probes = self._probes or {name: self._open(name) for name in self._names}
        model = cast(base.Task, trainable).network.model
        found = {name: probe(model) for name, probe in self._probes.items()}
        means = {number: fmean(each[number] for each in found.values()) for number in next(iter(found.values()))}
        if len(found) == 1:
            return means
        return means | {f"{name}/{number}": value for name, each in found.items() for number, value in each.items()}
