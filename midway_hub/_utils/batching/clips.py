"""The frames of many clips as one stream, whose results and errors go back to their clips."""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass
from itertools import chain
from typing import TypeVar

from midway_hub._utils.parallel import ahead
from midway_hub.media.clip import Frame

T = TypeVar("T")
R = TypeVar("R")

Marked = tuple[bool, T]
"""Whether a frame is the first of its clip, and the frame or what has been computed of it."""


def mark_first(frames: Iterable[T]) -> Iterator[Marked[T]]:
    """Mark the frames of one clip."""
    return ((position == 0, frame) for position, frame in enumerate(frames))


def results_by_clip(
    compute: Callable[[Iterator[Marked[Frame]]], Iterable[R]],
    clips: Iterable[Iterable[Frame]],
    frames_ahead: Callable[[Frame], int] | None,
) -> Generator[Iterator[tuple[Frame, R]]]:
    """Do the work of `Batcher.map_clips`; `frames_ahead` is as for `_ClipStream`."""
    stream = _ClipStream(clips, frames_ahead)
    with closing(stream.outcomes(compute)) as outcomes:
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
