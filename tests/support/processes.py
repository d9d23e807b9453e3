"""Python processes that start at once: they are forked from a server that has imported torch and this package.

A fresh interpreter takes several seconds for those imports. A test of how this package or Hugging Face's are imported,
or of the variables that they read then, forks from a `bare` server, which has only torch and other large libraries.
Use `subprocess` only where the test is about those libraries, or about how the interpreter exits.
"""

import contextlib
import functools
import multiprocessing
import multiprocessing.forkserver
import os
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import time
import types
from pathlib import Path
from unittest.mock import patch

import pytest
from locations import MODULES


def _forking_context():
    if os.name != "posix":
        pytest.skip("needs POSIX")
    return multiprocessing.get_context("forkserver")


@functools.cache
def fork_server():
    """Return the multiprocessing context of the server."""
    context = _forking_context()
    context.set_forkserver_preload(["preloaded"])
    with patch.dict(os.environ, PYTHONPATH=MODULES, OMP_NUM_THREADS="1"):
        multiprocessing.forkserver.ensure_running()
    return context


@functools.cache
def _bare_server():
    server = multiprocessing.forkserver.ForkServer()
    server.set_forkserver_preload(["preloaded_libraries"])
    with patch.dict(os.environ, PYTHONPATH=MODULES, OMP_NUM_THREADS="1"):
        server.ensure_running()
    return server


def start_process(target, *arguments: object, bare: bool = False) -> multiprocessing.Process:
    """Call a function in a new process."""
    context = _forking_context() if bare else fork_server()
    server = _bare_server() if bare else multiprocessing.forkserver
    process = context.Process(target=target, args=arguments)
    with patch("multiprocessing.forkserver.connect_to_new_process", server.connect_to_new_process):
        process.start()
    return process


def free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def torchrun_environments(count: int) -> list[dict[str, str]]:
    """Return the variables that torchrun gives each of its processes; none for a single process."""
    if count == 1:
        return [{}]
    common = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "TORCHELASTIC_RUN_ID": "test"}
    common |= {"WORLD_SIZE": str(count), "LOCAL_WORLD_SIZE": str(count)}
    return [common | {"RANK": str(rank), "LOCAL_RANK": str(rank)} for rank in range(count)]


class Python:
    """A running `python ARGUMENTS`, in a process group of its own.

    Args:
        *arguments: `-m MODULE`, `-c CODE` or a file, and its arguments.
        env: Variables to set besides those of this process.
        cwd: Its working directory; default: that of this process.
        bare: Leave this package and Hugging Face's for it to import.
    """

    def __init__(
        self, *arguments: object, env: dict[str, str] | None = None, cwd: Path | None = None, bare: bool = False
    ) -> None:
        self.args = [str(argument) for argument in arguments]
        self._output = tempfile.TemporaryDirectory()
        environment = {**os.environ, "OMP_NUM_THREADS": "1", **(env or {})}
        self._process = start_process(
            _run, self.args, environment, str(cwd or Path.cwd()), self._output.name, bare=bare
        )
        RUNNING.append(self)

    @property
    def stdout(self) -> str:
        return self._read("stdout")

    @property
    def stderr(self) -> str:
        return self._read("stderr")

    def poll(self) -> int | None:
        return self._process.exitcode

    def wait(self, timeout: float = 600) -> int:
        """Return the exit code, which is negative for a signal."""
        self._process.join(timeout)
        assert self.poll() is not None, f"{self.args} did not end in {timeout} s: {self.stderr}"
        return self.poll()

    def wait_until(self, condition, timeout: float = 300) -> None:
        """Wait for a function to return true while the process runs."""
        deadline = time.monotonic() + timeout
        while not condition():
            assert self.poll() is None, f"{self.args} ended too early: {self.stderr}"
            assert time.monotonic() < deadline, f"{self.args} did not get there in {timeout} s: {self.stderr}"
            time.sleep(0.005)

    def send_signal(self, number: int) -> None:
        os.kill(self._process.pid, number)

    def signal_group(self, number: int) -> None:
        """Signal the process and those that it started, as torchrun does."""
        os.killpg(self._process.pid, number)

    def kill(self) -> int:
        """Kill the process and those that it started; returns its exit code."""
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):  # it has no group yet, or has just ended
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.kill()
        return self.wait()

    def _read(self, name: str) -> str:
        path = Path(self._output.name, name)
        return path.read_text(encoding="utf-8") if path.exists() else ""


RUNNING: list[Python] = []
"""The processes of the current test; conftest.py kills what is left of them."""


def run_python(*arguments: object, **options) -> subprocess.CompletedProcess:
    """Run a `Python` to its end."""
    process = Python(*arguments, **options)
    return subprocess.CompletedProcess(process.args, process.wait(), process.stdout, process.stderr)


def _run(arguments: list[str], environment: dict[str, str], cwd: str, output: str) -> None:
    os.setsid()
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(environment)
    for descriptor, name in ((1, "stdout"), (2, "stderr")):
        os.dup2(os.open(Path(output, name), os.O_WRONLY | os.O_CREAT), descriptor)
    multiprocessing.set_start_method(None, force=True)  # the platform's default, not this server

    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        sys.modules.pop(f"{arguments[1]}.__main__", None)  # runpy warns of one that was imported
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    elif arguments[0] == "-c":
        sys.argv = ["-c", *arguments[2:]]
        sys.modules["__main__"] = main = types.ModuleType("__main__")
        exec(arguments[1], vars(main))
    else:
        sys.argv = arguments
        runpy.run_path(arguments[0], run_name="__main__")
