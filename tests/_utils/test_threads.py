"""The pool that draws and writes behind the calling thread."""

import subprocess
import sys
import threading
import time
from contextlib import closing
from itertools import count

import pytest

from midway_hub._utils import threads
from midway_hub._utils.threads import map_in_threads

THREADS = 4


@pytest.fixture(autouse=True)
def several_cores(monkeypatch):
    monkeypatch.setattr(threads, "spare_cores", lambda: THREADS)


def test_results_keep_their_order():
    def slow_at_first(number):
        time.sleep(0.02 * (number < 2))
        return -number

    assert [*map_in_threads(slow_at_first, range(20))] == [-number for number in range(20)]


def test_calls_run_at_once():
    everyone = threading.Barrier(THREADS, timeout=30)
    assert sorted(map_in_threads(lambda _: everyone.wait(), range(THREADS))) == [*range(THREADS)]


def test_slow_call_bounds_the_reading():
    numbers = count()
    with closing(map_in_threads(lambda number: time.sleep(0.1 * (number == 0)), numbers)) as results:
        next(results)
    assert next(numbers) <= THREADS + 2


@pytest.mark.parametrize("where", ["reading", "function"])
def test_error_follows_the_earlier_results(where):
    def checked(number):
        if number == 3:
            raise KeyError(number)
        time.sleep(0.01)
        return number

    results = map_in_threads(checked, range(9)) if where == "function" else map_in_threads(abs, map(checked, range(9)))
    assert [next(results) for _ in range(3)] == [0, 1, 2]
    with pytest.raises(KeyError, match="3"):
        next(results)


def test_closing_waits_for_running_calls():
    started, ended = [], []

    def write(number):
        started.append(number)
        time.sleep(0.05 * (number + 1))
        ended.append(number)

    with closing(map_in_threads(write, count())) as results:
        next(results)
    assert len(started) > 1
    assert sorted(ended) == sorted(started)
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("writer")]


def test_program_waits_for_a_write_after_closing_was_interrupted(tmp_path):
    program = """
import pathlib, sys, time
from midway_hub._utils.threads import OrderedPool

interrupts = [KeyboardInterrupt]

def interrupt_once():
    if interrupts:
        raise interrupts.pop()

with OrderedPool("writer", 1, stop=interrupt_once) as pool:
    pool.submit(lambda: time.sleep(0.3) or pathlib.Path(sys.argv[1]).write_text("whole"))
"""
    ended = subprocess.run([sys.executable, "-c", program, tmp_path / "file"], capture_output=True, check=False)
    assert b"KeyboardInterrupt" in ended.stderr
    assert (tmp_path / "file").read_text() == "whole"
