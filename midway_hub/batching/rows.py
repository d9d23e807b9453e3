"""Single frames of batches that stay on the device, and new batches of them."""

from collections.abc import Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from itertools import groupby
from typing import Any, NamedTuple

import torch
from torch import Tensor

from midway_hub.models.processing.geometry import Size


class Row[B](NamedTuple):
    """One frame of a batch that stays on the device."""

    batch: B  # a tensor, or dataclasses, tuples and mappings of tensors, each with the frames on its first axis
    position: int
    length: int  # of the batch
    sizes: Sequence[Size]  # as for `Batcher.map`


def gather[B](rows: Sequence[Row[B]]) -> B:
    """Return rows as one batch of the same structure. Consecutive rows of one batch are not copied."""
    batches = []
    parts = []
    for _, run in groupby(enumerate(rows), lambda entry: (id(entry[1].batch), entry[1].position - entry[0])):
        members = [row for _, row in run]
        batches.append(members[0].batch)
        parts.append(slice(members[0].position, members[-1].position + 1))
    if len(parts) == 1 and len(rows) == rows[0].length:
        return batches[0]
    return _joined(batches, parts, {})


def _joined(values: Sequence[Any], parts: Sequence[slice], done: dict[tuple[int, ...], Tensor]) -> Any:
    """Join a part of each value. `done` has the tensors so far, since a structure may contain one several times."""
    first = values[0]
    if isinstance(first, Tensor):
        key = tuple(map(id, values))
        if key not in done:
            pieces = [value[part] for value, part in zip(values, parts, strict=True)]
            done[key] = pieces[0] if len(pieces) == 1 else torch.cat(pieces)
        return done[key]
    if is_dataclass(first) and not isinstance(first, type):
        names = [field.name for field in fields(first) if field.init]
        return replace(
            first, **{name: _joined([getattr(each, name) for each in values], parts, done) for name in names}
        )
    if isinstance(first, Mapping):
        return {key: _joined([value[key] for value in values], parts, done) for key in first}
    if type(first) in (tuple, list):
        return type(first)(_joined(members, parts, done) for members in zip(*values, strict=True))
    return first
