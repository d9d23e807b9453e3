"""Configuration of flow and segmentation finetuning runs, and the plan derived from it."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import ClassVar, Literal

from pydantic import Field, model_validator

from midway_hub import MidwayConfig
from midway_hub.models.storage.resolving import resolve
from midway_hub.segmentation.crops import CROP
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.engine.protocol import DATA_SIZE, Derived, Keep, Plan, RunLength, share_of_step
from midway_hub.training.methods.optimization import OptimizationSettings
from midway_hub.training.recipes.configuration import Configuration
from midway_hub.training.tasks.base import StartSettings
from midway_hub.training.tasks.data import FlowData, SegmentationData
from midway_hub.training.tasks.flow import FlowSettings
from midway_hub.training.tasks.segmentation import SegmentationSettings, head_config

EVALUATION = "evaluation"  # prefix of the metrics that are evaluated during training


class EvaluationSettings(Settings):
    """Evaluation on held-out data during training."""

    lowest: ClassVar[dict[str, bool]] = {}
    """The available metrics, and for each whether lower is better."""

    every_steps: int = Field(default=0, ge=0)
    """Evaluate before the first step, every this many steps, and after the last; 0 disables evaluation."""

    dataset: str | tuple[str, ...] = "world"
    """Dataset name, e.g. `sintel/subval/clean`, or `world` or `collages` for held-out scenes like those in training.
    With several datasets, each metric is reported per dataset and averaged.
    """

    root: Path | None = None
    """Folder of the dataset."""

    limit: int = Field(default=64, ge=1)
    """Evaluate only the first this many pairs or images of each dataset."""

    keep_best: str | None = None
    """Metric that selects the best weights, e.g. `flow/epe`. They are saved in every checkpoint beside the latest
    weights, and are what the run exports. null: keep only the latest weights.
    """

    @model_validator(mode="after")
    def _check_evaluation(self) -> EvaluationSettings:
        if self.keep_best is not None and self.keep_best not in self.lowest:
            raise ValueError(f"unknown metric keep_best={self.keep_best!r}; choose from: {', '.join(self.lowest)}")
        if self.keep_best is not None and not self.every_steps:
            raise ValueError(
                f"keep_best={self.keep_best!r} needs evaluation during training; set every_steps, e.g. to the steps "
                "in one epoch"
            )
        if not self.dataset:
            raise ValueError("dataset is empty; name at least one, e.g. `world` for held-out synthetic scenes")
        return self

    def names(self) -> tuple[str, ...]:
        """Return the names of the evaluation datasets."""
        return (self.dataset,) if isinstance(self.dataset, str) else self.dataset

    def best_by(self) -> Keep | None:
        """Return the criterion that selects the best weights, or None if only the latest are kept."""
        if self.keep_best is None:
            return None

        # Scores are comparable only if the settings that affect the metric are the same
        metric_settings = self.model_dump(mode="json", exclude={"every_steps", "root", "keep_best"})
        return Keep(
            name=f"{EVALUATION}/{self.keep_best}",
            lowest=self.lowest[self.keep_best],
            measured_on=metric_settings | {"dataset": [*self.names()]},
        )


class FlowEvaluation(EvaluationSettings):
    """Evaluation of optical flow during training."""

    lowest: ClassVar = dict.fromkeys(("flow/epe", "flow/bad_1", "flow/fl_all", "flow/epe_over_zero"), True)

    overlap: float | None = Field(default=None, ge=0, lt=1)
    """Evaluate in tiles of the training crop's size that overlap by this fraction (CroCo v2: 0.7); null: the head's
    default.
    """


class SegmentationEvaluation(EvaluationSettings):
    """Evaluation of segmentation during training."""

    lowest: ClassVar = dict.fromkeys(
        ("segmentation/miou", "segmentation/accuracy", "segmentation/class_accuracy"), False
    )


class TaskConfig(Configuration):
    """Settings shared by finetuning runs. An epoch is one pass over the examples."""

    start: StartSettings = StartSettings()
    """Initial weights, and which of them are trained."""

    evaluation: EvaluationSettings = EvaluationSettings()
    """Evaluation during training."""


class FlowConfig(TaskConfig):
    """Configuration of a flow finetuning run."""

    kind: Literal["flow"] = "flow"
    task: FlowSettings = FlowSettings()
    """Head, loss and optimization."""

    data: FlowData = FlowData()
    """Frame pairs with ground-truth flow, or without it for `task.supervision=unsupervised`."""

    evaluation: FlowEvaluation = FlowEvaluation()
    """Evaluation during training."""

    @model_validator(mode="after")
    def _check_supervision(self) -> FlowConfig:
        if self.data.source == "videos" and self.task.supervision == "labels":
            raise ValueError("data.source=videos has no ground-truth flow; add task.supervision=unsupervised")
        return self


class SegmentationConfig(TaskConfig):
    """Configuration of a segmentation run."""

    kind: Literal["segmentation"] = "segmentation"
    task: SegmentationSettings = SegmentationSettings()
    """Head, loss and optimization."""

    data: SegmentationData = SegmentationData()
    """Labelled images."""

    evaluation: SegmentationEvaluation = SegmentationEvaluation()
    """Evaluation during training."""

    @model_validator(mode="after")
    def _check_cache_has_frozen_encoder(self) -> SegmentationConfig:
        if self.data.cache is not None and not self.start.freeze:
            raise ValueError("data.cache needs an encoder that does not change; add start.freeze=true")
        return self


type AnyConfig = FlowConfig | SegmentationConfig


def make_task_plan(config: AnyConfig, *, items: int, world_size: int) -> Plan:
    """Compute the run length and batch sizes of a finetuning run.

    Args:
        config: The run's configuration.
        items: Number of examples in the dataset.
        world_size: Number of processes.

    Raises:
        ConfigError: The batch cannot be divided among processes and micro-batches, or is too small for BatchNorm.
    """
    data = config.data
    accumulate = config.engine.accumulate
    plan = plan_batches(
        config,
        data.batch_size,
        config.task.optimization,
        examples_per_epoch=data.epoch_examples or items,
        world_size=world_size,
    )
    micro_batch_size = plan.visits_per_micro_batch
    if micro_batch_size == world_size == 1 and isinstance(config, SegmentationConfig):
        head = head_config(config.task, *config.data.classes())
        if head.min_batch_size > 1:
            raise ConfigError(
                f"UperNet's BatchNorm needs at least 2 images per micro-batch, but data.batch_size={data.batch_size} "
                f"with engine.accumulate={accumulate} gives 1; raise the batch size, lower accumulate, or use several "
                "processes (BatchNorm is synchronised)"
            )

    return replace(plan, derived=tuple(_explain_plan(config, plan.run_length, items, world_size, micro_batch_size)))


def plan_batches(
    config: Configuration,
    batch_size: int,
    optimization: OptimizationSettings,
    *,
    examples_per_epoch: int,
    world_size: int,
) -> Plan:
    """Compute the plan of a run on single examples, without its explanations.

    Raises:
        ConfigError: The batch cannot be divided among processes and micro-batches.
    """
    share = share_of_step(batch_size, "data.batch_size", world_size=world_size, accumulate=config.engine.accumulate)
    steps_per_epoch = max(1, round(examples_per_epoch / batch_size))
    run_length = RunLength(
        steps=config.total_steps(steps_per_epoch),
        steps_per_epoch=steps_per_epoch,
        batch_size=batch_size,
        visits_per_step=batch_size,
    )
    return Plan(
        run_length=run_length,
        lr_batch_size=batch_size,
        peak_lr=optimization.lr,
        warmup_steps=optimization.rising_steps(run_length),
        visits_per_micro_batch=share,
        derived=(),
    )


def _explain_plan(
    config: AnyConfig, run_length: RunLength, items: int, world_size: int, micro_batch_size: int
) -> Iterator[Derived]:
    """Yield the plan's values for display, each with the reason for it."""
    data = config.data
    optimization = config.task.optimization
    start = config.start
    steps_per_epoch = run_length.steps_per_epoch

    # Batch size and run length
    yield Derived("processes", world_size, "as launched")
    yield Derived(f"examples {DATA_SIZE}", items, data.describe_length())
    divisor = f"({world_size} processes x {config.engine.accumulate} micro-batches)"
    yield Derived("examples per micro-batch", micro_batch_size, f"data.batch_size {data.batch_size} / {divisor}")
    yield Derived("steps per epoch", steps_per_epoch, f"{data.epoch_examples or items} / {data.batch_size}")
    yield Derived("steps", run_length.steps, config.told_steps(steps_per_epoch))
    yield Derived("examples seen", run_length.steps * run_length.batch_size, "steps x data.batch_size")

    # Input size
    crop_key = "data.crop" if isinstance(config, FlowConfig) else "data.pipeline.crop"
    if data.source in ("world", "collages"):
        crop_key = f"data.{data.source}.size"
    if isinstance(config, SegmentationConfig) and config.data.cache is not None:
        yield Derived("crop", f"{CROP}x{CROP} patches", "data.cache")
    else:
        yield Derived("crop", "x".join(map(str, data.example_size())), crop_key)

    # Learning rate
    yield Derived("peak learning rate", optimization.lr, "task.optimization.lr, not scaled by batch size")
    reason = "task.optimization.warmup_epochs or warmup_steps, capped at the run length"
    yield Derived("warm-up steps", optimization.rising_steps(run_length), reason)

    # Weights
    yield Derived("starts from", start.weights or "an untrained network", "start.weights")
    yield Derived("dynamics", start.dynamics, "start.dynamics")
    yield _trained_parts(start)


def _trained_parts(start: StartSettings) -> Derived:
    if start.freeze:
        return Derived("trains", "the head", "start.freeze=True")
    if start.freeze_encoder:
        return Derived("trains", "everything but the encoder", "start.freeze_encoder=True")

    blocks = start.unfreeze_encoder
    reason = f"start.unfreeze_encoder={blocks}"
    if not isinstance(blocks, bool):
        return Derived("trains", f"everything from the encoder's last {blocks} blocks on", reason)
    if not blocks and start.weights is not None:
        try:
            files = resolve(start.weights, revision=start.revision, local_files_only=True)
        except OSError, ValueError:  # it is not downloaded yet; or the run will report what is wrong with it
            return Derived("trains", "everything but an external encoder", reason)
        if not start.trains_encoder(MidwayConfig.from_pretrained(files.directory)):
            return Derived("trains", "everything but the encoder", reason)
    return Derived("trains", "everything", "start.freeze=False")
