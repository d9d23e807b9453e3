"""One optimizer step: micro-batches in, gradients agreed on by all processes, weights and moving averages updated."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from midway_hub.training.engine.protocol import Batch, Batches, Run, StepOutput
from midway_hub.training.engine.settings import EngineSettings

_TAKEN = {"loss", "grad_norm"}
_BETWEEN = "|"
_ORDINARY_OVERFLOWS = 20
"""fp16 starts with a loss scale of 65536; halved this often it is far below one, and scaling is not what is wrong."""


_CPU = torch.device("cpu")


class NonFiniteError(RuntimeError):
    """Too many steps had a loss or gradient that was not finite."""


class Feed:
    """The micro-batches `first`, ..., `last - 1` of this process, and the seconds that training waited for them.

    Reading them draws nothing from the run's random generators (a DataLoader's iterator does when it starts), so that
    a run which starts in the middle goes on as if it had not stopped.
    """

    def __init__(self, batches: Batches, first: int, last: int) -> None:
        self._iterator, self._next, self._last = iter(batches.iterate(first, last)), first, last
        self.waited = 0.0

    def next(self) -> Batch:
        """Return the next micro-batch.

        Raises:
            RuntimeError: The data ended early.
        """
        begin = time.perf_counter()
        try:
            with preserved():
                batch = next(self._iterator)
        except StopIteration:
            raise RuntimeError(
                f"the data ended before micro-batch {self._next} of {self._last}; `iterate(first, last)` must yield "
                "last - first micro-batches, cycling through the files as needed"
            ) from None
        self._next += 1
        self.waited += time.perf_counter() - begin
        return batch

    def close(self) -> None:
        if hasattr(self._iterator, "close"):
            self._iterator.close()


@dataclass(frozen=True)
class Step:
    """What all processes agreed on in a step, and what it leaves behind for the log."""

    loss_finite: bool  # every loss of every process was finite
    gradient_finite: bool  # so was the gradient
    stop: bool = False  # a process was asked to stop
    save: bool = False  # a checkpoint is due
    means: dict[str, float] | None = None  # mean values since the last read, where this step reads them, else None
    rates: dict[str, float] = field(default_factory=dict)  # what the schedule set
    micro_batches: list[Batch] = field(default_factory=list)  # this process's, before `Batches.finish`.
    random_state: RandomState | None = None  # this process's generators before the first micro-batch
    # scalars of this process on the device: every loss, their sum `loss`, diagnostics, `grad_norm`, ...
    values: dict[str, Tensor] = field(default_factory=dict)

    @property
    def good(self) -> bool:
        return self.loss_finite and self.gradient_finite


class OptimizerStep:
    """Takes optimizer steps: everything that is needed for one is here."""

    def __init__(self, run: Run) -> None:
        self.trainable, self.batches, self.fabric = run.trainable, run.batches, run.fabric
        self.accumulate = run.engine.accumulate
        run.trainable.network.to(run.fabric.device)
        self.optimizer = run.trainable.make_optimizer()
        self.parameters = [parameter for group in self.optimizer.param_groups for parameter in group["params"]]
        self.scaler: torch.amp.GradScaler | None = getattr(run.fabric.strategy.precision, "scaler", None)
        self.averages = Averages(run.fabric.device)
        self._buffers = BufferBackup(run.trainable.network)

    def wrap(self, compile: bool | str) -> None:
        """Wrap the network for autocast, several processes and compilation; after its weights are loaded."""
        forward: nn.Module = _Forward(self.trainable.network)
        if compile:
            forward = torch.compile(forward, mode=None if compile is True else compile)
        self.forward = self.fabric.setup_module(forward)
        self.trainable.network.train()

    def take(self, step: int, feed: Feed, *, stop: bool, save: bool, read: bool) -> Step:
        """Do optimizer step `step`, counted from 0; waits for the device once.

        `stop` and `save` say what this process holds to be due after it; with `read` the means since the last read are
        read, too.
        """
        rates = self.trainable.schedule(self.optimizer, step)
        generators = RandomState.capture(self.fabric.device)
        self._buffers.save()
        micro_batches: list[Batch] = []
        values: dict[str, Tensor] = {}

        for index in range(self.accumulate):
            micro_batches.append(feed.next())
            more_to_come = index + 1 < self.accumulate
            with self.fabric.no_backward_sync(self.forward, enabled=more_to_come):
                losses, diagnostics = self.forward(self.batches.finish(micro_batches[-1], self.fabric.device))
                loss = sum(losses.values()) / self.accumulate
                self.fabric.backward(loss)
            for name, scalar in {**losses, **diagnostics, "loss": sum(losses.values())}.items():
                share = scalar.detach() / self.accumulate
                values[name] = values[name] + share if name in values else share

        if self.scaler:
            self.scaler.unscale_(self.optimizer)
        values["grad_norm"] = self._gradient_norm()
        values |= self.trainable.before_update(step)
        agreed = self._agree(values, stop=stop, save=save, read=read)

        if agreed.good:
            self.optimizer.step()
            self.trainable.after_update(step)
        else:
            self._buffers.restore()
            self.trainable.after_rejection(step)
        if self.scaler:
            self.scaler.update()
        self.trainable.network.zero_grad(set_to_none=True)
        return replace(agreed, rates=rates, micro_batches=micro_batches, random_state=generators, values=values)

    def _gradient_norm(self) -> Tensor:
        gradients = [parameter.grad for parameter in self.parameters if parameter.grad is not None]
        if not gradients:
            raise RuntimeError(
                "no trainable parameter received a gradient; check that the losses depend on the optimizer's parameters"
            )
        return torch.nn.utils.get_total_norm(gradients)

    def _agree(self, values: Mapping[str, Tensor], *, stop: bool, save: bool, read: bool) -> Step:
        """Let all processes agree on the step at hand, and add its values to the averages if they are finite."""
        loss, norm, distributed = values["loss"], values["grad_norm"], self.fabric.world_size > 1
        asked = [torch.full((), float(flag), device=loss.device) for flag in (stop, save)]
        flags = torch.stack([(~torch.isfinite(loss)).float(), (~torch.isfinite(norm)).float(), *asked])
        if distributed:
            dist.all_reduce(flags, dist.ReduceOp.MAX)  # Fabric's all_reduce adds a barrier, which waits for the device
        self.averages.add(values, weight=1 - flags[:2].amax())
        if read:
            flags = torch.cat([flags, self.averages.packed(across_processes=distributed)])
        bad_loss, bad_gradient, any_stop, any_save, *sums = read_from_device(flags)
        means = self.averages.unpack(sums) if read else None
        return Step(not bad_loss, not bad_gradient, bool(any_stop), bool(any_save), means)


def read_from_device(vector: Tensor) -> list[float]:
    """Wait for the device and return its numbers: the only place in a step that does."""
    return vector.tolist()


class BufferBackup:
    """Copies of a network's buffers from before a step.

    The forward pass updates buffers such as BatchNorm's statistics before it is known whether the step is finite.
    """

    def __init__(self, network: nn.Module) -> None:
        self._modules = [module for module in network.modules() if list(module.buffers(recurse=False))]
        self._saved: list[tuple[nn.Module, str, Tensor]] = []

    def save(self) -> None:
        self._saved = [
            (module, name, buffer.detach().clone())
            for module in self._modules
            for name, buffer in module.named_buffers(recurse=False)
        ]

    @torch.no_grad()
    def restore(self) -> None:
        for module, name, saved in self._saved:
            module.get_buffer(name).copy_(saved)


class _Forward(nn.Module):
    """The network with plain dicts as output: Fabric walks through outputs and cannot rebuild frozen dataclasses."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, batch: dict[str, Tensor]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        output: StepOutput = self.network(batch)
        if _TAKEN & output.losses.keys() or not output.losses:
            raise ValueError(
                f"the network must return named losses, with names other than {sorted(_TAKEN)}; got "
                f"{list(output.losses)}"
            )
        return output.losses, output.diagnostics


class Averages:
    """Sums of named scalars since the last read, on the device; steps that were not taken leave them alone.

    Values that appear in some steps only (a probe of the method, a group that starts later) are averaged over those.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._sums: dict[tuple[str, ...], Tensor] = {}  # by the set of names of a step: sums, then the number of steps

    def add(self, values: Mapping[str, Tensor], weight: Tensor) -> None:
        """Add one step's scalars, where `weight` (a scalar on the device) is 1, or nothing where it is 0."""
        names = tuple(values)
        row = torch.stack([*(value.detach().float().reshape(()) for value in values.values()), torch.ones_like(weight)])
        row = torch.where(weight > 0, row, torch.zeros_like(row))
        self._sums[names] = self._sums[names] + row if names in self._sums else row

    def packed(self, *, across_processes: bool) -> Tensor:
        """Return all sums as one vector on the device, those of all processes added up if asked for."""
        if not self._sums:
            return torch.zeros(0, device=self._device)
        vector = torch.cat(list(self._sums.values()))
        if across_processes:
            dist.all_reduce(vector)
        return vector

    def unpack(self, numbers: list[float]) -> dict[str, float]:
        """Return the means that a `packed` vector, read, stands for, and start from scratch."""
        totals: dict[str, list[float]] = {}
        for names in self._sums:
            *sums, count = numbers[: len(names) + 1]
            numbers = numbers[len(names) + 1 :]
            for name, value in zip(names, sums, strict=True):
                total = totals.setdefault(name, [0.0, 0.0])
                total[0] += value
                total[1] += count
        self._sums.clear()
        return {name: value / count for name, (value, count) in totals.items() if count}

    def state(self) -> dict[str, Tensor]:
        return {_BETWEEN.join(names): sums.cpu() for names, sums in self._sums.items()}

    def load(self, state: Mapping[str, Tensor]) -> None:
        self._sums = {tuple(key.split(_BETWEEN)): sums.to(self._device) for key, sums in state.items()}


class Guard:
    """Counts steps that were not taken, and ends the run when there are too many.

    Where the loss is `scaled`, a gradient may overflow until the scale has found its size. A checkpoint keeps `counts`.
    """

    def __init__(self, settings: EngineSettings, *, scaled: bool) -> None:
        self._settings, self._scaled = settings, scaled
        self.counts = {"in_a_row": 0, "total": 0, "overflows": 0}

    def is_incident(self, step: Step) -> bool:
        """Count a step; return whether it is more than a loss scale finding its size."""
        counts = self.counts
        if step.good:
            counts["in_a_row"] = counts["overflows"] = 0
            return False
        if self._scaled and step.loss_finite and counts["overflows"] < _ORDINARY_OVERFLOWS:
            counts["overflows"] += 1
            return False
        counts["in_a_row"] += 1
        counts["total"] += 1
        return True

    def stop_if_hopeless(self, last_report: str) -> None:
        """Raise a `NonFiniteError` if there were too many in a row, or in all."""
        in_a_row, total = self.counts["in_a_row"], self.counts["total"]
        most, most_in_all = self._settings.max_bad_steps, self._settings.max_bad_total
        if in_a_row >= most or total >= most_in_all:
            raise NonFiniteError(
                f"training diverged: the loss or gradient was not finite in {in_a_row} consecutive steps and {total} "
                f"in total (engine.max_bad_steps={most}, engine.max_bad_total={most_in_all}). The weights are those "
                f"of the last finite step. {last_report}. Inspect the saved batches, and try a lower learning rate, a "
                "longer warm-up, or bf16 instead of fp16"
            )


# The random number generators of a process


def seed_all(seed: int, rank: int) -> None:
    """Seed Python, numpy and torch (every device) from the run's seed, differently in every process."""
    words = np.random.SeedSequence((seed, rank)).generate_state(3, np.uint32)
    random.seed(int(words[0]))
    np.random.seed(int(words[1]))
    torch.manual_seed(int(words[2]))


@dataclass(frozen=True)
class RandomState:
    """Where the generators of Python, numpy, torch and, beside the CPU, of one device are."""

    python: tuple[Any, ...]
    numpy: Any
    torch: Tensor
    device: Tensor | None

    @classmethod
    def capture(cls, device: torch.device = _CPU) -> RandomState:
        """Return where they are now; waits for no device."""
        state = None
        if device.type == "cuda":
            state = torch.cuda.get_rng_state(device)
        elif device.type == "mps":
            state = torch.mps.get_rng_state()
        return cls(random.getstate(), np.random.get_state(legacy=True), torch.get_rng_state(), state)

    def restore(self, device: torch.device = _CPU) -> None:
        """Put them back; those of a device that was not captured stay as they are."""
        random.setstate(self.python)
        np.random.set_state(self.numpy)
        torch.set_rng_state(self.torch)
        if self.device is not None and device.type == "cuda":
            torch.cuda.set_rng_state(self.device, device)
        elif self.device is not None and device.type == "mps":
            torch.mps.set_rng_state(self.device)

    def tensors(self) -> dict[str, Tensor]:
        _, words, gauss = self.python
        _, keys, position, has_gauss, cached = self.numpy
        found = {
            "python": torch.tensor(words, dtype=torch.int64),
            "python_gauss": torch.tensor(float("nan") if gauss is None else gauss, dtype=torch.float64),
            "numpy": torch.from_numpy(np.asarray(keys, dtype=np.int64)),
            "numpy_position": torch.tensor([position, has_gauss], dtype=torch.int64),
            "numpy_gauss": torch.tensor(cached, dtype=torch.float64),
            "torch": self.torch,
        }
        return found if self.device is None else {**found, "device": self.device}

    @classmethod
    def from_tensors(cls, tensors: Mapping[str, Tensor]) -> RandomState:
        gauss = tensors["python_gauss"].item()
        python = (3, tuple(tensors["python"].tolist()), None if np.isnan(gauss) else gauss)
        keys = tensors["numpy"].numpy().astype(np.uint32)
        position, has_gauss = tensors["numpy_position"].tolist()
        numpy = ("MT19937", keys, position, has_gauss, tensors["numpy_gauss"].item())
        return cls(python, numpy, tensors["torch"], tensors.get("device"))


@contextmanager
def preserved(device: torch.device = _CPU) -> Iterator[None]:
    """Leave the generators as they were, whatever is drawn inside."""
    state = RandomState.capture(device)
    try:
        yield
    finally:
        state.restore(device)
