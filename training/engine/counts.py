"""Means over the labelled pixels of a whole step, although each forward pass sees only a part of its batch."""

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

_Total = Callable[[Tensor, float], Tensor]
_total: ContextVar[_Total | None] = ContextVar("total", default=None)


@torch.compiler.disable
def batch_share(count: Tensor, minimum: float = 1.0) -> Tensor:
    """Return the factor for a mean over pixels of which the samples have different numbers.

    In a step of a `Trainable` that `counts_pixels`, the passes and processes then add up to the mean over the whole
    batch. All of them must make the same calls in the same order. Anywhere else, the factor is 1.

    Args:
        count: The number or the total weight of the pixels in this forward pass, without gradient. A vector has those
            of several means.
        minimum: The least that the mean divides by.
    """
    count = count.float()
    if (total := _total.get()) is None:
        return torch.ones_like(count)
    return count.clamp(min=minimum) / total(count, minimum)


class StepCounts:
    """The totals of one step's calls of `batch_share`.

    The later passes are first run under `counting`. The first pass under `dividing` then adds its own counts, and sums
    them over the processes. That happens once for each call, even if this process has to repeat its passes.
    """

    def __init__(self, world_size: int) -> None:
        self._world_size = world_size
        self._later_passes: list[list[Tensor]] = []
        self._totals: list[Tensor] = []

    def forget_passes(self) -> None:
        """Prepare for another division of the step into passes."""
        self._later_passes.clear()

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Record the counts of one of the later passes."""
        counts: list[Tensor] = []

        def record(count: Tensor, minimum: float) -> Tensor:
            counts.append(count)
            return count.clamp(min=minimum)

        with _using(record):
            yield
        self._later_passes.append(counts)

    @contextmanager
    def dividing(self, divisor: float) -> Iterator[None]:
        """Give the totals to a pass whose losses are then divided by `divisor`, and averaged over the processes."""
        with _using(partial(self._total, itertools.count(), divisor * self._world_size)):
            yield

    def _total(self, calls: Iterator[int], divisor: float, count: Tensor, minimum: float) -> Tensor:
        index = next(calls)
        if index == len(self._totals):
            total = torch.stack([count, *(counts[index] for counts in self._later_passes)]).sum(dim=0)
            if self._world_size > 1:
                dist.all_reduce(total)
            self._totals.append(total)
        return self._totals[index].clamp(min=minimum) / divisor


@contextmanager
def _using(total: _Total) -> Iterator[None]:
    token = _total.set(total)
    try:
        yield
    finally:
        _total.reset(token)
