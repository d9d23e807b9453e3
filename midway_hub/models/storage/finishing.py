"""The last step of loading: heads, device, classes and adapter, and the records of what was loaded."""

import os
from collections.abc import Mapping
from typing import Any

from midway_hub.hub.sources import Resolved
from midway_hub.models.encoders.frozen import AnyEncoder
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.layers.sampling import sample_weights
from midway_hub.models.storage.adapters import load_adapter
from midway_hub.models.storage.arguments import LoadOptions
from midway_hub.models.storage.heads.attaching import attach_heads
from midway_hub.models.storage.load_report import LoadedState, LoadReport
from midway_hub.models.storage.resolving import resolve_part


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


def _quantise(model: Any) -> None:
    for encoder in (part for part in model.children() if isinstance(part, AnyEncoder)):
        if not isinstance(encoder, MidwayEncoder) or encoder.rope:
            source = model.config.encoder["source"] if model.config.encoder else "one with rotary positions"
            raise ValueError(
                f"int8 is available for Midway encoders, DINO ViT-S/16 and DINOv2-small, got {source}; use float32"
            )
        encoder.quantise()
