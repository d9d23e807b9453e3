"""The retry loop."""

import time
from types import SimpleNamespace

import pytest

from midway_hub._utils import retries
from midway_hub._utils.retries import Failure, RetryPolicy


@pytest.mark.parametrize(
    ("failure", "limit", "patience", "expected"),
    [
        (None, 4, 1000, []),
        (Failure("down"), 0, 1000, []),
        (Failure("down"), 7, 1000, [1, 2, 4, 8, 16, 32, 32]),
        (Failure("down"), 7, 7, [1, 2, 4]),
        (Failure("busy", retry_after=9), 2, 1000, [9, 9]),
        (Failure("busy", retry_after=9, uses_retry=False), 2, 30, [9, 9, 9]),
        (Failure("busy", retry_after=120), 2, 1000, []),  # past the deadline
    ],
)
def test_waits_before_the_last_error(monkeypatch, failure, limit, patience, expected):
    waits = []
    monkeypatch.setattr(retries, "time", SimpleNamespace(sleep=waits.append, monotonic=time.monotonic))

    def request():
        raise ConnectionError(len(waits))

    with pytest.raises(ConnectionError) as caught:
        RetryPolicy(limit, patience, lambda error: failure).run(request, deadline=time.monotonic() + 100)
    assert waits == expected
    assert caught.value.args == (len(expected),)
