"""The retry loop of all downloads, and the waits that servers ask for."""

import itertools
import logging
import math
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from email.utils import parsedate_to_datetime

logger = logging.getLogger("midway_hub")


PASSING = (408, 425, 429, 500, 502, 503, 504)  # status codes of servers that may answer otherwise in a while
MAX_DOUBLINGS = 5  # of the backoff
LONG_WAIT = 15.0  # seconds, from which a wait is logged as a warning
_RATE_LIMIT = re.compile(r"\br\s*=\s*0\b.*\bt\s*=\s*(\d{1,12})")


@dataclass(frozen=True)
class Failure:
    """A failed request that may succeed later."""

    reason: str  # for the log, so without secrets
    retry_after: float | None = None  # seconds that the server asks to wait
    backoff: float = 1.0  # seconds to wait otherwise; doubled for each earlier failure
    uses_retry: bool = True  # if False, only the patience limits how often it is repeated


@dataclass(frozen=True)
class RetryPolicy:
    """Which failures of a request are retried, and for how long."""

    retries: int  # attempts after the first
    patience: float  # seconds that the waits may add up to
    classify: Callable[[Exception], Failure | None]  # returns None for an error that is not retried

    def run[T](self, request: Callable[[], T], deadline: float = math.inf) -> T:
        """Return the result of `request`, or raise its last error. No wait ends after `deadline` (`time.monotonic`)."""
        retries_left = self.retries
        patience_left = self.patience
        for attempt in itertools.count():
            try:
                return request()
            except Exception as error:
                failure = self.classify(error)
                if failure is None:
                    raise
                wait = failure.retry_after or failure.backoff * 2 ** min(attempt, MAX_DOUBLINGS)
                retries_left -= failure.uses_retry
                patience_left -= wait
                if retries_left < 0 or patience_left < 0 or time.monotonic() + wait > deadline:
                    raise

            level = logging.WARNING if wait >= LONG_WAIT else logging.INFO
            logger.log(level, "%s (next attempt in %.0f seconds)", failure.reason, wait)
            time.sleep(wait)
        raise AssertionError


def asked_to_wait(status: int, headers: Mapping[str, str]) -> float | None:
    """Return for how many seconds a busy server asks to wait; None if it does not.

    The Hub says so by `ratelimit`, which counts before `Retry-After`, a number of seconds or a date.
    """
    if status not in PASSING:
        return None
    said = {name.lower(): value.strip() for name, value in headers.items()}
    if status == 429 and (limit := _RATE_LIMIT.search(said.get("ratelimit", ""))):
        return float(limit[1])
    after = said.get("retry-after", "")
    if re.fullmatch(r"[0-9]{1,12}", after):
        return float(after)
    try:
        return max(0.0, seconds_until(after, said))
    except ValueError, TypeError, OverflowError:  # nothing is said, or no date
        return None


def seconds_until(date: str, headers: Mapping[str, str]) -> float:
    """Return the seconds from when a response was sent, by its server's clock, to a date in it."""
    sent = parsedate_to_datetime(headers["date"]).timestamp() if "date" in headers else time.time()
    return parsedate_to_datetime(date).timestamp() - sent
