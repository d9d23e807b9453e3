"""Keep absolute paths, which name the user and the project, out of files that may be shared.

A path that is needed again is stored relative to the file. Of any other, only the name is kept.

So the paths in `curated.txt`, in the .csv of `classify` and in an evaluation's `results.json` are relative to that
file. Tracks, reports, exports and model cards show only the last part of an absolute path.
"""

import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

# The folders of an absolute path, at the start of a text or after a separator, as in `directory /home/me/net`
_ROOT = r"(?<![^\s:=,'\"(\[])(?:~?/(?!/)|[A-Za-z]:[\\/]|\\\\)"
_FOLDERS = re.compile(rf"{_ROOT}(?:[^\s,'\"/\\]+[/\\])+(?=[^\s,'\"])")
_START = re.compile(_ROOT)


def stored_path(path: str | os.PathLike[str], folder: Path) -> str:
    """Return how a file in a folder refers to a path: as `./a`, `../a`, or `~/a` instead of spelling out the home.

    Only a path on another drive stays absolute.
    """
    given = Path(path).absolute()
    target = Path(os.path.normpath(given.parent.resolve() / given.name))  # a link keeps its own name
    base = folder.resolve()
    home = Path(os.path.expanduser("~")).resolve()  # noqa: PTH111  # `Path.home` fails for a user without one
    if target.is_relative_to(home) and not base.is_relative_to(home):
        return f"~/{target.relative_to(home).as_posix()}"
    if target.anchor != base.anchor:
        return str(target)
    relative = Path(os.path.relpath(target, base)).as_posix()
    return relative if relative.startswith("../") else f"./{relative}"


def located(stored: str, folder: Path) -> str:
    """Undo `stored_path`. Anything else, such as an absolute path or the name of a model, is returned as it is."""
    if stored.startswith(("./", "../")):
        return os.path.normpath(folder.resolve() / stored)
    return str(Path(stored).expanduser().resolve()) if stored.startswith("~/") else stored


def with_relative_paths(data: Any, folder: Path) -> Any:
    """Apply `stored_path` to the absolute path that a text ends in; in JSON data, to all texts."""

    def convert(text: str) -> str:
        start = _START.search(text)
        if start is None:
            return text
        path = Path(os.path.expanduser(text[start.start() :]))  # noqa: PTH111
        is_path = path.is_absolute() and (os.path.exists(path) or _FOLDERS.match(text, start.start()))  # noqa: PTH110
        return text[: start.start()] + stored_path(path, folder) if is_path else text

    return _map_texts(data, convert)


def without_folders(data: Any) -> Any:
    """Shorten the absolute paths in a text to `PATH/NAME`; in JSON data, in all texts."""
    return _map_texts(data, _hide_folders)


def _hide_folders(text: str) -> str:
    start = _START.search(text)
    if start is None:
        return text
    begin = start.start()

    # Only the disk can tell whether a space or a comma belongs to a folder's name.
    ends = [begin + found.end() for found in re.finditer(r"(?<=[^/\\:])[/\\](?=\S)", text[begin:])]
    existing = [end for end in ends if os.path.isdir(os.path.expanduser(text[begin:end]))]  # noqa: PTH111, PTH112
    plain = _FOLDERS.match(text, begin)
    end = max([*existing, plain.end() if plain else 0])
    if not end:
        return text[: start.end()] + _hide_folders(text[start.end() :])
    return f"{text[:begin]}PATH/{_hide_folders(text[end:])}"


def _map_texts(data: Any, convert: Callable[[str], str]) -> Any:
    if isinstance(data, Mapping):
        return {_map_texts(key, convert): _map_texts(value, convert) for key, value in data.items()}
    if isinstance(data, list | tuple):
        return [_map_texts(value, convert) for value in data]
    return convert(data) if isinstance(data, str) else data
