"""Sort file names naturally, with numbers compared as numbers.

Text is compared without regard to case. A dot between digits separates two numbers, as in versions (`v1.9`, `v1.10`).
A minus is a sign at the start of a name and after one of `_ ( [ =`. Elsewhere it is a hyphen, so `clip-2` comes before
`clip-10`.
"""

import re
from functools import lru_cache
from typing import Any

NUMBER = re.compile(r"((?:(?<![^_(\[=])-)?\d+)")
SUFFIX = re.compile(r"\.[^\W\d]\w*$")  # `.png`, not the `.10` of `v1.10`


def natural_key(name: str) -> tuple[Any, ...]:
    """Sort key of a file's name: by its stem, numbers as numbers, then by its suffix."""
    stem, suffix = split_suffix(name)
    return _comparable(stem), suffix.lower(), name


def natural_path_key(path: str) -> tuple[Any, ...]:
    """Sort key of a path with `/`: folder by folder, each as a name, then by the file's name."""
    folder, _, name = path.rpartition("/")
    return (*_folder_key(folder), natural_key(name))


@lru_cache(maxsize=1024)
def _folder_key(folder: str) -> tuple[Any, ...]:
    return tuple((_comparable(part), "", part) for part in folder.split("/") if part)


def split_suffix(name: str) -> tuple[str, str]:
    """Split a name into stem and suffix. A dot before a digit, as in `v1.10`, does not start a suffix."""
    match = SUFFIX.search(name, 1)
    return (name[: match.start()], match[0]) if match else (name, "")


def _comparable(text: str) -> list[str | int]:
    """Split into alternating text and numbers, so that text is compared with text and numbers with numbers."""
    parts: list[Any] = NUMBER.split(text.casefold())
    parts[1::2] = map(int, parts[1::2])
    return parts
