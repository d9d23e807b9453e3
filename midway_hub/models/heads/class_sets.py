"""Sets of classes that one segmentation head can answer with: its groups, all of its classes, or a user's list."""

import colorsys
import difflib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import torch
from torch import Tensor

from midway_hub._utils.messages import shown
from midway_hub.models.heads.class_names import COCO_SUFFIX, coco_order, find_name
from midway_hub.models.layers.flow import constant

type Colour = tuple[int, int, int]
type ClassSelection = Literal["all"] | str | Sequence[str] | None
"""What `classes=` takes: None for the head's default, one of `WHOLE_SETS`, or the names of classes and groups."""

ALL = "all"
COCO_OFFICIAL = "coco_official"  # all classes, with the ids of COCO's annotations
WHOLE_SETS = (ALL, COCO_OFFICIAL)
OTHER = "other"  # the class of everything that a list does not name
PART_OF = {"tie": "person"}  # COCO cuts a tie out of its wearer; a list that does not name it puts it back
LEAST_SHARE = 1e-30  # of a merged class's probability; keeps its logit finite in float32
GOLDEN_RATIO = 0.618034  # hues this far apart stay distinct


def distinct_colour(index: int) -> Colour:
    """Return the colour of a class that has none."""
    red, green, blue = colorsys.hsv_to_rgb((0.6 + index * GOLDEN_RATIO) % 1, 0.8, 0.95 - 0.25 * (index // 5 % 2))
    return round(255 * red), round(255 * green), round(255 * blue)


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


@dataclass(frozen=True)
class ListedClasses(ClassSet):
    """A user's list. A class gets the pixels that it wins among all classes, and a group those among all groups.

    Attributes:
        rivals: The set of all classes and that of all groups, as far as the list names any. Each comes with the label
            that the list gives to each of its members.
    """

    rivals: tuple[tuple[ClassSet, tuple[int, ...]], ...]

    def select(self, decode: Callable[[ClassSet], Tensor]) -> Tensor:
        """Return logits (B, len(names), h, w), given a function that returns those of a whole set."""
        other = self.names.index(OTHER)
        selected: dict[int, Tensor] = {}
        for rivals, labels in self.rivals:
            logits = decode(rivals).float()
            listed: dict[int, Tensor] = {}
            for index, label in enumerate(labels):
                if label != other:
                    listed[label] = listed[label].maximum(logits[:, index]) if label in listed else logits[:, index]
            handicaps = constant([0.0 if label == other else math.log(LEAST_SHARE) for label in labels], logits)
            strongest = (logits + handicaps[:, None, None]).amax(1)
            if not selected:
                selected = {**listed, other: strongest}
                continue

            # Groups keep their lead over `other`, but only where no listed class wins.
            classes = torch.stack([values for label, values in selected.items() if label != other]).amax(0)
            excess = (torch.stack([*listed.values()]).amax(0) - strongest - (selected[other] - classes)).clamp(min=0)
            selected |= {label: selected[other] + values - strongest - excess for label, values in listed.items()}
        return torch.stack([selected[label] for label in range(len(self.names))], 1)


class ListWithProbabilities(ListedClasses):
    """A list that also asks for the probabilities of its classes.

    These are not the softmax of its logits, in which `other` stands only for the strongest rival.
    """

    def select(self, decode: Callable[[ClassSet], Tensor]) -> Tensor:
        """Append the logits of the `rivals` to those of the list, so that all are resized and averaged alike."""
        decoded = [decode(rivals).float() for rivals, _ in self.rivals]
        remaining = iter(decoded)
        return torch.cat([super().select(lambda _: next(remaining)), *decoded], 1)

    def split(self, logits: Tensor) -> tuple[Tensor, Tensor]:
        """Return the logits and the probabilities (B, len(names), h, w) of the list, given the result of `select`."""
        other = self.names.index(OTHER)
        selected, *decoded = logits.split([len(self.names), *(len(labels) for _, labels in self.rivals)], 1)
        probabilities: dict[int, Tensor] = {}
        for (rivals, labels), values in zip(self.rivals, decoded, strict=True):
            shares = values.softmax(1)
            for index, label in enumerate(labels):
                if label != other:
                    # A class that is listed beside its group is taken out of it.
                    members = {own for own, part in zip(self.labels, rivals.labels, strict=True) if part == index}
                    share = shares[:, index] - sum(probabilities[own] for own in members - {label})
                    probabilities[label] = probabilities[label] + share if label in probabilities else share
        probabilities[other] = 1 - torch.stack([*probabilities.values()]).sum(0)
        return selected.clone(), torch.stack([probabilities[label] for label in range(len(self.names))], 1).clamp(0, 1)


class ListWithCoarseProbabilities(ListWithProbabilities):
    """Computes the probabilities before they are resized, which costs almost nothing. They differ only near edges."""

    def select(self, decode: Callable[[ClassSet], Tensor]) -> Tensor:
        return torch.cat(super().split(super().select(decode)), 1)

    def split(self, logits: Tensor) -> tuple[Tensor, Tensor]:
        selected, probabilities = logits.chunk(2, 1)
        return selected, probabilities.clamp(0, 1)


def checked_selection(classes: object) -> str | tuple[str, ...] | None:
    """Check the value of `classes=` as far as that is possible without a head; one name needs no list.

    Raises:
        TypeError: It is not a string or a sequence of strings.
        ValueError: The list is empty, or repeats a name.
    """
    if classes is None:
        return None
    if isinstance(classes, str):
        return classes if classes in WHOLE_SETS else checked_selection([classes])
    if not isinstance(classes, Sequence) or not all(isinstance(name, str) for name in classes):
        raise TypeError(f"classes must be {ALL!r} or a list of names, such as ['road', 'car']; got {shown(classes)}")

    names = tuple(classes)
    if set(names) <= {OTHER}:
        raise ValueError(f"classes must name at least one class, or be {ALL!r}; got {list(names)}")
    if repeated := [name for name in dict.fromkeys(names) if names.count(name) > 1]:
        raise ValueError(f"classes has {', '.join(map(repr, repeated))} more than once; name each class once")
    return names


def as_keyword(classes: ClassSelection | ClassSet) -> dict[str, Any]:
    """Return `classes` as keywords of `segment`. The default is left out, since a subclass's method may lack it."""
    return {} if classes is None else {"classes": classes}


def in_coco_order(classes: ClassSet) -> ClassSet:
    """Renumber COCO's 133 classes as its annotations do; a ValueError refuses other classes."""
    names = coco_order(classes.names)
    if not names:
        raise ValueError(
            f"classes={COCO_OFFICIAL!r} needs a head with COCO's 133 classes, got {len(classes.names)} others"
        )
    palette = tuple(classes.palette[classes.names.index(name)] for name in names)
    return ClassSet(names=names, palette=palette, labels=tuple(map(names.index, classes.names)))


def listed_classes(names: Sequence[str], classes: ClassSet, groups: ClassSet) -> ListedClasses:
    """Return the set of some named classes and groups in that order, followed by `other` unless it is named.

    A class that is named beside its group is taken out of that group. The names stay as the user has spelled them.
    A class in `PART_OF` joins its whole, unless it or its group is named.

    Args:
        names: Distinct names.
        classes: All classes of the head.
        groups: Its groups; the same as `classes` if it has none.

    Raises:
        UnknownClassError: A name is neither a class nor a group.
        ValueError: Two names mean the same, or nothing is left of a group because each of its classes is named too.
    """
    names = tuple(dict.fromkeys([*names, OTHER]))
    other = names.index(OTHER)
    of_classes, of_groups = _split_names(names, classes, groups)

    colours: dict[int, Colour] = {}
    for whole, label_of in ((classes, of_classes), (groups, of_groups)):
        colours |= {label: whole.palette[whole.names.index(name)] for name, label in label_of.items()}
    colours[other] = next(
        (grey, grey, grey) for grey in (0, 64, *range(256)) if (grey, grey, grey) not in colours.values()
    )

    of_classes, groups = _with_parts(of_classes, of_groups, classes, groups)
    rivals = [
        (whole, tuple(label_of.get(name, other) for name in whole.names))
        for whole, label_of in ((classes, of_classes), (groups, of_groups))
        if label_of
    ]
    labels = tuple(
        of_classes.get(name, of_groups.get(groups.names[group], other))
        for name, group in zip(classes.names, groups.labels, strict=True)
    )
    palette = tuple(colours[label] for label in range(len(names)))
    return ListedClasses(names=names, palette=palette, labels=labels, rivals=tuple(rivals))


def _with_parts(
    of_classes: dict[str, int], of_groups: dict[str, int], classes: ClassSet, groups: ClassSet
) -> tuple[dict[str, int], ClassSet]:
    """Give each unlisted part the label of its whole, or move it to its whole's group if that is listed."""
    group_of = dict(zip(classes.names, groups.labels, strict=True))
    for part, whole in PART_OF.items():
        if not {part, whole} <= group_of.keys() or part in of_classes or groups.names[group_of[part]] in of_groups:
            continue
        if whole in of_classes:
            of_classes = {**of_classes, part: of_classes[whole]}
        elif groups.names[group_of[whole]] in of_groups:
            group_of[part] = group_of[whole]
    moved = tuple(
        group_of[name] if name in PART_OF else old for name, old in zip(classes.names, groups.labels, strict=True)
    )
    return of_classes, replace(groups, labels=moved)


def _split_names(names: Sequence[str], classes: ClassSet, groups: ClassSet) -> tuple[dict[str, int], dict[str, int]]:
    """Return the labels of a list's classes and of its groups, by the head's names. A name that is both is a group."""
    known = [*dict.fromkeys([*groups.names, *classes.names])]
    label_of: dict[str, int] = {}
    for label, name in enumerate(names):
        if name == OTHER:
            continue
        meaning = find_name(name, known)
        if meaning is None:
            raise UnknownClassError(_describe_unknown(name, known))
        if label_of.setdefault(meaning, label) != label:
            raise ValueError(f"{names[label_of[meaning]]!r} and {name!r} both mean {meaning!r}; name each class once")

    def members(group: str) -> set[str]:
        return {name for name, index in zip(classes.names, groups.labels, strict=True) if groups.names[index] == group}

    as_classes = {
        name
        for name, label in label_of.items()
        if name in classes.names and (name not in groups.names or COCO_SUFFIX.search(names[label]))
    }
    for name in [name for name in label_of if name not in as_classes and members(name) <= as_classes]:
        if name not in classes.names:
            raise ValueError(f"nothing is left of the group {name!r}, since all of its classes are listed; remove it")
        as_classes.add(name)  # such as the class "food", which is not in the group "food"

    # A group with one class left, such as "person", counts as that class unless the rest of the list is groups.
    single = {name for name in label_of if members(name) - as_classes == {name}}
    if as_classes or single == label_of.keys():
        as_classes |= single
    of_groups = {name: label for name, label in label_of.items() if name not in as_classes}
    return {name: label_of[name] for name in as_classes}, of_groups


def _describe_unknown(name: str, known: Sequence[str]) -> str:
    by_folded = {each.casefold(): each for each in known}
    folded = name.strip().casefold()
    nearest = difflib.get_close_matches(folded, by_folded, n=3, cutoff=0.6)
    nearest += [each for each in by_folded if folded and folded in each.replace("-", " ").split()]
    guesses = " or ".join(repr(by_folded[each]) for each in dict.fromkeys(nearest))
    question = f"Did you mean {guesses}? " if guesses else ""
    return f"this head has no class {shown(name)}. {question}Its names are: {', '.join(sorted(known))}."
