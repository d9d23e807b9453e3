"""Validation of configuration values, and the base of the configurations of a network's parts."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from numbers import Integral
from typing import Any, ClassVar, Self

from midway_hub._utils.messages import shown

LARGEST = 8192
"""Upper limit of a head's widths, windows and grids, so that a wrong configuration cannot take all memory."""

PRECISIONS = ("float32", "float16", "bfloat16", "float64")

Rule = tuple[str, Callable[[Any], bool]]
"""A description of the valid values, and a predicate for them."""

SWITCH: Rule = "true or false", lambda value: isinstance(value, bool)


def one_of(*choices: str) -> Rule:
    return f"one of {', '.join(choices)}", lambda value: value in choices


def between(least: int, most: int) -> Rule:
    return f"an integer from {least} to {most}", lambda value: type(value) is int and least <= value <= most


def optional(rule: Rule) -> Rule:
    """Make a rule that also allows None."""
    description, is_valid = rule
    return f"{description}, or None", lambda value: value is None or is_valid(value)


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


def checked_precision(value: Any, *, name: str = "dtype") -> str:
    """Return the name of a precision, such as `"float16"`, given that name or a `torch.dtype`.

    Raises:
        ValueError: Weights cannot have this precision. The message refers to the value as `name`.
    """
    text = str(value).removeprefix("torch.")
    if text not in PRECISIONS:
        raise ValueError(f"{name} must be one of {', '.join(PRECISIONS)}, got {shown(value)}")
    return text


def normalise_layers(layers: Sequence[int] | None, depth: int) -> tuple[int, ...]:
    """Turn block indices, which may count from the end, into indices from 0. None gives an empty tuple.

    Raises:
        ValueError: `layers` is not a sequence of integers, or a block does not exist.
    """
    if layers is None:
        return ()
    if isinstance(layers, Integral) or not all(isinstance(layer, Integral) for layer in layers):
        raise ValueError(f"layers must be a sequence of block indices such as [2, 5, 8, -1], got {layers!r}")
    wrong = [int(layer) for layer in layers if not -depth <= layer < depth]
    if wrong:
        raise ValueError(f"layers {wrong} do not exist: the encoder has blocks 0 to {depth - 1} (or -{depth} to -1)")
    return tuple(int(layer) % depth for layer in layers)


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
