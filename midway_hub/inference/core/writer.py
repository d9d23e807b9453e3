"""Writers consume a stream of results, one per frame, at constant memory. `result.save` and the commands share them.

Each checks its paths before it asks for the first result, and returns what the command prints.
"""

from pathlib import Path
from typing import Any

Facts = dict[str, Any]
StrPath = str | Path


def joined_notes(*notes: str) -> dict[str, str]:
    """Join the notes that are not empty into the `note` of a result."""
    note = "; ".join(filter(None, notes))
    return {"note": note} if note else {}


def optional_path(path: StrPath | None) -> str | None:
    """Return a path as a command prints it."""
    return None if path is None else str(path)
