"""Values and lists of names, shortened to fit into a message."""

from collections.abc import Sequence


def some_of(names: Sequence[str], most: int = 5, separator: str = ", ") -> str:
    """Join the first names, and say how many more there are."""
    return separator.join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def shown(value: object, limit: int = 60) -> str:
    """Write a value as Python does, shortened to `limit` characters."""
    try:
        text = repr(value)
    except ValueError:  # Python refuses to write whole numbers of thousands of digits
        text = f"an {type(value).__name__} that is too long to print"
    return text if len(text) <= limit else f"{text[:limit]}..."
