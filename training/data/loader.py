"""The pretraining data loader. Workers read micro-batches by number, and the training device finishes them."""

from __future__ import annotations

import gc
import math
import multiprocessing
import multiprocessing.connection
import os
import signal
import threading
import time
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

from midway_hub._utils.files import IS_WINDOWS
from midway_hub.training.configuration.settings import Oddities, Settings
from midway_hub.training.data.clip import ClipSource, FilteredSource, ShardedSource
from midway_hub.training.data.dataset import (
    Quarantine,
    SceneSeedDataset,
    TooManyRejectedError,
    TransientErrorLog,
    VisitDataset,
    collate_visits,
)
from midway_hub.training.data.flow_provider import WORLD, FlowAsked
from midway_hub.training.data.needs import Needs
from midway_hub.training.data.sampler import Sampler, generator
from midway_hub.training.data.settings import DataLocation, DataSettings, GapSettings, check_location
from midway_hub.training.data.synthetic import WorldSettings, WorldSource
from midway_hub.training.data.views import normalise_views
from midway_hub.training.engine.protocol import Batch, RunLength

# Worker processes


class ReadingProcessDiedError(RuntimeError):
    """A data loader worker died, usually because it ran out of memory."""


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
    """Yield micro-batches `first`, ..., `last - 1`. Workers start with the first one and exit when iteration ends.

    Args:
        dataset: Maps a `Visit` to its samples.
        sampler: Provides the visits of each micro-batch.
        first: Number of the first micro-batch.
        last: One past the number of the last.
        join: Collates visits into a dict that lists the unreadable items under `rejected`. One of its values is None
            if a visit has no samples.
        quarantine: Collects the unreadable items.
        workers: Number of worker processes; 0 reads in this process.
        prefetch: Micro-batches that each worker reads ahead.
        start_method: Multiprocessing start method; None: the platform's default.
        pin_memory: Whether to return tensors in pinned memory.

    Raises:
        TooManyRejectedError: More of the data is unreadable than allowed.
        ReadingProcessDiedError: A worker died.
    """
    loader = DataLoader(
        dataset,
        batch_sampler=map(sampler.micro_batch, range(first, last)),  # type: ignore[arg-type]
        num_workers=workers,
        collate_fn=join,
        pin_memory=pin_memory,
        worker_init_fn=start_worker,
        # Without a generator of its own, the loader would draw its workers' seeds from the global one.
        generator=torch.Generator(),
        multiprocessing_context=start_method if workers else None,
        prefetch_factor=prefetch if workers else None,
    )
    if workers:
        # Free unreachable video decoders now: a forked worker that frees one waits forever for the decoder's threads.
        gc.collect()

    try:
        for number, batch in enumerate(_receive_batches(loader), first):
            quarantine.add(batch["rejected"], number * sampler.visits_per_micro_batch / sampler.items)
            if any(value is None for value in batch.values()):
                files = quarantine.format_files()
                raise TooManyRejectedError(
                    f"no usable item was found for micro-batch {number}; fix or remove these:\n{files}"
                )
            yield batch
    except RuntimeError as error:
        if "DataLoader worker (pid" not in str(error):
            raise
        raise ReadingProcessDiedError(
            f"a data loader worker died ({error}), probably out of memory; lower data.workers ({workers}) or "
            f"data.prefetch ({prefetch}), or enlarge /dev/shm"
        ) from error


def _receive_batches(loader: DataLoader[Any]) -> Iterator[dict[str, Any]]:
    """Yield a loader's batches, and raise torch's error for a dead worker also if it dies while sending one."""
    try:
        yield from loader
    except (ConnectionError, EOFError) as error:
        raised_by_dataset = not loader.num_workers or "in DataLoader worker process" in str(error)
        if raised_by_dataset:
            raise
        # Its socket closes before it has exited. Let torch's SIGCHLD handler raise here, not in the caller's cleanup.
        time.sleep(1)
        raise RuntimeError("DataLoader worker (pid unknown) closed its connection") from error


def start_worker(worker: int) -> None:
    """Make a worker ignore signals from outside, and exit when its parent terminates it or dies.

    Ctrl-C and a scheduler's SIGTERM reach every process of a run. If a worker died of them, the training process would
    fail before it could save a checkpoint. A SIGTERM from the training process itself still ends the worker at once.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.Signals["SIGBREAK" if IS_WINDOWS else "SIGUSR1"], signal.SIG_IGN)

    # Accept SIGTERM only from the parent. Without sigwaitinfo the sender is unknown, and any SIGTERM ends the worker.
    if hasattr(signal, "sigwaitinfo"):
        # Block it before starting a thread: a thread that does not block it could receive and discard it.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # for threads that libraries have already started
        threading.Thread(target=_exit_on_parent_sigterm, daemon=True).start()

    # With a fork server (the default in Python 3.14), torch's workers do not notice that their parent was killed.
    parent = multiprocessing.parent_process()
    if parent is not None:
        threading.Thread(target=_exit_on_parent_death, args=(parent.sentinel,), daemon=True).start()


def _exit_on_parent_sigterm() -> None:
    parent = multiprocessing.parent_process()
    while signal.sigwaitinfo({signal.SIGTERM}).si_pid != (parent.pid if parent else os.getppid()):
        pass
    os._exit(0)


def _exit_on_parent_death(sentinel: int) -> None:
    multiprocessing.connection.wait([sentinel])
    os._exit(1)


# Shards


class ShardPrefetcher:
    """Downloads the shards of upcoming micro-batches in background threads.

    Args:
        source: The source whose shards are downloaded.
        items: Maps the number of a micro-batch to its items.
        numbers: The micro-batches that will be read.
        reach: Number of micro-batches to look ahead.
    """

    THREADS = 4

    def __init__(
        self, source: ShardedSource, items: Callable[[int], Iterable[int]], numbers: range, reach: int
    ) -> None:
        self._source = source
        self._items_of_batch = items
        self._batch_numbers = numbers
        self._lookahead = reach
        self._queue: SimpleQueue[int | None] = SimpleQueue()  # shards to download; None stops a thread
        self._next_batch = numbers.start  # the first micro-batch whose shards have not been queued
        self._last_use: dict[int, int] = {}  # by shard, the latest micro-batch so far that needs it

    def advance(self, number: int) -> None:
        """Queue the shards of the micro-batches up to `number + reach`."""
        # The threads start on the first call, that is, after the worker processes
        if self._next_batch == self._batch_numbers.start:
            for _ in range(self.THREADS):
                threading.Thread(target=self._download_queued, name="prefetch", daemon=True).start()

        while self._next_batch < min(self._batch_numbers.stop, number + self._lookahead + 1):
            for shard in map(self._source.shard_of, self._items_of_batch(self._next_batch)):
                # Skip a shard that a recent micro-batch needs as well
                last_use = self._last_use.get(shard)
                if last_use is None or self._next_batch - last_use > self._lookahead:
                    self._queue.put(shard)
                self._last_use[shard] = self._next_batch
            self._next_batch += 1

    def stop(self) -> None:
        """Discard the queued shards and stop the threads. Downloads in progress are completed."""
        with suppress(Empty):
            while True:
                self._queue.get_nowait()
        for _ in range(self.THREADS):
            self._queue.put(None)

    def _download_queued(self) -> None:
        while (shard := self._queue.get()) is not None:
            self._source.fetch(shard)


# Batches


class ClipBatches:
    """Micro-batches of augmented clips; implements the engine's `Batches`.

    Each micro-batch is a pure function of its number, whichever worker reads it.

    Args:
        source: Where the clips come from.
        data: The `data` section of the configuration.
        needs: The frames, views and flow that the method requires.
        seed: The seed of the run.
        run_length: Provides the visits per step and the batch size.
        rank: Index of this process.
        world_size: Number of processes.
        accumulate: Micro-batches per step and process.
        compat: The quirks of released code to reproduce; default: none.
        pin_memory: Whether to return tensors in pinned memory.
        device: Where the flow provider runs with `data.augment=device`. In a worker, it runs on the CPU.
        misses: A file that records transient read errors, so that a resumed run skips the same items.

    Raises:
        ValueError: The method needs flow and there is no provider, or the visits of a step cannot be split evenly over
            the processes and micro-batches.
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
        self.source = source
        self._data = data
        self._pin_memory = pin_memory
        self._sharded_source = source if isinstance(source, ShardedSource) else None
        self._error_log = TransientErrorLog(misses)
        self._sampler = Sampler(
            len(source),
            seed=seed,
            run_length=run_length,
            rank=rank,
            world_size=world_size,
            accumulate=accumulate,
            repeats_order=compat.sampler_repeats_order,
            same_draws_on_every_rank=compat.same_seed_on_every_rank,
            order=self._sharded_source.order if self._sharded_source else None,
        )
        clips_per_visit = self._sampler.pairs_per_visit
        augment_on_cpu = data.augment == "cpu"

        # Open the flow provider now, so that errors are reported before the run starts. Rendered flow needs none.
        self._flow = FlowAsked.by(needs, data.flow, "cpu" if augment_on_cpu else device)
        flow_is_rendered = isinstance(source, WorldSource) and data.flow.provider == WORLD
        if self._flow is not None and not flow_is_rendered:
            self._flow.provider  # noqa: B018

        # If the device renders the scenes, workers only draw their seeds
        self._dataset: VisitDataset | SceneSeedDataset
        if isinstance(source, WorldSource) and flow_is_rendered and not augment_on_cpu:
            self._dataset = SceneSeedDataset(source, needs=needs, seed=seed, clips_per_visit=clips_per_visit)
        else:
            self._dataset = VisitDataset(
                source,
                needs=needs,
                seed=seed,
                clips_per_visit=clips_per_visit,
                data=data,
                flow=self._flow,
                near=self._sampler.upcoming_items if self._sharded_source else None,
                misses=self._error_log,
            )
        self._quarantine = Quarantine(len(source), data.max_rejected)

    def iterate(self, first: int, last: int) -> Iterator[Batch]:
        """Yield this process's micro-batches `first`, ..., `last - 1`; see `read_micro_batches` for the errors."""
        self._error_log.load()
        batches = read_micro_batches(
            self._dataset,
            self._sampler,
            first,
            last,
            join=collate_visits,
            quarantine=self._quarantine,
            workers=self._data.workers,
            prefetch=self._data.prefetch,
            start_method=self._data.start_method,
            pin_memory=self._pin_memory,
        )
        prefetcher = self._build_prefetcher(self._sharded_source, range(first, last)) if self._sharded_source else None

        try:
            for number, batch in enumerate(batches, first):
                if prefetcher is not None:
                    prefetcher.advance(number)
                yield batch
        finally:
            if prefetcher is not None:
                prefetcher.stop()

    def finish(self, batch: Batch, device: torch.device) -> dict[str, Tensor]:
        """Return normalised views (B, V, 3, h, w) float32 on `device` by group, with their geometry and flow."""
        return normalise_views(batch["payload"].views_on(device, self._flow))

    def fingerprint(self) -> dict[str, Any]:
        """Return plain values that identify the data and how clips are sampled from it."""
        sampling: dict[str, Any] = {"gap": str(self._data.gap), "pairs_per_visit": self._sampler.pairs_per_visit}
        if self._flow is not None:
            sampling["flow"] = self._flow.fingerprint()
        return {**self.source.fingerprint(), **sampling}

    def rejected(self) -> list[dict[str, str]]:
        """Return the `file` and `reason` of everything that could not be read so far."""
        missing = self.source.left_out if isinstance(self.source, FilteredSource) else ()
        return [*({"file": file, "reason": reason} for file, reason in missing), *self._quarantine.records()]

    def _build_prefetcher(self, source: ShardedSource, batch_numbers: range) -> ShardPrefetcher:
        def items_of_batch(number: int) -> list[int]:
            return [visit.item for visit in self._sampler.micro_batch(number)]

        # Stay ahead of the workers, and look ahead by at least the items of two average shards
        items_per_shard = len(source) / (source.shard_of(len(source) - 1) + 1)
        batches_in_two_shards = math.ceil(2 * items_per_shard / self._sampler.micro_batch_stride)
        lookahead = max(self._data.workers * self._data.prefetch, batches_in_two_shards) + 1
        return ShardPrefetcher(source, items_of_batch, batch_numbers, lookahead)


# Replay: old data is mixed into the new data to prevent forgetting


class ReplaySettings(Settings):
    """Old data that is mixed into the new data. Settings that are not listed here are taken from `data`."""

    share: float = Field(0.0, ge=0, lt=1)
    """Fraction of each micro-batch taken from the replay data, rounded to at least one video; 0 disables replay."""

    source: Literal["synthetic", "videos", "frames", "pack", "webdataset", "huggingface"] = "synthetic"
    """Like `data.source`."""

    path: DataLocation | None = None
    """Like `data.path`."""

    pattern: str = "*"
    """Like `data.pattern`."""

    gap: GapSettings | None = None
    """Like `data.gap`; null: the same as `data.gap`."""

    world: WorldSettings | None = None
    """Like `data.world`; null: the same as `data.world`."""

    @model_validator(mode="after")
    def _check_source(self) -> ReplaySettings:
        check_location("replay", self.source, self.path)
        if self.path is not None and not self.share:
            raise ValueError("replay.path has no effect with replay.share=0; set e.g. replay.share=0.25")
        return self

    def visits(self, together: int) -> int:
        """Return how many of the `together` visits of a micro-batch read replay data.

        Raises:
            ValueError: Replay is enabled, but a micro-batch has only one visit.
        """
        if not self.share:
            return 0
        if together < 2:
            raise ValueError(
                f"replay.share={self.share:g} needs at least 2 videos per micro-batch (one new, one replayed), got "
                f"{together}; raise data.visits_per_step or lower engine.accumulate"
            )
        return min(together - 1, max(1, round(self.share * together)))

    def data(self, new: DataSettings) -> DataSettings:
        """Derive the data settings of the replay data from those of the new data."""
        overrides: dict[str, Any] = {
            "source": self.source,
            "path": self.path,
            "pattern": self.pattern,
            "gap": self.gap or new.gap,
            "world": self.world or new.world,
            "every_pair": False,
            "frame_times": None,
            "workers": min(1, new.workers),
        }
        return new.model_copy(update=overrides)


@dataclass(frozen=True)
class ReplayedBatches:
    """Micro-batches that concatenate new data and replay data; implements the engine's `Batches`."""

    new: ClipBatches
    old: ClipBatches

    @property
    def source(self) -> ClipSource:
        return self.new.source

    def iterate(self, first: int, last: int) -> Iterator[Batch]:
        with closing(self.new.iterate(first, last)) as new, closing(self.old.iterate(first, last)) as old:  # type: ignore[type-var]
            for new_batch, old_batch in zip(new, old, strict=True):
                yield {"new": new_batch, "old": old_batch}

    def finish(self, batch: Batch, device: torch.device) -> dict[str, Tensor]:
        new = self.new.finish(batch["new"], device)
        old = self.old.finish(batch["old"], device)
        return {name: torch.cat([new[name], old[name]]) for name in new}

    def fingerprint(self) -> dict[str, Any]:
        """Return the fingerprint of the new data, with that of the replay data under `replay`."""
        return {**self.new.fingerprint(), "replay": self.old.fingerprint()}

    def rejected(self) -> list[dict[str, str]]:
        return [*self.new.rejected(), *self.old.rejected()]


def replay_seed(seed: int) -> int:
    """Derive a seed for the replay data, so that its synthetic scenes differ from those of the new data."""
    return int(generator(seed, "replay").integers(2**31))


def part_of(run_length: RunLength, visits: int) -> RunLength:
    """Return `run_length` with only `visits` visits per step, and the batch size reduced in proportion."""
    pairs_per_visit = run_length.batch_size // run_length.visits_per_step
    return replace(run_length, visits_per_step=visits, batch_size=visits * pairs_per_visit)
