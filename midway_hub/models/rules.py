"""Validation of configuration values, and the base of the configurations of a network's parts."""

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any, ClassVar, Self

from midway_hub._utils.messages import shown

LARGEST = 8192
"""Upper limit of a head's widths, windows and grids, so that a wrong configuration cannot take all memory."""

Rule = tuple[str, Callable[[Any], bool]]
"""A description of the valid values, and a predicate for them."""

SWITCH: Rule = "true or false", lambda value: isinstance(value, bool)


def one_of(*choices: str) -> Rule:
    return f"one of {', '.join(choices)}", lambda value: value in choices


def between(least: int, most: int) -> Rule:
    return f"an integer from {least} to {most}", lambda value: type(value) is int and least <= value <= most


def several(count: int | None, each: Rule) -> Rule:
    """Make the rule for a list of so many values, or of any number of them."""
    is_valid = each[1]
    values = "values" if count is None else f"{count} values"
    return (
        f"a list of {values}, each {each[0]}",
        lambda value: isinstance(value, tuple) and len(value) == (count or len(value)) and all(map(is_valid, value)),
    )


def is_number(value: Any) -> bool:
    """Whether a value is a finite real number."""
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < float("inf")


def check(values: object, rules: Mapping[str, Rule]) -> None:
    """Raise a ValueError for the first attribute that is not what it must be."""
    for name, (wanted, is_valid) in rules.items():
        if not is_valid(value := getattr(values, name)):
            raise ValueError(f"{name} must be {wanted}, got {shown(value)}")


WIDTH = between(1, LARGEST)
BOUNDS: Rule = (
    "two positive numbers in increasing order",
    lambda value: (
        isinstance(value, tuple) and len(value) == 2 and all(map(is_number, value)) and 0 < value[0] < value[1]
    ),
)


@dataclass(frozen=True)
class PartConfig:
    """Base of the parts' configurations: plain data in `config.json`, validated by `rules` and `_check`.

    The rules of a class apply in addition to those of its bases.
    """

    rules: ClassVar[Mapping[str, Rule]] = {}
    omitted: ClassVar[Mapping[str, Any]] = {}  # defaults that are not stored, so that a new setting changes no digest

    def __post_init__(self) -> None:
        for field in fields(self):
            if isinstance(value := getattr(self, field.name), list | tuple):
                object.__setattr__(self, field.name, _frozen(value))
        rules: dict[str, Rule] = {}
        for base in reversed(type(self).__mro__):
            rules.update(vars(base).get("rules", {}))
        check(self, rules)
        self._check()

    def _check(self) -> None:
        """Raise a ValueError for values that do not go together."""

    @classmethod
    def of(cls, values: Any) -> Any:
        """Return `from_keywords(values)`; subclasses accept more, such as a name, or a head of another kind."""
        return cls.from_keywords(values)

    @classmethod
    def from_keywords(cls, values: Any) -> Self:
        """Make a configuration of keywords, or return the one that is given.

        Raises:
            ValueError: An unknown keyword, or a number that does not work.
        """
        if isinstance(values, cls):
            return values
        if not isinstance(values, Mapping):
            raise ValueError(f"{cls.__name__} expects a mapping of options, got {type(values).__name__}")
        known = [field.name for field in fields(cls)]
        unknown = sorted(set(values) - set(known))
        if unknown:
            raise ValueError(f"{cls.__name__} has no option {', '.join(unknown)}; valid options: {', '.join(known)}")
        return cls(**values)

    def to_dict(self) -> dict[str, Any]:
        return {
            name: _thawed(value) for name, value in asdict(self).items() if (name, value) not in self.omitted.items()
        }


def _frozen(value: Any) -> Any:
    return tuple(map(_frozen, value)) if isinstance(value, list | tuple) else value


def _thawed(value: Any) -> Any:
    return list(map(_thawed, value)) if isinstance(value, list | tuple) else value
