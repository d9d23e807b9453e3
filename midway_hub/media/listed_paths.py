"""The paths that lists write, in the form in which stored features record them and tables are compared with them.

An output is often named after its video's file alone, which does not tell `train/001.mp4` from `test/001.mp4`. So it
also records its *listed path*. The folders of an absolute path may name the user, and are recorded only as digests.
"""

import os
import posixpath
import re
import unicodedata
from collections.abc import Sequence
from pathlib import Path

from midway_hub._utils.files.hashes import hashed_name
from midway_hub.media.finding import VIDEO_SUFFIXES
from midway_hub.media.path_lists import unescaped
from midway_hub.media.splits import is_split_name, shared_parts

LISTED_PATH = "listed_path"  # key of a file's metadata
DIGEST_DIGITS = 8  # for a folder of an absolute path
PROBES = 10  # paths of a list that are looked for in the folder of its name

_COMMENT = re.compile(r"(\.\w+\W?)\s+#[^/\\]*$")
_ABSOLUTE = re.compile(r"/|[A-Za-z]:/")


def normal_path(text: str) -> str:
    """Return a list's path with `/` and composed accents, and without quotes, `./` or a comment after its extension."""
    return posixpath.normpath(unicodedata.normalize("NFC", unescaped(_COMMENT.sub(r"\1", text))))


def folder_name(path: str) -> str:
    """Return the name of the folder that contains a normal path; empty if the path does not say."""
    name = posixpath.basename(posixpath.dirname(path))
    return "" if name == ".." else name


def with_split_folder(paths: Sequence[str], listing: Path) -> list[str]:
    """Begin a list's relative paths with the folder of their split.

    That is `train` for `train/metadata.csv`, and for a `train.csv` whose clips lie in `train/`.
    """
    folder = Path(os.path.abspath(listing)).parent  # noqa: PTH100  # the Hub's cache links each file elsewhere
    if is_split_name(folder.name):
        split = folder.name
    elif is_split_name(listing.stem) and _lie_in(listing.stem, paths[:: len(paths) // PROBES + 1], folder):
        split = listing.stem
    else:
        return [*paths]
    return [path if _ABSOLUTE.match(path) or path.startswith("../") else f"{split}/{path}" for path in paths]


def _lie_in(name: str, paths: Sequence[str], folder: Path) -> bool:
    """Return whether clips are not in a list's folder, but in its subfolder or sibling of some name."""
    files = [path + suffix for path in paths for suffix in ("", *VIDEO_SUFFIXES)]  # a path may lack the extension
    roots = (folder, folder / name, folder.parent / name)
    beside, below, in_sibling = (any((root / file).exists() for file in files) for root in roots)
    return not beside and (below or in_sibling)


def listed_paths(written: Sequence[str], names: Sequence[str], listing: Path) -> list[str]:
    """Return what the features of a list's clips record.

    Args:
        written: The paths as the list writes them.
        names: The name of the file or folder that each one means, with an extension that the list may have left out.
        listing: The list.
    """
    folders = [posixpath.dirname(normal_path(text)) for text in written]
    paths = [posixpath.join(folder, name) for folder, name in zip(folders, names, strict=True)]
    paths = with_split_folder([unicodedata.normalize("NFC", path) for path in paths], listing)

    # Absolute paths begin with the last folder that they share, so that the dataset may move; or with their split.
    shared = shared_parts(folder.split("/") for folder in {*folders} if _ABSOLUTE.match(folder))
    splits = [depth for depth, name in enumerate(shared) if is_split_name(name)]
    depth = splits[-1] if splits else max(len(shared) - 1, 0)
    return [with_hashed_folders("/".join(path.split("/")[depth:])) if _ABSOLUTE.match(path) else path for path in paths]


def with_hashed_folders(path: str) -> str:
    """Replace each folder of a normal path by its digest."""
    *folders, name = path.split("/")
    return "/".join([*(hashed_name(folder)[:DIGEST_DIGITS] for folder in folders), name])


def endings(path: str) -> list[str]:
    """Return a normal path without any leading `../`, and then without one more folder at a time."""
    parts = [part for part in path.split("/") if part != ".."]
    return ["/".join(parts[start:]) for start in range(len(parts))] or [path]


def may_be_same_clip(first: str, second: str) -> bool:
    """Return whether one of two listed paths ends with the other. An empty one is unknown, and fits any."""
    firsts, seconds = endings(first), endings(second)
    return not (first and second) or firsts[0] in seconds or seconds[0] in firsts
