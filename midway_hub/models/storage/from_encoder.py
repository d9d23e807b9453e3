"""Build a network around an encoder, without a checkpoint: `from_pretrained("dinov2_small")` and the like."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from midway_hub.hub.sources import Resolved
from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.frozen import AnyEncoder, config_for_encoder
from midway_hub.models.encoders.libraries import load_external
from midway_hub.models.storage.arguments import LoadOptions, check_config_keywords, device_of_map
from midway_hub.models.storage.finishing import finish_loading
from midway_hub.models.storage.weight_checks import PENDING_WEIGHTS, StoredWeights

NEED_STORED_WEIGHTS = (
    "key_mapping",
    "quantization_config",
    "distributed_config",
    "device_mesh",
    "fusion_config",
    "max_memory",
    "offload_folder",
)
"""Keywords of transformers that do not apply to an external encoder, which its own library loads."""


def load_encoder_alone(model_class: Any, options: LoadOptions) -> tuple[Any, dict[str, Any]]:
    """Load another library's encoder as a network, by default without dynamics. Returns what `load_model` does."""
    source = f"{options.name}@{options.revision}" if options.revision else str(options.name)
    values = {"dynamics": False, **options.keywords}
    mapped_device = device_of_map(values.pop("device_map", None))
    _check_options(model_class, source, options)

    encoder = load_external(source, **options.access)
    config = config_for_encoder(encoder, values)
    model_class._adapt_labels(config, {}, options.class_names)
    model = build_with_encoder(model_class, config, encoder).eval()
    if options.dtype != "auto":
        model.to(getattr(torch, options.dtype) if isinstance(options.dtype, str) else options.dtype)

    loaded = FrozenEncoderConfig.of(model.config.encoder)
    files = Resolved(
        kind="encoder",
        name=str(loaded),
        directory=Path(),
        commit=loaded.revision if loaded.trained else None,
        sha256={"encoder": str(loaded.sha256)},
    )
    info: dict[str, Any] = {"missing_keys": set(), "unexpected_keys": set(), "mismatched_keys": set(), "error_msgs": []}
    finish_loading(model, files, info, replace(options, device=options.device or mapped_device))
    return model, info


def _check_options(model_class: Any, source: str, options: LoadOptions) -> None:
    """Refuse the classes and the arguments that need a checkpoint."""
    if not hasattr(model_class, "set_head"):
        raise ValueError(
            f"{source} is an external encoder; load it with MidwayNetwork, or load the backbone with its own library"
        )
    keywords = options.keywords
    given = {
        "config": None if keywords.get("_from_pipeline") else options.config,  # a pipeline passes this encoder's own
        "subfolder": options.subfolder,
        "variant": options.variant,
        **{name: keywords.get(name) for name in NEED_STORED_WEIGHTS},
    }
    for name, value in given.items():
        if value:
            raise ValueError(f"{name} does not apply to the external encoder {source}; omit it")
    check_config_keywords([name for name in keywords if name not in given], source)


def build_with_encoder(model_class: Any, config: MidwayConfig, encoder: AnyEncoder) -> Any:
    """Return `model_class(config, encoder)`, also for a subclass whose `__init__` takes only `config`."""
    with PENDING_WEIGHTS.set({model_class: StoredWeights({}, "its encoder", strict=False, encoder_follows=True)}):
        model = model_class(config)
    model._weights_loaded(encoder)
    return model
