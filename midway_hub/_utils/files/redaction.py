"""Find absolute paths in texts that others wrote, such as error messages and the settings of plugins.

A class id such as `/m/01g317` looks like a path, so callers pass the names of their classes as `keep`. For a value that
is known to be one name or path, use `shared_paths.py` instead.
"""

import os
import re
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from midway_hub._utils.files.shared_paths import ROOT, stored_path

# An absolute path begins a text or follows a separator, as in `directory /home/me/net`.
_START = re.compile(rf"(?<![^\s:=,'\"(\[]){ROOT}")
_FOLDERS = re.compile(rf"{_START.pattern}(?:[^\s,'\"/\\]+[/\\])+(?=[^\s,'\"])")
_WORD = re.compile(r"[^\s,'\")\]]+")
_SLASH = re.compile(r"(?<=[^/\\:])[/\\](?=\S)")


def with_relative_paths(data: Any, folder: Path, *, keep: Collection[str] = ()) -> Any:
    """Apply `stored_path` to the absolute path that a text ends in; in JSON data, to all texts."""

    def convert(text: str) -> str:
        begin = _find_path(text, keep)
        if begin is None:
            return text
        path = Path(os.path.expanduser(text[begin:]))  # noqa: PTH111
        is_path = path.is_absolute() and (os.path.exists(path) or _FOLDERS.match(text, begin))  # noqa: PTH110
        return text[:begin] + stored_path(path, folder) if is_path else text

    return _map_texts(data, convert)


def without_folders(data: Any, *, keep: Collection[str] = ()) -> Any:
    """Shorten the absolute paths in a text to `PATH/NAME`; in JSON data, in all texts."""
    return _map_texts(data, lambda text: _hide_folders(text, keep))


def _hide_folders(text: str, keep: Collection[str]) -> str:
    parts = []
    while (begin := _find_path(text, keep)) is not None:
        if end := _end_of_folders(text, begin):
            parts.append(f"{text[:begin]}PATH/")
        else:
            end = begin + 1
            parts.append(text[:end])
        text = text[end:]
    return "".join([*parts, text])


def _find_path(text: str, keep: Collection[str]) -> int | None:
    """Return where the first absolute path of a text begins. What is also part of a name in `keep` is no path."""
    candidates = _words_like_paths(text)
    if not candidates:
        return None
    kept = {word for name in keep for word in _words_like_paths(name).values()}
    return next((begin for begin, word in candidates.items() if word not in kept), None)


def _words_like_paths(text: str) -> dict[int, str]:
    """Return the words of a text that begin like an absolute path, by their position."""
    words = (_WORD.match(text, start.start()) for start in _START.finditer(text))
    return {word.start(): word[0] for word in words if word}


def _end_of_folders(text: str, begin: int) -> int:
    """Return where the last part of the path at `begin` starts; 0 if the path has no folder."""
    # Only the disk can tell whether a space or a comma belongs to a folder's name.
    ends = [begin + slash.end() for slash in _SLASH.finditer(text[begin:])]
    existing = [end for end in ends if os.path.isdir(os.path.expanduser(text[begin:end]))]  # noqa: PTH111, PTH112
    plain = _FOLDERS.match(text, begin)
    return max([*existing, plain.end() if plain else 0])


def _map_texts(data: Any, convert: Callable[[str], str]) -> Any:
    if isinstance(data, Mapping):
        return {_map_texts(key, convert): _map_texts(value, convert) for key, value in data.items()}
    if isinstance(data, list | tuple):
        return [_map_texts(value, convert) for value in data]
    return convert(data) if isinstance(data, str) else data
