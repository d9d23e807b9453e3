"""Delete folders, but only as far as this package provably wrote them.

A name such as `frames` proves nothing, because users choose it too. The linter bans `shutil.rmtree` in other modules.
"""

import os
import re
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

OWN_HIDDEN_NAME = re.compile(
    r"""
    \..*\.[0-9a-f]{8}\.(old|partial(\.[^.]*)?)  # of `whole_folder` and `apply_umask`
    | \.\w+\.partial                            # a checkpoint that is being saved or pruned
    | \.(.*\.)?midway-hub-.+                    # a `scratch_folder`
    | \.parts                                   # the unfinished files of a pack
    """,
    re.DOTALL | re.VERBOSE,
)


def delete_files(folder: Path, files: Iterable[Path]) -> None:
    """Delete some files below a folder. Then remove their folders, and `folder` itself, if these are empty.

    A file that is missing or cannot be deleted is skipped, and so is one outside the folder.
    """
    folders = {folder}
    for file in files:
        if _is_below(file, folder):
            with suppress(OSError):
                file.unlink()
            folders.update(parent for parent in file.parents if _is_below(parent, folder))
    for each in sorted(folders, reverse=True):
        with suppress(OSError):
            each.rmdir()


def delete_tree(folder: Path, *, own_root: Path | None = None) -> None:
    """Delete a folder with all its contents, as far as possible. It need not exist.

    Args:
        folder: It has one of this package's hidden names, or it is `own_root` or below that.
        own_root: This package's cache, or a temporary folder that it created.

    Raises:
        ValueError: The folder is neither, so it may be a user's.
    """
    is_in_root = own_root is not None and _is_below(folder, own_root)
    if not is_in_root and not OWN_HIDDEN_NAME.fullmatch(folder.name):
        raise ValueError(f"{folder} was not deleted, because this package may not have created it")
    shutil.rmtree(folder, ignore_errors=True)  # noqa: TID251


def _is_below(path: Path, folder: Path) -> bool:
    return Path(os.path.normpath(path.absolute())).is_relative_to(os.path.normpath(folder.absolute()))
