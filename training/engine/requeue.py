"""Exit with the status that requeues a job, when a scheduler's signal arrives outside the training loop.

Everything that a run writes during start-up, feature caching and the export of a chain is written atomically, so there
is nothing to save. This module does not import torch, so that its handler can be installed before the slow imports.
"""

import os
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from types import FrameType

EXIT_CODE = 75  # of an interrupted run that can be resumed; `EX_TEMPFAIL`, "try again"
SCHEDULER_SIGNALS = (signal.SIGTERM, signal.Signals["SIGBREAK" if sys.platform == "win32" else "SIGUSR1"])


@dataclass(frozen=True)
class _ExitHandler:
    """The signal handler of `exit_on_signal`."""

    owner_pid: int

    def __call__(self, number: int, _: FrameType | None) -> None:
        if os.getpid() != self.owner_pid:  # a forked worker inherits the handler
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        with suppress(OSError):  # not through logging, whose buffer the interrupted code may be writing to
            os.write(2, f"{signal.Signals(number).name}: stopping; run the same command to continue\n".encode())
        os._exit(EXIT_CODE)


@contextmanager
def exit_on_signal() -> Iterator[None]:
    """End the process with `EXIT_CODE` on SIGTERM or SIGUSR1. The training loop installs its own handler meanwhile."""
    previous = {}
    if threading.current_thread() is threading.main_thread():
        previous = {number: signal.signal(number, _ExitHandler(os.getpid())) for number in SCHEDULER_SIGNALS}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@contextmanager
def exit_while_blocked() -> Iterator[None]:
    """Let `exit_on_signal` take effect while the main thread waits in C++, where Python runs no signal handler.

    Otherwise a process would keep waiting to connect to another one that the same signal has ended.
    """
    if not isinstance(signal.getsignal(signal.SIGTERM), _ExitHandler):
        yield
        return

    def watch() -> None:
        while received := reader.recv(1):
            handler = signal.getsignal(received[0])
            if isinstance(handler, _ExitHandler):
                handler(received[0], None)

    reader, writer = socket.socketpair()
    writer.setblocking(False)
    previous = signal.set_wakeup_fd(writer.fileno())
    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    try:
        yield
    finally:
        signal.set_wakeup_fd(previous)
        writer.close()
        watcher.join()
        reader.close()
