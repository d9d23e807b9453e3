"""The architecture of a checkpoint with random weights: `pretrained=False` of torch.hub."""

import logging
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.importing import is_importable, load_published, published_weights, with_builtin_encoder
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.rules import checked_precision
from midway_hub.models.running.devices import checked_device
from midway_hub.models.storage.arguments import check_config_keywords, device_of_map
from midway_hub.models.storage.heads.own_classes import requested_classes, set_classes
from midway_hub.models.storage.states import submodule_state
from midway_hub.registry import RegistryEntry, config_of, head_configs

logger = logging.getLogger("midway_hub")


def untrained_network(
    checkpoint: RegistryEntry | Path,
    *,
    dtype: torch.dtype | str | None = None,
    torch_dtype: torch.dtype | str | None = None,
    device: torch.device | str | None = None,
    **keywords: Any,
) -> MidwayNetwork:
    """Build a registered or saved checkpoint without downloading it; `keywords` are values of `MidwayConfig`.

    It can load the `state_dict` of the trained network, and one without heads.

    Raises:
        TypeError: A keyword is unknown, or only applies to stored weights.
        ValueError: A value is invalid.
    """
    check_config_keywords(keywords, "pretrained=False")
    device = device_of_map(keywords.pop("device_map", None)) if device is None else checked_device(device)
    dtype = dtype or torch_dtype
    names = requested_classes(keywords)

    if isinstance(checkpoint, Path):
        net = MidwayNetwork(MidwayConfig.from_pretrained(checkpoint, **keywords))
    else:
        net = _build(checkpoint, keywords)
    if names is not None:
        set_classes(net, names)
    return net.to(device=device, dtype=None if dtype is None else getattr(torch, checked_precision(dtype)))


def _build(entry: RegistryEntry, overrides: Mapping[str, Any]) -> MidwayNetwork:
    stored = config_of(entry)
    keywords = {**entry.architecture, **head_configs(entry)}
    if stored.get("encoder"):
        keywords["encoder"] = stored["encoder"]
    config = MidwayConfig(**{**keywords, **overrides})

    # Add the heads that still fit the architecture
    added = []
    for task, head in MidwayConfig(**stored).head_configs.items():
        if task not in config.head_configs and f"{task}_head" not in overrides:
            try:
                head.check_network(config.feature_info)
            except ValueError:
                continue
            config = config.with_head(task, head)
            added.append(task)

    published = None
    if config.encoder and is_importable(config):
        published = FrozenEncoderConfig.of(config.encoder)
        config = with_builtin_encoder(config)
        config.encoder_source = None
    net = MidwayNetwork(config)
    net.register_load_state_dict_pre_hook(partial(_complete_state, published, added))
    return net


def _complete_state(
    published: FrozenEncoderConfig | None,
    heads: list[str],
    net: MidwayNetwork,
    state: dict[str, Tensor],
    prefix: str,
    *_: Any,
) -> None:
    """Accept the state of a whole network that leaves out its frozen encoder, or all of `heads`."""
    parts = {key.removeprefix(prefix).split(".")[0] for key in state if key.startswith(prefix)}
    if "dynamics" not in parts:
        return
    if published is not None:
        if "student" not in parts:
            state.update(load_published(published).state_dict(prefix=f"{prefix}student."))
        if "student" not in parts or published_weights(published).matches(submodule_state(state, f"{prefix}student.")):
            net.config.encoder_source = published.source
            if not net.config.encoder_unfrozen:
                net.student.requires_grad_(False)  # as in the network that the state comes from
    if parts.isdisjoint(f"{task}_head" for task in heads):
        for task in net.heads.keys() & heads:
            logger.warning("the state_dict has no %s head; it keeps its initial weights", task)
            state.update(net.heads[task].state_dict(prefix=f"{prefix}{task}_head."))
