"""Load a checkpoint: find its folder, let transformers read it, and add what the caller has asked for."""

import copy
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from midway_hub._utils.version import UPGRADE_ADVICE
from midway_hub.hub.configs import LABEL_KEYWORDS
from midway_hub.hub.credits import origins_of
from midway_hub.hub.sources import Resolved
from midway_hub.hub.weight_files import CONFIG, read_object, shapes_of
from midway_hub.models.auto.global_state import quiet_loading
from midway_hub.models.config import MidwayConfig
from midway_hub.models.heads.staleness import start_histories
from midway_hub.models.storage.alignment import align
from midway_hub.models.storage.arguments import LoadOptions
from midway_hub.models.storage.finishing import finish_loading
from midway_hub.models.storage.heads.own_classes import edited_classes
from midway_hub.models.storage.heads.parts import stored_processor
from midway_hub.models.storage.resolving import resolve
from midway_hub.models.storage.sharing.cards import licence_of
from midway_hub.models.storage.states import restore_flags, with_mapped_keys
from midway_hub.models.storage.stored_encoders import attach_classifiers, load_encoder_of
from midway_hub.models.storage.weight_checks import PENDING_WEIGHTS, StoredWeights

WEIGHT_ENTRIES = ("trainable", "stale_heads")  # of `config.json`, which describe the weights and not the architecture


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
    model, info = _read_checkpoint(model_class, read_folder, files, config, options, ignored)
    restore_flags(model, stored.get("trainable", {}))
    model.head_histories = start_histories(model, stored.get("stale_heads", ()))

    # 3. Add the heads, the classes and the adapter that the caller has asked for.
    stored_classes = model_class._stored_classes(config, stored)
    finish_loading(model, files, info, options, stored_classes=stored_classes, licence=licence_of(files))
    return model, info


def _read_config(directory: Path, options: LoadOptions) -> tuple[MidwayConfig, dict[str, Any]]:
    """Return a new configuration with the caller's values, and the keywords that are not values of it."""
    config: Any = options.config
    keywords = options.keywords
    if not isinstance(config, MidwayConfig):
        source = directory if config is None else config
        try:
            config, keywords = MidwayConfig.from_pretrained(
                source, return_unused_kwargs=True, **options.access, **keywords
            )
        except (AttributeError, TypeError, ValueError, RecursionError) as error:  # ours, or transformers' own
            values = [name for name in keywords if hasattr(MidwayConfig, name)]
            arguments = f"Check the arguments {', '.join(values)}. " if values else ""
            raise ValueError(
                f"the configuration in {source} is invalid: {error}. {arguments}{UPGRADE_ADVICE} Otherwise correct "
                "config.json, or download it again"
            ) from error
    config = copy.copy(config)
    for name in WEIGHT_ENTRIES:
        vars(config).pop(name, None)
    config.check_values()
    return config, {name: value for name, value in keywords.items() if name not in (*LABEL_KEYWORDS, *options.access)}


def _read_checkpoint(
    model_class: type,
    read_folder: Callable[..., Any],
    files: Resolved,
    config: MidwayConfig,
    options: LoadOptions,
    ignored: tuple[str, ...],
) -> tuple[Any, dict[str, Any]]:
    """Rebuild the model that was saved. Keys with an `ignored` prefix may be missing or unexpected."""
    processor = stored_processor(files.directory, config)
    key_mapping = options.keywords.get("key_mapping") or {}
    shapes = with_mapped_keys(shapes_of(files.directory, files.variant), key_mapping)
    encoder = load_encoder_of(config, files, shapes, key_mapping, options.access)  # first: a download may be missing
    weights = StoredWeights(
        shapes,
        files.source,
        strict=options.strict,
        any_shapes=options.ignore_mismatched_sizes,
        encoder_follows=encoder is not None,
    )
    weights.check_depths(config)

    with quiet_loading(), PENDING_WEIGHTS.set({model_class: weights}):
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
        attach_classifiers(model, files, shapes, key_mapping)
    model._weights_loaded(encoder)
    model.image_processor = processor
    model.origins = origins_of(files)
    return model, info
