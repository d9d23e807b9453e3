"""Work on the shards of a pack in several processes."""

import os
import signal
import threading
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from multiprocessing import get_context
from multiprocessing.connection import Connection, wait
from typing import TypeVar

from midway_hub.training.data.packs.layout import PackError

Task = TypeVar("Task")
Result = TypeVar("Result")


def run_tasks(work: Callable[[Task], Result], tasks: Sequence[Task], processes: int) -> Generator[Result, None, None]:
    """Run `work` on every task in worker processes, and yield the results as they arrive.

    With one process or one task, the work runs in the calling process. Workers exit at once when the iterator is
    closed, a task fails, or the calling process dies.

    Raises:
        PackError: A worker died.
    """
    processes = min(processes, len(tasks))
    if processes <= 1:
        yield from map(work, tasks)
        return

    context = get_context("spawn")  # a forked decoder may hang
    workers_end, own_end = context.Pipe(duplex=False)
    with workers_end, ProcessPoolExecutor(processes, context, _start_worker, (workers_end,)) as pool, own_end:
        try:
            for future in as_completed([pool.submit(work, task) for task in tasks]):
                yield future.result()
        except BrokenProcessPool:
            raise PackError(
                "a worker process died: it ran out of memory, or the video decoder crashed. Finished shards are kept; "
                "run again to resume, with fewer processes if memory is short"
            ) from None


def _start_worker(pipe: Connection) -> None:
    """Leave Ctrl-C to the parent, and exit when its end of the pipe closes."""

    def exit_on_close() -> None:
        wait([pipe])
        os._exit(0)

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=exit_on_close, daemon=True).start()
