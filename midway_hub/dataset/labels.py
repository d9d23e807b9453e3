"""The classes of a dataset, and the index of each label among them."""

import math
import re
from collections.abc import Callable, Sequence
from typing import Any, Self

from midway_hub._utils.messages import some_of
from midway_hub.media.csv_numbers import NUMBER
from midway_hub.media.listed_paths import folder_name
from midway_hub.media.natural_order import natural_path_key

UNLABELLED = -100  # the index that torch's losses ignore
NO_LABEL = ("", "-1", "-1.0", "NA", "N/A", "#N/A", "NaN", "nan")  # R and spreadsheets write these for empty cells
SEVERAL_NUMBERS = re.compile(r"\[?\d+([ ,;|]+\d+)+\]?")


class Classes:
    """Numbers the labels of a dataset.

    Args:
        labels: Those of all rows, so that the splits agree.
        given: The user's classes; default: those that occur.
        place_of: Returns what messages call the row at a position in `labels`.

    Attributes:
        names: The classes. If all labels are whole numbers, this is a range, in which each is its own index.

    Raises:
        ValueError: A given class is repeated, or the labels are numbers, and one is no single whole number.
    """

    def __init__(self, labels: Sequence[str], given: Sequence[Any] | None, place_of: Callable[[int], str]) -> None:
        self._labels = labels
        self._place_of = place_of
        distinct = [label for label in dict.fromkeys(labels) if label not in NO_LABEL]
        numbers = {label: float(label.replace(",", ".")) for label in distinct if NUMBER.fullmatch(label)}
        numbers |= dict.fromkeys(filter(SEVERAL_NUMBERS.fullmatch, distinct), math.nan)
        is_numeric = 0 < len(numbers) == len(distinct)

        self.names: Sequence[Any]
        self._indices = dict.fromkeys(NO_LABEL, UNLABELLED)
        if given is not None:
            self.names = given
            self._indices |= _given_indices(given, numbers)
        elif is_numeric:
            self._indices |= {label: self._whole_number(label, number) for label, number in numbers.items()}
            self.names = range(max(self._indices.values()) + 1)
        else:
            self.names = sorted(distinct, key=natural_path_key)
            self._indices |= {label: index for index, label in enumerate(self.names)}

    @classmethod
    def of_folders(cls, paths: Sequence[str], classes: Sequence[Any], place_of: Callable[[int], str]) -> Self:
        """Take the labels from the folders that contain some videos. `classes` is a list, or `"folders"`."""
        labels = [*map(folder_name, paths)]
        if "" in labels:
            position = labels.index("")
            raise ValueError(
                f"{place_of(position)}: {paths[position]} has no label, and is in no folder that could be its class; "
                "use a table with labels or with paths such as CLASS/NAME.mp4, or leave classes= out"
            )
        return cls(labels, None if isinstance(classes, str) else classes, place_of)

    def index(self, position: int) -> int:
        """Return the index of a row's class; a ValueError refuses a label that is not among the given classes."""
        label = self._labels[position]
        if label not in self._indices:
            raise ValueError(
                f"{self._place_of(position)}: the class {label!r} is not among classes="
                f"[{some_of([*map(repr, self.names)])}]; correct it, or add it to the classes"
            )
        return self._indices[label]

    def _whole_number(self, label: str, number: float) -> int:
        if number < 0 or not number.is_integer():
            raise ValueError(
                f"{self._place_of(self._labels.index(label))}: expected a class, which is a name or one whole number "
                f"from 0, got {label!r}; for other targets, rename that column, and look it up with each item's 'row'"
            )
        return int(number)


def _given_indices(classes: Sequence[Any], numbers: dict[str, float]) -> dict[str, int]:
    """Map labels to their places among the user's classes. The labels `7`, `07` and `7.0` all mean the number 7."""
    by_value = {name: index for index, name in enumerate(classes)}
    if len(by_value) < len(classes):
        repeated = [repr(name) for index, name in enumerate(classes) if by_value[name] != index]
        raise ValueError(f"classes must name each class once, got {some_of(repeated)} several times")
    by_number = {label: by_value[number] for label, number in numbers.items() if number in by_value}
    return by_number | {str(name): index for name, index in by_value.items()}
