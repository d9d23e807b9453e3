"""Frames that are worked on in a thread ahead of where they are taken."""

import threading
import time

import pytest

from midway_hub.inference.flow import ahead


def counted(until, made, fail_at=None):
    """Count, noting what is made and in which thread."""
    for number in range(until):
        if number == fail_at:
            raise ValueError(f"frame {number} is damaged")
        made.append((number, threading.current_thread()))
        yield number


def test_items_come_in_order_from_another_thread():
    made = []
    assert list(ahead(counted(20, made))) == list(range(20))
    assert {thread for _, thread in made} != {threading.current_thread()}


def test_no_more_are_made_than_are_asked_for_and_a_few():
    made = []
    coming = ahead(counted(100, made), count=3)
    assert next(coming) == 0
    time.sleep(0.1)
    assert len(made) <= 4
    coming.close()
    assert len(made) <= 4


def test_an_error_is_raised_where_its_item_would_come():
    seen = []
    with pytest.raises(ValueError, match="frame 3 is damaged"):
        seen.extend(ahead(counted(9, [], fail_at=3)))
    assert seen == [0, 1, 2]
