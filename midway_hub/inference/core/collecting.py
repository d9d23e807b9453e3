"""Delivering the results of a task's function: frame by frame with progress, or stacked if they fit in memory."""

import sys
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, Protocol, cast, overload

import numpy as np
import psutil

from midway_hub._utils.memory import TooLargeError
from midway_hub._utils.progress import Lines, Progress, no_progress
from midway_hub.inference.core.array_result import ArrayResult, shared_layout
from midway_hub.inference.core.result import Result
from midway_hub.media.clip import Clip, FrameOrigin

MEMORY_SHARE = 0.5  # of the machine's memory that one result may take
CONTAINER_LIMITS = (Path("/sys/fs/cgroup/memory.max"), Path("/sys/fs/cgroup/memory/memory.limit_in_bytes"))
GB = 10**9


class StreamingFunction[**P, Returned](Protocol):
    """What a task's function is to a type checker: it returns a result, or with `stream=True` an iterator of them."""

    @overload
    def __call__(self, *args: Any, stream: Literal[True], **kwargs: Any) -> Iterator[Returned]: ...
    @overload
    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Returned: ...


def streams[**P, T](result: type[T]) -> Callable[[Callable[P, Any]], StreamingFunction[P, T]]:
    """Declare a function as a `StreamingFunction`, without changing it. Overloads would repeat all of its options."""
    return lambda function: cast(Any, function)


@contextmanager
def reporter(progress: bool | Progress) -> Iterator[Progress]:
    """Yield the function that the option `progress` stands for; that of True writes to stderr now and then."""
    lines = Lines(lambda text: print(text, file=sys.stderr, flush=True))  # noqa: T201
    yield progress if callable(progress) else lines.update if progress else no_progress
    lines.close()


def with_progress[T](items: Iterable[T], task: str, total: int | None, progress: bool | Progress) -> Iterator[T]:
    """Pass items on, and report each as `reporter` does."""
    with reporter(progress if total != 1 or callable(progress) else False) as report:
        report(task, 0, total or 0)
        for done, item in enumerate(items, start=1):
            report(task, done, total or 0)
            yield item


class MemoryBudget:
    """The memory that the arrays of one result may take together."""

    def __init__(self) -> None:
        self._memory = total_memory()
        self._reserved: dict[object, int] = {}

    def reserve(self, owner: object, size: int) -> None:
        """Set the bytes that one array will need; a MemoryError refuses a result that is too large."""
        self._reserved[owner] = size
        needed = sum(self._reserved.values())
        if needed > MEMORY_SHARE * self._memory:
            raise TooLargeError(
                f"the result needs at least {needed / GB:.3g} GB, too much for the {self._memory / GB:.3g} GB of "
                "memory here; pass stream=True to get it frame by frame, or every=K for fewer frames"
            )


class Stack:
    """Stacks arrays as they arrive; if their `count` is known, without holding them twice."""

    def __init__(self, count: int | None, budget: MemoryBudget) -> None:
        self._count = count
        self._budget = budget
        self._stacked: np.ndarray | None = None
        self._rows: list[np.ndarray] = []

    def append(self, array: np.ndarray) -> None:
        """Add a row; a MemoryError refuses a result that is too large, with a `count` already at the first."""
        position = len(self._rows)
        rows = self._count or 2 * (position + 1)  # without a count, stacking copies the rows
        self._budget.reserve(self, rows * array.nbytes)

        if position == 0 and self._count is not None:
            self._stacked = np.empty((self._count, *array.shape), array.dtype)
        if self._stacked is not None and array.shape == self._stacked.shape[1:]:
            self._stacked[position] = array
            array = self._stacked[position]
        self._rows.append(array)

    def result(self) -> Any:
        """Return the stacked array, or a list of the rows if their shapes differ; a ValueError if there are none."""
        if not self._rows:
            raise ValueError("the iterator has too few frames: it needs one for embeddings, and two for motion")
        if len({row.shape for row in self._rows}) > 1:
            return self._rows
        return np.stack(self._rows) if self._stacked is None else self._stacked


def total_memory() -> int:
    """Return the bytes of main memory of the machine or of its container."""
    limits = [psutil.virtual_memory().total]
    for file in CONTAINER_LIMITS:
        with suppress(OSError, ValueError):  # no container, or "max"
            limits.append(int(file.read_text(encoding="ascii")))
    return min(limits)


def reported[T](results: Iterable[T], clip: Clip, task: str, progress: bool | Progress) -> Generator[T]:
    """Pass on the results of a clip with progress. When that ends, their workers stop and the clip is closed."""
    with clip, closing(results) if isinstance(results, Generator) else nullcontext():
        yield from with_progress(results, task, clip.count, progress)


def with_model_name[R: Result](results: Generator[R], model: str, **fields: Any) -> Generator[R]:
    """Pass results on, with the name of their model and any further fields that all of them share."""
    with closing(results):
        yield from (replace(result, model=model, **fields) for result in results)


def collect_results[R: Result](
    results: Iterable[R], clip: Clip, *, single: bool = False, budget: MemoryBudget | None = None
) -> R:
    """Return one result for a whole clip; that of a `single` image or pair has no time axis."""
    if single:
        (result,) = results
        return result
    budget = budget or MemoryBudget()
    stacks: dict[str, Stack] = {}
    for result in results:
        for name, array in result._arrays().items():
            if name not in stacks:
                stacks[name] = Stack(clip.count, budget)
            stacks[name].append(array)
    arrays = {name: stack.result() for name, stack in stacks.items()}
    return replace(result, **arrays, _source=clip, _has_time_axis=True)


def collect_rows(rows: Iterable[ArrayResult], clip: Clip, *, single: bool) -> ArrayResult:
    """Do as `collect_results` for arrays."""
    if single:
        (row,) = rows
        return row
    stack = Stack(clip.count, MemoryBudget())
    origins: list[FrameOrigin] = []
    layouts = []
    for row in rows:
        stack.append(np.asarray(row))
        origins += row.origins
        layouts.append(row._layout)
    return ArrayResult.of(stack.result(), origins, row.model, shared_layout(layouts))
