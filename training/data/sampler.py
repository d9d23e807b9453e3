"""Which items are visited when: a pure function of the seed and the step, whatever the number of processes."""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from midway_hub.training.engine.protocol import RunLength

Order = Callable[[np.random.Generator], np.ndarray]
COMING = 32  # visits that `Sampler.coming` looks ahead
SPARE_ATTEMPTS = 10  # attempts beyond one for every item, where items are readable in parts


def generator(seed: int, purpose: str, *numbers: int) -> np.random.Generator:
    """Return the generator of one purpose (what is drawn) and one item (such as a visit and an attempt)."""
    # A hash, because SeedSequence takes (1,) and (1, 0), and (2**32,) and (0, 1), for the same.
    digest = hashlib.blake2b(repr((seed, purpose, numbers)).encode(), digest_size=16).digest()
    return np.random.Generator(np.random.Philox(key=int.from_bytes(digest, "little")))


class Visit(NamedTuple):
    """One opening of one item; visits are numbered since the start of the run, over all processes.

    `drawn_by` is the number that seeds its frames and views: its own, unless processes draw alike.
    """

    number: int
    item: int
    drawn_by: int


class Sampler:
    """Deals the visits of every optimizer step out to processes and micro-batches.

    The visits of a step are numbered over all processes; micro-batch k of process r takes a contiguous share of them,
    so that the same visits make up a step however many processes and micro-batches share it. A pass takes each item
    once, in a new random order, or in the one that `order` draws (see `ShardedSource`).

    By quirks of released code (`compat`), with `repeats_order` every pass takes the order of the first, and with
    `same_draws_on_every_rank` visits at the same place on different processes have frames and views drawn alike.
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
        same_draws_on_every_rank: bool = False,
        order: Order | None = None,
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
        self.items, self.seed = items, seed
        self.pairs_per_visit = run_length.batch_size // visits
        self.share = visits // (world_size * accumulate)
        self.visits_apart = self.share * world_size  # from a micro-batch to the next
        self._visits, self._accumulate, self._rank, self._world_size = visits, accumulate, rank, world_size
        self._repeats_order, self._same_draws, self._draw = repeats_order, same_draws_on_every_rank, order

    def micro_batch(self, number: int) -> list[Visit]:
        """Return the visits of this process's micro-batch `number`, which belongs to step `number // accumulate`."""
        step, part = divmod(number, self._accumulate)
        first = step * self._visits + (part * self._world_size + self._rank) * self.share
        first_drawn_by = number * self.share if self._same_draws else first
        return [Visit(first + k, self.item(first + k), first_drawn_by + k) for k in range(self.share)]

    def item(self, visit: int) -> int:
        """Return the item that a visit takes: every pass over the source is a permutation of it."""
        number, place = divmod(visit, self.items)
        return int(_order(self.items, self.seed, 0 if self._repeats_order else number, self._draw)[place])

    def coming(self, visit: int) -> list[int]:
        """Return the items of the visits that follow one."""
        return [self.item(visit + later) for later in range(1, COMING + 1)]


@lru_cache(maxsize=4)
def _order(items: int, seed: int, number: int, draw: Order | None) -> np.ndarray:
    drawn_from = generator(seed, "order of a pass", number)
    return drawn_from.permutation(items) if draw is None else draw(drawn_from)


def mixed_order(sizes: Sequence[int], at_once: int, generator: np.random.Generator) -> np.ndarray:
    """Draw the order of a pass over samples in shards of these sizes, of which few are needed at any time.

    Shards are put in random order, as on a ring. Each is read for as long as `at_once` shards take, its samples spread
    evenly at random over that time. With as many as there are, the order is uniform.
    """
    shards = len(sizes)
    begins = np.repeat(generator.permutation(shards), sizes)
    times = (begins + min(at_once, shards) * generator.random(len(begins))) % shards
    return np.argsort(times, kind="stable")


def turns(
    item: int, items: int, *, seed: int, number: int, near: Callable[[int], list[int]] | None = None
) -> Iterator[int]:
    """Yield the item of a visit, then those that replace it if it cannot be read, in an order that the visit gives.

    `near` returns items that are cheap to read and tried first, given the number of the visit.
    """
    yield item
    if near is not None:
        cheap = near(number)
        yield from (cheap[place] for place in generator(seed, "near substitute", number).permutation(len(cheap)))
    order = generator(seed, "substitute", number).permutation(items).tolist()
    order.remove(item)
    order.append(item)
    for attempt in range(items - 1 + SPARE_ATTEMPTS):
        yield order[attempt % items]
