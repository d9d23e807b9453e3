"""Bounded waits for the Hub, for the readers of shards."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from huggingface_hub import get_session
from huggingface_hub.utils import hf_raise_for_status

from midway_hub._utils.retries import PASSING, asked_to_wait
from midway_hub.hub.repository import LONGEST_WAIT

_wait_budget: ContextVar[Any] = ContextVar("waits for the Hub", default=None)


@dataclass
class WaitBudget:
    """The time that a block may still wait for the Hub.

    Attributes:
        left: Remaining seconds.
    """

    left: float
    _unasked: int = 0  # number of retries for which the Hub named no delay

    def charge(self, response: Any) -> None:
        """Subtract huggingface_hub's next wait from the budget; if it does not fit, raise the response as an error."""
        if response.status_code not in PASSING:
            return
        retry_after = asked_to_wait(response.status_code, response.headers)
        # If the Hub names no delay, huggingface_hub backs off exponentially from 1 to 8 seconds.
        wait = min(8.0, 2.0**self._unasked) if retry_after is None else retry_after + 1
        self._unasked += retry_after is None
        if wait > self.left:
            response.read()
            hf_raise_for_status(response)
        self.left -= wait


@contextmanager
def limited_waits(seconds: float = LONGEST_WAIT) -> Iterator[None]:
    """Bound how long huggingface_hub, and libraries that load through it, wait for a busy Hub.

    huggingface_hub retries after HTTP 408, 429, 500, 502, 503 and 504 with the delay that the Hub asks for, which can
    be minutes each time. Inside the block, these waits may add up to `seconds`; a response that would exceed this is
    raised as an HfHubHTTPError instead. Calls outside the block and in other threads are not affected.
    """
    hooks = get_session().event_hooks["response"]
    if _charge_wait not in hooks:
        hooks.append(_charge_wait)

    reset_token = _wait_budget.set(WaitBudget(seconds))
    try:
        yield
    finally:
        _wait_budget.reset(reset_token)


def _charge_wait(response: Any) -> None:
    if (budget := _wait_budget.get()) is not None:
        budget.charge(response)
