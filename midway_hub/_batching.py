"""Batches of frames: the one step between a stream of frames and a device, for every task.

    decode ahead -> a batch of uint8 frames -> one copy to the device -> the task -> one result per frame

A task is a chain of lazy stages. `Batcher.map` runs a stage on batches of frames, and `Batcher.map_pairs` on batches of
consecutive pairs. `Batcher.map_clips` feeds the frames of many clips to such a chain, so that batches span them.
"""

import logging
import math
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass, fields, is_dataclass, replace
from functools import partial
from itertools import chain, groupby
from typing import Any, Generic, NamedTuple, Self, TypeVar

import numpy as np
import torch
from torch import Tensor

from midway_hub._iterators import with_keys
from midway_hub._memory import is_out_of_memory
from midway_hub._parallel import ahead, has_hooks, parallel_map
from midway_hub.media.clip import Clip, Frame, Pixels, VideoClip, check_integer, size_of
from midway_hub.processing.arrays import pixels_from_array

CPU_FRAMES = 8  # in a default batch, at most
CPU_PIXELS = 2**19  # in a default batch; larger batches leave the cache, and gain nothing
ACCELERATOR_FRAMES = 32
ACCELERATOR_PIXELS = 2**22  # on a device that does not tell its memory
BYTES_PER_PIXEL = 2**10  # of a CUDA device's memory that a default batch may count on

Size = tuple[int, int]
T = TypeVar("T")
B = TypeVar("B")
R = TypeVar("R")

Marked = tuple[bool, T]
"""Whether a frame is the first of its clip, and the frame or what has been computed of it."""

logger = logging.getLogger("midway_hub")


def check_batch(batch: object) -> None:
    """Raise a ValueError unless the option `batch` is None or a positive integer."""
    if batch is not None:
        check_integer("batch", batch, minimum=1)


def mark_first(frames: Iterable[T]) -> Iterator[Marked[T]]:
    """Mark the frames of one clip."""
    return ((position == 0, frame) for position, frame in enumerate(frames))


class Batcher:
    """Runs the stages of one task on batches, whose size it halves when the device runs out of memory.

    Args:
        device: Where the task computes.
        batch: Frames per batch. Default: as many as suit the device and the size of the frames.
        networks: While one of these has forward hooks, the default is one frame, so that a hook sees the current one.
        read_ahead: A thread decodes the frames of `map_clips`, one batch ahead of the device. It is meant for files.

    Raises:
        ValueError: `batch` is not a positive integer.
    """

    def __init__(
        self,
        device: torch.device,
        batch: int | None = None,
        *,
        networks: Iterable[object] = (),
        read_ahead: bool = False,
    ) -> None:
        check_batch(batch)
        self.device = device
        self._read_ahead = read_ahead
        self._requested = 1 if batch is None and has_hooks(networks) else batch
        self._fitting = math.inf  # the largest batch that may fit into memory
        self._max_frames, self._max_pixels = _default_limits(device)

    @classmethod
    def for_frames(
        cls, frames: object, device: torch.device, batch: int | None = None, networks: Iterable[object] = ()
    ) -> Self:
        """Return the batcher for a clip, a sequence of frames or an iterator.

        An iterator may be a camera. Its default is one frame, so that each result is ready before the next is read.
        """
        is_clip = isinstance(frames, Clip)
        is_live = frames.count is None if isinstance(frames, Clip) else not hasattr(frames, "__len__")
        from_files = is_clip and not is_live and (isinstance(frames, VideoClip) or bool(getattr(frames, "files", ())))
        return cls(device, 1 if batch is None and is_live else batch, networks=networks, read_ahead=from_files)

    def size(self, *sizes: Size) -> int:
        """Return the number of frames in a batch; `sizes` are the heights and widths at which a stage handles them."""
        return int(min(self._requested or self._default_size(sizes), self._fitting))

    def map(
        self, function: Callable[[list[T]], Iterable[R]], items: Iterable[T], sizes: Callable[[T], Sequence[Size]]
    ) -> Iterator[R]:
        """Apply a function to batches of consecutive items, and yield its result for each item.

        An error comes after the results of all items before the one that caused it. To find that item, and when memory
        runs out, the function is called again on parts of the batch. It must therefore have no side effects. It may run
        in another thread, so it chooses its own gradient mode.

        Args:
            function: Maps a list of items to as many results.
            items: Read as far as the current batch reaches.
            sizes: Returns the heights and widths at which the function handles an item. Those of a batch are equal.
        """
        return self._map(function, _grouped(items, sizes, self.size))

    def load(self, function: Callable[[Tensor], Tensor], frames: Iterable[Marked[Frame]]) -> Iterator[Marked[Tensor]]:
        """Send frames to the device, and yield what a function such as resizing makes of each, (C, h, w).

        The function receives the result of `upload`. Frames at their original size can be far larger than a network's
        input, so these batches never exceed the default size.
        """

        def limit(size: Size) -> int:
            return min(self.size(size), self._default_size([size]))

        @torch.inference_mode()
        def load_batch(batch: list[Frame]) -> Iterable[Tensor]:
            return function(upload([frame.pixels for frame in batch], self.device)).unbind()

        def load_all(unmarked: Iterable[Frame]) -> Iterator[Tensor]:
            return self._map(load_batch, _grouped(unmarked, lambda frame: [size_of(frame.pixels)], limit))

        return with_keys(frames, load_all)

    def map_rows(
        self, prepare: Callable[[list[T]], B], items: Iterable[Marked[T]], sizes: Callable[[T], Sequence[Size]]
    ) -> Iterator[Marked["Row[B]"]]:
        """Do as `map` for a function whose result stays one batch on the device; `gather` selects rows of it."""

        def prepare_rows(batch: list[T]) -> list[Row[B]]:
            prepared = prepare(batch)
            return [Row(prepared, index, len(batch), sizes(batch[0])) for index in range(len(batch))]

        return with_keys(items, partial(self.map, prepare_rows, sizes=sizes))

    def map_pairs(
        self, estimate: Callable[[B, B], Iterable[R]], rows: Iterable[Marked["Row[B]"]]
    ) -> Iterator[R | None]:
        """Yield the result of the pair that ends in each frame; None for the first frame of a clip.

        Args:
            estimate: Maps the gathered source frames and target frames to one result per pair; as for `map`.
            rows: From `map_rows`.
        """

        def pair_up() -> Iterator[tuple[Row[B] | None, Row[B]]]:
            previous = None
            for is_first, row in rows:
                yield None if is_first else previous, row
                previous = row

        def estimate_batch(batch: list[tuple[Row[B] | None, Row[B]]]) -> list[R | None]:
            sources = [source for source, _ in batch if source is not None]
            targets = [target for source, target in batch if source is not None]
            results = iter(estimate(gather(sources), gather(targets)) if sources else ())
            return [None if source is None else next(results) for source, _ in batch]

        return self.map(estimate_batch, pair_up(), lambda pair: pair[1].sizes)

    def map_clips(
        self, compute: Callable[[Iterator[Marked[Frame]]], Iterable[R]], clips: Iterable[Iterable[Frame]]
    ) -> Generator[Iterator[tuple[Frame, R]]]:
        """Run a task on the frames of all clips as on one stream, and hand the results back clip by clip.

        An error of reading or computing is raised by the iterator of the clip that caused it; the other clips go on.

        Args:
            compute: Maps frames to one result each. After an error it is called anew, from the start of the next clip.
            clips: Each is iterated once. A generator can thus open its video when it is started, and close it.

        Yields:
            For every clip, an iterator of its frames with their results. What is left of it when the next one is asked
            for is skipped.
        """
        stream = _ClipStream(clips, (lambda frame: self.size(size_of(frame.pixels))) if self._read_ahead else None)
        with closing(stream.outcomes(compute)) as outcomes:
            for number, first in enumerate(outcomes):
                own = _through_end(chain([first], outcomes))
                yield _results_of_clip(own)
                stream.abandoned = number
                deque(own, maxlen=0)

    def map_clip(
        self, compute: Callable[[Iterator[Marked[Frame]]], Iterable[R]], frames: Iterable[Frame]
    ) -> Generator[tuple[Frame, R]]:
        """Do as `map_clips` for one clip."""
        with closing(self.map_clips(compute, [frames])) as clips:
            yield from next(clips)

    def _default_size(self, sizes: Sequence[Size]) -> int:
        return max(1, min(self._max_frames, self._max_pixels // max(map(math.prod, sizes))))

    def _map(self, function: Callable[[list[T]], Iterable[R]], batches: Iterable[list[T]]) -> Iterator[R]:
        for results, error in parallel_map(partial(self._run, function), batches, ahead=1):
            while results:  # a result that has been passed on is not kept
                yield results.popleft()
            if error is not None:
                raise error

    def _run(self, function: Callable[[list[T]], Iterable[R]], batch: list[T]) -> tuple[deque[R], Exception | None]:
        """Return the results up to the first item that fails, and its error."""
        half = (len(batch) + 1) // 2
        if len(batch) <= self._fitting:
            try:
                return deque(function(batch)), None
            except Exception as error:
                if len(batch) > 1 and is_out_of_memory(error):
                    logger.warning("Out of memory with a batch of %d frames; continuing with %d.", len(batch), half)
                    self._fitting = min(self._fitting, half)
                elif len(batch) == 1 or not isinstance(error, ValueError):
                    return deque(), error

        # This is outside the handler, whose traceback keeps the tensors of the failed attempt.
        results, failure = self._run(function, batch[:half])
        if failure is None:
            rest, failure = self._run(function, batch[half:])
            results += rest
        return results, failure


def _default_limits(device: torch.device) -> tuple[int, int]:
    """Return the most frames and the most pixels of a default batch."""
    if device.type == "cpu":
        return CPU_FRAMES, CPU_PIXELS
    if device.type == "cuda":
        return ACCELERATOR_FRAMES, torch.cuda.get_device_properties(device).total_memory // BYTES_PER_PIXEL
    return ACCELERATOR_FRAMES, ACCELERATOR_PIXELS


def _grouped(items: Iterable[T], sizes: Callable[[T], Sequence[Size]], limit: Callable[..., int]) -> Iterator[list[T]]:
    """Yield batches of items with equal sizes. A full one does not wait for the next item."""
    batch: list[T] = []
    batch_sizes: Sequence[Size] = ()
    try:
        for item in items:
            item_sizes = sizes(item)
            if batch and item_sizes != batch_sizes:
                yield batch
                batch = []
            batch.append(item)
            batch_sizes = item_sizes
            if len(batch) >= limit(*batch_sizes):
                yield batch
                batch = []
    except Exception:  # such as a damaged frame, which must not lose the results before it
        if batch:
            yield batch
        raise
    if batch:
        yield batch


# -- to the device and back --------------------------------------------------------------------------------------------


def upload(frames: Sequence[Pixels], device: torch.device) -> Tensor:
    """Stack frames of one size on a device, without waiting for it.

    Returns:
        (n, 3, H, W), uint8 if all frames are, and otherwise float32 in [0, 1].
    """
    if all(isinstance(frame, np.ndarray) and frame.dtype == np.uint8 for frame in frames):
        return to_device(torch.from_numpy(np.stack(frames)), device).movedim(-1, 1)
    tensors = [frame if isinstance(frame, Tensor) else pixels_from_array(frame, "frame") for frame in frames]
    if len({tensor.device for tensor in tensors}) > 1:
        tensors = [to_device(tensor, device) for tensor in tensors]
    return to_device(torch.stack(tensors), device)


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a tensor to a device; to a CUDA device from pinned memory, so that the host does not wait."""
    if tensor.is_cpu and device.type == "cuda":
        return tensor.pin_memory().to(device, non_blocking=True)
    return tensor.to(device)


def download(batch: Tensor) -> list[np.ndarray]:
    """Copy a batch to the host at once, and return one array per row. Keeping one does not keep the others."""
    rows = batch.contiguous().cpu().numpy()
    return [*rows] if len(rows) == 1 else [row.copy() for row in rows]


# -- rows of batches ---------------------------------------------------------------------------------------------------


class Row(NamedTuple, Generic[B]):
    """One frame of a batch that stays on the device."""

    batch: B  # a tensor, or dataclasses, tuples and mappings of tensors, each with the frames on its first axis
    position: int
    length: int  # of the batch
    sizes: Sequence[Size]  # as for `Batcher.map`


def gather(rows: Sequence[Row[B]]) -> B:
    """Return rows as one batch of the same structure. Consecutive rows of one batch are not copied."""
    batches = []
    parts = []
    for _, run in groupby(enumerate(rows), lambda entry: (id(entry[1].batch), entry[1].position - entry[0])):
        members = [row for _, row in run]
        batches.append(members[0].batch)
        parts.append(slice(members[0].position, members[-1].position + 1))
    if len(parts) == 1 and len(rows) == rows[0].length:
        return batches[0]
    return _joined(batches, parts, {})


def _joined(values: Sequence[Any], parts: Sequence[slice], done: dict[tuple[int, ...], Tensor]) -> Any:
    """Join a part of each value. `done` has the tensors so far, since a structure may contain one several times."""
    first = values[0]
    if isinstance(first, Tensor):
        key = tuple(map(id, values))
        if key not in done:
            pieces = [value[part] for value, part in zip(values, parts, strict=True)]
            done[key] = pieces[0] if len(pieces) == 1 else torch.cat(pieces)
        return done[key]
    if is_dataclass(first) and not isinstance(first, type):
        names = [field.name for field in fields(first) if field.init]
        return replace(
            first, **{name: _joined([getattr(each, name) for each in values], parts, done) for name in names}
        )
    if isinstance(first, Mapping):
        return {key: _joined([value[key] for value in values], parts, done) for key in first}
    if type(first) in (tuple, list):
        return type(first)(_joined(members, parts, done) for members in zip(*values, strict=True))
    return first


# -- clips -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class _End:
    """Follows the last frame of a clip."""

    error: Exception | None


class _ClipStream:
    """The frames of many clips as one stream.

    Args:
        clips: As for `Batcher.map_clips`.
        frames_ahead: Given a frame, how many a thread decodes in advance; None: there is no such thread.

    Attributes:
        abandoned: The clips up to this number are not read any further.
    """

    def __init__(self, clips: Iterable[Iterable[Frame]], frames_ahead: Callable[[Frame], int] | None) -> None:
        self.abandoned = -1
        self._pending: deque[Marked[Frame] | _End] = deque()  # read, and not yet handed back
        self._ended = 0  # clips that have been handed back
        self._events = self._read(clips)
        if frames_ahead is not None:
            self._events = ahead(self._events, lambda event: 1 if isinstance(event, _End) else frames_ahead(event[1]))

    def outcomes(self, compute: Callable[[Iterator[Marked[Frame]]], Iterable[R]]) -> Generator[tuple[Frame, R] | _End]:
        """Yield every frame with its result, and the end of every clip."""
        with closing(self._events):
            while True:
                # Clips without frames do not wait for a batch
                while not self._pending and (event := next(self._events, None)) is not None:
                    self._pending.append(event)
                    yield from self._ends()

                try:
                    with _closed_after(compute(self._feed(self._pending.copy()))) as results:
                        for result in results:
                            yield from self._ends()
                            marked = self._pending.popleft()
                            assert not isinstance(marked, _End)
                            yield marked[1], result
                            yield from self._ends()
                except Exception as error:
                    yield from self._ends()
                    if not self._pending:  # no clip is to blame
                        raise
                    self._drop_clip()
                    yield _End(error)
                else:
                    yield from self._ends()
                    return

    def _read(self, clips: Iterable[Iterable[Frame]]) -> Generator[Marked[Frame] | _End]:
        for number, frames in enumerate(clips):
            failure = None
            try:
                with _closed_after(frames):
                    for marked in mark_first(frames):
                        yield marked
                        if number <= self.abandoned:
                            break
            except Exception as error:
                failure = error
            yield _End(failure)

    def _feed(self, repeated: deque[Marked[Frame] | _End]) -> Iterator[Marked[Frame]]:
        """Yield the frames that a failed task had read already, and then the others."""
        yield from (event for event in repeated if not isinstance(event, _End))
        repeated.clear()
        for event in self._events:
            self._pending.append(event)
            if not isinstance(event, _End):
                yield event

    def _ends(self) -> Iterator[_End]:
        while self._pending and isinstance(end := self._pending[0], _End):
            self._pending.popleft()
            self._ended += 1
            yield end

    def _drop_clip(self) -> None:
        """Skip the rest of the oldest clip."""
        self.abandoned = self._ended
        self._ended += 1
        while self._pending:
            if isinstance(self._pending.popleft(), _End):
                return
        deque(_through_end(self._events), maxlen=0)


def _closed_after(items: Iterable[T]) -> AbstractContextManager[Iterable[T]]:
    """Close a generator at the end of the context, so that its files and threads do not wait for the collector."""
    return closing(items) if isinstance(items, Generator) else nullcontext(items)


def _through_end(events: Iterable[T]) -> Iterator[T]:
    for event in events:
        yield event
        if isinstance(event, _End):
            return


def _results_of_clip(outcomes: Iterable[tuple[Frame, R] | _End]) -> Iterator[tuple[Frame, R]]:
    for outcome in outcomes:
        if not isinstance(outcome, _End):
            yield outcome
        elif outcome.error is not None:
            raise outcome.error
