"""Optimizer states of releases whose `parameters()` had another library's model, or no published encoder at all."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from midway_hub.models.encoders.libraries import load_external
from midway_hub.models.encoders.published import PublishedMixin
from midway_hub.models.encoders.vit import MidwayEncoder, timm_keys


def migrate_optimizer_state(
    state: Mapping[str, Any], optimizer: torch.optim.Optimizer, model: nn.Module
) -> dict[str, Any]:
    """Convert an optimizer's state dict that was saved before the encoder became a submodule of the network.

    At that time, `net.parameters()` began with the parameters of the library's model, and those of a model around the
    network left the encoder out. A state that fits already is returned with the same contents.

    Args:
        state: The stored result of `optimizer.state_dict()`.
        optimizer: A new optimizer, created as the old one was.
        model: The network, or the model that contains it. Load it by its original name and then load the trained
            weights into it, so that it knows its encoder's library.

    Returns:
        The state for `optimizer.load_state_dict`.

    Raises:
        ValueError: The state belongs to other parameters.

    Examples:
        >>> optimizer.load_state_dict(migrate_optimizer_state(torch.load("optimizer.pt"), optimizer, net))
    """
    if len(state["param_groups"]) != len(optimizer.param_groups):
        raise ValueError(
            f"the state has {len(state['param_groups'])} parameter groups, but the optimizer has "
            f"{len(optimizer.param_groups)}; create it as the stored one was created"
        )
    encoder = next((part for part in model.modules() if isinstance(part, PublishedMixin) and part.published), None)

    migrated: dict[str, Any] = {"state": {}, "param_groups": []}
    for old, new, numbered in zip(
        state["param_groups"], optimizer.param_groups, optimizer.state_dict()["param_groups"], strict=True
    ):
        entries = _migrate_group([state["state"].get(index) for index in old["params"]], new["params"], encoder)
        migrated["state"] |= {index: entry for index, entry in zip(numbered["params"], entries, strict=True) if entry}
        migrated["param_groups"].append({**old, "params": numbered["params"]})
    return migrated


def _migrate_group(entries: list[Any], parameters: list[Tensor], encoder: PublishedMixin | None) -> list[Any]:
    """Return the stored entry of each parameter of a group; None where there is none."""
    if len(entries) == len(parameters):
        return entries

    names = {} if encoder is None else {id(parameter): name for name, parameter in encoder.named_parameters()}
    positions = [index for index, parameter in enumerate(parameters) if id(parameter) in names]
    start = positions[0] if positions else 0
    count = len(entries) - (len(parameters) - len(positions))  # of the encoder's entries in the stored group

    by_name: dict[str, Any] = {}
    if count != 0:
        is_converted = isinstance(encoder, MidwayEncoder) and len(positions) == len(names)
        old_names = list(dict(load_external(encoder.config).named_parameters())) if encoder and is_converted else []
        if count != len(old_names):
            raise ValueError(
                f"the state has a group of {len(entries)} parameters, but the optimizer's has {len(parameters)}, and "
                "the encoder does not explain the difference; create the optimizer as the stored one was created"
            )
        by_name = _rename(dict(zip(old_names, entries[start : start + count], strict=True)))

    others = iter(entries[:start] + entries[start + count :])
    return [by_name.get(names[id(parameter)]) if id(parameter) in names else next(others) for parameter in parameters]


def _rename(entries: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Rename entries from the library's parameters to timm's, and join the moments of queries, keys and values."""
    stored = {name: entry for name, entry in entries.items() if entry}
    renamed: dict[str, dict[str, Any]] = {}
    for field, example in next(iter(stored.values()), {}).items():
        if isinstance(example, Tensor) and example.ndim:
            values = timm_keys({name: entry[field] for name, entry in stored.items()})
        else:  # such as the step, which is the same for the three
            steps = timm_keys({name: torch.as_tensor(entry[field]).reshape(1) for name, entry in stored.items()})
            values = {name: step[0].clone() for name, step in steps.items()}
        for name, value in values.items():
            renamed.setdefault(name, {})[field] = value
    return renamed
