"""Reading several sources at once, in order and within a bound."""

import random
import subprocess
import sys
import threading
import time

import pytest

from midway_hub.batching.readers import Room, read_in_order

TIMEOUT = 30  # seconds, only to catch a hang


def read(sources, *, threads=4, max_bytes=100, size=lambda item: 1, count=2):
    return read_in_order(sources, lambda item: Room(size(item), count), threads=threads, max_bytes=max_bytes)


def source(items, made=None, delay=0.0):
    for item in items:
        time.sleep(delay)
        if isinstance(item, Exception):
            raise item
        if made is not None:
            made.append(item)
        yield item


def settled(made):
    """Return the number of items once the threads have stopped making them."""
    count = -1
    while count != (count := len(made)):
        time.sleep(0.1)
    return count


@pytest.mark.parametrize("seed", range(12))
def test_order_is_that_of_chain(seed):
    draw = random.Random(seed)
    lists = [[draw.choice([1, 1, 1, 500]) for _ in range(draw.choice([0, 1, 5, 40]))] for _ in range(12)]
    sources = [source([*enumerate(each)], delay=draw.choice([0, 0, 0.001])) for each in lists]
    options = {
        "threads": draw.choice([1, 2, 8]),
        "max_bytes": draw.choice([0, 10, 10**6]),
        "count": draw.choice([1, 4]),
    }
    assert [*read(sources, size=lambda item: item[1], **options)] == [
        item for each in lists for item in enumerate(each)
    ]


def test_sources_are_read_at_once():
    meeting = threading.Barrier(3)

    def waiting(number):
        meeting.wait(TIMEOUT)
        yield number

    assert [*read(map(waiting, range(6)), threads=3)] == [*range(6)]


@pytest.mark.whole
@pytest.mark.parametrize(("sources", "length"), [(4, 10_000), (10_000, 1)])
def test_waiting_bytes_are_bounded(sources, length):
    made = []
    items = read((source(range(length), made) for _ in range(sources)), threads=4, max_bytes=100, size=lambda item: 10)
    for taken in range(1, 4):
        next(items)
        least = min(10, 4 * length)  # a source for each thread
        assert least <= settled(made) - taken <= 10 + 4 + 2  # an item for each thread, and `count` of the first source
    items.close()


def test_short_sources_do_not_fill_the_bytes():
    made = []
    items = read((source(range(50), made) for _ in range(1000)), threads=4, max_bytes=1000, count=2)
    next(items)
    assert 4 * 50 <= settled(made) <= 1000 // 4 + 4 * 50
    items.close()


def test_one_thread_without_bytes_reads_a_batch_ahead():
    made = []
    items = read((source([number], made) for number in range(100)), threads=1, max_bytes=0, count=5)
    next(items)
    assert 1 + 5 <= settled(made) <= 1 + 6
    items.close()


def test_a_single_source_is_read_only_a_batch_ahead():
    made = []
    items = read([source(range(1000), made)], threads=8, max_bytes=500, count=5)
    next(items)
    assert settled(made) == 1 + 5
    items.close()


def test_a_thread_that_a_reader_waits_for_may_close_the_stream():
    may_close, has_closed = threading.Event(), threading.Event()

    def close_stream():
        may_close.wait(TIMEOUT)
        items.close()
        has_closed.set()

    def waiting():
        yield 0
        closer = threading.Thread(target=close_stream, daemon=True)
        closer.start()
        closer.join(2 * TIMEOUT)

    items = read([waiting()])
    next(items)
    may_close.set()
    assert has_closed.wait(TIMEOUT)


def test_error_follows_the_earlier_items():
    items = read([source([1, 2], delay=0.01), source([3, OSError("bad")]), source([4])])
    assert [next(items) for _ in range(3)] == [1, 2, 3]
    with pytest.raises(OSError, match="bad"):
        next(items)


def test_error_of_the_listing_follows_the_earlier_items():
    items = read(source([source([1], delay=0.01), source([2]), KeyError("listing")]))
    assert [next(items) for _ in range(2)] == [1, 2]
    with pytest.raises(KeyError, match="listing"):
        next(items)


def test_closing_ends_threads_and_sources():
    open_sources = set()

    def endless(number):
        open_sources.add(number)
        try:
            while True:
                yield number
        finally:
            open_sources.remove(number)

    before = set(threading.enumerate())
    items = read(map(endless, range(100)))
    next(items)
    assert 0 < len(open_sources) <= 4
    items.close()
    assert not open_sources
    assert set(threading.enumerate()) <= before


@pytest.mark.whole
def test_program_ends_with_open_readers():
    program = """
from midway_hub.batching.readers import Room, read_in_order
def endless():
    try:
        while True:
            yield 0
    finally:
        print("closed")
items = read_in_order([endless()], lambda item: Room(1, 1), threads=3, max_bytes=5)
next(items)
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=10 * TIMEOUT)
    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "closed\n", "")
