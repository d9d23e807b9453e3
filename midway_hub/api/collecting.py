"""Gathering per-frame results: with progress, and only if they fit in memory."""

import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import numpy as np

from midway_hub._progress import Lines
from midway_hub.apply.writing import Progress, no_progress

MEMORY_SHARE = 0.5  # of the machine's memory that one result may take
CONTAINER_LIMITS = (Path("/sys/fs/cgroup/memory.max"), Path("/sys/fs/cgroup/memory/memory.limit_in_bytes"))
GB = 10**9

T = TypeVar("T")


def with_progress(items: Iterable[T], task: str, total: int | None, progress: bool | Progress) -> Iterator[T]:
    """Pass items on, and report each to a function; with True, to stderr now and then after a few seconds."""
    lines = Lines(lambda text: print(text, file=sys.stderr, flush=True))  # noqa: T201
    report: Progress = no_progress
    if callable(progress):
        report = progress
    elif progress and total != 1:
        report = lines.update

    report(task, 0, total or 0)
    for done, item in enumerate(items, start=1):
        report(task, done, total or 0)
        yield item
    lines.close()


def stack(arrays: Iterable[np.ndarray], count: int | None) -> np.ndarray:
    """Stack arrays of one shape as they arrive; if their `count` is known, without holding them twice.

    Raises:
        MemoryError: The result would be too large; with a `count`, this is known after the first array.
        ValueError: There are no arrays.
    """
    if count is None:
        kept: list[np.ndarray] = []
        for array in arrays:
            kept.append(array)
            check_fits(array, 2 * len(kept))  # stacking copies them
        if not kept:
            raise ValueError("the iterator has too few frames: it needs one for embeddings, and two for motion")
        return np.stack(kept)

    stacked = np.empty(0)
    for position, array in enumerate(arrays):
        if position == 0:
            check_fits(array, count)
            stacked = np.empty((count, *array.shape), array.dtype)
        stacked[position] = array
    return stacked


def stack_or_list(arrays: Iterable[np.ndarray], count: int | None) -> np.ndarray | list[np.ndarray]:
    """Do as `stack`, but return a list if the shapes differ."""
    assert count is not None
    kept: list[np.ndarray] = []
    for array in arrays:
        if not kept:
            check_fits(array, 2 * count)  # stacking copies them
        kept.append(array)
    return np.stack(kept) if len({array.shape for array in kept}) == 1 else kept


def check_fits(array: np.ndarray, count: int) -> None:
    """Raise a MemoryError if `count` such arrays would take too much of the machine's memory."""
    needed = count * array.nbytes
    memory = total_memory()
    if memory is not None and needed > MEMORY_SHARE * memory:
        raise MemoryError(
            f"the result needs {needed / GB:.3g} GB, too much for the {memory / GB:.3g} GB of memory here; pass "
            "stream=True to get it frame by frame, or every=K for fewer frames"
        )


def total_memory() -> int | None:
    """Return the bytes of main memory of the machine or of its container; None if they are unknown."""
    limits = []
    with suppress(AttributeError, ValueError, OSError):  # Windows has no sysconf
        limits.append(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    for file in CONTAINER_LIMITS:
        with suppress(OSError, ValueError):  # no container, or "max"
            limits.append(int(file.read_text(encoding="ascii")))
    return min(limits, default=None)
