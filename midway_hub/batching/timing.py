"""How fast the frames of `Batcher.map_clips` pass, and which stage limits them."""

import time
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Literal

Stage = Literal["reading", "device", "writing"]


@dataclass
class Stopwatch:
    """Adds up the seconds that the consumers of some generators wait for their items."""

    seconds: float = 0.0

    def watch[T](self, items: Generator[T]) -> Generator[T]:
        """Pass on the items of a generator, and close it."""
        with closing(items):
            start = time.perf_counter()
            for item in items:
                self.seconds += time.perf_counter() - start
                yield item
                start = time.perf_counter()


@dataclass
class Timing:
    """Where the time of a task goes.

    Attributes:
        frames: Those that have a result.
        seconds: The whole time.
        for_frames: The time in which the stages waited for frames.
        for_results: The time in which the caller waited for results, which includes the former.
    """

    frames: int = 0
    seconds: float = 0.0
    for_frames: Stopwatch = field(default_factory=Stopwatch)
    for_results: Stopwatch = field(default_factory=Stopwatch)

    @property
    def limit(self) -> Stage:
        """The stage that took the most time while the others waited. `device` includes the launching of its work."""
        waited = self.for_results.seconds
        reading = min(self.for_frames.seconds, waited)
        seconds: dict[Stage, float] = {"reading": reading, "device": waited - reading, "writing": self.seconds - waited}
        return max(seconds, key=seconds.__getitem__)


_current: ContextVar[Timing | None] = ContextVar("timing", default=None)


@contextmanager
def timed(timing: Timing) -> Iterator[None]:
    """Add the time of a block to a record, with the frames and the waits of the streams that start in it."""
    start = time.perf_counter()
    try:
        with _current.set(timing):
            yield
    finally:
        timing.seconds += time.perf_counter() - start


def current_timing() -> Timing:
    """Return the record of the enclosing `timed`, or else one that nobody reads."""
    return _current.get() or Timing()
