"""Download the files of a manifest from servers that may stall, fail or limit the rate of requests."""

import logging
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TypeVar

from midway_hub._utils.files import whole_file
from midway_hub.media.download import FetchError, RateLimitError, TransientError, UnreachableError
from midway_hub.training.data.manifests import Row, urls_of

logger = logging.getLogger("midway_hub")

T = TypeVar("T")

ATTEMPTS = 3  # per request that gets no answer
RETRY_WAITS = (1.0, 2.0, 4.0, 8.0)  # seconds before each further attempt, after an error of the server
FIRST_WAIT = 15.0  # seconds, if a rate-limited server names none; it doubles with each refusal
MAX_WAIT = 7200.0  # seconds per file; some limits are reset only once an hour


class ServerError(ValueError):
    """A file could not be downloaded because its server keeps failing."""


def download_row(row: Row, get: Callable[[str], T]) -> T:
    """Return the file of a row from the first of its URLs that has it.

    Raises:
        ValueError: None has it; a `ServerError` if one of them may have it later.
        UnreachableError, RateLimitError: The server would not send any further file either.
    """
    errors = []
    for url in urls_of(row):
        try:
            return _retried(partial(get, url))
        except (UnreachableError, RateLimitError):
            raise
        except FetchError as error:
            errors.append(error)
    message = "; ".join(map(str, errors))
    if any(isinstance(error, TransientError) for error in errors):
        raise ServerError(message)
    raise ValueError(message)


def _retried(request: Callable[[], T]) -> T:
    """Repeat a request that is rate-limited, fails or gets no answer, as one in a thousand may on a healthy server."""
    stalls = 0
    retry_waits = list(RETRY_WAITS)
    waited = 0.0
    while True:
        try:
            return request()
        except UnreachableError as error:
            stalls += 1
            if stalls == ATTEMPTS:
                raise
            logger.info("trying again: %s", error)
        except TransientError as error:
            if not retry_waits:
                raise
            logger.info("trying again: %s", error)
            time.sleep(retry_waits.pop(0))
        except RateLimitError as error:
            wait = error.wait or FIRST_WAIT + waited
            waited += wait
            if waited > MAX_WAIT:
                raise RateLimitError(f"{error}. Run the same command later to resume") from None
            logger.warning("the server limits the rate of downloads; waiting for %.0f seconds", wait)
            time.sleep(wait)


def write_file(path: Path, content: bytes) -> None:
    """Write a file atomically, and create its folder."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with whole_file(path) as temporary:
        temporary.write_bytes(content)
