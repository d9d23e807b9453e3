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


def lagging[T](items: Iterable[T], lag: int) -> Iterator[T]:
    """Yield each item once `lag` more have been produced. An error in producing one comes after the items before it."""
    held: deque[T] = deque()
    try:
        for item in items:
            held.append(item)
            if len(held) > lag:
                yield held.popleft()
    except Exception:
        yield from held
        raise
    yield from held
