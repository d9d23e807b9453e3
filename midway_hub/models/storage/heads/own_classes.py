"""Your own classes in the way of transformers: `num_labels`, `id2label` and `label2id` of `from_pretrained`."""

import itertools
import logging
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from midway_hub._utils.messages import shown, some_of
from midway_hub.hub.configs import LABEL_KEYWORDS
from midway_hub.media.labels import IGNORE
from midway_hub.models.auto.base_configs import DEFAULT_LABELS, MOST_LABELS
from midway_hub.models.config import MidwayConfig
from midway_hub.models.heads.base import build_head
from midway_hub.models.heads.class_sets import ClassSelection, checked_selection, distinct_colour
from midway_hub.models.heads.guided import small_head_config
from midway_hub.models.heads.segmentation import SegmentationHeadConfig
from midway_hub.models.heads.staleness import stale_heads, start_histories
from midway_hub.models.storage.heads.default_heads import attach_default_head

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork

LABEL_COUNTS = {  # by `labels_of`: how many labels there may be, and what errors add
    "segmentation": (
        range(2, IGNORE + 1),
        f". The background is a class, and pixels with the label {IGNORE} are ignored",
    ),
    "video": (range(1, MOST_LABELS + 1), ""),
}

logger = logging.getLogger("midway_hub")


def requested_classes(keywords: Mapping[str, Any], labels_of: str = "segmentation") -> tuple[str, ...] | None:
    """Return the class names that the keywords of `from_pretrained` ask for; None if they ask for none.

    `num_labels` alone gives the names `LABEL_0`, `LABEL_1`, ..., as in transformers.

    Raises:
        ValueError: The keywords contradict each other, the ids do not count from 0, or a name is repeated.
    """
    count, id2label, label2id = (keywords.get(name) for name in LABEL_KEYWORDS)
    if count is None and id2label is None and label2id is None:
        return None
    counts, advice = LABEL_COUNTS[labels_of]
    if count is not None and (type(count) is not int or count not in counts):
        raise ValueError(f"num_labels must be from {counts[0]} to {counts[-1]}, got {shown(count)}{advice}")

    names = None if id2label is None else _names("id2label", id2label, labels_of)
    if label2id is not None:
        inverse = _names("label2id", label2id, labels_of)
        if names not in (None, inverse):
            raise ValueError(f"label2id must be the inverse of id2label, got {shown(label2id)} and {shown(id2label)}")
        names = inverse
    if names is None:
        return placeholders(count or 0)
    if count not in (None, len(names)):
        raise ValueError(f"num_labels is {count}, but {len(names)} classes are named: {shown(names)}")
    return names


def set_classes(net: MidwayNetwork, names: tuple[str, ...]) -> None:
    """Make a network segment some classes.

    Names that stay keep their classes, and as many names that are all new rename them. Otherwise a small head is
    built, as it is in place of a registered head with another number of classes.
    """
    if net.has_segmentation_head:
        stored = net.segmentation_head.config
        present = stored.class_set().names
        if names in (present, placeholders(len(present))):
            _reconfigure_head(net, stored)  # `config.id2label` may have been overwritten
            return
        if not stored.fine_classes and stored.selection is None:
            is_as_many = len(names) == len(present)
            if (rows := kept_rows(present, names)) and (is_as_many or _has_users_head(net)):
                _rearrange_head(net, names, rows)
                return
            if is_as_many:
                _reconfigure_head(net, replace(stored, classes=names))
                return

    palette = tuple(map(distinct_colour, range(len(names))))
    config: Any = small_head_config(names, palette, depth=net.config.depth)
    net.set_head(build_head("segmentation", config, net.config.feature_info))
    if net.load_report is not None:
        others = {task: source for task, source in net.load_report.heads.items() if task != "segmentation"}
        net.load_report = replace(net.load_report, heads=others)
    logger.warning("the segmentation head for %d classes is newly initialised; train it before you use it", len(names))


def select_classes(net: MidwayNetwork, classes: ClassSelection) -> None:
    """Make some classes the default of `segment`, and so those of exports and of transformers' pipeline."""
    attach_default_head(net, "segmentation")
    net.require_head("segmentation")
    _reconfigure_head(net, replace(net.segmentation_head.config, selection=checked_selection(classes)))


def _reconfigure_head(net: MidwayNetwork, config: SegmentationHeadConfig) -> None:
    """Change settings of the segmentation head that its weights do not depend on."""
    net.segmentation_head.config = config
    normalisation = net.config.head_normalisation
    net.config = net.config.with_head("segmentation", config)
    net.config.head_normalisation = normalisation


def _has_users_head(net: MidwayNetwork) -> bool:
    """Tell a saved segmentation head from a registered one, with which a user's classes may share a name by chance."""
    if (report := net.load_report) is None:
        return False
    return not report.heads.get("segmentation", {}).get("source", report.source).startswith("registry name")


def kept_rows(present: Sequence[str], names: Sequence[str]) -> dict[int, int]:
    """Map the id of each of `names` that is `present` to its present id. `placeholders` give only a number."""
    ids = {} if tuple(names) == placeholders(len(names)) else {name: row for row, name in enumerate(present)}
    return {row: ids[name] for row, name in enumerate(names) if name in ids}


@torch.no_grad()
def carry_weights(
    source: nn.Module, target: nn.Module, by_class: Container[str], names: Sequence[str], rows: Mapping[int, int]
) -> None:
    """Copy a module's weights into a new one for the classes `names`; of the keys `by_class`, only the `kept_rows`."""
    state = source.state_dict(keep_vars=True)
    for key, tensor in target.state_dict(keep_vars=True).items():
        tensor.requires_grad_(state[key].requires_grad)
        if key in by_class:
            tensor[[*rows]] = state[key][[*rows.values()]].to(tensor)
        else:
            tensor.copy_(state[key])
    if added := [name for row, name in enumerate(names) if row not in rows]:
        logger.warning("the classes %s are newly initialised; train them before you use them", some_of(added))


def _rearrange_head(net: MidwayNetwork, names: tuple[str, ...], rows: Mapping[int, int]) -> None:
    """Give the segmentation head other classes, of which `rows` keep their weights and colours."""
    head = net.segmentation_head
    unused = (colour for colour in map(distinct_colour, itertools.count()) if colour not in head.config.palette)
    palette = tuple(head.config.palette[rows[row]] if row in rows else next(unused) for row in range(len(names)))
    config = replace(head.config, classes=names, palette=palette)

    # Find the tensors with one row per class, in a head of any kind.
    with torch.device("meta"):
        sized = [replace(config, classes=placeholders(size), palette=palette[:1] * size) for size in (2, 3)]
        two, three = (build_head("segmentation", each, net.config.feature_info).state_dict() for each in sized)
    by_class = [key for key in two if two[key].shape != three[key].shape]

    # The head remains the trained one, with its normalisation and its history.
    other = build_head("segmentation", config, net.config.feature_info).to(net.device, net.dtype)
    carry_weights(head, other, by_class, names, rows)
    other.initial_weights = None
    stale = stale_heads(net)
    net.segmentation_head = other.train(net.training)
    _reconfigure_head(net, config)
    net.head_histories = start_histories(net, stale)


def stored_labels(stored: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names in the contents of a `config.json`, which omits those that are transformers' default."""
    names = stored.get("id2label")
    return tuple(names[label] for label in sorted(names, key=int)) if isinstance(names, Mapping) else DEFAULT_LABELS


def edited_classes(config: Any, stored: Mapping[str, Any], labels_of: str) -> tuple[str, ...] | None:
    """Return the `id2label` of the `config` of `from_pretrained`, if it differs from the `stored` configuration's."""
    if not isinstance(config, MidwayConfig) or not config.asks_for_labels:
        return None
    is_stored = (config.label_names, config.two_labels) == (stored_labels(stored), stored.get("two_labels", False))
    return None if is_stored else _names("id2label", config.id2label, labels_of)


def check_renaming(present: Sequence[str], names: Sequence[str]) -> None:
    """Raise a ValueError if assigning `names` to `config.id2label` would move a name to another class."""
    if moved := _moved(present, names):
        raise ValueError(
            f"config.id2label gives {some_of(moved)} the ids of other classes, which were {shown(tuple(present))}. "
            "Assigning only renames; to reorder the classes, call from_pretrained(..., id2label=...)"
        )


def _moved(present: Sequence[str], names: Sequence[str]) -> list[str]:
    return [names[row] for row, before in kept_rows(present, names).items() if row != before]


def rename_classes(net: MidwayNetwork, *, strict: bool) -> None:
    """Let names that were assigned to `config.id2label` take effect on the segmentation head.

    Args:
        net: The network.
        strict: Whether `id2label` must name the head's outputs. Otherwise, names that do not fit the head may be
            those of a layer of the user's, and are left alone.

    Raises:
        ValueError: With `strict`, the names do not fit.
    """
    config = net.config
    if config.labels_of != "segmentation" or not net.has_segmentation_head:
        return
    head = net.segmentation_head.config
    present = head.class_set().names
    if config.id2label == dict(enumerate(present)):
        if strict and config.label2id not in (None, {name: label for label, name in enumerate(present)}):
            raise ValueError(f"config.label2id is {shown(config.label2id)}; assign the same names to config.id2label")
        return

    names = config.label_names
    if strict:
        check_renaming(present, names)
    fits = len(set(names)) == len(names) == len(present) and head.selection is None
    if fits and not _moved(present, names):
        net.segmentation_head.config = replace(head, classes=_names("id2label", config.id2label))
        config.segmentation_head = net.segmentation_head.config.to_dict()
        config.set_labels(names)
    elif strict:
        raise ValueError(
            f"config.id2label is {shown(config.id2label)}, which cannot rename the head's {len(present)} classes "
            f"{shown(present)}. For other classes, call from_pretrained(..., id2label=...)"
        )


def _names(keyword: str, mapping: Any, labels_of: str = "segmentation") -> tuple[str, ...]:
    """Return the names of `id2label` or `label2id` in the order of their ids, which may be strings, as in JSON."""
    pairs = list(mapping.items()) if isinstance(mapping, Mapping) else []
    by_id = {str(key): value for key, value in pairs} if keyword == "id2label" else {str(i): n for n, i in pairs}
    names = tuple(by_id.get(str(index)) for index in range(len(pairs)))
    distinct = {name for name in names if isinstance(name, str)}
    counts, advice = LABEL_COUNTS[labels_of]
    if len(distinct) != len(names) or len(names) not in counts:
        raise ValueError(
            f"{keyword} must pair the ids 0, 1, 2, ... with {counts[0]} to {counts[-1]} distinct names, got "
            f"{shown(mapping)}{advice}"
        )
    return tuple(map(str, names))


def placeholders(count: int) -> tuple[str, ...]:
    """Return the names that transformers gives to so many classes."""
    return tuple(f"LABEL_{index}" for index in range(count))
