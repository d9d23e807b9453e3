"""Read and write JSON records. The error for a damaged one says what is wrong, and what to do."""

import json
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from midway_hub._utils.files.atomic import refuse_irregular, write_text

MAX_NESTING = 100  # levels of lists and objects in JSON; code that walks more could exhaust the stack


class DamagedFileError(ValueError):
    """A file is not as it was written, as after a power cut; the message names it and says what to do."""


def load_json(text: str | bytes) -> Any:
    """Parse any JSON value; a ValueError refuses what is malformed, or nested deeper than `MAX_NESTING`."""
    with suppress(RecursionError):
        value = json.loads(text)
        level: list[Any] = [[value]]
        for _ in range(MAX_NESTING + 1):
            children = (node.values() if isinstance(node, dict) else node for node in level)
            level = [child for each in children for child in each if isinstance(child, (dict, list))]
            if not level:
                return value
    raise ValueError(f"it is nested too deeply, by more than {MAX_NESTING} levels")


def read_json(path: Path, remedy: str = "", *, keys: Iterable[str] = ()) -> dict[str, Any]:
    """Read a JSON object that has these keys; `remedy` says what to do when it is damaged, and ends the error.

    Raises:
        DamagedFileError: It holds no JSON object, or one without a key.
    """
    refuse_irregular(path)
    return parse_json(path.read_bytes(), path, remedy, keys)


def parse_json(raw: bytes, place: Path | str, remedy: str = "", keys: Iterable[str] = ()) -> dict[str, Any]:
    """Parse what `read_json` reads; errors call it by its `place`."""
    try:
        value = load_json(raw)
    except ValueError as error:
        raise damaged(place, _what_is_wrong(raw, error), remedy) from None
    return need_keys(value, place, remedy, keys)


def need_keys(value: Any, path: Path | str, remedy: str, keys: Iterable[str] = ()) -> dict[str, Any]:
    """Return what a file holds, if that is a mapping with these keys; a DamagedFileError says that it is none."""
    if not isinstance(value, dict):
        actual = "nothing" if value is None else f"a {type(value).__name__}"
        raise damaged(path, f"it contains {actual} instead of a mapping", remedy)
    missing = [key for key in keys if key not in value]
    if missing:
        raise damaged(path, f"it has no {' and no '.join(map(repr, missing))}", remedy)
    return value


def damaged(path: Path | str, seen: str, remedy: str) -> DamagedFileError:
    return DamagedFileError(f"{path} is damaged: {seen}" + (f"; {remedy}" if remedy else "."))


def _what_is_wrong(raw: bytes, error: Exception) -> str:
    if not raw.strip():
        return "it is empty"
    if not raw.strip(b"\0"):
        return f"it contains only zeros ({len(raw)} bytes)"
    if isinstance(error, UnicodeDecodeError):
        return f"invalid UTF-8 at byte {error.start}"
    if raw.startswith((b"\xff", b"\xfe")):  # which json decodes as UTF-16 or UTF-32
        return "invalid UTF-8 at byte 0"
    if isinstance(error, json.JSONDecodeError):
        return f"line {error.lineno}, column {error.colno}: {error.msg}"
    return str(error)


def write_json(path: Path, value: Any) -> None:
    """Write a JSON file atomically."""
    write_text(path, json.dumps(value, indent=2, ensure_ascii=False) + "\n")
