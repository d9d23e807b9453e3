"""Load a network: `resolve` gives a folder, transformers reads it, and the encoder and further heads are added.

The arguments of transformers work as they do there, or are refused by name.
"""

import copy
import logging
import os
import re
import time
import warnings
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from midway_hub import registry
from midway_hub._utils.files.atomic import IS_WINDOWS
from midway_hub._utils.messages import some_of
from midway_hub._utils.version import UPGRADE_ADVICE
from midway_hub.hub.configs import LABEL_KEYWORDS
from midway_hub.hub.credits import origins_of
from midway_hub.hub.errors import NOT_DOWNLOADED
from midway_hub.hub.sources import Resolved
from midway_hub.hub.weight_files import CONFIG, Shape, read_object, shapes_of
from midway_hub.models.auto.base_configs import DEFAULT_LABELS
from midway_hub.models.auto.global_state import quiet_loading
from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.frozen import AnyEncoder, config_for_encoder
from midway_hub.models.encoders.importing import empty_encoder, includes_encoder, is_importable, load_encoder
from midway_hub.models.encoders.libraries import load_external
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.heads.staleness import start_histories
from midway_hub.models.layers.sampling import sample_weights
from midway_hub.models.rules import checked_precision
from midway_hub.models.running.devices import checked_device, choose_device
from midway_hub.models.running.precision import best_precision, explain_precision
from midway_hub.models.storage.adapters import load_adapter, split_adapter
from midway_hub.models.storage.attaching import attach_heads
from midway_hub.models.storage.cards import licence_of
from midway_hub.models.storage.load_report import LoadedState, LoadReport
from midway_hub.models.storage.own_classes import (
    edited_classes,
    kept_rows,
    placeholders,
    requested_classes,
    stored_labels,
)
from midway_hub.models.storage.parts import map_tensors, stored_processor
from midway_hub.models.storage.resolving import resolve, resolve_part
from midway_hub.models.storage.states import restore_flags, submodule_state
from midway_hub.models.storage.weight_checks import PENDING_WEIGHTS, StoredWeights, WeightsMismatchError, check_keys
from midway_hub.registry import HeadSource

logger = logging.getLogger("midway_hub")

ALIGNMENT = 64  # bytes, as in torch's own allocator

ACCESS_KEYWORDS = ("cache_dir", "local_files_only", "token", "force_download")  # those of `Repository`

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


def load_model(
    model_class: Any,
    read_folder: Callable[..., Any],
    name_or_path: str | Path,
    *model_args: Any,
    heads: Any,
    classes: Any,
    revision: str | None,
    dtype: str,
    device: torch.device | str | None,
    strict: bool,
    **kwargs: Any,
) -> tuple[Any, dict[str, Any]]:
    """Load a model, and return it with transformers' loading information.

    Args:
        model_class: A subclass of `MidwayPreTrainedModel`, whose `from_pretrained` describes the other arguments.
        read_folder: Transformers' own `from_pretrained` of that class.
        dtype: The result of `requested_precision`.
    """
    started = time.perf_counter()

    # Check the arguments before anything is downloaded.
    check_keywords(kwargs)
    head_list = head_sources(heads)
    class_names = requested_classes(kwargs, model_class.labels_of)
    name_or_path, adapter = split_adapter(name_or_path, kwargs.pop("adapter_kwargs", None) or {})
    adapter_name = None if adapter is None else kwargs.pop("adapter_name", None)
    access = {name: kwargs.pop(name) for name in ACCESS_KEYWORDS if name in kwargs}
    device = None if device is None else checked_device(device)
    target_device = device or (choose_device() if kwargs.get("device_map") else torch.device("cpu"))
    if dtype == "int8" and target_device.type != "cpu":
        raise ValueError(f"int8 runs only on the CPU, not on {target_device}; use dtype best, or device cpu")
    weight_dtype = best_precision(target_device) if dtype == "best" else ("float32" if dtype == "int8" else dtype)

    # Find the files, and read them.
    if registry.is_encoder(name_or_path):
        mapped_device = device_of_map(kwargs.pop("device_map", None))
        device = device or mapped_device
        source = f"{name_or_path}@{revision}" if revision else str(name_or_path)
        model, files, info = _load_encoder_alone(model_class, source, class_names, weight_dtype, access, kwargs)
        stored_classes = licence = None
    else:
        selection = {name: kwargs.pop(name, None) for name in ("subfolder", "variant")}
        files = resolve(name_or_path, revision=revision, **selection, **access)
        stored = read_object(files.directory / CONFIG)
        class_names = class_names or edited_classes(kwargs.get("config"), stored, model_class.labels_of)
        config, kwargs = _read_config(files.directory, kwargs)
        ignored = _choose_labels(config, stored, model_class.labels_of, class_names)
        model, info = _load_files(
            read_folder,
            files,
            config,
            access,
            *model_args,
            strict=strict,
            ignored=ignored,
            dtype=weight_dtype,
            **kwargs,
        )
        model.head_histories = start_histories(model, stored.get("stale_heads", ()))
        stored_classes = _stored_classes(config, stored, model_class.labels_of)
        licence = None if head_list else licence_of(files)
    model.name_or_path = model.config.name_or_path = os.fspath(name_or_path)  # which adapters record as their base
    model.load_report = LoadReport(
        **{name: value for name, value in vars(files).items() if name != "source"},
        dtype=model.dtype,
        precision=model.precision,
        missing=tuple(sorted(info["missing_keys"])),
        unexpected=tuple(sorted(info["unexpected_keys"])),
    )

    # Attach heads while the weights that they are compared with are on the CPU.
    for head in head_list:
        attach_heads(model, head, resolve_part(head.name, **access))
    if device is not None:
        model.to(device)
    if dtype == "int8":
        _quantise(model)

    # Record the loaded state, which saving compares with, and apply the classes and the adapter.
    model.loaded_state = LoadedState(
        samples={name: sample_weights(part) for name, part in model.named_children()},
        classes=stored_classes,
        licence=licence,
        cache_dir=access.get("cache_dir"),
        local_files_only=bool(access.get("local_files_only")),
    )
    if class_names is not None:
        model._set_classes(class_names)
    model._prepare_segmentation(classes)
    model.loaded_state = replace(model.loaded_state, processor=model.image_processor.to_dict())
    if adapter is not None:
        adapter_files = load_adapter(model, adapter, adapter_name, access, has_names=class_names is not None)
        model.loaded_state = replace(model.loaded_state, adapter_files=adapter_files)
    precision = explain_precision(target_device) if dtype == "best" else model.precision
    model.load_report = replace(model.load_report, precision=precision, seconds=time.perf_counter() - started)
    return model, info


def _stored_classes(config: MidwayConfig, stored: Mapping[str, Any], labels_of: str) -> tuple[str, ...] | None:
    """Return the classes of a checkpoint's video classifier, or of its segmentation head; None if it lacks that."""
    if labels_of == "video":
        return stored_labels(stored) if stored.get("labels_of") == "video" else None
    return config.head_labels if stored.get("segmentation_head") else None


def _choose_labels(
    config: MidwayConfig,
    stored: Mapping[str, Any],
    labels_of: str,
    names: Sequence[str] | None,
) -> tuple[str, ...]:
    """Set `id2label` for the class that is loaded, and return the prefixes of the stored keys to ignore.

    If any class of a stored classifier is kept, it is loaded with its stored names. `_set_classes` then moves its rows.
    """
    was_video = stored.get("labels_of") == "video"
    if labels_of == "video":
        trained = stored_labels(stored) if was_video else ()
        names = names or trained or DEFAULT_LABELS
        config.set_labels(trained if names == placeholders(len(trained)) or kept_rows(trained, names) else names)
        config.labels_of = labels_of

        # A new layer infers its type from its labels. Those of a regression would pass for multi-label ones.
        if config.num_labels != len(trained) and config.problem_type == stored.get("problem_type") != "regression":
            config.problem_type = None
    elif was_video or config.labels_of == "video":
        config.__dict__.pop("labels_of", None)
        config.set_labels(config.head_labels)
        config.problem_type = None
        return ("classifier.",)
    return ()


def _load_files(
    read_folder: Callable[..., Any],
    files: Resolved,
    config: MidwayConfig,
    access: Mapping[str, Any],
    *model_args: Any,
    strict: bool,
    ignored: tuple[str, ...],
    dtype: torch.dtype | str,
    ignore_mismatched_sizes: bool = False,
    **kwargs: Any,
) -> tuple[Any, dict[str, Any]]:
    """Load a checkpoint's folder with transformers. An external encoder is loaded separately, and added afterwards."""
    flags = config.__dict__.pop("trainable", {})
    config.__dict__.pop("stale_heads", None)
    processor = stored_processor(files.directory, config)
    shapes = shapes_of(files.directory, files.variant)
    encoder = _load_encoder_of(config, files, shapes, access)  # first, so that a missing download fails at once

    for pattern, replacement in (kwargs.get("key_mapping") or {}).items():
        shapes = {re.sub(pattern, replacement, key, count=1): shape for key, shape in shapes.items()}
    stored = StoredWeights(
        shapes, files.source, strict, any_shapes=ignore_mismatched_sizes, encoder_follows=encoder is not None
    )
    stored.check_depths(config)
    with quiet_loading(), PENDING_WEIGHTS.set(stored):
        model, info = read_folder(
            str(files.directory),
            *model_args,
            config=config,
            dtype=dtype,
            variant=files.variant,
            use_safetensors=True,
            output_loading_info=True,
            ignore_mismatched_sizes=True,
            **kwargs,
        )
    if mismatched := sorted(key for key, *_ in info["mismatched_keys"]):
        logger.warning("newly initialised, because their stored shapes differ: %s", some_of(mismatched))
    for kind in ("missing_keys", "unexpected_keys"):
        info[kind] = {key for key in stored.without_separate_keys(info[kind]) if not key.startswith(ignored)}
    check_keys((), info["unexpected_keys"], (), source=files.source, strict=strict)
    if added := sorted(info["missing_keys"]):
        logger.warning("newly initialised, because the checkpoint lacks them: %s", some_of(added))

    align(model)
    if config.encoder is None:
        _attach_classifiers(model, files, shapes)
    model._weights_loaded(encoder)
    restore_flags(model, flags)
    model.image_processor = processor
    model.origins = origins_of(files)
    return model, info


def _attach_classifiers(model: nn.Module, files: Resolved, keys: Container[str]) -> None:
    """Restore a linear layer that was saved as an encoder's `head`, where timm and DINOv2 keep theirs."""
    for name, encoder in model.named_children():
        if f"{name}.head.weight" in keys:
            state = submodule_state(map_tensors(files), f"{name}.head.")
            encoder.num_classes = len(state["weight"])
            head = nn.Linear(encoder.embed_dim, encoder.num_classes, bias="bias" in state, device="meta")
            encoder.head = head.to_empty(device=model.device).to(model.dtype).eval()
            encoder.head.load_state_dict(state)


def _read_config(directory: Path, kwargs: dict[str, Any]) -> tuple[MidwayConfig, dict[str, Any]]:
    """Read the configuration as transformers would, and return a copy with the keywords that are not values of it."""
    config = kwargs.pop("config", None)
    if not isinstance(config, MidwayConfig):
        source = directory if config is None else config
        try:
            config, kwargs = MidwayConfig.from_pretrained(source, return_unused_kwargs=True, **kwargs)
        except (AttributeError, TypeError, ValueError, RecursionError) as error:  # ours, or transformers' own
            raise ValueError(
                f"the configuration in {source} is invalid: {error}. {UPGRADE_ADVICE} Otherwise correct config.json, "
                "or download it again"
            ) from error
    config.check_values()
    return copy.copy(config), {name: value for name, value in kwargs.items() if name not in LABEL_KEYWORDS}


def _load_encoder_of(
    config: MidwayConfig, files: Resolved, shapes: Mapping[str, Shape], access: Mapping[str, Any]
) -> AnyEncoder | None:
    """Load the external encoder that a configuration names, with the checkpoint's weights for it if there are any."""
    if config.encoder is None:
        return None
    source = FrozenEncoderConfig.of(config.encoder)
    encoder: AnyEncoder
    if includes_encoder(config, shapes):
        with torch.inference_mode(False):
            encoder = empty_encoder(source).to_empty(device="cpu").float()
    else:
        try:
            encoder = load_encoder(source, **access)
        except NOT_DOWNLOADED as error:
            if is_importable(config) and files.kind != "registry name":
                error.args = (f"{error} A folder from save_pretrained(..., include_encoder=True) needs no download.",)
            raise

    if any(key.startswith("student.") for key in shapes):
        try:
            encoder.load_state_dict(submodule_state(map_tensors(files), "student."))
        except RuntimeError as error:
            raise WeightsMismatchError(
                f"the encoder's weights from {files.source} do not fit {encoder.config}. Merge adapters before "
                f"saving, and load with the version of {encoder.config.library} that saved them. {error}"
            ) from error
    return encoder


def _load_encoder_alone(
    model_class: Any,
    source: str,
    class_names: Sequence[str] | None,
    dtype: torch.dtype | str,
    access: Mapping[str, Any],
    kwargs: dict[str, Any],
) -> tuple[Any, Resolved, dict[str, Any]]:
    """Build a network around another library's encoder. Return it with its source and its loading information."""
    if not hasattr(model_class, "set_head"):
        raise ValueError(
            f"{source} is an external encoder; load it with MidwayNetwork, or load the backbone with its own library"
        )
    if kwargs.get("_from_pipeline"):  # which passes the configuration that it has read from this encoder
        kwargs.pop("config", None)
    if model_class.labels_of == "video":
        kwargs = {name: value for name, value in kwargs.items() if name not in LABEL_KEYWORDS}
        kwargs |= {"labels_of": "video", "id2label": dict(enumerate(class_names or DEFAULT_LABELS))}
    for name in NEED_STORED_WEIGHTS:
        if kwargs.get(name):
            raise ValueError(f"{name} does not apply to the external encoder {source}; omit it")
    check_config_keywords([name for name in kwargs if name not in NEED_STORED_WEIGHTS], source)

    external = load_external(source, **access)
    model = build_with_encoder(
        model_class, config_for_encoder(external, {"dynamics": False, **kwargs}), external
    ).eval()
    if dtype != "auto":
        model.to(getattr(torch, dtype) if isinstance(dtype, str) else dtype)
    encoder = FrozenEncoderConfig.of(model.config.encoder)
    files = Resolved(
        kind="encoder",
        name=str(encoder),
        directory=Path(),
        commit=encoder.revision if encoder.trained else None,
        sha256={"encoder": str(encoder.sha256)},
    )
    return model, files, {"missing_keys": set(), "unexpected_keys": set(), "mismatched_keys": set(), "error_msgs": []}


def build_with_encoder(model_class: Any, config: MidwayConfig, encoder: AnyEncoder) -> Any:
    """Return `model_class(config, encoder)`, also for a subclass whose `__init__` takes only `config`."""
    with PENDING_WEIGHTS.set(StoredWeights({}, "its encoder", strict=False, encoder_follows=True)):
        model = model_class(config)
    model._weights_loaded(encoder)
    return model


def _quantise(model: Any) -> None:
    for encoder in (part for part in model.children() if isinstance(part, AnyEncoder)):
        if not isinstance(encoder, MidwayEncoder) or encoder.rope:
            source = model.config.encoder["source"] if model.config.encoder else "one with rotary positions"
            raise ValueError(
                f"int8 is available for Midway encoders, DINO ViT-S/16 and DINOv2-small, got {source}; use float32"
            )
        encoder.quantise()


@torch.no_grad()
def align(model: nn.Module) -> None:
    """Copy the weights that are not aligned in memory, as those of a memory-mapped safetensors file may be.

    Vectorised kernels round differently on unaligned rows, so a loaded network would give other results than the one
    that was saved.

    On Windows all weights are copied, because a mapped file could not be saved over.
    """
    for tensor in (*model.parameters(), *model.buffers()):
        if tensor.device.type == "cpu" and (IS_WINDOWS or tensor.data_ptr() % ALIGNMENT):
            tensor.data = tensor.data.clone()


# Arguments


def check_keywords(kwargs: dict[str, Any]) -> None:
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


def requested_precision(dtype: torch.dtype | str | None, torch_dtype: torch.dtype | str | None) -> str:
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
