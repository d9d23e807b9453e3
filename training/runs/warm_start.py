"""Pretraining that starts from a checkpoint: its architecture, and which weights a method takes.

Encoder, dynamics and, where the checkpoint has them, heads are laid into the network of the method part by part.
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from midway_hub import MidwayNetwork, hub, load_encoder
from midway_hub.hub.verify import weights_digest
from midway_hub.media.files import read_json, write_json
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.conv import ConvConfig, ConvNetwork
from midway_hub.models.layers.positions import resize_position_embedding
from midway_hub.processing import IMAGENET, Normalisation
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.engine.protocol import Derived
from midway_hub.training.methods import METHODS, Method
from midway_hub.training.methods.backbone import BackboneMethod
from midway_hub.training.runs.pretraining_config import RunConfig
from midway_hub.training.tasks.base import ContinuedSettings, Inherited, shape_text

START = "start.json"  # what a run started from, as far as that is needed once it has a checkpoint of its own

ENCODER = (
    *("image_size", "patch_size", "num_channels", "embed_dim", "depth", "num_heads", "positions", "num_registers"),
    *("layer_scale", "mlp_ratio", "initializer_range"),
)
DYNAMICS = (
    *("levels", "num_motion_tokens", "motion_dim", "midway_depth", "midway_heads", "backward_heads"),
    *("predictor_depth", "predictor_heads", "backward", "refinement", "gating"),
)
MAY_DIFFER: tuple[str, ...] = ("image_size", "initializer_range", "output_stride")
"""Numbers of an architecture that the same weights do with: positions are resized, a stride is had by dilation."""

LONGEST_HEAD_WARMUP = 1000


@dataclass(frozen=True)
class Checkpoint:
    """Weights that a run can start from."""

    name: str  # what they are asked for by
    network: MidwayNetwork | ConvNetwork  # the network
    # what pretraining trained beside it, by its names there; empty where the checkpoint has none
    heads: dict[str, Tensor]
    identity: dict[str, Any]  # where they came from, and their sha256: of all names and values, and of each file


@dataclass(frozen=True)
class WarmStart:
    """What a run started from."""

    identity: dict[str, Any]  # where the weights came from, and their sha256
    architecture: dict[str, Any]  # what the method's network is made of
    new: tuple[str, ...]  # names of the trainable parameters that start from scratch
    alone: int  # optimizer steps in which they alone are trained
    told: tuple[Derived, ...]  # what is taken over and what is not, to read

    def write(self, run_dir: Path) -> None:
        write_json(run_dir / START, dataclasses.asdict(self))

    @classmethod
    def read(cls, run_dir: Path) -> WarmStart:
        keys = [field.name for field in dataclasses.fields(cls)]
        found = read_json(
            run_dir / START, "restore it from a backup, or start from scratch in another folder", keys=keys
        )
        told = tuple(Derived(**line) for line in found["told"])
        return cls(found["identity"], found["architecture"], tuple(found["new"]), found["alone"], told)


def warm_start(
    config: RunConfig,
    make: Callable[[Mapping[str, Any]], Method],
    *,
    begun: WarmStart | None = None,
    local_files_only: bool = False,
) -> tuple[Method, WarmStart]:
    """Make the method of a run with the weights of `start.weights`; `make` makes the untrained one of an architecture.

    `begun` is what the run started from, where it has a checkpoint of its own: no other weights are read then. With
    `local_files_only` the network is never asked.

    Raises:
        ConfigError: The checkpoint has nothing to give the method, or contradicts the configuration.
        OSError: The checkpoint cannot be had.
    """
    if begun is None:
        checkpoint = open_checkpoint(config.start, local_files_only=local_files_only)
        architecture = architecture_from(checkpoint, config)
        method = make(architecture)
        found = load_weights(method, checkpoint, config.start)
        trained = (name for name, parameter in method.network.named_parameters() if parameter.requires_grad)
        new = tuple(name for name in trained if name in found.fresh)
        steps, asked = method.run_length.steps, config.start.head_warmup_steps
        alone = min(steps // 10, LONGEST_HEAD_WARMUP) if asked is None else min(asked, steps)
        alone = alone if new else 0
        told = _told(checkpoint, method, found, config, alone)
        begun = WarmStart(checkpoint.identity, architecture, new, alone, tuple(told))
    else:
        method = make(begun.architecture)
    method.go_on(begun.new, alone=begun.alone, layer_decay=config.start.layer_decay)
    return method, begun


def open_checkpoint(start: ContinuedSettings, *, local_files_only: bool = False) -> Checkpoint:
    """Load what `start.weights` names; raises an OSError or ValueError where it cannot be had."""
    name, revision = str(start.weights), {} if start.revision is None else {"revision": start.revision}
    network = load_encoder(name, local_files_only=local_files_only, **revision)
    file = hub.resolve_heads(name, local_files_only=local_files_only, **revision)
    report = network.load_report if isinstance(network, MidwayNetwork) else None
    files = {} if report is None else dict(report.sha256)
    if file is not None:
        files[file.name] = hashlib.sha256(file.read_bytes()).hexdigest()
    source, commit = (name, None) if report is None else (report.source, report.commit)
    identity = {"weights": source, "commit": commit, "sha256": weights_digest(network), "files": files}
    return Checkpoint(name, network, {} if file is None else load_file(file), identity)


def architecture_from(checkpoint: Checkpoint, config: RunConfig) -> dict[str, Any]:
    """Return the architecture that a checkpoint's weights continue in: its own, but for what `model` may say otherwise.

    Raises:
        ConfigError: The method cannot train such an encoder, or `model` contradicts it.
    """
    method, found = config.method_class, checkpoint.network.config
    free = MAY_DIFFER
    if isinstance(found, ConvConfig):
        if not issubclass(method, BackboneMethod):
            others = ", ".join(sorted(name for name, each in METHODS.items() if issubclass(each, BackboneMethod)))
            raise ConfigError(
                f"start.weights={checkpoint.name} is a convolutional encoder ({found.timm}), but method {method.name} "
                f"trains a ViT; use one of these methods: {others}"
            )
        there = {"timm": found.timm, "output_stride": found.output_stride}
    else:
        there = {name: getattr(found, name) for name in (*ENCODER, *DYNAMICS)}
        if not (method.dynamics and found.dynamics and config.start.dynamics == "pretrained"):
            free = (*MAY_DIFFER, *DYNAMICS)
        if not found.dynamics:  # new ones read the blocks after 3/4, 1/2 and 1/4 of the depth, as in the paper
            there["levels"] = sorted({max(0, round(found.depth * n / 4) - 1) for n in (1, 2, 3)}, reverse=True)
    there |= _encoder(checkpoint, config)
    said = {name: value for name, value in config.model.items() if name != "encoder"}
    for name, wanted in said.items():
        if name not in free and wanted != there.get(name):
            seen = f"has {there[name]}" if name in there else "has none"
            anew = ", or train new dynamics with start.dynamics=reinitialised" if name in DYNAMICS else ""
            raise ConfigError(
                f"model.{name} is {wanted}, but start.weights={checkpoint.name} {seen}; remove the key to use the "
                f"checkpoint's architecture{anew}"
            )
    architecture = method.fitted({**there, **said}, checkpoint.name)
    try:
        method.check_architecture(architecture)
    except ValueError as error:
        raise ConfigError(
            f"method {method.name} cannot continue from start.weights={checkpoint.name}: {error}"
        ) from error
    return architecture


def _encoder(checkpoint: Checkpoint, config: RunConfig) -> dict[str, Any]:
    """Return the frozen encoder that a checkpoint's dynamics stand on, where it is not its own.

    Raises:
        ConfigError: `model.encoder` is another one than that, or than its own.
    """
    found, wanted = getattr(checkpoint.network.config, "encoder", None), config.model.get("encoder")
    there = FrozenEncoderConfig.of(found or f"midway:{checkpoint.name}")
    if wanted is not None and FrozenEncoderConfig.of(wanted).source != there.source:
        raise ConfigError(
            f"model.encoder is {FrozenEncoderConfig.of(wanted)}, but the dynamics of start.weights={checkpoint.name} "
            f"were trained on {there}; set model.encoder=null to use the checkpoint's encoder"
        )
    return {} if found is None else {"encoder": found}


def _told(checkpoint: Checkpoint, method: Method, found: Inherited, config: RunConfig, alone: int) -> Iterator[Derived]:
    start, identity, own = config.start, checkpoint.identity, method.encoder_names()[0]
    yield Derived("starts from", checkpoint.name, f"start.weights: {identity['weights']}, sha256 {identity['sha256']}")
    for part, text in found.described(own).items():
        yield Derived(f"weights of the {part}", text, "start.weights: each part is loaded completely or not at all")
    here, there = ({n.split(".")[0] for n in net.state_dict()} for net in (method.readable, checkpoint.network))
    frozen = {"student"} if getattr(method.readable.config, "encoder", None) else set()  # it is read, and no part of it
    if others := sorted(there - here - {"teacher"} - frozen):
        names = ", ".join(name.replace("_", " ") for name in others)
        yield Derived("left out of the checkpoint", names, f"method {method.name} does not train it")
    yield Derived(
        "steps of new parts alone", alone, "start.head_warmup_steps" if alone else "no part is newly initialised"
    )
    if start.layer_decay != 1:
        yield Derived(
            "learning rate of a block", f"{start.layer_decay:g} x that of the next block", "start.layer_decay"
        )


# Weights


def load_weights(method: Method, checkpoint: Checkpoint, start: ContinuedSettings) -> Inherited:
    """Lay a checkpoint's weights into a method's network, part by part: each is taken as a whole or not at all.

    Returns the network's tensors by where they come from; those that every run begins from scratch, such as queues, are
    left out. Raises a `ConfigError` where a head of the checkpoint has other sizes than the method gives it.
    """
    own, wanted = method.encoder_names()[0], method.network.state_dict()
    there = {own + name: value for name, value in state_for(method.readable, checkpoint.network).items()}
    if start.dynamics == "reinitialised":
        there = {name: value for name, value in there.items() if not name.startswith(f"{own}dynamics.")}
    there |= checkpoint.heads if start.heads == "pretrained" else {}
    _fill_averages(method, there)
    held = _by_part(there, own)
    kept: dict[str, Tensor] = {}
    fresh: dict[str, str] = {}
    for part, tensors in _by_part(wanted, own, without=getattr(method.network, "of_the_run", ())).items():
        why = _why_new(part, tensors, held.get(part, {}), checkpoint, start)
        if why is None:
            kept |= {name: held[part][name] for name in tensors}
        else:
            fresh |= dict.fromkeys(tensors, why)
    method.network.load_state_dict(wanted | kept)
    return Inherited(tuple(kept), fresh)


@torch.no_grad()
def state_for(wanted: nn.Module, there: MidwayNetwork | ConvNetwork) -> dict[str, Tensor]:
    """Return a network's tensors as another one of its architecture takes them.

    Where that has one encoder instead of two it is the teacher, which plain features come from. Positions are resized
    to the grid that it stores, and patches are embedded as for frames that are normalised by ImageNet's numbers.
    """
    state = dict(there.state_dict())
    if not isinstance(there, MidwayNetwork) or not isinstance(wanted, MidwayNetwork):
        return state
    if wanted.config.target_network == "shared" and there.config.target_network == "ema":
        state = {name: value for name, value in state.items() if not name.startswith("student.")}
        state = {name.replace("teacher.", "student.", 1): value for name, value in state.items()}
    old, new = there.config.grid_size, wanted.config.grid_size
    for name in [name for name in state if name.endswith(("pos_embed", "dynamics.position_embedding"))]:
        halves = state[name][0].unflatten(0, (-1, 1 + old**2))
        state[name] = resize_position_embedding(halves, old, (new, new)).flatten(0, 1)[None]
    for name in [name for name in state if name.endswith("patch_embed.proj.weight")]:
        bias = name.removesuffix("weight") + "bias"
        state[name], state[bias] = _renormalised(state[name], state[bias], there.image_processor.normalisation)
    return state


def _renormalised(weight: Tensor, bias: Tensor, seen: Normalisation) -> tuple[Tensor, Tensor]:
    """Embed frames that are normalised by ImageNet's numbers as those of other numbers were."""
    if seen == IMAGENET:
        return weight, bias
    mean, std, old_mean, old_std = (
        weight.new_tensor(numbers).view(1, 3, 1, 1) for numbers in (IMAGENET.mean, IMAGENET.std, seen.mean, seen.std)
    )
    return weight * std / old_std, bias + (weight * (mean - old_mean) / old_std).sum(dim=(1, 2, 3))


def _fill_averages(method: Method, there: dict[str, Tensor]) -> None:
    """Give an average what it follows, and the other way round, where a checkpoint has but one of them."""
    names = {module: f"{name}." for name, module in method.network.named_modules()}
    for average, source in method.follows().items():
        for missing, found in ((names[average], names[source]), (names[source], names[average])):
            if not any(name.startswith(missing) for name in there):
                there |= {missing + n.removeprefix(found): v for n, v in there.items() if n.startswith(found)}


def _by_part(tensors: Mapping[str, Tensor], own: str, without: tuple[str, ...] = ()) -> dict[str, dict[str, Tensor]]:
    """Sort tensors by what they belong to: the encoder's network by its parts, and each head."""
    parts: dict[str, dict[str, Tensor]] = {}
    for name, tensor in tensors.items():
        if not name.startswith(without):
            parts.setdefault(name.removeprefix(own).split(".")[0], {})[name] = tensor
    return parts


def _why_new(
    part: str,
    wanted: Mapping[str, Tensor],
    there: Mapping[str, Tensor],
    checkpoint: Checkpoint,
    start: ContinuedSettings,
) -> str | None:
    """Say why a part of the network is not the checkpoint's, or return None where it is."""
    if not there:
        setting = "dynamics" if part == "dynamics" else "heads"
        asked = getattr(start, setting) == "reinitialised"
        return f"start.{setting}=reinitialised" if asked else "the checkpoint has none"
    if not wanted.keys() <= there.keys():
        return "the checkpoint's is a different type"
    for name, tensor in wanted.items():
        if there[name].shape != tensor.shape:
            raise ConfigError(
                f"the {part.replace('_', ' ')} of start.weights={checkpoint.name} does not match the method's "
                f"({name}: {shape_text(there[name])} in the checkpoint, {shape_text(tensor)} expected); set method.* "
                "to the sizes it was trained with, or use start.heads=reinitialised"
            )
    return None
