"""Work that runs behind the calling thread, such as drawing and writing: in order, and within a bound."""

import contextvars
import math
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Self

from midway_hub._utils.launch import cores_per_process, current_launch

MAX_THREADS = 8  # of a pool; each keeps a frame and what it makes of it


def spare_cores() -> int:
    """Return the threads of a pool: this process's share of the node's cores, but for one that launches the work."""
    launch = current_launch()
    return max(1, min(MAX_THREADS, cores_per_process(math.ceil(launch.world_size / launch.nodes)) - 1))


class OrderedPool[R]:
    """Threads whose results and errors come in the order of the tasks. When its context ends, it waits for them.

    With 0 threads, a task runs as it is submitted.
    """

    def __init__(self, name: str, threads: int) -> None:
        self._executor = ThreadPoolExecutor(max(1, threads), thread_name_prefix=name)
        self._pending: deque[Future[R]] = deque()
        self._threads = threads

    def __len__(self) -> int:
        """The tasks whose results have not been read."""
        return len(self._pending)

    def submit(self, task: Callable[[], R]) -> None:
        """Queue a task. Read `ready` after each, which bounds the queue."""
        if self._threads:
            try:
                self._pending.append(self._executor.submit(contextvars.copy_context().run, task))
                return
            except RuntimeError:  # executors take no work once the main thread has ended, though other threads go on
                self._executor.shutdown()
        future: Future[R] = Future()
        future.set_result(task())
        self._pending.append(future)

    def ready(self) -> Iterator[R]:
        """Yield the results that are there. Wait for one only while more than one task is queued beyond the threads."""
        while self._pending and (self._pending[0].done() or len(self._pending) > self._threads + 1):
            yield self._pending.popleft().result()

    def remaining(self) -> Iterator[R]:
        """Wait for all results."""
        while self._pending:
            yield self._pending.popleft().result()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._executor.shutdown()


def map_in_threads[T, R](function: Callable[[T], R], items: Iterable[T], threads: int | None = None) -> Generator[R]:
    """Do as `map` on several items at once. It pays for functions that release Python's lock, as NumPy and Pillow do.

    Items are read in the calling thread. An error in reading one comes after the results of those before it. If the
    function writes files, close the generator: no call is running after that. `threads` defaults to `spare_cores`.
    """
    with OrderedPool[R]("writer", spare_cores() if threads is None else threads) as pool:
        iterator = iter(items)
        while True:
            try:
                item = next(iterator)
            except StopIteration:
                break
            except Exception:
                yield from pool.remaining()
                raise
            pool.submit(partial(function, item))
            yield from pool.ready()
        yield from pool.remaining()
