"""The arguments of `from_pretrained`. Those of transformers work as they do there, or are refused by name."""

import os
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from midway_hub.models.config import MidwayConfig
from midway_hub.models.heads.class_sets import ClassSelection
from midway_hub.models.rules import checked_precision
from midway_hub.models.running.devices import checked_device, choose_device
from midway_hub.models.running.precision import best_precision, explain_precision
from midway_hub.models.storage.adapters import split_adapter
from midway_hub.models.storage.heads.own_classes import requested_classes
from midway_hub.registry import HeadSource

ACCESS_KEYWORDS = ("cache_dir", "local_files_only", "token", "force_download")  # those of `Repository`

UNSUPPORTED = {
    "state_dict": "build the network from its configuration, and call load_state_dict",
    "gguf_file": "checkpoints are stored as safetensors",
}
"""Arguments of transformers that no checkpoint supports, with the advice for each."""

LOADER_KEYWORDS = (
    *ACCESS_KEYWORDS,
    "adapter_kwargs",
    "attn_implementation",
    "device_map",
    "ignore_mismatched_sizes",
    "low_cpu_mem_usage",
    "trust_remote_code",
    "weights_only",
)
"""Arguments of transformers' loaders that are harmless where a network is built without its files."""


@dataclass(frozen=True, kw_only=True)
class LoadOptions:
    """The checked arguments of `from_pretrained`, which describes those that are not listed here.

    Attributes:
        name: The name or path of the checkpoint or encoder; for an adapter, that of its base.
        access: The `ACCESS_KEYWORDS` that were given.
        dtype: The precision in which the weights are read, or `"auto"` for the stored one.
        int8: Whether the encoder is quantised afterwards.
        precision: The text of `LoadReport.precision`; None for the name of the weights' dtype.
        class_names: The classes that `num_labels`, `id2label` and `label2id` ask for, if any.
        adapter: The folder or repository of a PEFT adapter, if any.
        keywords: All other keywords: values of the configuration, and arguments of transformers.
    """

    name: str | Path
    revision: str | None
    subfolder: str | None
    variant: str | None
    access: Mapping[str, Any]
    config: MidwayConfig | str | Path | None
    strict: bool
    ignore_mismatched_sizes: bool
    dtype: torch.dtype | str
    int8: bool
    precision: str | None
    device: torch.device | None
    heads: Sequence[HeadSource]
    classes: ClassSelection
    class_names: tuple[str, ...] | None
    adapter: str | None
    adapter_name: str | None
    model_args: tuple[Any, ...]
    keywords: Mapping[str, Any]


def parse_arguments(
    name_or_path: str | Path,
    model_args: tuple[Any, ...],
    labels_of: str,
    /,
    *,
    heads: Any,
    classes: ClassSelection,
    revision: str | None,
    dtype: torch.dtype | str | None,
    torch_dtype: torch.dtype | str | None,
    device: torch.device | str | None,
    strict: bool,
    subfolder: str | None = None,
    variant: str | None = None,
    config: MidwayConfig | str | Path | None = None,
    ignore_mismatched_sizes: bool = False,
    adapter_kwargs: Mapping[str, Any] | None = None,
    **keywords: Any,
) -> LoadOptions:
    """Check the arguments of `from_pretrained` before anything is downloaded; `labels_of` is that of the model's class.

    Raises:
        TypeError, ValueError: An argument is invalid or not supported, or conflicts with another.
    """
    _check_keywords(keywords)
    access = {name: keywords.pop(name) for name in ACCESS_KEYWORDS if name in keywords}
    name_or_path, adapter = split_adapter(name_or_path, adapter_kwargs or {})
    adapter_name = None if adapter is None else keywords.pop("adapter_name", None)

    device = None if device is None else checked_device(device)
    requested = _requested_precision(dtype, torch_dtype)
    weight_dtype, precision = _choose_precision(requested, device, keywords.get("device_map"))

    return LoadOptions(
        name=name_or_path,
        revision=revision,
        subfolder=subfolder,
        variant=variant,
        access=access,
        config=config,
        strict=strict,
        ignore_mismatched_sizes=ignore_mismatched_sizes,
        dtype=weight_dtype,
        int8=requested == "int8",
        precision=precision,
        device=device,
        heads=_head_sources(heads),
        classes=classes,
        class_names=requested_classes(keywords, labels_of),
        adapter=adapter,
        adapter_name=adapter_name,
        model_args=model_args,
        keywords=keywords,
    )


def _check_keywords(kwargs: dict[str, Any]) -> None:
    """Refuse the arguments of transformers that cannot work, and remove those that have no effect."""
    for name, advice in UNSUPPORTED.items():
        if kwargs.pop(name, None) is not None:
            raise ValueError(f"from_pretrained does not support {name}; {advice}")
    if kwargs.pop("use_safetensors", None) is False:
        raise ValueError("use_safetensors=False is not supported; convert pickled weights with `midway-hub convert`")
    if kwargs.pop("proxies", None):
        warnings.warn("proxies is ignored, as it is by huggingface_hub; set HTTPS_PROXY instead", stacklevel=4)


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


def _head_sources(heads: Any) -> list[HeadSource]:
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


def _requested_precision(dtype: torch.dtype | str | None, torch_dtype: torch.dtype | str | None) -> str:
    """Return the precision that `dtype` or its older alias asks for: one of torch's, "auto", "best" or "int8"."""
    words = {"auto": "auto", "stored": "auto", "best": "best", "int8": "int8", "torch.int8": "int8"}
    asked = {
        words.get(str(value)) or checked_precision(value, name=name)
        for name, value in (("dtype", dtype), ("torch_dtype", torch_dtype))
        if value is not None
    }
    if len(asked) > 1:
        raise ValueError(f"dtype={dtype} conflicts with its older alias torch_dtype={torch_dtype}; pass only dtype")
    return asked.pop() if asked else "float32"


def _choose_precision(
    requested: str, device: torch.device | None, device_map: Any
) -> tuple[torch.dtype | str, str | None]:
    """Return the `dtype` and the `precision` of `LoadOptions` for a result of `_requested_precision`."""
    if requested not in ("best", "int8"):
        return requested, None

    is_split = isinstance(device_map, Mapping) and list(device_map) != [""]
    device = device or (choose_device() if is_split else device_of_map(device_map)) or torch.device("cpu")
    if requested == "best":
        return best_precision(device), explain_precision(device)
    if device.type != "cpu":
        raise ValueError(f"int8 runs only on the CPU, not on {device}; use dtype best, or device cpu")
    return "float32", "int8"
