"""Helpers for lazily computed sequences."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator


def with_keys[K, V, T](
    items: Iterable[tuple[K, V]], compute: Callable[[Iterator[V]], Iterable[T]]
) -> Iterator[tuple[K, T]]:
    """Run `compute` on the values of (key, value) pairs, and pair its n-th output with the n-th key.

    It may read ahead by any number of values. Unlike with `itertools.tee`, which frees its items in blocks, only the
    keys that still wait for an output are kept.
    """
    keys: deque[K] = deque()

    def values() -> Iterator[V]:
        for key, value in items:
            keys.append(key)
            yield value

    return ((keys.popleft(), output) for output in compute(values()))
