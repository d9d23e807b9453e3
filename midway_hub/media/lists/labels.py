"""The label of each row of a list, for `classify` and `FeatureDataset`. Other tasks use no label, and refuse none."""

import logging
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path

from midway_hub._utils.messages import shown, some_of
from midway_hub.media.lists.paths import folder_name, normal_path
from midway_hub.media.lists.rows import ClipList
from midway_hub.media.text import read_lines

CLASS_INDEX = "classInd.txt"  # UCF101's numbers and names of the classes
SEVERAL_CLASSES = re.compile(r"\[[^][]*]|\{[^{}]*}|\([^()]*,[^()]*\)|.*[;|].*|\d+([ ,]+\d+)+")

logger = logging.getLogger("midway_hub")


def read_labels(listed: ClipList, *, allow_lists: bool = False) -> list[str]:
    """Return the label of each clip of a list; empty where it has none.

    Args:
        listed: The list.
        allow_lists: A label such as `[0, 2]` or `run;jump` is the name of one class.

    Raises:
        ValueError: It is unclear which column has the labels, or a label is a list of classes.
    """
    if not listed.label_columns:
        return [""] * len(listed.clips)
    column = _label_column(listed)
    labels = [clip.labels[column] for clip in listed.clips]

    if not allow_lists and (several := next(filter(SEVERAL_CLASSES.fullmatch, dict.fromkeys(labels)), None)):
        raise ValueError(
            f"{listed.place_of(listed.clips[labels.index(several)])}: expected one class, got the list "
            f"{shown(several)}; rename this class if it is one. For several labels per clip, rename the column, and "
            "look it up with the 'row' of a FeatureDataset's items, as docs/public_datasets.md shows"
        )
    _warn_of_several_labels(listed, labels)
    return _with_class_names(listed, labels)


def warn_of_similar_classes(classes: Iterable[str]) -> None:
    """Warn of classes whose names differ only in case, spaces or underscores."""
    spellings = defaultdict(list)
    for name in classes:
        spellings[re.sub(r"[\s_]", "", unicodedata.normalize("NFKC", name).casefold())].append(repr(name))
    for names in spellings.values():
        if len(names) > 1:
            logger.warning("%s are separate classes; if they mean the same, spell them alike", " and ".join(names))


def read_class_index(index: Path) -> dict[str, str]:
    """Read lines such as `1 ApplyEyeMakeup`; a ValueError refuses others."""
    names = {}
    for line, text in enumerate(read_lines(index), start=1):
        match = re.fullmatch(r"(\d+)\s+(.+)", text.strip())
        if match:
            names[match[1]] = match[2]
        elif text.strip():
            raise ValueError(f"{index}, line {line}: expected a number and a class name, got {shown(text)}")
    return names


def _label_column(listed: ClipList) -> int:
    """Return the first of the candidates that group the rows as a filled column `label` does, or else as all do."""
    titles = listed.label_columns
    if len(titles) == 1:
        return 0
    groupings = [_grouping(clip.labels[column] for clip in listed.clips) for column in range(len(titles))]
    deciding = [each for title, each in zip(titles, groupings, strict=True) if title == "label" and any(each)]
    deciding = deciding or groupings
    if any(each != deciding[0] for each in deciding):
        raise ValueError(
            f"{listed.name} has the columns {' and '.join(titles)}, each of which could be the label, but they group "
            "the rows differently; call the right one 'label', and no other"
        )
    return groupings.index(deciding[0])


def _grouping(cells: Iterable[str]) -> list[int]:
    """Number the values of a column in the order in which they first occur. An empty cell is always 0."""
    numbers = {"": 0}
    return [numbers.setdefault(cell, len(numbers)) for cell in cells]


def _warn_of_several_labels(listed: ClipList, labels: Sequence[str]) -> None:
    first_labels: dict[tuple[str, tuple[float, float] | None], str] = {}
    repeated = {
        (clip.path, clip.seconds): clip.path
        for clip, label in zip(listed.clips, labels, strict=True)
        if label and first_labels.setdefault((clip.path, clip.seconds), label) != label
    }
    if repeated:
        logger.warning(
            "%s: clips that are listed with several labels: %d, such as %s. Each row is an example of its own; if the "
            "rows mean different intervals, give time_start and time_end",
            listed.name,
            len(repeated),
            some_of([*dict.fromkeys(repeated.values())]),
        )


def _with_class_names(listed: ClipList, labels: list[str]) -> list[str]:
    """Replace numeric labels by their names, if UCF101's index of classes is beside the list and fits it."""
    index = listed.file and listed.file.with_name(CLASS_INDEX)
    if not (index and index.is_file() and "".join(labels).isdecimal()):
        return labels
    names = read_class_index(index)
    known = set(names.values())
    for clip, label in zip(listed.clips, labels, strict=True):
        folder = folder_name(normal_path(clip.path))
        if label and (label not in names or (folder in known and folder != names[label])):  # as if it counted from 0
            logger.warning(
                "%s does not fit the label %s in %s, so the classes keep their numbers", index, label, listed.name
            )
            return labels
    return [names.get(label, "") for label in labels]
