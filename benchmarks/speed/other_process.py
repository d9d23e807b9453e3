"""A second process that runs cases on request: to time two builds in turn, each with its own package."""

import os
import subprocess
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import redirect_stdout

Case = Callable[[], object]


class OtherProcess:
    """A process that calls `serve`. Calling this object runs the prepared case there once.

    Args:
        command: Starts the process.
        environment: Variables in addition to those of this process.
    """

    def __init__(self, command: Sequence[str], **environment: str) -> None:
        self._child = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env={**os.environ, **environment}
        )

    @property
    def pid(self) -> int:
        return self._child.pid

    def prepare(self, name: str) -> bool:
        """Build a case and run it once to warm up; return whether that worked."""
        return self._request(name)

    def __call__(self) -> None:
        if not self._request(""):
            raise SystemExit(f"{' '.join(self._child.args)} failed: see above")

    def close(self) -> None:
        """End the process."""
        self._child.communicate()

    def _request(self, line: str) -> bool:
        print(line, file=self._child.stdin, flush=True)
        return self._child.stdout.readline() == "done\n"


def serve(builders: Mapping[str, Callable[[], Case]]) -> None:
    """Answer the lines of stdin: a name builds that case and runs it, an empty line runs it again."""
    for line in sys.stdin:
        try:
            with redirect_stdout(sys.stderr):
                if name := line.strip():
                    case = builders[name]()
                case()
        except Exception:
            traceback.print_exc()
            print("failed", flush=True)
        else:
            print("done", flush=True)
