"""The classes of a dataset, and the index of each label among them."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from midway_hub._utils.messages import some_of
from midway_hub.media.csv_numbers import NUMBER
from midway_hub.media.lists.labels import warn_of_similar_classes
from midway_hub.media.natural_order import natural_path_key

UNLABELLED = -100  # the index that torch's losses ignore
NO_LABEL = (  # what pandas reads as missing, apart from `MISSING_NUMBERS`
    *("", "NA", "N/A", "n/a", "#NA", "#N/A", "#N/A N/A", "<NA>", "NaN", "nan", "-NaN", "-nan"),
    *("1.#IND", "-1.#IND", "1.#QNAN", "-1.#QNAN"),
)
MISSING_NUMBERS = ("None", "NULL", "null")  # among names, these are classes
NO_NUMBER = -1  # which datasets write for a clip without a label


class Classes:
    """Numbers the labels of a dataset.

    Args:
        labels: Those of all rows, so that the splits agree.
        given: The user's classes; default: those that occur.
        place_of: Returns what messages call the row at a position in `labels`.

    Attributes:
        names: The classes. If the labels are numbers, this is a range, in which each is its own index.

    Raises:
        ValueError: A given class is repeated. Or none are given, most labels are numbers, and one is no whole number
            from 0, or they are only -1 and 1.
    """

    def __init__(self, labels: Sequence[str], given: Sequence[Any] | None, place_of: Callable[[int], str]) -> None:
        self._labels = labels
        self._place_of = place_of
        counts = Counter(labels)
        numbers = {label: float(label.replace(",", ".")) for label in counts if NUMBER.fullmatch(label)}
        missing = [*NO_LABEL, *(label for label, number in numbers.items() if number == NO_NUMBER)]
        are_numbers = _are_mostly_numbers(counts, numbers.keys() - missing, [*missing, *MISSING_NUMBERS])

        self.names: Sequence[Any]
        self._indices = dict.fromkeys([*missing, *MISSING_NUMBERS] if are_numbers else missing, UNLABELLED)
        distinct = [label for label in counts if label not in self._indices]
        if given is not None:
            self.names = given
            self._indices |= _given_indices(given, numbers)
        elif are_numbers:
            self._refuse_signs(numbers)
            self._indices |= {label: self._whole_number(label, numbers.get(label)) for label in distinct}
            self.names = range(max(self._indices.values()) + 1)
        else:
            self.names = sorted(distinct, key=natural_path_key)
            self._indices |= {label: index for index, label in enumerate(self.names)}
            warn_of_similar_classes(self.names)

    def index(self, position: int) -> int:
        """Return the index of a row's class; a ValueError refuses a label that is not among the given classes."""
        label = self._labels[position]
        if label not in self._indices:
            raise ValueError(
                f"{self._place_of(position)}: the class {label!r} is not among classes="
                f"[{some_of([*map(repr, self.names)])}]; correct it, or add it to the classes"
            )
        return self._indices[label]

    def _refuse_signs(self, numbers: Mapping[str, float]) -> None:
        if set(numbers.values()) == {NO_NUMBER, 1}:
            label = min(numbers, key=numbers.__getitem__)
            raise ValueError(
                f"{self._place_of(self._labels.index(label))}: the only labels are -1 and 1, so -1 could be a class or "
                "mean no label; pass classes=[-1, 1] if it is a class, and classes=[0, 1] otherwise"
            )

    def _whole_number(self, label: str, number: float | None) -> int:
        if number is None or number < 0 or not number.is_integer():
            raise ValueError(
                f"{self._place_of(self._labels.index(label))}: the labels are numbers, so expected a whole number from "
                f"0, got {label!r}; leave the cell empty if it has no label, or name all classes with classes=. For "
                "other targets, rename that column, and look it up with each item's 'row'"
            )
        return int(number)


def _are_mostly_numbers(counts: Mapping[str, int], numbers: set[str], missing: Sequence[str]) -> bool:
    """Return whether numbers outnumber words, among the distinct labels or among the rows."""
    words = counts.keys() - numbers - set(missing)
    return len(numbers) > len(words) or sum(counts[each] for each in numbers) > sum(counts[each] for each in words)


def _given_indices(classes: Sequence[Any], numbers: Mapping[str, float]) -> dict[str, int]:
    """Map labels to their places among the user's classes. The labels `7`, `07` and `7.0` all mean the number 7."""
    by_value = {name: index for index, name in enumerate(classes)}
    if len(by_value) < len(classes):
        repeated = [repr(name) for index, name in enumerate(classes) if by_value[name] != index]
        raise ValueError(f"classes must name each class once, got {some_of(repeated)} several times")
    by_number = {label: by_value[number] for label, number in numbers.items() if number in by_value}
    return by_number | {str(name): index for name, index in by_value.items()}
