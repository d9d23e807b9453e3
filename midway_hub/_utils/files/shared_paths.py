"""Keep absolute paths, which name the user and the project, out of files that may be shared.

A path that is needed again is stored relative to the file. Of any other, only the name is kept.

So the paths in `curated.txt`, in the .csv of `classify` and in an evaluation's `results.json` are relative to that
file. Tracks, reports, exports and model cards show only the last part of an absolute path.

These functions take one name or path. `redaction.py` is for texts in which the caller cannot know where a path is.
"""

import os
import re
from pathlib import Path, PureWindowsPath

ROOT = r"(?:~?/(?!/)|[A-Za-z]:[\\/]|\\\\)"  # how an absolute path begins, on any system

# An absolute path, alone or after the library that loads it, as in `timm:local-dir:/home/me/net`
_ABSOLUTE = re.compile(rf"(?P<library>(?:[\w-]{{2,}}:)*)(?P<path>{ROOT}.*)", re.DOTALL)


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


def stored_name(name: str, folder: Path) -> str:
    """Return the name of a model or a video for a file in a folder: an absolute path becomes its `stored_path`."""
    absolute = _ABSOLUTE.fullmatch(name)
    if absolute is None:
        return name
    path = Path(os.path.expanduser(absolute["path"]))  # noqa: PTH111  # `Path.expanduser` fails without a home
    return absolute["library"] + stored_path(path, folder) if path.is_absolute() else name


def shown_name(name: str) -> str:
    """Return the name of a model, a recipe or a video for display: an absolute path becomes `PATH/NAME`."""
    absolute = _ABSOLUTE.fullmatch(name)
    if absolute is None:
        return name
    return f"{absolute['library']}PATH/{PureWindowsPath(absolute['path']).name}"  # reads the paths of both systems
