"""How `OrderedPool` starts and ends its threads."""

import subprocess
import sys
import threading
import weakref
from contextvars import ContextVar

import pytest

from midway_hub._utils.threads import OrderedPool

TIMEOUT = 60  # seconds, only to catch a hang


def test_task_does_not_run_if_its_thread_cannot_start(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    calls = []
    with OrderedPool("writer", threads=2) as pool:
        pool.submit(lambda: calls.append("first"))
        monkeypatch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError, match="new thread"):
            pool.submit(lambda: calls.append("second"))
    assert calls == ["first"]


def test_each_task_sees_the_context_of_its_submission():
    variable = ContextVar("variable")
    with OrderedPool("writer", threads=1) as pool:
        for value in range(3):
            variable.set(value)
            pool.submit(variable.get)
        assert [*pool.remaining()] == [0, 1, 2]


def test_idle_thread_keeps_no_result():
    is_freed = threading.Event()
    with OrderedPool("writer", threads=1) as pool:
        pool.submit(set)
        weakref.finalize(next(pool.remaining()), is_freed.set)
        assert is_freed.wait(TIMEOUT)


def test_task_may_close_its_own_pool():
    pool = OrderedPool("writer", threads=1)
    pool.submit(pool.close)
    assert [*pool.remaining()] == [None]


@pytest.mark.whole
def test_exit_waits_for_a_pool_that_is_left_open():
    program = """
import time
from midway_hub._utils.threads import OrderedPool
pool = OrderedPool("writer", threads=1)
pool.submit(lambda: (time.sleep(0.2), print("written")))
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=TIMEOUT)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "written\n", "")
