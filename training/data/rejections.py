"""Unreadable files: how many of them are tolerated, and how they are reported."""

import json
import math
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from midway_hub.training.data.clip import SampleError

MAX_LISTED_FILES = 10  # rejected files that a message names


class Rejection(NamedTuple):
    """An item that could not be read. `passing` marks a transient failure, as in `SampleError`."""

    item: int
    file: str
    reason: str
    passing: bool = False


class TooManyRejectedError(RuntimeError):
    """More items are unreadable than `data.max_rejected` allows, so the run would train on a different dataset."""


def exceeds(rejected: int, items: int, max_rejected: float) -> bool:
    """Return whether `rejected` out of `items` is more than the fraction `max_rejected`."""
    return rejected > max_rejected * items + 1e-9


def format_rejected(reasons: Iterable[tuple[str, str]]) -> str:
    """List the first few (file, reason), one per line, followed by the number of the others."""
    lines = [f"  {file}: {reason}" for file, reason in reasons]
    if len(lines) > MAX_LISTED_FILES:
        lines = [*lines[:MAX_LISTED_FILES], f"  ... and {len(lines) - MAX_LISTED_FILES} more"]
    return "\n".join(lines)


def check_rejected(rejected: int, items: int, max_rejected: float, reasons: Collection[tuple[str, str]]) -> None:
    """Raise a TooManyRejectedError that lists the `reasons`, if more of the items are rejected than allowed."""
    if exceeds(rejected, items, max_rejected):
        raise TooManyRejectedError(
            f"{rejected} of {items} items cannot be read, more than data.max_rejected={max_rejected:g} allows; raise "
            "the limit, or fix or remove them (a run that has a checkpoint then needs a new directory):\n"
            f"{format_rejected(reasons)}"
        )


class Quarantine:
    """Records the files that this process could not read, and stops the run if there are too many.

    A transient failure counts for one pass only. Otherwise short outages would add up and end a long run.

    Args:
        items: Number of items in the source.
        max_rejected: Fraction of them that may be rejected.

    Attributes:
        reasons: By file, why it was first rejected.
    """

    def __init__(self, items: int, max_rejected: float) -> None:
        self.reasons: dict[str, str] = {}
        self._num_items = items
        self._max_rejected = max_rejected
        self._expiry: dict[int, float] = {}  # by item, the number of passes at which its rejection stops counting

    def add(self, rejections: Iterable[Rejection], passes: float) -> None:
        """Record rejected items; `passes` is the number of this process's visits so far, divided by the items.

        Raises:
            TooManyRejectedError: The limit is exceeded. The message lists the files.
        """
        for rejection in rejections:
            self.reasons.setdefault(rejection.file, rejection.reason)
            self._expiry[rejection.item] = passes + 1 if rejection.passing else math.inf
        num_rejected = sum(expiry > passes for expiry in self._expiry.values())
        check_rejected(num_rejected, self._num_items, self._max_rejected, self.reasons.items())


class TransientErrorLog:
    """Records transient read errors by visit and attempt, so that a resumed run skips the same items.

    Without it, a server that has recovered in the meantime would change the samples of a repeated step.

    Args:
        file: A JSON Lines file, to which several processes may append. If None, nothing is recorded.
    """

    def __init__(self, file: Path | None = None) -> None:
        self._file = file
        self._errors: dict[tuple[int, int], SampleError] = {}

    def load(self) -> None:
        """Read the errors that all processes have recorded so far."""
        if self._file is None or not self._file.exists():
            return
        for line in self._file.read_text(encoding="utf-8").splitlines():
            with suppress(ValueError):  # a line cut off by a killed process, whose visit was never trained on
                visit, attempt, name, reason = json.loads(line)
                self._errors[visit, attempt] = SampleError(name, reason, passing=True)

    @contextmanager
    def replay_or_record(self, visit: int, attempt: int) -> Iterator[None]:
        """Raise the error recorded for this attempt, if any. Otherwise run the block, and record a transient error."""
        recorded = self._errors.get((visit, attempt))
        if recorded is not None:
            raise recorded.with_traceback(None)

        try:
            yield
        except SampleError as error:
            if error.passing and self._file is not None:
                self._file.parent.mkdir(parents=True, exist_ok=True)
                with self._file.open("a", encoding="utf-8") as file:
                    file.write(json.dumps([visit, attempt, error.file, error.reason]) + "\n")
            raise
