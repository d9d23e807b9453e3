"""The frames of many clips as one stream, whose results and errors go back to their clips."""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass
from itertools import chain, islice, starmap

from midway_hub.batching.readers import Room, read_in_order
from midway_hub.batching.timing import current_timing
from midway_hub.media.clip import DECODED_TOGETHER, Frame

BYTES_PER_READER = 2**28  # of frames that wait for the device, for each reader but the first
BYTES_BEYOND_BATCH = 2**27  # of frames that are decoded together, up to which more than a batch of them may wait
MIN_FRAME_BYTES = 2**20  # that a frame counts as, since it also keeps its clip's index

type Marked[T] = tuple[bool, T]
"""Whether a frame is the first of its clip, and the frame or what has been computed of it."""


def mark_first[T](frames: Iterable[T]) -> Iterator[Marked[T]]:
    """Mark the frames of one clip."""
    return ((position == 0, frame) for position, frame in enumerate(frames))


def results_by_clip[R](
    compute: Callable[[Iterator[Marked[Frame]]], Iterable[R]],
    clips: Iterable[Iterable[Frame]],
    readers: int,
    frames_ahead: Callable[[Frame], int],
    frames_kept: Callable[[Frame], int],
    shrink: Callable[[Exception], bool],
) -> Generator[Iterator[tuple[Frame, R]]]:
    """Do the work of `Batcher.map_clips`; the last four arguments are as for `_ClipStream`."""
    stream = _ClipStream(clips, readers, frames_ahead, frames_kept, shrink)
    with closing(stream.timing.for_results.watch(stream.outcomes(compute))) as outcomes:
        for number, first in enumerate(outcomes):
            own = _through_end(chain([first], outcomes))
            yield _results_of_clip(own)
            stream.abandoned = number
            deque(own, maxlen=0)


@dataclass(frozen=True)
class _End:
    """Follows the last frame of a clip."""

    error: Exception | None


class _ClipStream:
    """The frames of many clips as one stream.

    Args:
        clips: As for `Batcher.map_clips`.
        readers: Threads that decode a clip each; with 0, the caller does.
        frames_ahead: Given a frame, how many they decode in advance. Several threads go further, within a bound.
        frames_kept: Given a frame, how many results its clip may have returned and still start again.
        shrink: Given an error, returns whether memory has run out and a new start would need less.

    Attributes:
        abandoned: The clips up to this number are not read any further.
        timing: Receives its frames and its waits.
    """

    def __init__(
        self,
        clips: Iterable[Iterable[Frame]],
        readers: int,
        frames_ahead: Callable[[Frame], int],
        frames_kept: Callable[[Frame], int],
        shrink: Callable[[Exception], bool],
    ) -> None:
        self.abandoned = -1
        self._frames_kept = frames_kept
        self._shrink = shrink
        self._returned: list[Marked[Frame]] | None = []  # of the oldest clip; None once they are too many to keep
        self._pending: deque[Marked[Frame] | _End] = deque()  # read, and not yet handed back
        self._ended = 0  # clips that have been handed back

        def room(event: Marked[Frame] | _End) -> Room:
            if isinstance(event, _End):
                return Room(MIN_FRAME_BYTES, 1)
            size = max(event[1].pixels.nbytes, MIN_FRAME_BYTES)
            return Room(size, max(frames_ahead(event[1]), min(DECODED_TOGETHER, BYTES_BEYOND_BATCH // size)))

        sources = starmap(self._read, enumerate(clips))
        if readers:
            events = read_in_order(sources, room, threads=readers, max_bytes=(readers - 1) * BYTES_PER_READER)
        else:
            events = _chained(sources)
        self.timing = current_timing()
        self._events = self.timing.for_frames.watch(events)

    def outcomes[R](
        self, compute: Callable[[Iterator[Marked[Frame]]], Iterable[R]]
    ) -> Generator[tuple[Frame, R] | _End]:
        """Yield every frame with its result, and the end of every clip."""
        with closing(self._events):
            while True:
                # Clips without frames do not wait for a batch
                while not self._pending and (event := next(self._events, None)) is not None:
                    self._pending.append(event)
                    yield from self._ends()

                try:
                    yield from self._attempt(compute)
                except Exception as error:
                    yield from self._ends()
                    if not self._pending:  # no clip is to blame
                        raise
                    if self._shrink(error) and self._returned is not None:
                        continue
                    self._drop_clip()
                    yield _End(error)
                else:
                    yield from self._ends()
                    return

    def _attempt[R](
        self, compute: Callable[[Iterator[Marked[Frame]]], Iterable[R]]
    ) -> Iterator[tuple[Frame, R] | _End]:
        """Compute from the first frame of the oldest clip, and yield the results that have not been returned yet."""
        assert self._returned is not None
        with _closed_after(compute(self._feed(deque([*self._returned, *self._pending])))) as results:
            for result in islice(results, len(self._returned), None):
                yield from self._ends()
                marked = self._pending.popleft()
                assert not isinstance(marked, _End)
                if self._returned is not None and len(self._returned) < self._frames_kept(marked[1]):
                    self._returned.append(marked)
                else:
                    self._returned = None
                self.timing.frames += 1
                yield marked[1], result
                yield from self._ends()

    def _read(self, number: int, frames: Iterable[Frame]) -> Generator[Marked[Frame] | _End]:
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
            self._returned = []
            yield end

    def _drop_clip(self) -> None:
        """Skip the rest of the oldest clip."""
        self.abandoned = self._ended
        self._ended += 1
        self._returned = []
        while self._pending:
            if isinstance(self._pending.popleft(), _End):
                return
        deque(_through_end(self._events), maxlen=0)


def _chained[T](sources: Iterable[Generator[T]]) -> Generator[T]:
    """Do as `chain.from_iterable`, but close the current source when this generator is closed."""
    for source in sources:
        yield from source


def _closed_after[T](items: Iterable[T]) -> AbstractContextManager[Iterable[T]]:
    """Close a generator at the end of the context, so that its files and threads do not wait for the collector."""
    return closing(items) if isinstance(items, Generator) else nullcontext(items)


def _through_end[T](events: Iterable[T]) -> Iterator[T]:
    for event in events:
        yield event
        if isinstance(event, _End):
            return


def _results_of_clip[R](outcomes: Iterable[tuple[Frame, R] | _End]) -> Iterator[tuple[Frame, R]]:
    for outcome in outcomes:
        if not isinstance(outcome, _End):
            yield outcome
        elif outcome.error is not None:
            raise outcome.error
