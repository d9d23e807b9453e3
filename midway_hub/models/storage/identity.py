"""What a network's outputs depend on, as results record it: digests of its weights, and its settings."""

import hashlib
import inspect
import json
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from midway_hub._utils.files.hashes import HASH_DIGITS, short_hash
from midway_hub.models.config import MidwayConfig
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.storage.states import stored_form

IGNORED_CONFIG = ("drop_path_rate", "encoder_source", "initializer_range", "layer_scale", "target_network")
"""Hyperparameters that do not affect the outputs of given weights in eval mode."""
MAX_LIST_LENGTH = 8  # longer lists in a configuration, such as class names, are recorded as a hash


def network_identity(net: nn.Module) -> dict[str, Any]:
    """Return what a network's outputs depend on, independent of its name, location and device.

    Any module has `weights` and `adapters`. A `MidwayNetwork` also has `config`, `normalisation` and `precision`.
    """
    if isinstance(net, MidwayNetwork):
        config, state = stored_form(net)
        settings = {
            "config": config_identity(config),
            "normalisation": net.image_processor.normalisation.to_dict(),
            "precision": net.precision,
        }
    else:
        state, settings = net.state_dict(), {}
    return {"weights": state_digest(state)[:HASH_DIGITS], "adapters": _active_adapters(net), **settings}


def config_identity(config: MidwayConfig) -> dict[str, Any]:
    """Return the hyperparameters that affect a network's outputs."""
    parameters = inspect.signature(type(config).__init__).parameters.values()
    names = [parameter.name for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY]
    values = {name: getattr(config, name) for name in names if name not in IGNORED_CONFIG}
    if config.encoder is not None:  # identified by its checksum, wherever it was loaded from
        values["encoder"] = {key: value for key, value in config.encoder.items() if key not in ("source", "revision")}
    return _hash_long_lists(values)


def _hash_long_lists(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _hash_long_lists(inner) for key, inner in value.items()}
    return short_hash(value) if isinstance(value, list | tuple) and len(value) > MAX_LIST_LENGTH else value


def _active_adapters(net: nn.Module) -> list[str]:
    """Name each enabled PEFT adapter, with a hash of its layers and scales, which no weight reflects."""
    layers = defaultdict(list)
    module: Any
    for name, module in net.named_modules():
        if getattr(module, "disable_adapters", None) is False:  # a method in transformers' models
            scaling = getattr(module, "scaling", None)
            for adapter in module.active_adapters:
                layers[adapter].append([name, repr(scaling.get(adapter)) if isinstance(scaling, dict) else None])
    return [f"{adapter} {short_hash(scales)}" for adapter, scales in layers.items()]


@torch.no_grad()
def weights_digest(module: nn.Module, about: str = "") -> str:
    """Return the sha256 of the text `about` and a module's weights; it does not depend on the device.

    Of a network, it covers the weights that `save_pretrained` writes, so not those of an unchanged published encoder.
    """
    return state_digest(stored_form(module)[1] if isinstance(module, MidwayNetwork) else module.state_dict(), about)


def state_digest(state: Mapping[str, Tensor], about: str = "") -> str:
    """Return the `weights_digest` of a state dict."""
    digest = hashlib.sha256(about.encode())
    for name, value in sorted(state.items()):
        digest.update(f"{name} {tuple(value.shape)} {value.dtype}".encode())
        digest.update(value.detach().cpu().contiguous().flatten().view(torch.uint8).numpy().data)
    return digest.hexdigest()


def network_digest(net: MidwayNetwork) -> str:
    """Return the sha256 of a network's weights in memory, and of the settings that their shapes do not show."""
    config, state = stored_form(net)
    settings: list[Any] = [config.num_heads, config.midway_heads, config.backward_heads, config.predictor_heads]
    if net.has_flow_head and net.flow_head.config_in_digest:
        settings.append(config.flow_head)
    if config.encoder:  # whose weights are not the network's own
        settings.append(config.encoder["sha256"])
    return state_digest(state, json.dumps(settings))


def network_request(net: MidwayNetwork) -> dict[str, str]:
    """Return the network's part of a request: its weights and their precision."""
    return {"network_sha256": network_digest(net), "dtype": net.precision}


def head_request(net: MidwayNetwork, task: str) -> dict[str, Any]:
    """Return the settings that were overridden when the head for a task was attached; the digest may not cover them."""
    attached = net.load_report.heads.get(task, {}) if net.load_report else {}
    return {"head_settings": dict(attached["settings"])} if attached.get("settings") else {}
