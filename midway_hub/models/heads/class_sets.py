"""Sets of classes that one segmentation head can answer with: its groups, all of its classes, or a user's list."""

from __future__ import annotations

import difflib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor

from midway_hub.media.files import shown
from midway_hub.models.layers.flow import constant

Colour: TypeAlias = tuple[int, int, int]
ClassSelection: TypeAlias = Literal["all"] | str | Sequence[str] | None
"""What `classes=` takes: None for the head's default, `"all"`, or the names of classes and groups."""

ALL = "all"
OTHER = "other"  # the class of everything that a list does not name
LEAST_SHARE = 1e-30  # of a merged class's probability; keeps its logit finite in float32


class UnknownClassError(ValueError):
    """A head has no class or group of that name; the message lists the nearest ones."""


@dataclass(frozen=True)
class ClassSet:
    """A partition of the classes that a head was trained on.

    Attributes:
        names: Of the parts, in the order of their labels.
        palette: Red, green and blue of each part.
        labels: For each class that the head was trained on, the label of its part.
    """

    names: tuple[str, ...]
    palette: tuple[Colour, ...]
    labels: tuple[int, ...]

    @classmethod
    def unmerged(cls, names: tuple[str, ...], palette: tuple[Colour, ...]) -> ClassSet:
        """Return the set in which every class stays by itself."""
        return cls(names=names, palette=palette, labels=tuple(range(len(names))))

    def merge(self, logits: Tensor) -> Tensor:
        """Sum the probabilities of each part: map logits (B, K, h, w) to their logsumexp (B, len(names), h, w)."""
        if self.labels == tuple(range(len(self.names))):
            return logits
        logits = logits.float().permute(0, 2, 3, 1)
        parts = torch.arange(len(self.names), dtype=logits.dtype, device=logits.device)
        table = (constant(self.labels, logits)[:, None] == parts).float()

        largest = logits.detach().amax(3, keepdim=True)
        shares = ((logits - largest).exp() @ table).float()
        return (shares.clamp(min=LEAST_SHARE).log() + largest).permute(0, 3, 1, 2)


def checked_selection(classes: object) -> Literal["all"] | tuple[str, ...] | None:
    """Check the value of `classes=` as far as that is possible without a head; one name needs no list.

    Raises:
        TypeError: It is not a string or a sequence of strings.
        ValueError: The list is empty, or repeats a name.
    """
    if classes is None:
        return None
    if isinstance(classes, str):
        return "all" if classes == ALL else checked_selection([classes])
    if not isinstance(classes, Sequence) or not all(isinstance(name, str) for name in classes):
        raise TypeError(f"classes must be {ALL!r} or a list of names, such as ['road', 'car']; got {shown(classes)}")

    names = tuple(classes)
    if set(names) <= {OTHER}:
        raise ValueError(f"classes must name at least one class, or be {ALL!r}; got {list(names)}")
    if repeated := [name for name in dict.fromkeys(names) if names.count(name) > 1]:
        raise ValueError(f"classes has {', '.join(map(repr, repeated))} more than once; name each class once")
    return names


def as_keyword(classes: ClassSelection) -> dict[str, Any]:
    """Return `classes` as keywords of `segment`. The default is left out, since a subclass's method may lack it."""
    return {} if classes is None else {"classes": classes}


def listed_classes(names: Sequence[str], classes: ClassSet, groups: ClassSet) -> ClassSet:
    """Return the set of some named classes and groups in that order, followed by `other` unless it is named.

    A name that is both means the group. A class that is named beside its group is taken out of that group.

    Args:
        names: Distinct names.
        classes: All classes of the head.
        groups: Its groups; the same as `classes` if it has none.

    Raises:
        UnknownClassError: A name is neither a class nor a group.
        ValueError: Nothing is left of a group, because each of its classes is named too.
    """
    for name in names:
        if name not in (*classes.names, *groups.names, OTHER):
            raise UnknownClassError(_describe_unknown(name, [*dict.fromkeys([*groups.names, *classes.names])]))
    names = tuple(dict.fromkeys([*names, OTHER]))
    label_of = {name: label for label, name in enumerate(names)}

    labels = []
    for name, group in zip(classes.names, groups.labels, strict=True):
        is_named = name in label_of and name not in groups.names
        labels.append(label_of[name] if is_named else label_of.get(groups.names[group], label_of[OTHER]))
    colours = dict(zip((*classes.names, *groups.names), (*classes.palette, *groups.palette), strict=True))

    for name, label in label_of.items():
        if label in labels or name == OTHER:
            continue
        if name not in classes.names:
            raise ValueError(f"nothing is left of the group {name!r}, since all of its classes are listed; remove it")
        labels[classes.names.index(name)] = label  # such as the class "food", which is not in the group "food"
        colours[name] = classes.palette[classes.names.index(name)]

    taken = {colours[name] for name in names if name != OTHER}
    colours[OTHER] = next((grey, grey, grey) for grey in (0, 64, *range(256)) if (grey, grey, grey) not in taken)
    return ClassSet(names=names, palette=tuple(colours[name] for name in names), labels=tuple(labels))


def _describe_unknown(name: str, known: Sequence[str]) -> str:
    by_folded = {each.casefold(): each for each in known}
    folded = name.strip().casefold()
    nearest = difflib.get_close_matches(folded, by_folded, n=3, cutoff=0.6)
    nearest += [each for each in by_folded if folded and folded in each.replace("-", " ").split()]
    guesses = " or ".join(repr(by_folded[each]) for each in dict.fromkeys(nearest))
    question = f"Did you mean {guesses}? " if guesses else ""
    return f"this head has no class {shown(name)}. {question}Its names are: {', '.join(sorted(known))}."
