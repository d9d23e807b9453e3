"""Reading several clips at once in threads, while their frames are handed on in order."""

import atexit
import contextvars
import sys
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple


class Room(NamedTuple):
    """The room that an item takes while it waits.

    Attributes:
        size: Its bytes.
        ahead: How many such items may wait whatever their size, usually a batch.
    """

    size: int
    ahead: int


def read_in_order[T](
    sources: Iterable[Generator[T]], room: Callable[[T], Room], *, threads: int, max_bytes: int
) -> Generator[T]:
    """Do as `chain.from_iterable`, while threads read the next sources. They end when the generator is closed.

    Args:
        sources: Taken one at a time, in order. Each is then iterated and closed in one thread.
        room: Describes an item.
        threads: The most sources that are open at once.
        max_bytes: How far the later sources are read. The one whose turn it is stays `Room.ahead` items ahead.
    """
    is_finalizing = sys.is_finalizing  # by then the threads have ended, and this module's names may be gone
    readers = _Readers(iter(sources), room, threads, max_bytes)
    try:
        yield from readers.items()
    finally:
        if not is_finalizing():
            readers.close()


@dataclass
class _Queue[T]:
    """The items of one source that have been read, each with its bytes."""

    items: deque[tuple[T, int]] = field(default_factory=deque)
    is_complete: bool = False
    is_last: bool = False  # it stands for the end of the sources
    error: BaseException | None = None


class _Readers[T]:
    def __init__(
        self, sources: Iterator[Generator[T]], room: Callable[[T], Room], threads: int, max_bytes: int
    ) -> None:
        self._sources = sources
        self._room = room
        self._max_bytes = max_bytes
        self._queues: deque[_Queue[T]] = deque()
        self._bytes = 0
        self._count = 0
        self._is_closed = False
        self._consumer = threading.current_thread()
        self._has_sources = True
        self._changed = threading.Condition()
        self._taking = threading.Lock()  # held while the next source is taken, which may open a file
        self._threads = [
            threading.Thread(target=contextvars.copy_context().run, args=(self._serve,), name="reader", daemon=True)
            for _ in range(threads)
        ]

    def items(self) -> Iterator[T]:
        atexit.register(self.close)  # a thread that is inside a decoder when the interpreter ends aborts the process
        for thread in self._threads:
            thread.start()

        while True:
            self._consumer = threading.current_thread()
            with self._changed:
                self._changed.wait_for(self._has_next)
                queue = self._queues[0]
                self._changed.notify_all()
                if not queue.items:
                    self._queues.popleft()
                    if queue.error is not None:
                        raise queue.error
                    if queue.is_last:
                        return
                    continue
                item, size = queue.items.popleft()
                self._bytes -= size
                self._count -= 1
            yield item

    def close(self) -> None:
        """Stop the threads, and wait until they have closed their sources."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        # The garbage collector closes generators in any thread, also in one that a reader is waiting for.
        if threading.current_thread() in (self._consumer, threading.main_thread()):
            for thread in filter(threading.Thread.is_alive, self._threads):
                thread.join()
            atexit.unregister(self.close)

    def _has_next(self) -> bool:
        return bool(self._queues) and (bool(self._queues[0].items) or self._queues[0].is_complete)

    def _serve(self) -> None:
        while not self._is_closed:
            queue: _Queue[T] = _Queue()
            try:
                if (source := self._take_source(queue)) is None:
                    return
                with closing(source):
                    for item in source:
                        if not self._put(queue, item):
                            return
            except BaseException as error:
                queue.error = error
            finally:
                with self._changed:
                    queue.is_complete = True
                    self._changed.notify_all()

    def _take_source(self, queue: _Queue[T]) -> Generator[T] | None:
        """Give a queue its place in the order, and return its source; None if there is none left."""
        with self._taking:
            if not self._has_sources:
                return None
            with self._changed:
                self._queues.append(queue)
            self._has_sources = False  # and so it stays after an error
            source = next(self._sources, None)
            queue.is_last = source is None
            self._has_sources = not queue.is_last
            return source

    def _put(self, queue: _Queue[T], item: T) -> bool:
        """Add an item, and wait until there is room for another. Return whether more are wanted."""
        size, ahead = self._room(item)

        def has_room() -> bool:
            if queue is self._queues[0]:
                return len(queue.items) < ahead
            # More than one source per thread gains little, so further ones get only a thread's share of the bytes.
            threads = len(self._threads)
            is_near = any(queue is each for each in islice(self._queues, threads + 1))
            return self._count < ahead or self._bytes < self._max_bytes // (1 if is_near else threads)

        with self._changed:
            queue.items.append((item, size))
            self._bytes += size
            self._count += 1
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._is_closed or has_room())
            return not self._is_closed
