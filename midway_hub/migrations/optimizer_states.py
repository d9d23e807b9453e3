"""Optimizer states of releases whose `parameters()` had another library's model, or no published encoder at all."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor


@dataclass(frozen=True)
class Encoder:
    """The published encoder of a network.

    Attributes:
        names: The names of its parameters, by their `id`.
        library_names: Returns those in the library's own model; none unless the weights were converted from it.
        convert: Turns the library's tensors into the encoder's, by name.
    """

    names: Mapping[int, str]
    library_names: Callable[[], list[str]]
    convert: Callable[[dict[str, Tensor]], dict[str, Tensor]]


def upgrade_state(state: Mapping[str, Any], optimizer: torch.optim.Optimizer, encoder: Encoder) -> dict[str, Any]:
    """Do as `midway_hub.migrate_optimizer_state`."""
    if len(state["param_groups"]) != len(optimizer.param_groups):
        raise ValueError(
            f"the state has {len(state['param_groups'])} parameter groups, but the optimizer has "
            f"{len(optimizer.param_groups)}; create it as the stored one was created"
        )

    migrated: dict[str, Any] = {"state": {}, "param_groups": []}
    for old, new, numbered in zip(
        state["param_groups"], optimizer.param_groups, optimizer.state_dict()["param_groups"], strict=True
    ):
        entries = _migrate_group([state["state"].get(index) for index in old["params"]], new["params"], encoder)
        migrated["state"] |= {index: entry for index, entry in zip(numbered["params"], entries, strict=True) if entry}
        migrated["param_groups"].append({**old, "params": numbered["params"]})
    return migrated


def _migrate_group(entries: list[Any], parameters: list[Tensor], encoder: Encoder) -> list[Any]:
    """Return the stored entry of each parameter of a group; None where there is none."""
    if len(entries) == len(parameters):
        return entries

    names = encoder.names
    positions = [index for index, parameter in enumerate(parameters) if id(parameter) in names]
    start = positions[0] if positions else 0
    count = len(entries) - (len(parameters) - len(positions))  # of the encoder's entries in the stored group

    by_name: dict[str, Any] = {}
    if count != 0:
        old_names = encoder.library_names() if len(positions) == len(names) else []
        if count != len(old_names):
            raise ValueError(
                f"the state has a group of {len(entries)} parameters, but the optimizer's has {len(parameters)}, and "
                "the encoder does not explain the difference; create the optimizer as the stored one was created"
            )
        by_name = _rename(dict(zip(old_names, entries[start : start + count], strict=True)), encoder)

    others = iter(entries[:start] + entries[start + count :])
    return [by_name.get(names[id(parameter)]) if id(parameter) in names else next(others) for parameter in parameters]


def _rename(entries: Mapping[str, Any], encoder: Encoder) -> dict[str, dict[str, Any]]:
    """Rename entries from the library's parameters to timm's, and join the moments of queries, keys and values."""
    stored = {name: entry for name, entry in entries.items() if entry}
    renamed: dict[str, dict[str, Any]] = {}
    for field, example in next(iter(stored.values()), {}).items():
        if isinstance(example, Tensor) and example.ndim:
            values = encoder.convert({name: entry[field] for name, entry in stored.items()})
        else:  # such as the step, which is the same for the three
            steps = encoder.convert({name: torch.as_tensor(entry[field]).reshape(1) for name, entry in stored.items()})
            values = {name: step[0].clone() for name, step in steps.items()}
        for name, value in values.items():
            renamed.setdefault(name, {})[field] = value
    return renamed
