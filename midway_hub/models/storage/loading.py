"""Load a checkpoint: find its folder, let transformers read it, and add what the caller has asked for."""

import copy
import os
import re
from collections.abc import Callable, Container, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from midway_hub._utils.files.atomic import IS_WINDOWS
from midway_hub._utils.version import UPGRADE_ADVICE
from midway_hub.hub.configs import LABEL_KEYWORDS
from midway_hub.hub.credits import origins_of
from midway_hub.hub.errors import NOT_DOWNLOADED
from midway_hub.hub.sources import Resolved
from midway_hub.hub.weight_files import CONFIG, Shape, read_object, shapes_of
from midway_hub.models.auto.global_state import quiet_loading
from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.frozen import AnyEncoder
from midway_hub.models.encoders.importing import empty_encoder, includes_encoder, is_importable, load_encoder
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.heads.staleness import start_histories
from midway_hub.models.layers.sampling import sample_weights
from midway_hub.models.storage.adapters import load_adapter
from midway_hub.models.storage.arguments import LoadOptions
from midway_hub.models.storage.heads.attaching import attach_heads
from midway_hub.models.storage.heads.own_classes import edited_classes
from midway_hub.models.storage.heads.parts import map_tensors, stored_processor
from midway_hub.models.storage.load_report import LoadedState, LoadReport
from midway_hub.models.storage.resolving import resolve, resolve_part
from midway_hub.models.storage.sharing.cards import licence_of
from midway_hub.models.storage.states import restore_flags, submodule_state
from midway_hub.models.storage.weight_checks import PENDING_WEIGHTS, StoredWeights, WeightsMismatchError

ALIGNMENT = 64  # bytes, as in torch's own allocator


def load_model(model_class: Any, read_folder: Callable[..., Any], options: LoadOptions) -> tuple[Any, dict[str, Any]]:
    """Load a checkpoint.

    Args:
        model_class: A subclass of `MidwayPreTrainedModel`.
        read_folder: Transformers' own `from_pretrained` of that class.
        options: The arguments of our `from_pretrained`.

    Returns:
        The model in eval mode, and transformers' loading information.
    """
    # 1. Turn the name into a local folder.
    files = resolve(
        options.name, revision=options.revision, subfolder=options.subfolder, variant=options.variant, **options.access
    )

    # 2. Read the configuration and the weights.
    stored = read_object(files.directory / CONFIG)
    class_names = options.class_names or edited_classes(options.config, stored, model_class.labels_of)
    config, keywords = _read_config(files.directory, options)
    options = replace(options, class_names=class_names, keywords=keywords)
    ignored = model_class._adapt_labels(config, stored, class_names)
    model, info = _read_checkpoint(read_folder, files, config, options, ignored)
    model.head_histories = start_histories(model, stored.get("stale_heads", ()))

    # 3. Add the heads, the classes and the adapter that the caller has asked for.
    stored_classes = model_class._stored_classes(config, stored)
    finish_loading(model, files, info, options, stored_classes=stored_classes, licence=licence_of(files))
    return model, info


def _read_config(directory: Path, options: LoadOptions) -> tuple[MidwayConfig, dict[str, Any]]:
    """Read the configuration as transformers would, and return a copy with the keywords that are not values of it."""
    config: Any = options.config
    keywords = options.keywords
    if not isinstance(config, MidwayConfig):
        source = directory if config is None else config
        try:
            config, keywords = MidwayConfig.from_pretrained(source, return_unused_kwargs=True, **keywords)
        except (AttributeError, TypeError, ValueError, RecursionError) as error:  # ours, or transformers' own
            raise ValueError(
                f"the configuration in {source} is invalid: {error}. {UPGRADE_ADVICE} Otherwise correct config.json, "
                "or download it again"
            ) from error
    config.check_values()
    return copy.copy(config), {name: value for name, value in keywords.items() if name not in LABEL_KEYWORDS}


def _read_checkpoint(
    read_folder: Callable[..., Any],
    files: Resolved,
    config: MidwayConfig,
    options: LoadOptions,
    ignored: tuple[str, ...],
) -> tuple[Any, dict[str, Any]]:
    """Rebuild the model that was saved. Keys with an `ignored` prefix may be missing or unexpected."""
    flags = config.__dict__.pop("trainable", {})  # these two entries describe the weights, not the architecture
    config.__dict__.pop("stale_heads", None)
    processor = stored_processor(files.directory, config)
    shapes = shapes_of(files.directory, files.variant)
    encoder = _load_encoder_of(config, files, shapes, options.access)  # first, so that a missing download fails at once

    for pattern, replacement in (options.keywords.get("key_mapping") or {}).items():
        shapes = {re.sub(pattern, replacement, key, count=1): shape for key, shape in shapes.items()}
    weights = StoredWeights(
        shapes,
        files.source,
        strict=options.strict,
        any_shapes=options.ignore_mismatched_sizes,
        encoder_follows=encoder is not None,
    )
    weights.check_depths(config)

    with quiet_loading(), PENDING_WEIGHTS.set(weights):
        model, info = read_folder(
            str(files.directory),
            *options.model_args,
            config=config,
            dtype=options.dtype,
            variant=files.variant,
            use_safetensors=True,
            output_loading_info=True,
            ignore_mismatched_sizes=True,  # `post_init` checks the shapes, before the model takes memory
            **options.keywords,
        )
    info = weights.checked_info(info, ignored)

    # Add what transformers does not load.
    align(model)
    if encoder is None:
        _attach_classifiers(model, files, shapes)
    model._weights_loaded(encoder)
    restore_flags(model, flags)
    model.image_processor = processor
    model.origins = origins_of(files)
    return model, info


def finish_loading(
    model: Any,
    files: Resolved,
    info: Mapping[str, Any],
    options: LoadOptions,
    *,
    stored_classes: tuple[str, ...] | None = None,
    licence: str | None = None,
) -> None:
    """Apply the options to a model that has its weights, and give it its `load_report` and `loaded_state`.

    Args:
        model: It is changed in place.
        files: Where its weights came from.
        info: Transformers' loading information.
        options: The arguments of `from_pretrained`.
        stored_classes: Those of the checkpoint's classifier or segmentation head.
        licence: That of the checkpoint.
    """
    model.name_or_path = model.config.name_or_path = os.fspath(options.name)  # which adapters record as their base
    model.load_report = LoadReport(
        **{name: value for name, value in vars(files).items() if name != "source"},
        dtype=model.dtype,
        precision=options.precision or model.precision,
        missing=tuple(sorted(info["missing_keys"])),
        unexpected=tuple(sorted(info["unexpected_keys"])),
    )

    # Attach heads while the weights that they are compared with are on the CPU.
    for head in options.heads:
        attach_heads(model, head, resolve_part(head.name, **options.access))
    if options.device is not None:
        model.to(options.device)
    if options.int8:
        _quantise(model)

    # Saving compares the model with this state, so new classes and an adapter count as changes.
    model.loaded_state = LoadedState(
        samples={name: sample_weights(part) for name, part in model.named_children()},
        processor=model.image_processor.to_dict(),
        classes=stored_classes,
        licence=None if options.heads else licence,
        cache_dir=options.access.get("cache_dir"),
        local_files_only=bool(options.access.get("local_files_only")),
    )
    if options.class_names is not None:
        model._set_classes(options.class_names)
    model._prepare_segmentation(options.classes)
    if options.adapter is not None:
        has_names = options.class_names is not None
        load_adapter(model, options.adapter, options.adapter_name, options.access, has_names=has_names)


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


def _attach_classifiers(model: nn.Module, files: Resolved, keys: Container[str]) -> None:
    """Restore a linear layer that was saved as an encoder's `head`, where timm and DINOv2 keep theirs."""
    for name, encoder in model.named_children():
        if f"{name}.head.weight" in keys:
            state = submodule_state(map_tensors(files), f"{name}.head.")
            encoder.num_classes = len(state["weight"])
            head = nn.Linear(encoder.embed_dim, encoder.num_classes, bias="bias" in state, device="meta")
            encoder.head = head.to_empty(device=model.device).to(model.dtype).eval()
            encoder.head.load_state_dict(state)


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
