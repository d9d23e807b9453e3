"""Warnings that point at the user's code."""

import inspect
import warnings


def warn_user(message: str, category: type[Warning] = UserWarning) -> None:
    """Issue a warning from the line that called into this package."""
    level = 1
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith("midway_hub."):
        level += 1
        frame = frame.f_back
    warnings.warn(message, category, stacklevel=level)
