"""What the engine asks of what it trains and of what feeds it, and how long a run is."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import torch
from lightning_fabric import Fabric
from torch import Tensor, nn
from torch.optim import Optimizer
from transformers import PreTrainedModel

from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.engine.settings import EngineSettings

Batch = Mapping[str, Any]


@dataclass(frozen=True)
class StepOutput:
    """What a forward pass returns.

    Attributes:
        losses: Scalars with gradient, already weighted; their sum is minimised. Each is a mean over the micro-batch.
        diagnostics: Detached scalars that are logged, and nothing else.
    """

    losses: dict[str, Tensor]
    diagnostics: dict[str, Tensor] = field(default_factory=dict)


class Trainable(ABC):
    """A pretraining method or a supervised task, as the engine sees it.

    Attributes:
        network: One module that holds everything that is trained or averaged. `network(batch)` returns a `StepOutput`.
            Its state dict, buffers included, is what a checkpoint holds of the weights.
    """

    network: nn.Module

    @abstractmethod
    def make_optimizer(self) -> Optimizer:
        """Return the optimizer over the trainable parameters; its groups carry a `name`."""

    @abstractmethod
    def schedule(self, optimizer: Optimizer, step: int) -> dict[str, float]:
        """Set what changes with the step (learning rates, weight decay, ...) and return it for the log.

        A pure function of `step`: called before the first micro-batch of every optimizer step.
        """

    def before_update(self, step: int) -> dict[str, Tensor]:
        """Change gradients (all there, unscaled) before the optimizer takes them; returns norms for the log."""
        return {}

    def after_update(self, step: int) -> None:  # noqa: B027
        """Do what follows a step that was taken: moving averages, centres. Called once per optimizer step."""

    def after_rejection(self, step: int) -> None:  # noqa: B027
        """Forget what was gathered for a step that was not taken."""

    def collapse_values(self) -> dict[str, tuple[float, str]]:
        """Return, for losses that show a collapse, the value they then sit at, and what to do about it."""
        return {}

    @abstractmethod
    def export(self) -> PreTrainedModel:
        """Return what was trained as a network of the hub, on the CPU in fp32."""

    def heads(self) -> dict[str, Tensor]:
        """Return what was trained beside that, by its name in `network`, for runs that start from the weights."""
        return {}


class Batches(Protocol):
    """Where micro-batches come from: a pure function of their number."""

    def iterate(self, first: int, last: int) -> Iterator[Batch]:
        """Yield this process's micro-batches `first`, ..., `last - 1`.

        With A micro-batches accumulated per step, optimizer step s takes numbers s·A, ..., s·A + A - 1.
        """
        ...

    def finish(self, batch: Batch, device: torch.device) -> dict[str, Tensor]:
        """Turn a micro-batch into what the network takes, on `device`: transfer, batched augmentation, normalising."""
        ...

    def fingerprint(self) -> dict[str, Any]:
        """Return what identifies the data, JSON-able: a resumed run compares it."""
        ...

    def rejected(self) -> list[dict[str, str]]:
        """Return what could not be read so far in this process: `file`, `reason`."""
        ...


class Probe(Protocol):
    """Something that is measured every so often, in the first process, with the network in eval mode.

    Attributes:
        name: Its values are logged as `name/key`.
        every: Optimizer steps between two measurements.
    """

    name: str
    every: int

    def __call__(self, trainable: Trainable) -> dict[str, float]:
        """Measure; gradients are on, so that a probe can train what it reads out with."""
        ...


# Runs


@dataclass(frozen=True)
class RunLength:
    """The length of a run; every schedule is a function of a step and this."""

    steps: int  # optimizer steps of the whole run
    steps_per_epoch: int  # optimizer steps of one epoch, at least 1
    batch_size: int  # frame pairs of one optimizer step, over all processes and accumulated micro-batches
    # opened videos (or synthetic scenes) of one optimizer step, likewise; each gives `batch_size / visits_per_step`
    # pairs
    visits_per_step: int
    # epochs that the counter moves by at once; 5 in the released BDD100K recipe, where one pass over the files counts
    # as five epochs
    epoch_stride: int = 1

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if value < 1:
                raise ValueError(f"{name} must be at least 1, got {value}")

    def epoch(self, step: int) -> int:
        """Return the epoch, from 0, that optimizer step `step` belongs to."""
        return step // (self.steps_per_epoch * self.epoch_stride) * self.epoch_stride


@dataclass(frozen=True)
class Derived:
    """A number that follows from the configuration, and why it is what it is."""

    name: str
    value: Any
    reason: str


@dataclass(frozen=True)
class Plan:
    """How a configuration comes out on a dataset and a number of processes."""

    run_length: RunLength  # steps, epochs and batch of the run
    lr_batch_size: int  # pairs per step that the learning rate is scaled by
    visits_per_micro_batch: int  # opened videos (or synthetic scenes) of one micro-batch on one process
    derived: tuple[Derived, ...]  # the same and more, with reasons
    replayed_visits: int = 0  # visits of a step that old data get


def share_of_step(total: int, key: str, *, world_size: int, accumulate: int) -> int:
    """Return how much of a step's `total`, which the setting `key` says, each micro-batch of each process gets.

    Raises:
        ConfigError: It cannot be divided among them.
    """
    share, rest = divmod(total, world_size * accumulate)
    if rest or not share:
        raise ConfigError(
            f"{key}={total} is not divisible by {world_size} processes x {accumulate} micro-batches "
            f"(engine.accumulate); use a multiple of {world_size * accumulate}"
        )
    return share


@dataclass(frozen=True)
class Keep:
    """What the best weights are kept by."""

    name: str  # of the number, as it is logged: the probe's name, then its own
    lowest: bool  # whether the lowest is best; else the highest
    # what decides the number, as plain values: weights kept by another are no rival
    measured_on: Mapping[str, Any] = field(default_factory=dict)


class Run:
    """What the engine trains, on what, and where. Every process has one; the kinds of runs fill it in."""

    directory: Path  # where everything is written
    engine: EngineSettings  # how the run is executed
    fabric: Fabric  # from `make_fabric(engine)`
    trainable: Trainable  # what is trained; its network ends up with the last weights, on the device
    batches: Batches  # where micro-batches come from
    run_length: RunLength  # how long the run is
    seed: int = 0  # of dropout and whatever else draws from the global generators; each process gets its own
    alike: bool = False  # every process draws the same from them instead
    probes: Sequence[Probe] = ()  # what is measured now and then
    # keep the best weights so far in every checkpoint, by a number of a probe; None: only the last ones
    keep: Keep | None = None
    # what identifies the weights that the run starts from, for `run.json`. They are kept as the checkpoint of step 0,
    # so that the run needs nothing from elsewhere once it has begun; None: it draws its own.
    start: Mapping[str, Any] | None = None
    # dotted keys of the configuration, besides the engine's own, that do not say what is learned
    may_change: Iterable[str] = ()

    def values(self) -> dict[str, Any]:
        """Return the whole configuration as plain values; a run directory of another one is refused."""
        raise NotImplementedError

    def complete(self, values: Mapping[str, Any]) -> Mapping[str, Any]:
        """Give a configuration that an earlier version saved the keys that it did not have yet."""
        return values

    def comparable(self, fingerprint: Mapping[str, Any]) -> Mapping[str, Any]:
        """Do the same for the fingerprint of the data, and leave out where they are."""
        return fingerprint

    def on_open(self) -> None:
        """Write what only the start knows; called in the first process once the run directory is this run's own."""
