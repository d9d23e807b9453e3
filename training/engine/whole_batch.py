"""Counts of pixels and random choices that hold for a whole step, although each pass sees only a part of its batch.

They are shared in the steps of a `Trainable` that `counts_pixels`, whose passes and processes must all make the same
calls in the same order. Anywhere else, a pass is its own batch.

A per-pixel loss is averaged over all labelled pixels of the batch. With gradient accumulation, every micro-batch except
the first therefore takes an extra forward pass, which counts the pixels that enter the loss.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field

import torch
import torch.distributed as dist
from torch import Tensor


@dataclass
class _Pass:
    """The calls of one forward pass so far. Without a `batch`, it is run only to count."""

    batch: WholeBatch | None = None
    divisor: float = 1.0
    counts: list[Tensor] = field(default_factory=list)
    draws: int = 0


_current: ContextVar[_Pass | None] = ContextVar("current_pass", default=None)


def batch_share(count: Tensor, minimum: float = 1.0) -> Tensor:
    """Return the factor with which the means of all passes and processes add up to the mean over the whole batch.

    Args:
        count: The number or the total weight of the pixels that this pass averages over, without gradient. A vector has
            those of several means.
        minimum: The least that a mean divides by.
    """
    return _share(count.float(), minimum)


# As an operator with an effect, it runs at every call of a compiled network and in order, without a graph break.
@torch.library.custom_op("midway_hub::batch_share", mutates_args=(), tags=(torch.Tag.cudagraph_unsafe,))
def _share(count: Tensor, minimum: float) -> Tensor:
    if (current := _current.get()) is not None:
        current.counts.append(count)
    if current is None or current.batch is None:
        return torch.ones_like(count)
    total = current.batch.total(len(current.counts) - 1, count)
    return current.divisor * count.clamp(min=minimum) / total.clamp(min=minimum)


_share.register_fake(lambda count, minimum: torch.empty_like(count))
_share.register_effect(torch.library.EffectType.ORDERED)


@torch.compiler.disable
def batch_draw() -> float:
    """Return a uniform random number from 0 to 1: the one that the first pass of the first process draws."""
    if (current := _current.get()) is None or current.batch is None:
        return torch.rand((), device="cpu").item()
    current.draws += 1
    return current.batch.draw(current.draws - 1)


class WholeBatch:
    """What the passes of one step share.

    The later passes are first run under `counting`. The first pass under `sharing` then adds its own counts, and sums
    them over the processes. That happens once for each call, even if this process has to repeat its passes.
    """

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        self._later_passes: list[_Pass] = []
        self._totals: list[Tensor] = []
        self._draws: list[float] = []

    def forget_passes(self) -> None:
        """Prepare for another division of the step into passes."""
        self._later_passes.clear()

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Record the counts of one of the later passes."""
        self._later_passes.append(_Pass())
        with _current.set(self._later_passes[-1]):
            yield

    @contextmanager
    def sharing(self, divisor: float) -> Iterator[None]:
        """Run a pass whose losses are then divided by `divisor`, and averaged over the processes."""
        with _current.set(_Pass(self, divisor * self._world_size)):
            yield

    def total(self, call: int, count: Tensor) -> Tensor:
        """Return the whole batch's count for a call of `batch_share`, given that of the present pass."""
        if call == len(self._totals):
            total = torch.stack([count, *(later.counts[call] for later in self._later_passes)]).sum(dim=0)
            if self._world_size > 1:
                dist.all_reduce(total)
            self._totals.append(total)
        return self._totals[call]

    def draw(self, call: int) -> float:
        """Return the number for a call of `batch_draw`."""
        if call == len(self._draws):
            drawn = [torch.rand((), device="cpu").item()]
            if self._world_size > 1:
                dist.broadcast_object_list(drawn, src=0)
            self._draws += drawn
        return self._draws[call]
