"""Save a network: transformers writes the weights and the configuration, and they replace an earlier save at once."""

import copy
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor, nn

from midway_hub.hub.credits import encoder_origin, merged, write_credits
from midway_hub.hub.weight_files import (
    CARD,
    PREPROCESSOR,
    check_replaceable,
    relative_source,
    replacing_checkpoint,
    weight_names,
)
from midway_hub.models.auto.global_state import without_bars
from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.external import ExternalEncoder
from midway_hub.models.encoders.frozen import AnyEncoder
from midway_hub.models.encoders.importing import is_importable
from midway_hub.models.encoders.published import WRAPPED
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.heads.staleness import stale_heads
from midway_hub.models.layers.initialisation import SkipMetaInitialisation
from midway_hub.models.layers.sampling import is_sharded
from midway_hub.models.storage.adapters import write_tags
from midway_hub.models.storage.heads.parts import stored_processor
from midway_hub.models.storage.sharing.cards import renew_card
from midway_hub.models.storage.states import flags_to_store, stored_form, submodule_state
from midway_hub.models.storage.weight_checks import NETWORK_PARTS, PENDING_WEIGHTS, StoredWeights
from midway_hub.models.storage.wrappers import check_loadable, tensor_shapes, unwrapped_keys


def save_model(
    model: Any,
    write_folder: Callable[..., None],
    directory: Path,
    *,
    is_main_process: bool,
    state_dict: dict[str, Tensor] | None,
    variant: str | None,
    include_encoder: bool,
    **kwargs: Any,
) -> None:
    """Save a model in a folder.

    Args:
        model: A `MidwayPreTrainedModel` without wrappers, whose `save_pretrained` describes the other arguments.
        write_folder: Transformers' own `save_pretrained` of that model.
    """
    _check_classifiers(model)
    check_nothing_is_lost(model, directory)
    state_dict = None if state_dict is None else unwrapped_keys(state_dict)
    config, tensors = stored_form(model, state_dict)
    is_adapter = getattr(model, "_hf_peft_config_loaded", False)
    if is_adapter:  # only that is saved, under the keys by which `load_adapter` finds its layers
        tensors = dict(model.state_dict() if state_dict is None else state_dict)
    if is_main_process or state_dict != {}:  # FSDP may gather the state in the main process alone
        _check_keys(model, config, tensors)
    if include_encoder and config.encoder is not None:
        if not is_importable(config):
            raise ValueError(
                f"include_encoder supports DINOv2-small and DINO ViT-S/16, not {config.encoder['source']}. Save "
                "without it, and copy the Hugging Face cache (HF_HOME) to the other machine as well"
            )
        state = {**model.state_dict(), **(state_dict or {})}
        tensors |= {key: tensor for key, tensor in state.items() if key.startswith("student.")}
    if model.config.encoder is not None:
        kwargs.setdefault("save_original_format", False)  # else transformers renames the keys of its own models

    # With a distributed checkpoint, every process writes its own part of one folder.
    in_place = not is_main_process or kwargs.get("distributed_checkpoint")
    with nullcontext(directory) if in_place else replacing_checkpoint(directory, variant) as folder, without_bars():
        write_folder(folder, is_main_process=is_main_process, state_dict=dict(tensors), variant=variant, **kwargs)
        if not is_main_process:
            return
        if not tensors:  # transformers writes no file for a published encoder alone
            save_file({}, folder / weight_names(variant)[0], metadata={"format": "pt"})
        if not is_adapter:
            _stored_config(config, model, directory).save_pretrained(folder)
        model._save_extras(folder)

    is_default = model.image_processor.to_dict() == stored_processor(None, model.config).to_dict()
    if model._image_processor is not None or not is_default or not (directory / PREPROCESSOR).is_file():
        model.image_processor.save_pretrained(directory)

    # Credit the publisher of the encoder, if the files have weights that derive from it.
    source = config.encoder_source
    if config.encoder is not None:
        source = config.encoder["source"] if submodule_state(tensors, "student.") else None
    origins = merged(model.origins, [encoder_origin(source)] if source else [])
    is_unchanged = state_dict is None and not is_sharded(model) and not model.is_finetuned()
    write_credits(directory, origins, licence=model.loaded_state.licence if is_unchanged else None)
    if is_adapter:
        write_tags(model, directory)
    elif model.saves_card or (stale_heads(model) and (directory / CARD).is_file()):
        renew_card(directory)


def check_nothing_is_lost(model: Any, directory: Path) -> None:
    """Refuse a folder whose weights saving would delete, or whose adapter would be applied to the saved model.

    Raises:
        FileExistsError: It has such an adapter, or weights that the model's class does not load or loading skipped.
    """
    heads = NETWORK_PARTS if hasattr(model, "set_head") else ()  # a network's may be removed
    report = model.load_report
    is_source = report is not None and report.directory.resolve() == directory.resolve()
    check_replaceable(
        directory,
        model.config.model_type,
        {*model._modules, *model._parameters, *model._buffers, *heads},
        unread=report.unexpected if is_source else (),
        adapter=getattr(model, "_hf_peft_config_loaded", False),
    )


def _stored_config(config: MidwayConfig, model: Any, directory: Path) -> MidwayConfig:
    """Return `config` with what else loading has to know of a model, and without the absolute path of an encoder."""
    config = copy.deepcopy(config)
    config.update({"dtype": model.config.dtype, "architectures": model.config.architectures})
    state = {"trainable": flags_to_store(model, model._frozen_by_default(config)), "stale_heads": stale_heads(model)}
    for name, value in state.items():
        config.__dict__.pop(name, None)
        config.update({name: value} if value else {})
    if config.encoder is not None:
        config.encoder["source"] = relative_source(config.encoder["source"], directory)
    else:
        config.__dict__.pop("encoder_unfrozen", None)  # an encoder of the checkpoint's own starts trainable anyway
    return config


def _check_keys(model: Any, config: MidwayConfig, tensors: dict[str, Tensor]) -> None:
    """Refuse tensors that do not fit the network that loading builds from `config`. A subclass may add its own."""
    if getattr(model, "is_quantized", False):  # transformers' quantisers store and load keys of their own
        return
    if getattr(model, "_hf_peft_config_loaded", False):  # transformers picks an adapter's tensors by its name
        names = set(model.active_adapters())
        own = {key: each for key, each in model.named_parameters() if not names.isdisjoint(key.split("."))}
        check_loadable({key: tensor for key, tensor in tensors.items() if key in own}, tensor_shapes(own))
        return

    no_weights = StoredWeights({}, "this model", strict=False)  # so that no encoder is downloaded
    own_class = next(each for each in type(model).__mro__ if each.__module__.startswith("midway_hub.models."))
    with torch.device("meta"), SkipMetaInitialisation(), PENDING_WEIGHTS.set({own_class: no_weights}):
        expected = tensor_shapes(own_class(copy.deepcopy(config)).state_dict())
    if submodule_state(tensors, f"student.{WRAPPED}") and isinstance(model.student, ExternalEncoder):
        expected |= {f"student.{WRAPPED}{key}": shape for key, shape in model.student.original_shapes.items()}

    # Loading builds an encoder's `head` from its weights, and a subclass builds the layers that it adds.
    added = {"student.head", "teacher.head"}
    if type(model) is not own_class:
        added |= {*model._modules, *model._parameters, *model._buffers}
    prefixes = tuple(f"{name}." for name in added)
    checked = {key: each for key, each in tensors.items() if key in expected or not f"{key}.".startswith(prefixes)}
    check_loadable(checked, expected)


def _check_classifiers(model: Any) -> None:
    """Refuse an encoder's `head` that loading could not rebuild from the shapes of its weights."""
    if getattr(model, "_hf_peft_config_loaded", False):  # only the adapter is saved
        return
    for name, part in model.named_children():
        head = getattr(part, "head", None) if isinstance(part, AnyEncoder) else None
        if head is not None and head.state_dict() and not (isinstance(part, MidwayEncoder) and type(head) is nn.Linear):
            raise ValueError(
                f"from_pretrained could not rebuild {name}.head, a {type(head).__name__}, so nothing was saved. Keep "
                "your classifier beside the network, or save both with torch.save(net.state_dict(), FILE)"
            )
