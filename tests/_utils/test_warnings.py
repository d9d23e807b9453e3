"""Collecting the warnings of one computation."""

import logging
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

import pytest

from midway_hub._utils.warnings import collect_warnings, log_warnings_once, warn_user

logger = logging.getLogger("midway_hub")


def test_warnings_are_collected_once_and_still_logged(caplog):
    messages = []
    with caplog.at_level(logging.INFO, "midway_hub"), collect_warnings(messages):
        logger.info("no warning")
        for _ in range(2):
            logger.warning("frame %d is blank", 3)
    logger.warning("too late")
    assert messages == ["frame 3 is blank"]
    assert caplog.messages.count("frame 3 is blank") == 2


def test_a_warning_that_is_logged_once_is_collected_again(caplog):
    first, second = [], []
    with log_warnings_once():
        for messages in (first, second):
            with collect_warnings(messages):
                logger.warning("%s is cut off", "a.mp4")
                logger.warning("%s is cut off", "b.mp4")
    assert first == second == caplog.messages == ["a.mp4 is cut off", "b.mp4 is cut off"]

    logger.warning("a.mp4 is cut off")
    assert len(caplog.messages) == 3


def test_a_warning_that_python_shows_once_is_collected_again():
    first, second = [], []
    with warnings.catch_warnings(record=True, action="default") as shown:
        for messages in (first, second):
            with collect_warnings(messages):
                warn_user("the camera travels")
    assert len(shown) == 1
    assert first == second == ["the camera travels"]


def test_threads_collect_only_their_own():
    barrier = threading.Barrier(2, timeout=30)

    def compute(name):
        messages = []
        with collect_warnings(messages):
            barrier.wait()
            logger.warning(name)
            barrier.wait()
        return messages

    with ThreadPoolExecutor(2) as pool:
        assert [*pool.map(compute, "ab")] == [["a"], ["b"]]


@pytest.mark.parametrize("module", ["midway_hub.media.labels", "midway_hub.training.configuration.text"])
def test_a_warning_points_at_the_users_line(module):
    inside_package = compile("warn_user('the camera travels')", import_module(module).__file__, "exec")
    with pytest.warns(UserWarning, match="camera") as caught:
        exec(inside_package, {"warn_user": warn_user})
    assert caught[0].filename == __file__
