"""Running the stages of a task on batches, whose size follows the device."""

import gc
import logging
import math
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import islice, starmap
from typing import Self

import torch
from torch import Tensor

from midway_hub._utils.iterators import lagging, with_keys
from midway_hub._utils.memory import is_out_of_memory
from midway_hub._utils.threads import spare_cores
from midway_hub._utils.validation import check_integer
from midway_hub.batching.clips import Marked, results_by_clip
from midway_hub.batching.pairs import CONSECUTIVE, Pairing
from midway_hub.batching.rows import Row, gather
from midway_hub.batching.transfer import upload
from midway_hub.batching.workers import parallel_map
from midway_hub.media.clip import Clip, Frame, VideoClip, size_of
from midway_hub.models.layers.recording import has_hooks
from midway_hub.models.processing.geometry import Size
from midway_hub.models.processing.validation import deferred_checks

CPU_FRAMES = 8  # in a default batch, at most
CPU_PIXELS = 2**19  # in a default batch, which bounds its memory
ACCELERATOR_FRAMES = 32
ACCELERATOR_PIXELS = 2**22  # on a device that does not tell its memory
CUDA_PIXELS = 2**25  # on any card, which bounds the pinned memory of the host
RESTART_BATCHES = 2  # of a clip, within which its task can start again; the use of memory peaks in the second
BYTES_PER_PIXEL = 2**10  # of a CUDA device's memory that a default batch may count on


Sizes = tuple[Size, ...]

logger = logging.getLogger("midway_hub")


def check_batch(batch: object) -> None:
    """Raise a ValueError unless the option `batch` is None or a positive integer."""
    if batch is not None:
        check_integer("batch", batch, minimum=1)


class Batcher:
    """Runs the stages of one task on batches, whose size it halves when the device runs out of memory.

    Args:
        device: Where the task computes.
        batch: Frames per batch. Default: as many as suit the device and the size of the frames.
        networks: While one of these has forward hooks, the default is one frame, so that a hook sees the current one.
        read_ahead: Threads decode the frames of `map_clips` ahead of the device: one beside a CPU, whose cores the
            network needs, and otherwise several clips at once. It is meant for files.
        overlap: On CUDA, a batch may be launched before the results of the last are returned. That is never so with
            batches of one frame, or while the `networks` have hooks.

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
        overlap: bool = True,
    ) -> None:
        check_batch(batch)
        self.device = device
        self._readers = _count_readers(device) if read_ahead else 0
        is_hooked = has_hooks(networks)
        self._requested = 1 if batch is None and is_hooked else batch
        self._overlaps = device.type == "cuda" and overlap and batch != 1 and not is_hooked
        self._fitting: dict[Sizes, int] = {}  # the largest batch that may fit into memory, once one has not
        self._largest: dict[Sizes, int] = {}  # the largest that has run since the task was started
        self._logged_causes: set[str] = set()  # of repeated batches
        self._max_frames, self._max_pixels = _default_limits(device)

    @classmethod
    def for_frames(
        cls,
        frames: object,
        device: torch.device,
        batch: int | None = None,
        networks: Iterable[object] = (),
        *,
        overlap: bool = True,
    ) -> Self:
        """Return the batcher for a clip, a sequence of frames or an iterator.

        An iterator may be a camera. Its default is one frame, so that each result is ready before the next is read.
        """
        is_live = frames.count is None if isinstance(frames, Clip) else not hasattr(frames, "__len__")
        from_files = isinstance(frames, VideoClip) or (isinstance(frames, Clip) and bool(frames.files))
        batch = 1 if batch is None and is_live else batch
        return cls(device, batch, networks=networks, read_ahead=from_files, overlap=overlap and not is_live)

    def size(self, *sizes: Size) -> int:
        """Return the number of frames in a batch; `sizes` are the heights and widths at which a stage handles them."""
        return int(min(self._requested or self._default_size(sizes), self._fitting.get(sizes, math.inf)))

    def map[T, R](
        self,
        function: Callable[[list[T]], Iterable[R]],
        items: Iterable[T],
        sizes: Callable[[T], Sequence[Size]],
        is_last: Callable[[T], bool] = lambda item: False,
    ) -> Iterator[R]:
        """Apply a function to batches of consecutive items, and yield its result for each item.

        An error comes after the results of all items before the one that caused it. To find that item, and when memory
        runs out, the function is called again on parts of the batch. It must therefore have no side effects. It may run
        in another thread, so it chooses its own gradient mode.

        On CUDA the results of a batch are read once the next one has been launched. A function that returns them
        lazily from `HostRows`, and does not wait for the device otherwise, thus keeps it busy.

        Args:
            function: Maps a list of items to as many results.
            items: Read as far as the current batch reaches, and on CUDA the next.
            sizes: Returns the heights and widths at which the function handles an item. Those of a batch are equal.
            is_last: Whether an item ends its batch.
        """
        batches = _grouped(items, sizes, self.size, is_last)
        return self._map_overlapped(function, batches) if self._overlaps else self._map(function, batches)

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

    def map_rows[T, B](
        self, prepare: Callable[[list[T]], B], items: Iterable[Marked[T]], sizes: Callable[[T], Sequence[Size]]
    ) -> Iterator[Marked[Row[B]]]:
        """Do as `map` for a function whose result stays one batch on the device; `gather` selects rows of it."""

        def prepare_rows(batch: list[T]) -> list[Row[B]]:
            prepared = prepare(batch)
            return [Row(prepared, index, len(batch), sizes(batch[0])) for index in range(len(batch))]

        return with_keys(items, partial(self.map, prepare_rows, sizes=sizes))

    def map_pairs[B, R](
        self, estimate: Callable[[B, B], Iterable[R]], rows: Iterable[Marked[Row[B]]], pairing: Pairing = CONSECUTIVE
    ) -> Iterator[R | None]:
        """Yield the result of the pair that ends in each frame; None if there is none, as in the first frame of a clip.

        Args:
            estimate: Maps the gathered source frames and target frames to one result per pair; as for `map`.
            rows: From `map_rows`.
            pairing: Which of them form pairs.
        """

        def estimate_batch(batch: list[tuple[Row[B] | None, Row[B]]]) -> Iterator[R | None]:
            sources = [source for source, _ in batch if source is not None]
            targets = [target for source, target in batch if source is not None]
            results = iter(estimate(gather(sources), gather(targets)) if sources else ())
            return (next(results) if is_pair else None for is_pair in [source is not None for source, _ in batch])

        return self.map(estimate_batch, pairing.pair_up(rows), lambda pair: pair[1].sizes)

    def map_clips[R](
        self, compute: Callable[[Iterator[Marked[Frame]]], Iterable[R]], clips: Iterable[Iterable[Frame]]
    ) -> Generator[Iterator[tuple[Frame, R]]]:
        """Run a task on the frames of all clips as on one stream, and hand the results back clip by clip.

        An error of reading or computing is raised by the iterator of the clip that caused it; the other clips go on.

        Args:
            compute: Maps frames to one result each. After an error it is called anew, from the start of the next clip.
                If memory runs out early in a clip, it is called anew from the start of that one, with smaller batches.
            clips: Each is iterated once. A generator can thus open its video when it is started, and close it.

        Yields:
            For every clip, an iterator of its frames with their results. What is left of it when the next one is asked
            for is skipped.
        """
        return results_by_clip(compute, clips, self._readers, self._batch_of, self._frames_kept, self._shrink_after)

    def map_clip[R](
        self, compute: Callable[[Iterator[Marked[Frame]]], Iterable[R]], frames: Iterable[Frame]
    ) -> Generator[tuple[Frame, R]]:
        """Do as `map_clips` for one clip."""
        with closing(self.map_clips(compute, [frames])) as clips:
            yield from next(clips)

    def decode_ahead(self, frames: Iterable[Frame]) -> Generator[Frame]:
        """Pass on the frames of one clip, read as `map_clips` reads them."""
        return (frame for frame, _ in self.map_clip(iter, frames))

    def run_on_clip[R](self, compute: Callable[[Iterator[Frame]], Iterable[R]], clip: Clip) -> Iterator[R]:
        """Do as `map_clip` for a tracker, which is called at once, and may also read the clip by itself.

        If memory runs out, it is called anew with smaller batches, unless the clip can be read only once.
        """
        frames = self.decode_ahead(clip)
        results = iter(compute(frames))

        def restarting() -> Iterator[R]:
            nonlocal frames, results
            returned = 0
            while True:
                try:
                    with closing(frames):
                        for result in results:
                            returned += 1
                            yield result
                    return
                except Exception as error:
                    if not (self._shrink_after(error) and clip.count):
                        raise
                frames = self.decode_ahead(clip)
                results = islice(compute(frames), returned, None)

        return restarting()

    def _default_size(self, sizes: Sequence[Size]) -> int:
        return max(1, min(self._max_frames, self._max_pixels // max(map(math.prod, sizes))))

    def _batch_of(self, frame: Frame) -> int:
        return self.size(size_of(frame.pixels))

    def _frames_kept(self, frame: Frame) -> int:
        """Return for how many frames a clip can start again. On a CPU, they would take the memory that is short."""
        return 1 if self.device.type == "cpu" else RESTART_BATCHES * self._batch_of(frame)

    def _shrink_after(self, error: Exception) -> bool:
        """Halve the batches of all stages, if one frame did not fit beside the results of the earlier stages.

        Returns:
            Whether any batch is smaller now. If not, the frame is too large in itself, and all limits are lifted.
        """
        if not is_out_of_memory(error):
            return False
        error.__traceback__ = None  # its frames keep the tensors of every stage
        largest = max(self._largest.values(), default=1)
        if largest > 1:
            logger.warning("Out of memory with batches of %d frames; reducing them to %d.", largest, largest // 2)
            self._fitting |= dict.fromkeys(self._largest, largest // 2)
        else:
            self._fitting.clear()
        self._largest.clear()
        gc.collect()  # the stages' generators and their errors refer to each other
        return largest > 1

    def _map[T, R](
        self, function: Callable[[list[T]], Iterable[R]], batches: Iterable[tuple[list[T], Sizes]]
    ) -> Iterator[R]:
        def run(batch: list[T], sizes: Sizes) -> tuple[deque[R], Exception | None]:
            self._largest[sizes] = max(len(batch), self._largest.get(sizes, 1))
            return self._run(function, batch, sizes)

        for results, error in parallel_map(lambda each: run(*each), batches, ahead=1):
            while results:  # a result that has been passed on is not kept
                yield results.popleft()
            if error is not None:
                raise error

    def _map_overlapped[T, R](
        self, function: Callable[[list[T]], Iterable[R]], batches: Iterable[tuple[list[T], Sizes]]
    ) -> Iterator[R]:
        """Do as `_map`, a batch behind the device.

        A batch that fails in any way is repeated by `_map`. That halves the speed, so each cause is logged once.
        """

        def repeat(batch: list[T], sizes: Sizes, cause: str, details: str) -> Iterator[R]:
            if cause not in self._logged_causes:
                self._logged_causes.add(cause)
                logger.warning("Repeating a batch of %d frames after %s: %s", len(batch), cause, details)
            return self._map(function, [(batch, sizes)])

        def launch(batch: list[T], sizes: Sizes) -> Callable[[], Iterable[R]]:
            self._largest[sizes] = max(len(batch), self._largest.get(sizes, 1))
            try:
                with deferred_checks() as have_passed:
                    results = function(batch)
            except Exception as error:
                return partial(repeat, batch, sizes, type(error).__name__, str(error))
            return lambda: results if have_passed() else repeat(batch, sizes, "a failed check", "values out of range")

        for read in lagging(starmap(launch, batches), 1):
            yield from read()

    def _run[T, R](
        self, function: Callable[[list[T]], Iterable[R]], batch: list[T], sizes: Sizes
    ) -> tuple[deque[R], Exception | None]:
        """Return the results up to the first item that fails, and its error."""
        half = (len(batch) + 1) // 2
        if len(batch) <= self._fitting.get(sizes, math.inf):
            try:
                return deque(function(batch)), None
            except Exception as error:
                if len(batch) > 1 and is_out_of_memory(error):
                    logger.warning("Out of memory with a batch of %d frames; continuing with %d.", len(batch), half)
                    self._fitting[sizes] = min(self._fitting.get(sizes, half), half)
                elif len(batch) == 1 or not isinstance(error, ValueError):
                    return deque(), error

        # This is outside the handler, whose traceback keeps the tensors of the failed attempt.
        results, failure = self._run(function, batch[:half], sizes)
        if failure is None:
            rest, failure = self._run(function, batch[half:], sizes)
            results += rest
        return results, failure


def _count_readers(device: torch.device) -> int:
    """Return how many clips are read at once."""
    return 1 if device.type == "cpu" else spare_cores()


def _default_limits(device: torch.device) -> tuple[int, int]:
    """Return the most frames and the most pixels of a default batch."""
    if device.type == "cpu":
        return CPU_FRAMES, CPU_PIXELS
    if device.type == "cuda":
        fitting = torch.cuda.get_device_properties(device).total_memory // BYTES_PER_PIXEL
        return ACCELERATOR_FRAMES, min(fitting, CUDA_PIXELS)
    return ACCELERATOR_FRAMES, ACCELERATOR_PIXELS


def _grouped[T](
    items: Iterable[T],
    sizes: Callable[[T], Sequence[Size]],
    limit: Callable[..., int],
    is_last: Callable[[T], bool] = lambda item: False,
) -> Iterator[tuple[list[T], Sizes]]:
    """Yield batches of items with equal sizes, and these. A full one does not wait for the next item."""
    batch: list[T] = []
    batch_sizes: Sizes = ()
    try:
        for item in items:
            item_sizes = tuple(sizes(item))
            if batch and item_sizes != batch_sizes:
                yield batch, batch_sizes
                batch = []
            batch.append(item)
            batch_sizes = item_sizes
            if len(batch) >= limit(*batch_sizes) or is_last(item):
                yield batch, batch_sizes
                batch = []
    except Exception:  # such as a damaged frame, which must not lose the results before it
        if batch:
            yield batch, batch_sizes
        raise
    if batch:
        yield batch, batch_sizes
