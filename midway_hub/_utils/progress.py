"""Progress of long jobs as lines of text, for logs and pipes."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Literal

MB = 10**6
FIRST, LONGEST = 2.0, 60.0
"""Seconds until the first line, and the longest interval; in between, the elapsed time doubles from line to line."""
MAX_BATCH = 64  # a longer burst of results is taken for a steady stream

Progress = Callable[[str, int, int], None]
"""Called with the name of a step, how much of it is done, and its total (0: unknown)."""


@dataclass(frozen=True)
class JobProgress:
    """How far a job over many files is, when a source is opened, while it is processed, and when it ends."""

    name: str  # of the current source
    file: int  # its number among this process's sources, from 1
    files: int  # how many sources this process works on
    done: int = 0  # frames (for motion and flow: pairs) of this source that are done
    total: int = 0  # frames (pairs) of this source; 0 while unknown
    state: Literal["working", "done", "skipped", "failed"] = "working"


def no_progress(what: str, done: int, total: int) -> None:
    """Report nothing."""


class Pace:
    """Estimates the speed of a step whose results may come in batches, each in a burst after a long wait.

    In the middle of a burst, more has been computed than reported, and in the middle of a wait, less has been reported
    than computed. So the speed is measured only up to the end of the last burst.
    """

    def __init__(self, done: int, now: float, *, since: float | None = None) -> None:
        """Begin at a step's first report, or at `since` if the work on its first item began at that earlier time."""
        self._first = self._last = self._settled = (done, now) if since is None or done > 1 else (0, since)

    def update(self, done: int, now: float) -> None:
        """Record how much is done at a time in seconds."""
        last_done = self._last[0]
        if done == last_done:
            return
        if self._has_burst_ended(now):
            self._settled = self._last
        self._last = (done, now)

        # A report of several items at once is a whole batch.
        if done != last_done + 1 or done - self._settled[0] > MAX_BATCH:
            self._settled = self._last

    def rate(self, now: float) -> float | None:
        """Return the items per second, or None before the first burst has ended."""
        done, end = self._last if self._has_burst_ended(now) else self._settled
        first, start = self._first
        return (done - first) / (end - start) if done > first and end > start else None

    def _has_burst_ended(self, now: float) -> bool:
        """Return whether the last report is at least half of an average item ago."""
        (first, start), (done, end) = self._first, self._last
        return done > first and now - end >= (end - start) / (done - first) / 2


class Lines:
    """Reports the progress of a job to `tell`, a line at a time, at growing intervals."""

    def __init__(self, tell: Callable[[str], None], clock: Callable[[], float] = time.monotonic) -> None:
        self._tell, self._clock = tell, clock
        self._start = clock()
        self._due = self._start + FIRST
        self._step: tuple[str, Pace] | None = None  # its name and its speed
        self._done, self._total, self._detail, self._told = 0, 0, "", False
        self._lock = threading.RLock()

    def update(self, what: str, done: int, total: int, detail: str = "", *, since: float | None = None) -> None:
        """Record how much of a step is done, of a total (0: unknown), and write a line if one is due.

        For a new step, `since` is passed to its `Pace`.
        """
        with self._lock:
            if self._step is None or self._step[0] != what:
                self._step = (what, Pace(done, self._clock(), since=since))
            self._step[1].update(done, self._clock())
            self._done, self._total, self._detail = done, total, detail
            self.tick()

    def tick(self) -> None:
        """Write a line if one is due."""
        with self._lock:
            if self._step is not None and self._clock() >= self._due:
                self._say()

    def postpone(self) -> None:
        """Restart the interval, since progress was just reported elsewhere."""
        now = self._clock()
        self._due = now + min(max(now - self._start, FIRST), LONGEST)

    def close(self) -> None:
        """Write a last line if there was one before."""
        with self._lock:
            if self._told:
                self._say("took {}")

    def _say(self, state: str = "{} elapsed") -> None:
        assert self._step is not None
        (what, pace), now = self._step, self._clock()
        parts = [f"{what}: {self._done}" + (f" of {self._total}" if self._total else "")]
        rate = pace.rate(now)
        if rate and self._done != self._total:
            parts.append(speed(rate))
            if self._total:
                parts.append(f"{duration((self._total - self._done) / rate)} left")
        detail = f" ({self._detail})" if self._detail else ""
        self.postpone()
        self._told = True
        self._tell(f"{', '.join(parts)}{detail}, {state.format(duration(now - self._start))}")


@contextmanager
def told(tell: Callable[[str], None]) -> Iterator[Lines]:
    """Report the progress of a job, with a line now and then even while it sends no updates."""
    lines, ended = Lines(tell), threading.Event()

    def watch() -> None:
        while not ended.wait(0.5):
            lines.tick()

    thread = threading.Thread(target=watch, name="progress", daemon=True)
    thread.start()
    try:
        yield lines
    finally:
        ended.set()
        thread.join()
        lines.close()


def speed(rate: float) -> str:
    """Format steps per second: `12.5/s`, or below one `2.5 s each`."""
    return f"{rate:.3g}/s" if rate > 1 else f"{1 / rate:.3g} s each"


def duration(seconds: float) -> str:
    """Format a duration as `2:05` or `1:02:05`."""
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


_watcher: ContextVar[Callable[..., None] | None] = ContextVar("watcher", default=None)


@contextmanager
def watched_downloads(update: Callable[..., None]) -> Iterator[None]:
    """Report downloads within this block to `update`, as `Lines.update`, in megabytes."""
    with _watcher.set(update):
        yield


def download_watcher(name: str) -> Callable[[int, int], None] | None:
    """Return a function to call with the bytes of a file received so far and in total (0: unknown), if one is set."""
    update = _watcher.get()
    return None if update is None else lambda done, total: update(f"downloading {name}, MB", done // MB, total // MB)
