"""Recognise the folders of a dataset's training, validation and test splits."""

import logging
from collections.abc import Iterable
from pathlib import Path

from midway_hub.media.finding import folders

logger = logging.getLogger("midway_hub")

SPLITS = {
    **{"train": "train", "training": "train", "val": "val", "valid": "val", "test": "test", "testing": "test"},
    **{"validation": "val", "dev": "val"},
}
"""What splits are called, in lower case, and which each is; of several names for one, the first counts."""


def find_splits(names: Iterable[str]) -> dict[str, str]:
    """Return the names that are splits' by which they are, `train`, `val` or `test`, in the order of `SPLITS`."""
    there = {name.lower(): name for name in names}
    found: dict[str, str] = {}
    for name, split in SPLITS.items():
        if name in there:
            found.setdefault(split, there[name])
    return found


def split_folder(folder: Path) -> Path:
    """Return the folder of a split by the name that it has here: `images/Valid` for `images/val`; others stay."""
    split = SPLITS.get(folder.name.lower())
    if split is None or folder.exists():
        return folder
    return folder.with_name(find_splits(folders(folder.parent)).get(split, folder.name))


def warn_of_splits(folder: Path, choice: str) -> None:
    """Warn where a folder holds splits, and all of them are about to be taken; `choice` says what takes one."""
    if len(splits := find_splits(folders(folder))) > 1:
        logger.warning(
            "%s contains the splits %s, and all will be used; to select one, set the %s",
            folder,
            " and ".join(splits.values()),
            choice,
        )
