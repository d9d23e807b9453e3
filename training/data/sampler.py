"""The order in which items are read: a pure function of the seed and the step, for any number of processes."""

import hashlib
import math
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from midway_hub.training.engine.protocol import RunLength

DrawOrder = Callable[[np.random.Generator], np.ndarray]
"""Draws the permutation of the items for one pass."""

LOOKAHEAD = 32  # following visits whose items are the first substitutes, in a sharded source
EXTRA_ATTEMPTS = 10  # after every item was tried once; a partly damaged item may succeed with other frames


def generator(seed: int, purpose: str, *numbers: int) -> np.random.Generator:
    """Return an independent random generator for each combination of the arguments.

    Args:
        seed: The seed of the run.
        purpose: What is drawn, e.g. "frames" or "views".
        *numbers: What it is drawn for, e.g. a visit and an attempt.
    """
    # Hash the key, because SeedSequence does not distinguish (1,) from (1, 0), or (2**32,) from (0, 1).
    digest = hashlib.blake2b(repr((seed, purpose, numbers)).encode(), digest_size=16).digest()
    return np.random.Generator(np.random.Philox(key=int.from_bytes(digest, "little")))


class Visit(NamedTuple):
    """One access to an item, such as opening a video to sample several clips from it.

    Attributes:
        number: Index of the visit since the start of the run, counted over all processes.
        item: Index of the item in its source.
        drawn_by: The number that seeds its frames and views; equal to `number` unless `repeats_draws` is above 1.
    """

    number: int
    item: int
    drawn_by: int


class Sampler:
    """Distributes the visits of each optimizer step over processes and micro-batches.

    Visits are numbered over all processes, and each micro-batch of each process takes a contiguous range of them. A
    step therefore consists of the same visits however it is split. Each pass visits every item once, in a new order.

    Args:
        items: Number of items in the source.
        seed: The seed of the run.
        run_length: Provides the visits per step and the batch size.
        rank: Index of this process.
        world_size: Number of processes.
        accumulate: Micro-batches per step and process.
        repeats_order: Reuse the order of the first pass in every pass; a quirk of released code (`compat`).
        repeats_draws: Divide each step into this many parts, and seed the frames and views of their corresponding
            visits identically. Released code does so on its processes.
        order: Draws the order of a pass (see `ShardedSource`); default: a uniformly random permutation.

    Raises:
        ValueError: `rank` is out of range, or the visits or the batch size of a step cannot be split evenly.
    """

    def __init__(
        self,
        items: int,
        *,
        seed: int,
        run_length: RunLength,
        rank: int = 0,
        world_size: int = 1,
        accumulate: int = 1,
        repeats_order: bool = False,
        repeats_draws: int = 1,
        order: DrawOrder | None = None,
    ) -> None:
        visits = run_length.visits_per_step
        if not 0 <= rank < world_size:
            raise ValueError(f"rank must be from 0 to {world_size - 1} for {world_size} processes, got {rank}")
        if visits % (world_size * accumulate):
            raise ValueError(
                f"data.visits_per_step={visits} is not divisible by {world_size} processes x {accumulate} "
                f"micro-batches; use a multiple of {world_size * accumulate}"
            )
        if run_length.batch_size % visits:
            raise ValueError(
                f"the batch size ({run_length.batch_size} pairs) must be a multiple of the {visits} videos per step"
            )

        self.items = items
        self.seed = seed
        self.pairs_per_visit = run_length.batch_size // visits
        self.visits_per_micro_batch = visits // (world_size * accumulate)
        self.micro_batch_stride = self.visits_per_micro_batch * world_size  # visits from one micro-batch to the next
        self._visits_per_step = visits
        self._accumulate = accumulate
        self._rank = rank
        self._world_size = world_size
        self._repeats_order = repeats_order
        self._draws_per_step = math.ceil(visits / repeats_draws)
        self._draw_order = order

    def micro_batch(self, number: int) -> list[Visit]:
        """Return the visits of this process's micro-batch `number`, which belongs to step `number // accumulate`."""
        size = self.visits_per_micro_batch
        step, index_in_step = divmod(number, self._accumulate)
        first = (index_in_step * self._world_size + self._rank) * size
        return [self._visit(step, position) for position in range(first, first + size)]

    def _visit(self, step: int, position: int) -> Visit:
        number = step * self._visits_per_step + position
        drawn_by = step * self._draws_per_step + position % self._draws_per_step
        return Visit(number=number, item=self.item(number), drawn_by=drawn_by)

    def item(self, visit: int) -> int:
        """Return the item that a visit reads. Each pass over the source is a permutation of its items."""
        pass_index, position = divmod(visit, self.items)
        order = _order_of_pass(self.items, self.seed, 0 if self._repeats_order else pass_index, self._draw_order)
        return int(order[position])

    def candidates(self, visit: Visit) -> Iterator[int]:
        """Yield the item of a visit, then the substitutes to try if it cannot be read."""
        yield visit.item

        # The items of the next visits are in shards that are needed anyway
        if self._draw_order is not None:
            offsets = generator(self.seed, "near substitute", visit.number).permutation(LOOKAHEAD)
            yield from (self.item(visit.number + 1 + offset) for offset in offsets.tolist())

        # Cycle through all items in random order, with the one that already failed last
        order = generator(self.seed, "substitute", visit.number).permutation(self.items).tolist()
        order.remove(visit.item)
        order.append(visit.item)
        for attempt in range(self.items - 1 + EXTRA_ATTEMPTS):
            yield order[attempt % self.items]


@lru_cache(maxsize=4)
def _order_of_pass(num_items: int, seed: int, pass_index: int, draw_order: DrawOrder | None) -> np.ndarray:
    rng = generator(seed, "order of a pass", pass_index)
    return rng.permutation(num_items) if draw_order is None else draw_order(rng)


def mixed_order(sizes: Sequence[int], at_once: int, generator: np.random.Generator) -> np.ndarray:
    """Shuffle sharded samples so that only a few shards are in use at any time.

    The shards start one time unit apart, in random order, on a circular time axis. Each sample gets a uniformly random
    time within `at_once` units of its shard's start, and the samples are sorted by time.

    Args:
        sizes: Number of samples in each shard.
        at_once: Number of shards that are mixed at a time. If that is all of them, the shuffle is uniform.
        generator: The source of randomness.

    Returns:
        A permutation of all samples, (sum(sizes),) int64.
    """
    num_shards = len(sizes)
    starts = np.repeat(generator.permutation(num_shards), sizes)
    times = (starts + min(at_once, num_shards) * generator.random(len(starts))) % num_shards
    return np.argsort(times, kind="stable")
