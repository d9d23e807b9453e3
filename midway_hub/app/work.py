"""The long computations of the web app: which of them run, and how they are paused and cancelled."""

import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any

from torch import nn

from midway_hub._utils.device_lock import device_lock
from midway_hub._utils.progress import Progress

UPLOAD = "upload"  # the kind of work that is never paused, and continues when the clip, its frames or the model change
SLOTS = 4  # computations that run at once
MAX_PENDING = 32  # computations that run, wait or are paused; each takes a thread, and a page has at most 8
POLL_SECONDS = 0.05  # between two checks of a paused computation
WAITING = "waiting for other users"

_current: ContextVar[Work | None] = ContextVar("the work of this thread", default=None)


class StoppedError(Exception):
    """Work was cancelled."""


class Scheduler:
    """Decides which computations of all users run.

    Those of open tabs come first, oldest first, so each page takes at most one of the `SLOTS`. If there are none, the
    oldest computation of a hidden tab continues.
    """

    def __init__(self) -> None:
        self._works: list[Work] = []
        self._lock = threading.Lock()

    @contextmanager
    def scheduled(self, work: Work) -> Iterator[None]:
        with self._lock:
            self._works.append(work)
        try:
            yield
        finally:
            with self._lock:
                self._works.remove(work)

    def must_wait(self, work: Work) -> bool:
        if work.kind == UPLOAD:
            return False
        with self._lock:
            active = [each for each in self._works if each.kind != UPLOAD and not each.stopped]
        visible = [each for each in active if each.is_visible]
        return work not in (visible[:SLOTS] or active[:1])


class Work:
    """A computation that can be paused and cancelled between its steps."""

    def __init__(self, kind: str, queue: WorkQueue, device: object) -> None:
        self.kind = kind
        self.stopped = False
        self._queue = queue
        self._device = device
        self._device_use = ExitStack()

    @property
    def is_visible(self) -> bool:
        return self.kind == self._queue.open_tab

    def stop(self) -> None:
        self.stopped = True

    def check(self) -> None:
        if self.stopped:
            raise StoppedError

    @contextmanager
    def on_device(self) -> Iterator[None]:
        """Hold the device's lock, except while paused."""
        with self._device_use:
            self._device_use.enter_context(device_lock(self._device))
            yield

    def wait_for_turn(self, progress: Progress) -> None:
        """Pause for as long as other computations come first.

        Raises:
            StoppedError: The computation was cancelled.
        """
        self.check()
        if not self._queue.scheduler.must_wait(self):
            return
        self._device_use.close()
        while self._queue.scheduler.must_wait(self):
            self.check()
            if self.is_visible:
                progress(WAITING, 0, 0)
            time.sleep(POLL_SECONDS)
        self._device_use.enter_context(device_lock(self._device))
        self.check()

    def watched(self, progress: Progress) -> Progress:
        """Return progress calls at which the computation can be paused and cancelled."""

        def update(what: str, done: int, total: int) -> None:
            self.wait_for_turn(progress)
            progress(what, done, total)

        return update


class WorkQueue:
    """The computations of one user, at most one of each kind.

    Attributes:
        open_tab: The kind of result that the user is looking at.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.open_tab = ""
        self.closed = False
        self._running: dict[str, Work] = {}
        self._lock = threading.Lock()

    @contextmanager
    def begin(self, kind: str, device: object = "cpu") -> Iterator[Work]:
        """Run a computation, and cancel an older one of its kind; `stoppable` networks check for cancellation."""
        work = Work(kind, self, device)
        with self._lock:
            older = self._running.get(kind)
            self._running[kind] = work
            if self.closed:
                work.stop()
        if older is not None:
            older.stop()
        try:
            # It is scheduled first, so that the computation of a hidden tab gives up the device.
            with _current.set(work), self.scheduler.scheduled(work), work.on_device():
                work.check()
                yield work
                work.check()
        except Exception as error:
            if work.stopped:  # such as files that were deleted meanwhile
                raise StoppedError from error
            raise
        finally:
            with self._lock:
                if self._running.get(kind) is work:
                    del self._running[kind]

    def stop(self, kind: str | None = None, *, but: str | None = None) -> bool:
        """Cancel the computation of a kind, or all except one kind; returns whether there were any."""
        with self._lock:
            stopping = [work for name, work in self._running.items() if name != but and kind in (None, name)]
        for work in stopping:
            work.stop()
        return bool(stopping)

    def close(self) -> None:
        """Cancel all computations, also later ones."""
        with self._lock:
            self.closed = True
        self.stop()


def stoppable[Network: nn.Module](net: Network) -> Network:
    """Make a network check for cancellation before every layer."""

    def check(*_: Any) -> None:
        if work := _current.get():
            work.check()

    for module in net.modules():
        module.register_forward_pre_hook(check)
    return net
