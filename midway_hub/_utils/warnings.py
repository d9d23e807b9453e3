"""Warnings that point at the user's code, collecting those of one computation, and logging each only once."""

import logging
import os
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

# Spelled as in the names of the modules' files. So no link is resolved: `training/` is imported through one.
_PACKAGE_PREFIX = os.path.dirname(os.path.dirname(__file__)) + os.sep  # noqa: PTH120

_collected: ContextVar[list[str] | None] = ContextVar("collected warnings", default=None)


def warn_user(message: str, category: type[Warning] = UserWarning) -> None:
    """Issue a warning from the line that called into this package."""
    _collect(message)  # Python shows a warning only once per line
    warnings.warn(message, category, skip_file_prefixes=(_PACKAGE_PREFIX,))


@contextmanager
def collect_warnings(messages: list[str]) -> Iterator[None]:
    """Also add to a list, once each, the warnings that this package issues or logs in this thread."""
    logging.getLogger("midway_hub").addFilter(_collect_record)  # a handler would replace the default one for stderr
    with _collected.set(messages):
        yield


@contextmanager
def log_warnings_once() -> Iterator[None]:
    """Log each warning of this package only the first time, in all threads. `collect_warnings` still gets them all."""
    logged: set[str] = set()

    def is_new(record: logging.LogRecord) -> bool:
        if record.levelno != logging.WARNING:
            return True
        is_repeated = record.getMessage() in logged
        logged.add(record.getMessage())
        return not is_repeated

    logger = logging.getLogger("midway_hub")
    logger.addFilter(_collect_record)  # first, since no filter sees a record that an earlier one has dropped
    logger.addFilter(is_new)
    try:
        yield
    finally:
        logger.removeFilter(is_new)


def _collect_record(record: logging.LogRecord) -> bool:
    if record.levelno >= logging.WARNING and _collected.get() is not None:
        _collect(record.getMessage())
    return True


def _collect(message: str) -> None:
    messages = _collected.get()
    if messages is not None and message not in messages:
        messages.append(message)
