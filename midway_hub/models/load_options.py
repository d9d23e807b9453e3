"""Reading the arguments of `from_pretrained`: those of transformers work as they do there, or are refused by name."""

from __future__ import annotations

import os
import re
import warnings
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from midway_hub._utils.version import UPGRADE_ADVICE
from midway_hub.config import LABEL_KEYWORDS, MidwayConfig, checked_precision
from midway_hub.hub.weight_files import Shape
from midway_hub.models.devices import checked_device, choose_device
from midway_hub.registry import HeadSource

UNSUPPORTED = {
    "state_dict": "build the network from its configuration, and call load_state_dict",
    "gguf_file": "checkpoints are stored as safetensors",
}
"""Arguments of transformers that no checkpoint supports, with the advice for each."""

NEED_STORED_WEIGHTS = (
    "config",
    "subfolder",
    "variant",
    "key_mapping",
    "quantization_config",
    "distributed_config",
    "device_mesh",
    "fusion_config",
    "max_memory",
    "offload_folder",
)
"""Arguments that do not apply to an external encoder alone, which its own library loads."""

LOADER_KEYWORDS = (
    *("adapter_kwargs", "attn_implementation", "ignore_mismatched_sizes", "low_cpu_mem_usage", "trust_remote_code"),
    *("cache_dir", "device_map", "force_download", "local_files_only", "token", "weights_only"),
)
"""Arguments of transformers' loaders that are harmless where a network is built without its files."""


def check_keywords(kwargs: dict[str, Any]) -> None:
    """Refuse the arguments of transformers that cannot work, and remove those that have no effect."""
    for name, advice in UNSUPPORTED.items():
        if kwargs.pop(name, None) is not None:
            raise ValueError(f"from_pretrained does not support {name}; {advice}")
    if kwargs.pop("use_safetensors", None) is False:
        raise ValueError("use_safetensors=False is not supported; convert pickled weights with `midway-hub convert`")
    if kwargs.pop("proxies", None):
        warnings.warn("proxies is ignored, as it is by huggingface_hub; set HTTPS_PROXY instead", stacklevel=3)


def check_encoder_keywords(source: str, kwargs: Mapping[str, Any]) -> None:
    """Refuse the arguments that would be ignored for an external encoder."""
    for name in NEED_STORED_WEIGHTS:
        if kwargs.get(name):
            raise ValueError(f"{name} does not apply to the external encoder {source}; omit it")
    check_config_keywords([name for name in kwargs if name not in NEED_STORED_WEIGHTS], source)


def check_config_keywords(names: Iterable[str], subject: str) -> None:
    """Refuse keywords that are no values of `MidwayConfig`, which would store them without any effect."""
    defaults = MidwayConfig()
    for name in names:
        if not (hasattr(defaults, name) or name in LOADER_KEYWORDS or name.startswith("_")):
            raise TypeError(f"{subject} takes no argument {name!r}; see MidwayConfig for the values that can be set")


def device_of_map(device_map: Any) -> torch.device | None:
    """Return the one device that a `device_map` stands for, since an external encoder is not split."""
    if isinstance(device_map, Mapping):
        if list(device_map) != [""]:
            raise ValueError(f"an external encoder cannot be split by device_map={device_map}; name one device")
        device_map = device_map[""]
    if device_map in ("auto", "balanced", "balanced_low_0", "sequential"):
        return choose_device()
    if device_map is None:
        return None
    return checked_device(f"cuda:{device_map}" if isinstance(device_map, int) else device_map)


def renamed(shapes: Mapping[str, Shape], key_mapping: Mapping[str, str] | None) -> Mapping[str, Shape]:
    """Rename stored tensors by transformers' `key_mapping`: regular expressions and their replacements."""
    for pattern, replacement in (key_mapping or {}).items():
        shapes = {re.sub(pattern, replacement, key, count=1): shape for key, shape in shapes.items()}
    return shapes


def head_sources(heads: Any) -> list[HeadSource]:
    """Read the `heads` argument of `from_pretrained`; a single head needs no list."""
    if heads == []:
        raise ValueError(
            "heads=[] would keep the checkpoint's heads, since `heads` names those to add. Omit it, and remove a head "
            'with net.remove_head("flow") or net.remove_head("segmentation")'
        )
    heads = [heads] if isinstance(heads, str | os.PathLike | HeadSource) else heads or ()
    if not isinstance(heads, Sequence):
        raise TypeError(f"heads must be a list of names, folders or HeadSource, got {type(heads).__name__}")
    return [head if isinstance(head, HeadSource) else HeadSource(head) for head in heads]


def read_configuration(directory: Path, kwargs: dict[str, Any]) -> tuple[MidwayConfig, dict[str, Any]]:
    """Read the configuration as transformers would, changed by what the caller says, and give what is left of that."""
    given = kwargs.pop("config", None)
    if isinstance(given, MidwayConfig):
        return given, _without_labels(kwargs)
    place = directory if given is None else given
    try:
        config, unused = MidwayConfig.from_pretrained(place, return_unused_kwargs=True, **kwargs)
        return config, _without_labels(unused)
    except (AttributeError, TypeError, ValueError, RecursionError) as error:  # ours, or transformers' own
        raise ValueError(
            f"the configuration in {place} is invalid: {error}. {UPGRADE_ADVICE} Otherwise correct config.json, or "
            "download it again"
        ) from error


def _without_labels(kwargs: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in kwargs.items() if name not in LABEL_KEYWORDS}


def requested_precision(dtype: torch.dtype | str | None, torch_dtype: torch.dtype | str | None) -> str:
    """The precision that either of two names asks for: one of torch's, "auto", "best" or "int8"."""
    words = {"auto": "auto", "stored": "auto", "best": "best", "int8": "int8", "torch.int8": "int8"}
    asked = {
        words.get(str(value)) or checked_precision(value, name=name)
        for name, value in (("dtype", dtype), ("torch_dtype", torch_dtype))
        if value is not None
    }
    if len(asked) > 1:
        raise ValueError(f"dtype={dtype} conflicts with its older alias torch_dtype={torch_dtype}; pass only dtype")
    return asked.pop() if asked else "float32"
