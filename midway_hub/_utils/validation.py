"""Checks of arguments, without dependencies."""

from numbers import Integral
from typing import Any


def check_integer(name: str, value: Any, *, minimum: int) -> None:
    """Raise a ValueError unless an option is an integer of at least `minimum`."""
    if not isinstance(value, Integral) or isinstance(value, bool) or int(value) < minimum:
        raise ValueError(f"{name} must be an integer of at least {minimum}, got {value!r}")
