"""Run the tasks of a job as one stream, so that the next sources are decoded ahead and a batch can span several."""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing
from functools import partial
from typing import Any

from midway_hub.jobs.job import Finish, Outcome, Report, Task, Written


def batched_outcomes[TaskT: Task, Opened, Result](
    tasks: Sequence[TaskT],
    *,
    open_task: Callable[[TaskT], AbstractContextManager[Opened]],
    read: Callable[[Opened], Iterable[Any]],
    compute: Callable[[Iterable[Iterable[Any]]], Generator[Iterator[Result]]],
    write: Callable[[TaskT, Opened, Iterator[Result], Report], Written | Finish],
) -> Generator[Outcome]:
    """Yield the outcome of every task. An error in any of the steps concerns only the task that caused it.

    Args:
        tasks: The unfinished tasks.
        open_task: Opens a task's source, in the decoding thread.
        read: Returns its frames, likewise. The source is closed after the last one.
        compute: Maps the frames of all sources to one iterator of results for each, as `Batcher.map_clips` does.
        write: Writes the output of a task, as an `Outcome` does.
    """
    waiting: deque[list[Opened]] = deque()  # for each source that is being read, what `open_task` gave, if anything

    def frames_of(task: TaskT, slot: list[Opened]) -> Generator[Any]:
        with open_task(task) as opened:
            slot.append(opened)
            yield from read(opened)

    def sources() -> Iterator[Generator[Any]]:
        for task in tasks:
            slot: list[Opened] = []
            waiting.append(slot)
            yield frames_of(task, slot)

    def outcome(task: TaskT, slot: list[Opened], results: Iterator[Result], report: Report) -> Written | Finish:
        if not slot:
            next(results)  # raises the error of opening it
        return write(task, slot[0], results, report)

    with closing(compute(sources())) as computed:
        for task, results in zip(tasks, computed, strict=True):
            yield partial(outcome, task, waiting.popleft(), results)
