"""Reading several clips at once in threads, while their frames are handed on in order."""

import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from midway_hub._utils.threads import READ_TIMEOUT, OrderedPool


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
    buffer = _Buffer(iter(sources), room, threads, max_bytes)
    with OrderedPool[None]("reader", threads, stop=buffer.close, close_timeout=READ_TIMEOUT) as pool:
        for _ in range(threads):
            pool.submit(buffer.fill)
        yield from buffer.items()


@dataclass
class _Queue[T]:
    """The items of one source that have been read, each with its bytes."""

    items: deque[tuple[T, int]] = field(default_factory=deque)
    is_complete: bool = False
    is_last: bool = False  # it stands for the end of the sources
    error: BaseException | None = None


class _Buffer[T]:
    """A bounded queue for each source. Several threads fill them, and the caller empties them in order."""

    def __init__(
        self, sources: Iterator[Generator[T]], room: Callable[[T], Room], threads: int, max_bytes: int
    ) -> None:
        self._sources = sources
        self._room = room
        self._threads = threads
        self._max_bytes = max_bytes
        self._queues: deque[_Queue[T]] = deque()
        self._bytes = 0
        self._count = 0
        self._is_closed = False
        self._has_sources = True
        self._changed = threading.Condition()
        self._taking = threading.Lock()  # held while the next source is taken, which may open a file

    def items(self) -> Iterator[T]:
        """Yield the items in order. A source's error follows its items."""
        while True:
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
        """Let the threads close their sources and return from `fill`."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def fill(self) -> None:
        """Read one source after another, until none is left or the buffer is closed."""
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

    def _has_next(self) -> bool:
        return bool(self._queues) and (bool(self._queues[0].items) or self._queues[0].is_complete)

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
            is_near = any(queue is each for each in islice(self._queues, self._threads + 1))
            return self._count < ahead or self._bytes < self._max_bytes // (1 if is_near else self._threads)

        with self._changed:
            queue.items.append((item, size))
            self._bytes += size
            self._count += 1
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._is_closed or has_room())
            return not self._is_closed
