"""When a request to a busy server is worth repeating, and after how long."""

import re
import time
from collections.abc import Mapping
from email.utils import parsedate_to_datetime

PASSING = (408, 425, 429, 500, 502, 503, 504)  # status codes of servers that may answer otherwise in a while
_RATE_LIMIT = re.compile(r"\br\s*=\s*0\b.*\bt\s*=\s*(\d{1,12})")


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
    except (ValueError, TypeError, OverflowError):  # nothing is said, or no date
        return None


def seconds_until(date: str, headers: Mapping[str, str]) -> float:
    """Return the seconds from when a response was sent, by its server's clock, to a date in it."""
    sent = parsedate_to_datetime(headers["date"]).timestamp() if "date" in headers else time.time()
    return parsedate_to_datetime(date).timestamp() - sent
