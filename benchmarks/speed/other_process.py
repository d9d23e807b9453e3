"""Work that another process does once whenever it is told to: to time two builds in turn, each with its own package."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable, Sequence


class OtherProcess:
    """A process that `serve`s a case; calling this has it do the case once.

    Args:
        command: Starts it.
        environment: Variables that it gets beside this process's own.

    Attributes:
        able: Whether it could do the case when it tried.
    """

    def __init__(self, command: Sequence[str], **environment: str) -> None:
        self._child = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env={**os.environ, **environment}
        )
        self.able = self._hears("ready")

    def __call__(self) -> None:
        assert self._child.stdin is not None
        print(file=self._child.stdin, flush=True)
        if not self._hears("done"):
            raise SystemExit(f"{' '.join(self._child.args)} stopped: see above")

    def close(self) -> None:
        """End the process."""
        self._child.communicate()

    def _hears(self, word: str) -> bool:
        assert self._child.stdout is not None
        return self._child.stdout.readline() == f"{word}\n"


def serve(case: Callable[[], object]) -> None:
    """Try a case, then do it once for every line that comes in."""
    case()
    print("ready", flush=True)
    for _ in sys.stdin:
        case()
        print("done", flush=True)
