"""Micro-batches of views for the engine: sampled by number, read by worker processes, finished on the device."""

from __future__ import annotations

import gc
import math
import multiprocessing
import multiprocessing.connection
import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, Literal

import torch
from pydantic import Field, model_validator
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from midway_hub.training.configuration.settings import Oddities, Settings
from midway_hub.training.data.clip import ClipSource, ShardedSource
from midway_hub.training.data.dataset import Misses, Quarantine, TooManyRejectedError, VisitDataset, WorldDataset, join
from midway_hub.training.data.flow_provider import WORLD, FlowAsked
from midway_hub.training.data.needs import Needs
from midway_hub.training.data.sampler import Sampler, generator
from midway_hub.training.data.settings import DataSettings, GapSettings, Place, check_place
from midway_hub.training.data.synthetic import WorldSettings, WorldSource
from midway_hub.training.data.views import normalise_views
from midway_hub.training.engine.protocol import Batch, RunLength

# Worker processes


class ReadingProcessDiedError(RuntimeError):
    """A process that reads the data died, usually because memory ran out."""


def read_micro_batches(
    dataset: Dataset[Any],
    sampler: Sampler,
    first: int,
    last: int,
    *,
    join: Callable[[list[Any]], dict[str, Any]],
    quarantine: Quarantine,
    workers: int,
    prefetch: int,
    start_method: str | None = None,
    pin_memory: bool = False,
) -> Iterator[dict[str, Any]]:
    """Yield micro-batches `first`, ..., `last - 1`; workers start with the first one and end with the iteration.

    `dataset` maps a `Visit` to what was read, and `join` collates the visits of a micro-batch: `rejected` items, and
    None where a visit gave nothing. A TooManyRejectedError says that more of the data is unreadable than is allowed, a
    ReadingProcessDiedError that a worker died.
    """
    loader = DataLoader(
        dataset,
        batch_sampler=map(sampler.micro_batch, range(first, last)),  # type: ignore[arg-type]
        num_workers=workers,
        collate_fn=join,
        pin_memory=pin_memory,
        worker_init_fn=start_worker,
        # Its own generator: the loader seeds its workers from it, and would else take from the global one.
        generator=torch.Generator(),
        multiprocessing_context=start_method if workers else None,
        prefetch_factor=prefetch if workers else None,
    )
    if workers:
        gc.collect()  # a forked process that frees a decoder of this one waits for its threads for ever
    try:
        for number, batch in enumerate(loader, first):
            quarantine.add(batch["rejected"], number * sampler.share / sampler.items)
            if any(found is None for found in batch.values()):
                listed = quarantine.listed()
                raise TooManyRejectedError(
                    f"no usable item was found for micro-batch {number}; fix or remove these:\n{listed}"
                )
            yield batch
    except RuntimeError as error:
        if "DataLoader worker (pid" not in str(error):
            raise
        raise ReadingProcessDiedError(
            f"a data loader worker died ({error}), probably out of memory; lower data.workers ({workers}) or "
            f"data.prefetch ({prefetch}), or enlarge /dev/shm"
        ) from error


def start_worker(worker: int) -> None:
    """Let a reading process run until its parent ends it or is gone.

    A Ctrl-C and a scheduler's SIGTERM reach every process of the run. A reading process that died of it would take the
    training process with it, which is about to save. A SIGTERM from the training process itself ends it at once, and
    so does its death: torch does not tell workers from a fork server, Python 3.14's default, that it was killed.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    if hasattr(signal, "sigwaitinfo"):  # elsewhere the sender is not known, and SIGTERM ends the process
        # Before any thread starts: one that does not block the signal would take and lose it.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # for threads that libraries started before
        threading.Thread(target=_end_when_told_by_parent, daemon=True).start()
    if (parent := multiprocessing.parent_process()) is not None:
        threading.Thread(target=_end_after, args=(parent.sentinel,), daemon=True).start()


def _end_when_told_by_parent() -> None:
    parent = multiprocessing.parent_process()
    while signal.sigwaitinfo({signal.SIGTERM}).si_pid != (parent.pid if parent else os.getppid()):
        pass
    os._exit(0)


def _end_after(sentinel: int) -> None:
    multiprocessing.connection.wait([sentinel])
    os._exit(1)


# Shards


class Prefetcher:
    """Fetches the shards of the next `reach` micro-batches, whose items are given by number, in threads of its own."""

    THREADS = 4

    def __init__(
        self, source: ShardedSource, items: Callable[[int], Iterable[int]], numbers: range, reach: int
    ) -> None:
        self._source, self._items, self._numbers, self._reach = source, items, numbers, reach
        self._wanted: SimpleQueue[int | None] = SimpleQueue()
        self._next = numbers.start
        self._needed: dict[int, int] = {}  # the last micro-batch that needs a shard

    def reached(self, number: int) -> None:
        """Set the current micro-batch; threads start with the first, when reading processes have started."""
        if self._next == self._numbers.start:
            for _ in range(self.THREADS):
                threading.Thread(target=self._fetch, name="prefetch", daemon=True).start()
        while self._next < min(self._numbers.stop, number + self._reach + 1):
            for shard in map(self._source.shard_of, self._items(self._next)):
                if self._next - self._needed.get(shard, self._next - self._reach - 1) > self._reach:
                    self._wanted.put(shard)
                self._needed[shard] = self._next
            self._next += 1

    def end(self) -> None:
        """Fetch no more; running downloads finish."""
        with suppress(Empty):
            while True:
                self._wanted.get_nowait()
        for _ in range(self.THREADS):
            self._wanted.put(None)

    def _fetch(self) -> None:
        while (shard := self._wanted.get()) is not None:
            self._source.fetch(shard)


# Batches


class ClipBatches:
    """The engine's `Batches`: every micro-batch is a pure function of its number, whoever reads it.

    A flow provider that `finish` asks runs on `device`, one in a reading process on the CPU. The file `misses` records
    what was unreachable, so that a resumed run skips it again. Errors say that the method needs flow and there is no
    provider, or that the visits of a step cannot be shared by the processes and micro-batches.
    """

    def __init__(
        self,
        source: ClipSource,
        *,
        data: DataSettings,
        needs: Needs,
        seed: int,
        run_length: RunLength,
        rank: int = 0,
        world_size: int = 1,
        accumulate: int = 1,
        compat: Oddities | None = None,
        pin_memory: bool = False,
        device: torch.device | str = "cpu",
        misses: Path | None = None,
    ) -> None:
        compat = compat or Oddities()
        self.source, self._data, self._pin_memory = source, data, pin_memory
        self._shards = source if isinstance(source, ShardedSource) else None
        self._misses = Misses(misses)
        self._sampler = Sampler(
            len(source),
            seed=seed,
            run_length=run_length,
            rank=rank,
            world_size=world_size,
            accumulate=accumulate,
            repeats_order=compat.sampler_repeats_order,
            same_draws_on_every_rank=compat.same_seed_on_every_rank,
            order=self._shards.order if self._shards else None,
        )
        per_visit, here = self._sampler.pairs_per_visit, data.augment == "cpu"
        self._flow = FlowAsked.by(needs, data.flow, "cpu" if here else device)
        rendered = isinstance(source, WorldSource) and data.flow.provider == WORLD
        if self._flow is not None and not rendered:
            self._flow.provider  # noqa: B018  # opened now, so that what is missing is said before a run starts
        self._dataset: VisitDataset | WorldDataset
        if isinstance(source, WorldSource) and rendered and not here:
            self._dataset = WorldDataset(source, needs=needs, seed=seed, clips_per_visit=per_visit)
        else:
            self._dataset = VisitDataset(
                source,
                needs=needs,
                seed=seed,
                clips_per_visit=per_visit,
                data=data,
                flow=self._flow,
                near=self._sampler.coming if self._shards else None,
                misses=self._misses,
            )
        self._quarantine = Quarantine(len(source), data.max_rejected)

    def iterate(self, first: int, last: int) -> Iterator[Batch]:
        """Yield this process's micro-batches `first`, ..., `last - 1`; errors as of `read_micro_batches`."""
        self._misses.load()
        batches = read_micro_batches(
            self._dataset,
            self._sampler,
            first,
            last,
            join=join,
            quarantine=self._quarantine,
            workers=self._data.workers,
            prefetch=self._data.prefetch,
            start_method=self._data.start_method,
            pin_memory=self._pin_memory,
        )
        prefetcher = self._prefetcher(self._shards, range(first, last)) if self._shards else None
        try:
            for number, batch in enumerate(batches, first):
                if prefetcher is not None:
                    prefetcher.reached(number)
                yield batch
        finally:
            if prefetcher is not None:
                prefetcher.end()

    def finish(self, batch: Batch, device: torch.device) -> dict[str, Tensor]:
        """Return the views by group, (B, V, 3, h, w) float32 on `device`, normalised, and what goes with them."""
        return normalise_views(batch["payload"].views_on(device, self._flow))

    def fingerprint(self) -> dict[str, Any]:
        """Return what identifies the data and how clips are taken from it."""
        taken: dict[str, Any] = {"gap": str(self._data.gap), "pairs_per_visit": self._sampler.pairs_per_visit}
        if self._flow is not None:
            taken["flow"] = self._flow.fingerprint()
        return {**self.source.fingerprint(), **taken}

    def rejected(self) -> list[dict[str, str]]:
        """Return `file` and `reason` of what could not be read so far."""
        left_out = self._shards.left_out if self._shards else ()
        return [*({"file": file, "reason": reason} for file, reason in left_out), *self._quarantine.records()]

    def _prefetcher(self, shards: ShardedSource, numbers: range) -> Prefetcher:
        a_shard = len(shards) / (shards.shard_of(len(shards) - 1) + 1)
        reach = max(self._data.workers * self._data.prefetch, math.ceil(2 * a_shard / self._sampler.visits_apart)) + 1
        return Prefetcher(
            shards, lambda number: [visit.item for visit in self._sampler.micro_batch(number)], numbers, reach
        )


# Replay: old data beside new, so that it is not forgotten


class ReplaySettings(Settings):
    """Old data that is mixed into new data; settings that are not given here are those of `data`."""

    share: float = Field(0.0, ge=0, lt=1)
    """Fraction of each micro-batch taken from the replay data, rounded to at least one video; 0 disables replay."""

    source: Literal["synthetic", "videos", "frames", "pack", "webdataset", "huggingface"] = "synthetic"
    """Like `data.source`."""

    path: Place | None = None
    """Like `data.path`."""

    pattern: str = "*"
    """Like `data.pattern`."""

    gap: GapSettings | None = None
    """Like `data.gap`; null: the same as `data.gap`."""

    world: WorldSettings | None = None
    """Like `data.world`; null: the same as `data.world`."""

    @model_validator(mode="after")
    def _comes_from_somewhere(self) -> ReplaySettings:
        check_place("replay", self.source, self.path)
        if self.path is not None and not self.share:
            raise ValueError("replay.path has no effect with replay.share=0; set e.g. replay.share=0.25")
        return self

    def visits(self, together: int) -> int:
        """Return how many of the visits of a micro-batch are replayed; a ValueError says that there is but one."""
        if not self.share:
            return 0
        if together < 2:
            raise ValueError(
                f"replay.share={self.share:g} needs at least 2 videos per micro-batch (one new, one replayed), got "
                f"{together}; raise data.visits_per_step or lower engine.accumulate"
            )
        return min(together - 1, max(1, round(self.share * together)))

    def data(self, new: DataSettings) -> DataSettings:
        """Return the settings of the old data, given those of the new."""
        said: dict[str, Any] = {"source": self.source, "path": self.path, "pattern": self.pattern}
        said |= {"gap": self.gap or new.gap, "world": self.world or new.world}
        return new.model_copy(update={**said, "every_pair": False, "frame_times": None, "workers": min(1, new.workers)})


@dataclass(frozen=True)
class ReplayedBatches:
    """The engine's `Batches`: every micro-batch is one of new data, followed by one of old data."""

    new: ClipBatches
    old: ClipBatches

    @property
    def source(self) -> ClipSource:
        return self.new.source

    def iterate(self, first: int, last: int) -> Iterator[Batch]:
        with closing(self.new.iterate(first, last)) as new, closing(self.old.iterate(first, last)) as old:  # type: ignore[type-var]
            for pair in zip(new, old, strict=True):
                yield dict(zip(("new", "old"), pair, strict=True))

    def finish(self, batch: Batch, device: torch.device) -> dict[str, Tensor]:
        new, old = self.new.finish(batch["new"], device), self.old.finish(batch["old"], device)
        return {name: torch.cat([new[name], old[name]]) for name in new}

    def fingerprint(self) -> dict[str, Any]:
        """Return what identifies the new data, and under `replay` the old."""
        return {**self.new.fingerprint(), "replay": self.old.fingerprint()}

    def rejected(self) -> list[dict[str, str]]:
        return [*self.new.rejected(), *self.old.rejected()]


def replay_seed(seed: int) -> int:
    """Return the seed of replayed data, so that its synthetic scenes are not those of the new data."""
    return int(generator(seed, "replay").integers(2**31))


def part_of(run_length: RunLength, visits: int) -> RunLength:
    """Return the length of a run that has so many of the visits of each step."""
    pairs = run_length.batch_size // run_length.visits_per_step
    return replace(run_length, visits_per_step=visits, batch_size=visits * pairs)
