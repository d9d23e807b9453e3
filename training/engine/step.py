"""One optimizer step: gradient accumulation, the check for non-finite values, the update, and metric averaging."""

import logging
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from midway_hub._utils.transfer import Download
from midway_hub.models.layers.products import fast_products
from midway_hub.training.engine.feed import Feed
from midway_hub.training.engine.gradients import average_gradients, check_gradients, refuse_own_layers
from midway_hub.training.engine.protocol import Batch, Run, StepOutput
from midway_hub.training.engine.random_state import RandomState, preserved
from midway_hub.training.engine.resources import (
    NotEnoughMemoryError,
    StepMemory,
    count_samples,
    estimate_memory,
    has_batch_norm,
    how_to_save_memory,
)
from midway_hub.training.engine.settings import CUDA_GRAPH_MODES, EngineSettings
from midway_hub.training.engine.whole_batch import WholeBatch

_log = logging.getLogger("midway_hub")

_RESERVED_NAMES = {"loss", "grad_norm"}  # logged by the engine, so no loss may use them
_NAME_SEPARATOR = "|"  # joins metric names into a checkpoint key

# Consecutive fp16 gradient overflows that are tolerated. The loss scale starts at 65536 and is halved after each, so
# after this many it is far below 1 and cannot be the cause.
_MAX_SCALER_OVERFLOWS = 20


class NonFiniteError(RuntimeError):
    """Too many steps had a non-finite loss or gradient."""


@dataclass(frozen=True)
class Step:
    """The result of an optimizer step. The flags are the same on all ranks.

    Attributes:
        loss_finite: Whether the loss was finite on every rank.
        gradient_finite: Whether the gradient was finite on every rank.
        stop: Whether any rank was asked to stop.
        save: Whether any rank requested a checkpoint.
        means: Metrics averaged since they were last read; None if this step did not read them.
        rates: The hyperparameters that `Trainable.schedule` set.
        micro_batches: This rank's micro-batches, before `Batches.finish`.
        random_state: This rank's RNG state before the first micro-batch.
        values: This rank's scalars, on the device: each loss, their sum `loss`, the diagnostics, `grad_norm`, and the
            results of `Trainable.before_update`.
        warnings: Those of `check_gradients`, if this step was checked.
    """

    loss_finite: bool
    gradient_finite: bool
    stop: bool = False
    save: bool = False
    means: dict[str, float] | None = None
    rates: dict[str, float] = field(default_factory=dict)
    micro_batches: list[Batch] = field(default_factory=list)
    random_state: RandomState | None = None
    values: dict[str, Tensor] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    @property
    def good(self) -> bool:
        """Whether the weights were updated."""
        return self.loss_finite and self.gradient_finite


class _Pass(NamedTuple):
    """The inputs of one forward pass, and the divisor that makes its losses its share of the step's."""

    inputs: dict[str, Tensor]
    divisor: float
    is_last: bool


class OptimizerStep:
    """Owns the optimizer and the loss scaler, and takes optimizer steps. Call `wrap` before the first `take`.

    Attributes:
        limit: The most samples in one forward pass; the gradients of the parts of a larger micro-batch are accumulated.
            None: no limit. It is lowered if this process runs out of memory.
        counts_whole_batch: Whether `batch_share` and `batch_draw` cover all passes and processes.
    """

    def __init__(self, run: Run) -> None:
        self.trainable = run.trainable
        self.batches = run.batches
        self.fabric = run.fabric
        self.accumulate = run.engine.accumulate
        self.limit: int | None = None
        self.counts_whole_batch = True
        self._pass_size = 1  # samples of the latest pass, if it could be divided
        self._uses_cuda_graphs = run.engine.compile in CUDA_GRAPH_MODES
        run.trainable.network.to(run.fabric.device)
        self.optimizer = run.trainable.make_optimizer()
        self.parameters = [parameter for group in self.optimizer.param_groups for parameter in group["params"]]
        self.scaler: torch.amp.GradScaler | None = getattr(run.fabric.strategy.precision, "scaler", None)
        self.averages = Averages(run.fabric.device)
        self._buffers = BufferBackup(run.trainable.network)

        # A checkpoint restores this option with the groups, so a run keeps the implementation that it began with.
        if run.fabric.device.type == "cuda" and type(self.optimizer) is torch.optim.AdamW:
            for group in self.optimizer.param_groups:
                group.update(fused=True, foreach=None)

    def wrap(self, compile: bool | str) -> None:
        """Wrap the network for torch.compile, autocast and DDP. Call this after loading its weights."""
        forward: nn.Module = _Forward(self.trainable.network)
        if compile:
            forward = torch.compile(forward, mode=None if compile is True else compile)
        self.forward = self.fabric.setup_module(forward)
        self.trainable.network.train()
        self._is_divisible = self.trainable.has_independent_samples() and not (
            self._uses_cuda_graphs or has_batch_norm(self.trainable.network)
        )

        # Under DDP, the compiler splits a graph so that gradients are reduced during the backward pass. Those of a
        # divisible step are reduced after it.
        self._compiler_options: Callable[[], Any] = nullcontext
        if compile and self._is_divisible:
            self._compiler_options = partial(torch._dynamo.config.patch, optimize_ddp=False)

    def estimate_memory(self, batch: Batch, step: int) -> StepMemory:
        """Estimate the memory of a step on micro-batches like `batch`. Like a skipped step, this changes no state.

        Every process must call this. Early steps may leave out a part of the network, so pass the run's last step.
        """
        self.trainable.schedule(self.optimizer, step)
        self._buffers.save()
        with preserved(self.fabric.device):
            inputs = self.batches.finish(batch, self.fabric.device)
            memory = estimate_memory(self.trainable.network, self._trial_forward, inputs)
        self._undo_passes(step)
        return replace(memory, divisible=memory.divisible and self._is_divisible)

    def take(self, step: int, feed: Feed, *, stop: bool, save: bool, read: bool, check: bool = False) -> Step:
        """Take an optimizer step, or skip the update if the loss or gradient is not finite on any rank.

        The host synchronizes with the device only once per step. A process that runs out of memory repeats its share
        of the step in smaller passes, while the others wait for its gradients.

        Args:
            step: Zero-based index of the step.
            feed: Source of the micro-batches.
            stop: Whether this rank asks all ranks to stop after the step.
            save: Whether this rank asks for a checkpoint after the step.
            read: Whether to return the averaged metrics and reset them. It must be the same on all ranks.
            check: Whether to look for losses that train nothing.

        Raises:
            NotEnoughMemoryError: A pass that cannot be divided ran out of memory.
        """
        # Apply the schedules, and save the state that is needed to undo or reproduce the step.
        rates = self.trainable.schedule(self.optimizer, step)
        random_state = RandomState.capture(self.fabric.device)
        self._buffers.save()

        # Accumulate gradients and metrics.
        micro_batches: list[Batch] = []
        whole_batch = WholeBatch(self.fabric.world_size)
        while True:
            try:
                if self._needs_counts() and (self.accumulate > 1 or self.limit):
                    self._count(step, self._passes(feed, micro_batches), whole_batch)
                values, warnings = self._accumulate(step, self._passes(feed, micro_batches), whole_batch, check=check)
                break
            except torch.OutOfMemoryError as error:
                self._halve_passes(step, error)
            self.trainable.network.zero_grad(set_to_none=True)
            self._undo_passes(step)
            random_state.restore(self.fabric.device)
        if self._is_divisible and self.fabric.world_size > 1:
            average_gradients(self.parameters)

        # Unscale and clip the gradients.
        if self.scaler:
            self.scaler.unscale_(self.optimizer)
        norms = self.trainable.before_update(step)
        values |= norms if "grad_norm" in norms else {**norms, "grad_norm": self._gradient_norm()}

        # The next micro-batch is queued behind the flags, so that a GPU has work while the host launches the update.
        flags = self._combine_flags(values, stop=stop, save=save, read=read)
        if self.fabric.device.type == "cuda" and not stop:
            feed.prefetch(self.fabric.device)

        # All ranks update, or all skip.
        bad_loss, bad_gradient, any_stop, any_save, *sums = flags.wait().tolist()
        result = Step(
            loss_finite=not bad_loss,
            gradient_finite=not bad_gradient,
            stop=bool(any_stop),
            save=bool(any_save),
            means=self.averages.unpack(sums) if read else None,
            rates=rates,
            micro_batches=micro_batches,
            random_state=random_state,
            values=values,
            warnings=warnings,
        )
        if result.good:
            self.optimizer.step()
            self.trainable.after_update(step)
        else:
            self._undo_passes(step)

        if self.scaler:
            self.scaler.update()
        self.trainable.network.zero_grad(set_to_none=True)
        return result

    def _passes(self, feed: Feed, micro_batches: list[Batch]) -> Iterator[_Pass]:
        """Yield the passes of a step. The micro-batches that `micro_batches` lacks are read, and added to it."""
        for index in range(self.accumulate):
            if index == len(micro_batches):
                micro_batches.append(feed.next())
            inputs = feed.inputs(micro_batches[index], self.fabric.device)
            is_last = index + 1 == self.accumulate

            samples = count_samples(inputs) or 1
            self._pass_size = size = min(self.limit or samples, samples)
            if size == samples:
                yield _Pass(inputs, self.accumulate, is_last)
                continue
            for start in range(0, samples, size):
                end = min(start + size, samples)
                part = {name: tensor[start:end] for name, tensor in inputs.items()}
                yield _Pass(part, self.accumulate * samples / (end - start), is_last and end == samples)

    def _needs_counts(self) -> bool:
        return self.trainable.counts_pixels and self.counts_whole_batch

    def _count(self, step: int, passes: Iterator[_Pass], whole_batch: WholeBatch) -> None:
        """Count the pixels of all passes but the first. Some losses choose theirs by the network's output."""
        whole_batch.forget_passes()
        for later in islice(passes, 1, None):
            with torch.no_grad(), preserved(self.fabric.device), whole_batch.counting():
                self._trial_forward(later.inputs)
        self._undo_passes(step)

    def _accumulate(
        self, step: int, passes: Iterator[_Pass], whole_batch: WholeBatch, *, check: bool
    ) -> tuple[dict[str, Tensor], list[str]]:
        """Run the passes forward and backward. Return the sum of their scalars, and the warnings of `check`."""
        values: dict[str, Tensor] = {}
        warnings: list[str] = []
        for number, (inputs, divisor, is_last) in enumerate(passes):
            # DDP reduces the gradients during the last backward pass, but a pass that has begun to do so cannot be
            # repeated. Those of a divisible step are therefore averaged afterwards.
            with self.fabric.no_backward_sync(self.forward, enabled=self._is_divisible or not is_last):
                with self._compiler_options(), whole_batch.sharing(divisor) if self._needs_counts() else nullcontext():
                    losses, diagnostics = self.forward(inputs)
                if number == step == 0:
                    refuse_own_layers(losses, self.parameters)
                if number == 0 and check:
                    warnings.extend(check_gradients(losses, self.parameters))
                self.fabric.backward(sum(losses.values()) / divisor)
            for name, scalar in {**losses, **diagnostics, "loss": sum(losses.values())}.items():
                contribution = scalar.detach() / divisor
                values[name] = values[name] + contribution if name in values else contribution
        return values, warnings

    def _trial_forward(self, inputs: dict[str, Tensor]) -> None:
        with self.fabric.autocast():
            self.trainable.network(inputs)

    def _undo_passes(self, step: int) -> None:
        self._buffers.restore()
        self.trainable.after_rejection(step)

    def _halve_passes(self, step: int, error: torch.OutOfMemoryError) -> None:
        size = self._pass_size
        if size == 1 or not self._is_divisible:
            advice = how_to_save_memory(divisible=size == 1)
            raise NotEnoughMemoryError(f"step {step + 1} ran out of memory in a pass of {size}; {advice}") from error
        self.limit = self._pass_size = math.ceil(size / 2)
        _log.warning("step %d ran out of memory; continuing with %d samples per pass", step + 1, self.limit)

    def _gradient_norm(self) -> Tensor:
        gradients = [parameter.grad for parameter in self.parameters if parameter.grad is not None]
        if not gradients:
            raise RuntimeError(
                "no trainable parameter received a gradient; check that the losses depend on the optimizer's parameters"
            )
        return torch.nn.utils.get_total_norm(gradients)

    def _combine_flags(self, values: Mapping[str, Tensor], *, stop: bool, save: bool, read: bool) -> Download:
        """Combine the flags of all ranks, and add the step's metrics to the averages unless it is skipped.

        Returns:
            The four flags and, with `read`, the metric sums.
        """
        loss = values["loss"]
        grad_norm = values["grad_norm"]
        distributed = self.fabric.world_size > 1

        # Four flags, each set if it is set on any rank: non-finite loss, non-finite gradient, stop, save.
        requests = [torch.full((), float(flag), device=loss.device) for flag in (stop, save)]
        flags = torch.stack([(~torch.isfinite(loss)).float(), (~torch.isfinite(grad_norm)).float(), *requests])
        if distributed:
            dist.all_reduce(flags, dist.ReduceOp.MAX)  # Fabric's all_reduce adds a barrier, which waits for the device
        self.averages.add(values, weight=1 - flags[:2].amax())

        # Copy the flags and the metric sums to the host in a single transfer.
        if read:
            flags = torch.cat([flags, self.averages.packed(across_processes=distributed)])
        return Download(flags)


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
    """Returns the network's output as dicts, because Fabric maps over outputs and cannot rebuild frozen dataclasses."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, batch: dict[str, Tensor]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        with fast_products(next(self.network.parameters())):
            output: StepOutput = self.network(batch)
        if not output.losses or any(name in _RESERVED_NAMES for name in output.losses):
            raise ValueError(
                f"the network must return named losses, with names other than {sorted(_RESERVED_NAMES)}; got "
                f"{list(output.losses)}"
            )
        return output.losses, output.diagnostics


class Averages:
    """Running means of named scalars, accumulated on the device. Skipped steps do not count.

    A metric that only some steps report, such as that of a parameter group that starts later, is averaged over those.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        # For each combination of metric names: a vector of their sums, followed by the number of steps.
        self._sums: dict[tuple[str, ...], Tensor] = {}

    def add(self, values: Mapping[str, Tensor], weight: Tensor) -> None:
        """Add one step's scalars if `weight`, a scalar on the device, is 1; ignore them if it is 0."""
        names = tuple(values)
        row = torch.stack([*(value.detach().float().reshape(()) for value in values.values()), torch.ones_like(weight)])
        row = torch.where(weight > 0, row, torch.zeros_like(row))  # multiplying by 0 would keep NaNs
        self._sums[names] = self._sums[names] + row if names in self._sums else row

    def packed(self, *, across_processes: bool) -> Tensor:
        """Return all sums and counts as one vector on the device, optionally summed over all processes."""
        if not self._sums:
            return torch.zeros(0, device=self._device)
        vector = torch.cat(list(self._sums.values()))
        if across_processes:
            dist.all_reduce(vector)
        return vector

    def unpack(self, numbers: list[float]) -> dict[str, float]:
        """Compute the means from the values of a `packed` vector, and reset the sums."""
        totals: dict[str, list[float]] = {}  # by name: sum, number of steps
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
        """Return the sums on the CPU, for a checkpoint."""
        return {_NAME_SEPARATOR.join(names): sums.cpu() for names, sums in self._sums.items()}

    def load(self, state: Mapping[str, Tensor]) -> None:
        """Restore the result of `state`."""
        self._sums = {tuple(key.split(_NAME_SEPARATOR)): sums.to(self._device) for key, sums in state.items()}


class Guard:
    """Counts skipped steps, and stops the run if there are too many.

    Args:
        settings: Provides the limits `max_bad_steps` and `max_bad_total`.
        scaled: Whether fp16 loss scaling is used. Gradient overflows are then expected while the scale adapts.

    Attributes:
        counts: Consecutive and total incidents, and consecutive tolerated overflows. They are saved in checkpoints.
    """

    def __init__(self, settings: EngineSettings, *, scaled: bool) -> None:
        self._settings = settings
        self._scaled = scaled
        self.counts = {"in_a_row": 0, "total": 0, "overflows": 0}

    def is_incident(self, step: Step) -> bool:
        """Update the counts, and return whether the step was skipped for a reason other than an expected overflow."""
        counts = self.counts
        if step.good:
            counts["in_a_row"] = counts["overflows"] = 0
            return False
        if self._scaled and step.loss_finite and counts["overflows"] < _MAX_SCALER_OVERFLOWS:
            counts["overflows"] += 1
            return False
        counts["in_a_row"] += 1
        counts["total"] += 1
        return True

    def raise_if_diverged(self, last_report: str) -> None:
        """Raise a `NonFiniteError` that includes `last_report` if the consecutive or total limit has been reached."""
        consecutive = self.counts["in_a_row"]
        total = self.counts["total"]
        max_consecutive = self._settings.max_bad_steps
        max_total = self._settings.max_bad_total
        if consecutive >= max_consecutive or total >= max_total:
            raise NonFiniteError(
                f"training diverged: the loss or gradient was not finite in {consecutive} consecutive steps and "
                f"{total} in total (engine.max_bad_steps={max_consecutive}, engine.max_bad_total={max_total}). The "
                f"weights are those of the last finite step. {last_report}. Inspect the saved batches, and try a lower "
                "learning rate, a longer warm-up, or bf16 instead of fp16"
            )
