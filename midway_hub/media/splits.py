"""Recognise a dataset's training, validation and test splits, and keep the held-out ones out of training."""

import logging
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import takewhile
from pathlib import Path, PurePath

from midway_hub._utils.files.listing import folders
from midway_hub._utils.messages import some_of

logger = logging.getLogger("midway_hub")


SPLITS = {
    **{"train": "train", "training": "train", "val": "val", "valid": "val", "test": "test", "testing": "test"},
    **{"validation": "val", "validate": "val", "dev": "val"},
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


def split_of(name: str) -> str | None:
    """Return which split a name such as `Train`, `val_256` or `test1` stands for."""
    return SPLITS.get(re.split(r"[\W\d_]", name.lower())[0])


@lru_cache(maxsize=4096)
def split_in_name(name: str) -> str:
    """Return the split that a name such as `videos_train` or `testlist01` mentions; empty for none, or for several."""
    words = [word.lower().removesuffix("list").removesuffix("set") for word in re.findall("[A-Z]?[a-z]+|[A-Z]+", name)]
    splits = {SPLITS[word] for word in words if word in SPLITS}
    return splits.pop() if len(splits) == 1 else ""


def split_of_parent(name: str) -> str:
    """Do as `split_in_name` for a folder above a dataset's clips, where `dev` usually contains a user's projects."""
    return "" if name == "dev" else split_in_name(name)


def is_split_name(name: str) -> bool:
    """Return whether a name is that of a split, with no other word: `Train` or `val_256`, but not `test_drive`."""
    return re.sub(r"[\W\d_]", "", name.lower()) in SPLITS


def names_splits(values: Iterable[str]) -> bool:
    """Return whether a column has splits: a value such as `Train` or `test2`, or one that is held out, as `val_set`."""
    distinct = set(values)
    return any(is_split_name(value) or split_of(value) in ("val", "test") for value in distinct)


def shared_parts(paths: Iterable[Sequence[str]]) -> list[str]:
    """Return the leading components that all paths have in common."""
    columns = zip(*paths, strict=False)
    return [column[0] for column in takewhile(lambda column: len(set(column)) == 1, columns)]


def splits_of_folders(folders: Sequence[PurePath]) -> list[str]:
    """Return the split that each of some folders lies in, below the folder that they share; empty for none.

    A name such as `test_drive` may be that of a video. It names a split only beside one like `train_drive`.
    """
    distinct = {folder: folder.parts for folder in set(folders)}
    shared = len(shared_parts(distinct.values()))
    named = {}  # the split and the other words of each name, by the parts of its path
    for path in {parts[: depth + 1] for parts in distinct.values() for depth in range(shared, len(parts))}:
        words = re.findall(r"[^\W\d_]+", path[-1].lower())
        if split := next((SPLITS[word] for word in words if word in SPLITS), None):
            named[path] = (split, tuple(word for word in words if word not in SPLITS))
    siblings = defaultdict(set)
    for path, (split, others) in named.items():
        siblings[path[:-1], others].add(split)
    splits = {
        path: split
        for path, (split, others) in named.items()
        if path[-1].lower() in SPLITS or len(siblings[path[:-1], others]) > 1
    }

    outermost = {
        folder: next((splits[parts[:end]] for end in range(len(parts) + 1) if parts[:end] in splits), "")
        for folder, parts in distinct.items()
    }
    return [outermost[folder] for folder in folders]


def without_held_out[T](items: Sequence[T], splits: Sequence[str], source: object) -> list[T]:
    """Return the items to learn from. If all are of one split, the user has chosen it. A warning counts the others.

    Args:
        items: The examples of a dataset.
        splits: The name of each one's split; empty if it has none.
        source: What messages call the dataset.

    Raises:
        ValueError: There are several splits, and none is for training.
    """
    names = {name: split_of(name) or name for name in set(splits)}
    held_out = sorted(set(names.values()) - {"", "train"})
    if not held_out or len(set(names.values())) == 1:
        return [*items]
    kept = [item for item, name in zip(items, splits, strict=True) if names[name] in ("", "train")]
    if not kept:
        raise ValueError(
            f"{source} contains the splits {some_of(held_out)}, and none is called train; pass the one to learn from"
        )
    count = len(items) - len(kept)
    logger.warning("%s: not learning from the %d of %d examples in %s", source, count, len(items), some_of(held_out))
    return kept
