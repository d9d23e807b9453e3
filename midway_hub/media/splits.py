"""Recognise the folders of a dataset's training, validation and test splits."""

import logging
from collections.abc import Iterable
from pathlib import Path

from midway_hub._utils.files.listing import folders

logger = logging.getLogger("midway_hub")

SPLITS = {
    **{"train": "train", "training": "train", "val": "val", "valid": "val", "test": "test", "testing": "test"},
    **{"validation": "val", "dev": "val"},
}
"""The split that each folder name means, in lower case. Of several names for one split, the first is preferred."""


def find_splits(names: Iterable[str]) -> dict[str, str]:
    """Map `train`, `val` and `test` to the given names that mean them, in the order of `SPLITS`."""
    by_lower_case = {name.lower(): name for name in names}
    splits: dict[str, str] = {}
    for name, split in SPLITS.items():
        if name in by_lower_case:
            splits.setdefault(split, by_lower_case[name])
    return splits


def split_folder(folder: Path) -> Path:
    """Return the existing folder of a split, such as `images/Valid` for `images/val`. Other paths are unchanged."""
    split = SPLITS.get(folder.name.lower())
    if split is None or folder.exists():
        return folder
    return folder.with_name(find_splits(folders(folder.parent)).get(split, folder.name))


def warn_of_splits(folder: Path, choice: str) -> None:
    """Warn if a folder contains several splits that will all be used; `choice` names the option that selects one."""
    if len(splits := find_splits(folders(folder))) > 1:
        logger.warning(
            "%s contains the splits %s, and all will be used; to select one, set the %s",
            folder,
            " and ".join(splits.values()),
            choice,
        )
