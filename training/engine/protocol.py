"""Interfaces between the engine and the models, data and probes of a run, and the records that describe a run."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Protocol, runtime_checkable

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from transformers import PreTrainedModel

from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.engine.settings import EngineSettings

if TYPE_CHECKING:  # importing Lightning has a side effect, which `cluster` undoes
    from lightning_fabric import Fabric

Batch = Mapping[str, Any]


@dataclass(frozen=True)
class StepOutput:
    """The output of a training forward pass.

    Attributes:
        losses: Weighted scalar losses, each a mean over the micro-batch. Their sum is minimized.
        diagnostics: Detached scalars that are only logged.
    """

    losses: dict[str, Tensor]
    diagnostics: dict[str, Tensor] = field(default_factory=dict)


class Trainable(ABC):
    """A pretraining method or a supervised task.

    In each optimizer step the engine calls `schedule`, runs `network` forward and backward on every micro-batch, and
    calls `before_update`. It then steps the optimizer and calls `after_update`, or, if the loss or gradient is not
    finite, calls `after_rejection` instead.

    Attributes:
        network: A single module with all trained and EMA weights. `network(batch)` returns a `StepOutput`. Its state
            dict, including buffers, is saved in checkpoints.
        detached_steps: Number of initial steps in which a part of the network deliberately gets no gradient. The
            engine checks the gradients of the losses after them.
        counts_pixels: Whether a loss uses `batch_share`. In a step of several passes, all but the first are then
            run forward once more, to count.
        unit: The name of a sample in logs, such as "pairs".
    """

    network: nn.Module
    detached_steps: int = 0
    counts_pixels: bool = False
    unit: ClassVar[str] = "pairs"

    def has_independent_samples(self) -> bool:
        """Return whether no loss relates the samples of a micro-batch, so that it may be divided to fit a GPU."""
        return False

    @abstractmethod
    def make_optimizer(self) -> Optimizer:
        """Build the optimizer of the trainable parameters. Each parameter group has a `name`."""

    @abstractmethod
    def schedule(self, optimizer: Optimizer, step: int) -> dict[str, float]:
        """Set the scheduled hyperparameters (learning rates, weight decay, ...) and return them for logging.

        The values must depend only on `step`.
        """

    def before_update(self, step: int) -> dict[str, Tensor]:
        """Modify the accumulated, unscaled gradients, e.g. clip them, and return their norms for logging.

        Whatever modifies them also returns `grad_norm`, their total norm before that. Otherwise the engine measures it.
        """
        return {}

    def after_update(self, step: int) -> None:  # noqa: B027
        """Update state such as EMA weights and centers. Called once after each optimizer step that was not skipped."""

    def after_rejection(self, step: int) -> None:  # noqa: B027
        """Discard the statistics of the passes since the last update. Only some processes may call this."""

    def collapse_values(self) -> dict[str, tuple[float, str]]:
        """Map the name of each loss that reveals a collapse to its value at collapse and advice for the user."""
        return {}

    def export(self) -> PreTrainedModel:
        """Return the trained weights as a hub model, on the CPU in fp32.

        Raises:
            TypeError: The network is no hub model, so its run writes the weights itself.
        """
        raise TypeError(f"{type(self).__name__} trains no network that can be exported as a hub model")

    def heads(self) -> dict[str, Tensor]:
        """Return the trained weights that `export` omits, by their name in `network`, to initialize later runs."""
        return {}


class Batches(Protocol):
    """A source of micro-batches. Each is determined by its index alone, which makes resuming exact."""

    def iterate(self, first: int, last: int) -> Iterator[Batch]:
        """Yield this process's micro-batches `first`, ..., `last - 1`.

        With A micro-batches accumulated per step, optimizer step s uses the indices s·A, ..., s·A + A - 1. On a GPU,
        the first of them is read and finished before step s - 1 has updated the weights.
        """
        ...

    def finish(self, batch: Batch, device: torch.device) -> dict[str, Tensor]:
        """Turn a micro-batch into network inputs: move it to `device`, apply batched augmentation and normalize."""
        ...

    def fingerprint(self) -> dict[str, Any]:
        """Return a JSON-serializable identifier of the data, which is checked on resume."""
        ...

    def rejected(self) -> list[dict[str, str]]:
        """Return the files that this process has failed to read so far, as dicts of `file` and `reason`."""
        ...


class Probe(Protocol):
    """A periodic evaluation during training. It runs on rank 0, with the network in eval mode.

    Attributes:
        name: Prefix of its metrics, which are logged as `name/key`.
        every: Interval in optimizer steps.
    """

    name: str
    every: int

    def __call__(self, trainable: Trainable) -> dict[str, float]:
        """Return the metrics. Gradients are enabled, so that a probe can train a readout."""
        ...


@dataclass(frozen=True)
class Review:
    """What the metrics of a `Monitor` mean.

    Attributes:
        summary: One line for the log.
        warnings: The signs that the run is failing, by their kind.
    """

    summary: str
    warnings: Mapping[str, str]


@runtime_checkable
class Monitor(Probe, Protocol):
    """A probe that tells whether a run is learning. It also runs before the first step and after the last one."""

    def review(self, step: int, metrics: Mapping[str, float]) -> Review:
        """Interpret the metrics that the probe returned after `step` optimizer steps."""
        ...


# Runs


@dataclass(frozen=True)
class Verdict:
    """Whether a finished run has learned.

    Attributes:
        outcome: The answer in a few words.
        reason: Why, and what to do about it.
        findings: One line for each measurement that it rests on.
    """

    outcome: Literal["learned", "FAILED", "too short to judge", "no clear gain", "not measured"]
    reason: str
    findings: Sequence[str] = ()


@dataclass(frozen=True)
class RunLength:
    """The length and batch size of a run. Every schedule is a function of these and the step.

    Attributes:
        steps: Total number of optimizer steps.
        steps_per_epoch: Optimizer steps per epoch, at least 1.
        batch_size: Frame pairs per optimizer step, over all processes and accumulated micro-batches.
        visits_per_step: Visits per optimizer step, counted likewise. A visit opens one video (or synthetic scene) and
            yields `batch_size / visits_per_step` pairs.
        epoch_stride: Increment of the epoch counter. It is 5 in the released BDD100K recipe, where one pass over the
            files counts as five epochs.
    """

    steps: int
    steps_per_epoch: float
    batch_size: int
    visits_per_step: int
    epoch_stride: int = 1

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if value < 1:
                raise ValueError(f"{name} must be at least 1, got {value}")

    def epoch(self, step: int) -> int:
        """Return the zero-based epoch of an optimizer step."""
        return step // round(self.steps_per_epoch * self.epoch_stride) * self.epoch_stride


DATA_SIZE = "in the data"
"""Ends the name of the `Derived` number of training samples. Runs store it in derived.json, so it must not change."""


@dataclass(frozen=True)
class Derived:
    """A value derived from the configuration, with an explanation for the user."""

    name: str
    value: Any
    reason: str


@dataclass(frozen=True)
class Plan:
    """The sizes that follow from a configuration, given the dataset and the number of processes.

    Attributes:
        run_length: Steps, epochs and batch size.
        lr_batch_size: Pairs per step that the learning rate is scaled by.
        peak_lr: The learning rate at the end of the warm-up.
        warmup_steps: The length of the warm-up.
        visits_per_micro_batch: Videos (or synthetic scenes) opened for one micro-batch of one process.
        derived: These and other derived values, with explanations.
        replayed_visits: Visits per step that replay earlier training data.
    """

    run_length: RunLength
    lr_batch_size: int
    peak_lr: float
    warmup_steps: int
    visits_per_micro_batch: int
    derived: tuple[Derived, ...]
    replayed_visits: int = 0


def share_of_step(total: int, key: str, *, world_size: int, accumulate: int) -> int:
    """Split a per-step total, such as the batch size, evenly over processes and micro-batches.

    Args:
        total: Number of items per optimizer step.
        key: The setting that `total` comes from, for the error message.
        world_size: Number of processes.
        accumulate: Micro-batches per step and process.

    Returns:
        The number of items in one micro-batch of one process.

    Raises:
        ConfigError: `total` is zero or not divisible by `world_size * accumulate`.
    """
    share, remainder = divmod(total, world_size * accumulate)
    if remainder or not share:
        raise ConfigError(
            f"{key}={total} is not divisible by {world_size} processes x {accumulate} micro-batches "
            f"(engine.accumulate); use a multiple of {world_size * accumulate}"
        )
    return share


@dataclass(frozen=True)
class Keep:
    """The criterion that selects the best weights of a run.

    Attributes:
        name: The metric as it is logged, `probe/key`.
        lowest: Whether lower is better.
        measured_on: The evaluation settings that affect the metric, as plain data. If they change on resume, the scores
            are not comparable and the stored best weights are discarded.
    """

    name: str
    lowest: bool
    measured_on: Mapping[str, Any] = field(default_factory=dict)


class Run:
    """Everything that the engine needs for training. Subclasses set the attributes; each process has an instance.

    Attributes:
        directory: The run directory, which receives all output.
        engine: Hardware, precision, checkpointing and logging.
        fabric: The result of `make_fabric(engine)`.
        trainable: The method or task. After training, its network is on the device and has the last weights.
        batches: The training data.
        run_length: Steps, epochs and batch size.
        seed: Seed of the global RNGs, which dropout and the like draw from. It is combined with the rank.
        alike: Number of equal groups into which the ranks are divided, all with the seeds of the first group.
        probes: Evaluations to run periodically. Any of them may be a `Monitor`.
        monitor: Tells whether the run is learning; its warnings are logged and recorded as incidents.
        keep: Criterion for the best weights, which are then saved in every checkpoint. None keeps only the last ones.
        start: Identifies the starting weights in `run.json`; None for random initialization. Starting weights are saved
            as the checkpoint of step 0, so that resuming does not need their source.
        may_change: Dotted configuration keys, besides the engine's, that may change on resume because they do not
            affect what is learned.
    """

    directory: Path
    engine: EngineSettings
    fabric: Fabric
    trainable: Trainable
    batches: Batches
    run_length: RunLength
    seed: int = 0
    alike: int = 1
    probes: Sequence[Probe] = ()
    monitor: Monitor | None = None
    keep: Keep | None = None
    start: Mapping[str, Any] | None = None
    may_change: Iterable[str] = ()

    def values(self) -> dict[str, Any]:
        """Return the full configuration as plain data. On resume it is compared with the stored one."""
        raise NotImplementedError

    def complete(self, values: Mapping[str, Any]) -> Mapping[str, Any]:
        """Fill in the defaults of the keys that a stored configuration lacks."""
        return values

    def comparable(self, fingerprint: Mapping[str, Any]) -> Mapping[str, Any]:
        """Normalize a data fingerprint for comparison: fill in defaults, and drop the location."""
        return fingerprint

    def on_open(self) -> None:
        """Write files that are only available at startup. Called on rank 0 once the run directory is locked."""

    def late_probes(self) -> Sequence[Probe]:
        """Return the probes that were added or changed after the run had finished. Called on rank 0."""
        return ()

    def judge(self) -> Verdict | None:
        """Judge a finished run by its logged metrics, for `run.json`. Called on rank 0, after `on_finish`."""
        return None

    def on_finish(self, checkpoint: Path) -> None:
        """Write the results of the last checkpoint. Called on rank 0 before the run is recorded as finished."""
