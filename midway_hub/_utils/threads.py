"""Work that runs beside the calling thread, such as reading, drawing and writing: in order, and within a bound."""

import atexit
import contextvars
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future
from functools import partial
from queue import SimpleQueue
from typing import Self

from midway_hub._utils.launch import cores_per_process, current_launch

MAX_THREADS = 8  # of a pool; each keeps a frame and what it makes of it
READ_TIMEOUT = 2.0  # seconds that closing waits for a read in progress, whose disk or server may have stalled


def spare_cores() -> int:
    """Return the threads of a pool: this process's share of the node's cores, but for one that launches the work."""
    launch = current_launch()
    return max(1, min(MAX_THREADS, cores_per_process(math.ceil(launch.world_size / launch.nodes)) - 1))


class OrderedPool[R]:
    """Threads whose results and errors come in the order of the tasks. Each task sees the caller's context variables.

    It does not use a `ThreadPoolExecutor`, which takes no work once the main thread has ended, and which keeps the
    program from exiting while a task is stalled.

    Args:
        name: The name of the threads.
        threads: How many tasks run at once. With 0, a task runs as it is submitted.
        stop: Tells tasks that would otherwise go on to return. `close` calls it before it waits for them.
        close_timeout: Seconds after which `close` stops waiting. It is only for tasks that write nothing.
    """

    def __init__(
        self, name: str, threads: int, *, stop: Callable[[], None] = lambda: None, close_timeout: float | None = None
    ) -> None:
        self._name = name
        self._threads = threads
        self._stop = stop
        self._close_timeout = close_timeout
        self._workers: list[threading.Thread] = []
        self._tasks: SimpleQueue[Callable[[], None] | None] = SimpleQueue()  # None ends a worker
        self._pending: deque[Future[R]] = deque()

    def __len__(self) -> int:
        """The tasks whose results have not been read."""
        return len(self._pending)

    def submit(self, task: Callable[[], R]) -> None:
        """Queue a task. Read `ready` after each, which bounds the queue."""
        future: Future[R] = Future()
        if self._threads:
            if len(self._workers) < self._threads:
                self._start_worker()
            self._tasks.put(partial(contextvars.copy_context().run, _run_task, task, future))
        else:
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

    def close(self) -> None:
        """Wait for the tasks, and end the threads. If no call of this completes, the end of the program does it."""
        if not self._workers:
            return
        self._stop()
        for _ in self._workers:
            self._tasks.put(None)

        deadline = None if self._close_timeout is None else time.monotonic() + self._close_timeout
        for worker in self._workers:
            if worker is not threading.current_thread():  # the garbage collector closes generators in any thread
                worker.join(None if deadline is None else deadline - time.monotonic())
        self._workers = []
        atexit.unregister(self.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _start_worker(self) -> None:
        worker = threading.Thread(target=self._serve, name=self._name, daemon=True)
        worker.start()
        if not self._workers:
            atexit.register(self.close)  # a thread that is inside torch when the interpreter ends aborts the process
        self._workers.append(worker)

    def _serve(self) -> None:
        while task := self._tasks.get():
            task()
            del task  # an idle thread must not keep a frame in memory


def _run_task[R](task: Callable[[], R], future: Future[R]) -> None:
    try:
        future.set_result(task())
    except BaseException as error:
        future.set_exception(error)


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
