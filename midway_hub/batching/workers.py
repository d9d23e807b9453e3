"""Working on several frames at once on a CPU.

The small feature maps of flow heads and trackers do not keep several threads busy, but separate frames do. Code marks
its independent steps with `parallel_map`, which is a plain `map` unless `with_workers` is consuming the results.
A step that runs no network uses `map_on_host`, which also has workers beside a GPU.
"""

import contextvars
import ctypes
import math
import threading
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from functools import cache, partial
from itertools import chain, groupby, islice
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from midway_hub._utils.iterators import lagging
from midway_hub._utils.threads import OrderedPool, map_in_threads, spare_cores
from midway_hub.media.clip import Clip, Frame, size_of
from midway_hub.models.layers.recording import has_hooks
from midway_hub.models.layers.regions import is_compiled

MAX_WORKERS = 4  # more would mostly wait for Python's global interpreter lock
MIN_FRAMES = 8  # of a clip; fewer do not keep the workers busy
MAX_PIXELS = 2**21  # of a frame, as in 1080p; with larger ones, each worker would need gigabytes


_current = threading.local()  # `pool`: the one that this thread works for; `in_task`: whether it is running a task


def with_workers[T](
    results: Iterable[T], clip: Clip, device: torch.device, networks: Sequence[object] = ()
) -> Generator[T]:
    """Pass on lazily computed results, with torch's threads divided among workers for every `parallel_map` in them.

    The calling thread is one of the workers, and its settings are its own again whenever it receives a result. The
    others end when the generator is closed. There are none for an iterator, which may be live and is not read ahead,
    and none while the caller observes one of the `networks` that compute the results.
    """
    if (clip.count or 0) < MIN_FRAMES or math.prod(clip.size) > MAX_PIXELS:
        yield from results
    else:
        yield from _in_pool(results, device, networks)


def map_with_workers[T](
    compute: Callable[[Iterator[tuple[bool, Frame]]], Iterable[T]],
    device: torch.device,
    networks: Sequence[object],
    frames: Iterable[tuple[bool, Frame]],
) -> Generator[T]:
    """Do as `with_workers` for the frames of many clips, as `Batcher.map_clips` passes them to `compute`."""
    for is_large, alike in groupby(frames, lambda marked: math.prod(size_of(marked[1].pixels)) > MAX_PIXELS):
        first = list(islice(alike, 0 if is_large else MIN_FRAMES))
        results = compute(chain(first, alike))  # noqa: B031  # it goes on where `islice` stopped
        yield from _in_pool(results, device, networks) if len(first) == MIN_FRAMES else results


def _in_pool[T](results: Iterable[T], device: torch.device, networks: Sequence[object]) -> Generator[T]:
    threads = math.ceil(torch.get_num_threads() / MAX_WORKERS)
    workers = torch.get_num_threads() // threads
    can_divide = workers > 1 and device.type == "cpu" and not torch.is_autocast_enabled("cpu") and _openmp() is not None
    # Each worker that finds no graph for its inputs would compile one
    if not can_divide or is_observed(networks) or any(map(is_compiled, networks)):
        yield from results
        return

    iterator = iter(results)
    with closing(_Pool(workers, threads)) as pool:
        while True:
            with pool.working():
                try:
                    result = next(iterator)
                except StopIteration:
                    return
            yield result


def is_observed(networks: Iterable[object]) -> bool:
    """Return whether forward hooks, torch modes or the profiler are active, which expect one thread and one frame.

    torch has no public way to ask for any of these.
    """
    has_modes = torch._C._len_torch_function_stack() or torch._C._len_torch_dispatch_stack()
    return bool(has_modes) or torch.autograd._profiler_enabled() or has_hooks(networks)


def parallel_map[T, R](function: Callable[[T], R], items: Iterable[T], *, ahead: int = 2) -> Iterator[R]:
    """Do as `map`; inside `with_workers`, on up to `ahead` items per worker at once.

    Results and errors come in the order of `map`. Items are read in the calling thread. The function has to choose its
    own gradient mode, which belongs to a thread.
    """
    pool: _Pool | None = getattr(_current, "pool", None)
    if pool is None or getattr(_current, "in_task", False):  # tasks that wait for each other could deadlock
        yield from map(function, items)
    else:
        futures = (pool.submit(partial(function, item)) for item in items)
        yield from map(pool.result, lagging(futures, ahead * pool.workers))


def map_on_host[T, R](function: Callable[[T], R], items: Iterable[T], device: torch.device) -> Iterator[R]:
    """Do as `parallel_map` with a function that uses only the CPU, in a task whose networks run on `device`.

    Beside a GPU the cores are free, so it always has workers. The calling thread alone reads the items and uses the
    device, so its stream and its autocast apply as without them.
    """
    if device.type == "cpu":
        return parallel_map(function, items)
    threads = max(1, torch.get_num_threads() // spare_cores())

    def run(item: T) -> R:
        with nullcontext() if _openmp() is None else _own_threads(threads):
            return function(item)

    return map_in_threads(run, items)


def interruptible() -> AbstractContextManager[object]:
    """Let a worker give up a step of seconds at torch's next operation, once nobody waits for it, as after Ctrl+C."""
    pool: _Pool | None = getattr(_current, "pool", None)
    return nullcontext() if pool is None else _StopWhenClosed(pool)


class _Pool:
    """Workers with some of torch's threads each. Unlike with an executor, whoever waits for a result works too."""

    def __init__(self, workers: int, threads: int) -> None:
        self.workers = workers
        self.is_closed = False
        self._threads = threads
        self._queue: dict[Future[Any], Callable[[], Any]] = {}
        self._changed = threading.Condition()
        self._others = OrderedPool[None]("worker", workers - 1, stop=self._stop)
        for _ in range(workers - 1):
            self._others.submit(self._serve)

    @contextmanager
    def working(self) -> Iterator[None]:
        """Make the calling thread a worker."""
        outer = getattr(_current, "pool", None)
        try:
            _current.pool = self
            with _own_threads(self._threads):
                yield
        finally:
            _current.pool = outer

    def submit[R](self, task: Callable[[], R]) -> Future[R]:
        future: Future[R] = Future()
        with self._changed:
            self._queue[future] = partial(contextvars.copy_context().run, task)
            self._changed.notify()
        return future

    def result[R](self, future: Future[R]) -> R:
        """Return a task's result. Run it here unless it has been started, and otherwise run others until it is done."""
        while not future.done() and self._run_one(preferred=future):
            pass
        return future.result()

    def close(self) -> None:
        """Wait for the tasks that have been started, and end the other workers."""
        self._others.close()

    def _stop(self) -> None:
        with self._changed:
            self.is_closed = True
            self._changed.notify_all()

    def _serve(self) -> None:
        with self.working():
            while not self.is_closed:
                self._run_one()
                with self._changed:
                    self._changed.wait_for(lambda: self._queue or self.is_closed)

    def _run_one(self, preferred: Future[Any] | None = None) -> bool:
        """Run a waiting task, by default the oldest; return whether there was one."""
        with self._changed:
            future = preferred if preferred in self._queue else next(iter(self._queue), None)
            if future is None:
                return False
            task = self._queue.pop(future)
        try:
            _current.in_task = True
            future.set_result(task())
        except BaseException as error:
            future.set_exception(error)
            if preferred is not None and not isinstance(error, Exception):  # Ctrl+C does not wait for its turn
                raise
        finally:
            _current.in_task = False
        return True


class _StopWhenClosed(TorchFunctionMode):
    def __init__(self, pool: _Pool) -> None:
        self._pool = pool

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if not torch.compiler.is_compiling() and self._pool.is_closed:
            raise CancelledError
        return func(*args, **kwargs or {})


@contextmanager
def _own_threads(count: int) -> Iterator[None]:
    """Limit torch's threads for the calling thread. `torch.set_num_threads` would also affect the program's others."""
    library = _openmp()
    assert library is not None
    set_mkl = getattr(library, "MKL_Set_Num_Threads_Local", lambda count: 0)  # returns the previous number
    previous = torch.get_num_threads()  # the first call in a thread initialises it, which would undo the limit
    previous_mkl = set_mkl(count)
    try:
        library.omp_set_num_threads(count)
        yield
    finally:
        library.omp_set_num_threads(previous)
        set_mkl(previous_mkl)


@cache
def _openmp() -> ctypes.CDLL | None:
    """Return a handle to torch's OpenMP runtime; None for a build without one, and on Windows."""
    library = ctypes.CDLL(torch._C.__file__)
    is_used = "parallel backend: OpenMP" in torch.__config__.parallel_info()
    return library if is_used and hasattr(library, "omp_set_num_threads") else None
