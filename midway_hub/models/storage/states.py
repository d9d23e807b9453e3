"""What files store of a network's state dict, and how a stored state is completed when it is loaded.

`state_dict()` always has every weight. Files leave out an encoder whose weights are the publisher's. They also
record which weights are trainable.
"""

import copy
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from torch import Tensor, nn

from midway_hub._utils.warnings import warn_user
from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.importing import known_source, load_published, with_builtin_encoder
from midway_hub.models.encoders.published import WRAPPED, PublishedMixin
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.storage.wrappers import unwrapped, unwrapped_keys


def without_published_weights(module: nn.Module, state: Mapping[str, Tensor] | None = None) -> dict[str, Tensor]:
    """Return a module's state dict, or `state`, without the encoders that still have their publisher's weights."""
    kept = dict(module.state_dict() if state is None else state)
    for name, part in module.named_modules():
        if isinstance(part, PublishedMixin) and part.published is not None:
            prefix = f"{name}." if name else ""
            if part.published.matches(submodule_state(kept, prefix)):
                kept = {key: value for key, value in kept.items() if not key.startswith(prefix)}
    return kept


def stored_form(net: Any, state: Mapping[str, Tensor] | None = None) -> tuple[MidwayConfig, dict[str, Tensor]]:
    """Return the configuration and the tensors that `save_pretrained` writes for a network, or for its `state`.

    A finetuned DINO ViT-S/16 or DINOv2-small becomes the checkpoint's own encoder, and needs no download. Hashes of a
    network are taken of this form, so that they do not change when it is saved and loaded.
    """
    net = unwrapped(net)
    config = net.config
    state = without_published_weights(net, None if state is None else unwrapped_keys(state))
    if config.encoder is None or not submodule_state(state, "student."):
        return config, state
    if isinstance(net.student, MidwayEncoder):
        config = copy.deepcopy(config)
        config.encoder = net.student.config.to_dict()  # which has the hash, even if the configuration has only a name
        return with_builtin_encoder(config), state
    stored_prefix = f"student.{WRAPPED}module."
    return config, {key.replace("student.module.", stored_prefix, 1): value for key, value in state.items()}


def complete_encoders(net: Any, state: dict[str, Tensor], prefix: str) -> None:
    """Adapt a state dict of another stage of finetuning to a network's encoders, in place."""
    student = submodule_state(state, f"{prefix}student.")
    teacher = submodule_state(state, f"{prefix}teacher.")
    config = net.config

    if teacher and net.kept_teacher:
        for key in [key for key in state if key.startswith((f"{prefix}student.", f"{prefix}teacher."))]:
            del state[key]
        state.update({f"{prefix}student.{key}": value for key, value in teacher.items()})
    elif not config.has_one_encoder:
        if not teacher and (_has_other_parts(net, state, prefix) or any("lora_" in key for key in student)):
            state.update({f"{prefix}teacher.{key}": value for key, value in student.items()})
    elif len({key.partition(".")[0] for key in submodule_state(state, prefix)}) > 1:
        # The state of a network's only head looks whole too. There, only `strict=True` says that it is.
        state.update(omitted_encoder(net, state, prefix))


def omitted_encoder(net: Any, state: Mapping[str, Tensor], prefix: str) -> dict[str, Tensor]:
    """Return the publisher's weights, if a state has all of a network but its encoder; otherwise nothing."""
    has_encoder = any(key.startswith((f"{prefix}student.", f"{prefix}teacher.")) for key in state)
    if has_encoder or not net.config.has_one_encoder or not _has_other_parts(net, state, prefix):
        return {}

    weights = {}
    if net.student.published is not None:
        weights = net.student.published_state(warn=True)
    elif net.config.dynamics and (source := known_source(net.config.encoder_source)):
        warn_user(f"The state dict has no encoder, so the weights of {source.source} are restored.")
        weights = load_published(source).state_dict()
    return {f"{prefix}student.{key}": value for key, value in weights.items()}


def _has_other_parts(net: nn.Module, state: Mapping[str, Tensor], prefix: str) -> bool:
    """Return whether a state has every parameter of a network besides its encoders."""
    return all(
        prefix + key in state for key, _ in net.named_parameters() if not key.startswith(("student.", "teacher."))
    )


def with_mapped_keys[T](state: Mapping[str, T], key_mapping: Mapping[str, str]) -> dict[str, T]:
    """Rename keys by the patterns and replacements of transformers' `key_mapping`."""
    for pattern, replacement in key_mapping.items():
        state = {re.sub(pattern, replacement, key, count=1): value for key, value in state.items()}
    return dict(state)


def submodule_state[T](state: Mapping[str, T], prefix: str) -> dict[str, T]:
    """Return the entries whose keys start with a prefix, without it."""
    return {key.removeprefix(prefix): value for key, value in state.items() if key.startswith(prefix)}


def flags_to_store(net: nn.Module, frozen_by_default: Iterable[nn.Module]) -> dict[str, bool]:
    """Return `requires_grad` by module or parameter, where it differs from what loading would give otherwise."""
    frozen = {id(parameter) for part in frozen_by_default for parameter in part.parameters()}

    def flags_below(prefix: str, module: nn.Module) -> Iterator[tuple[str, bool]]:
        for name, parameter in module.named_parameters(recurse=False):
            if parameter.requires_grad == (id(parameter) in frozen):
                yield prefix + name, parameter.requires_grad
        for name, child in module.named_children():
            inner = [*flags_below(f"{prefix}{name}.", child)]
            is_uniform = inner and len({parameter.requires_grad for parameter in child.parameters()}) == 1
            yield from [(prefix + name, inner[0][1])] if is_uniform else inner

    return dict(flags_below("", net))


def restore_flags(net: nn.Module, flags: Mapping[str, bool]) -> None:
    """Apply the result of `flags_to_store`."""
    for flag in (True, False) if flags else ():
        prefixes = tuple(f"{name}." for name in flags if flags[name] is flag)
        for name, parameter in net.named_parameters():
            if f"{name}.".startswith(prefixes):
                parameter.requires_grad_(flag)
