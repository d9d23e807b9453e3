"""Continued pretraining: take the architecture from a checkpoint and load its weights into a method's network.

The encoder, the dynamics and each head are loaded separately, either completely or not at all.
"""

import dataclasses
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from midway_hub import MidwayConfig, MidwayNetwork, load_encoder
from midway_hub._utils.files.hashes import hash_file
from midway_hub._utils.files.json import read_json, write_json
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.conv import ConvConfig, ConvNetwork
from midway_hub.models.encoders.importing import is_importable, with_builtin_encoder
from midway_hub.models.layers.positions import resize_position_embedding
from midway_hub.models.processing import IMAGENET, Normalisation
from midway_hub.models.storage.identity import weights_digest
from midway_hub.models.storage.resolving import resolve_heads
from midway_hub.models.storage.states import without_published_weights
from midway_hub.registry import is_encoder
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.engine.protocol import Derived
from midway_hub.training.methods import Method
from midway_hub.training.methods.base import all_methods
from midway_hub.training.methods.latent_dynamics import FrozenEncoderMethod
from midway_hub.training.methods.midway import Midway
from midway_hub.training.runs.pretraining_config import RunConfig
from midway_hub.training.tasks.base import ContinuedSettings, WeightMatch, format_shape

_log = logging.getLogger("midway_hub")

START = "start.json"  # file in the run directory that stores the `WarmStart`

# Keys of `MidwayConfig` that describe the encoder, and the dynamics
ENCODER = (
    "image_size",
    "patch_size",
    "num_channels",
    "embed_dim",
    "depth",
    "num_heads",
    "positions",
    "position_resizing",
    "encoder_image_size",
    "encoder_mlp_ratio",
    "encoder_source",
    "num_registers",
    "layer_scale",
    "mlp_ratio",
    "initializer_range",
)
DYNAMICS = (
    "levels",
    "num_motion_tokens",
    "motion_dim",
    "midway_depth",
    "midway_heads",
    "backward_heads",
    "predictor_depth",
    "predictor_heads",
    "backward",
    "refinement",
    "gating",
    "projection_dim",
    "position_dim",
)

OVERRIDABLE_KEYS: tuple[str, ...] = ("image_size", "initializer_range", "output_stride")
"""Keys that may differ from the checkpoint's: position embeddings are resized, and dilation changes the stride."""

MAX_HEAD_WARMUP = 1000  # steps; limits the default of `start.head_warmup_steps`


@dataclass(frozen=True)
class Checkpoint:
    """Pretrained weights that a run can start from.

    Attributes:
        name: The value of `start.weights`.
        network: The loaded network.
        heads: Tensors of the pretraining heads, by their names in the method's network; empty if there are none.
        identity: Source and commit of the weights, the SHA-256 of all tensor names and values, and that of each file.
        why_no_dynamics: Why the run has dropped the network's dynamics; None if it has not.
    """

    name: str
    network: MidwayNetwork | ConvNetwork
    heads: dict[str, Tensor]
    identity: dict[str, Any]
    why_no_dynamics: str | None = None


@dataclass(frozen=True)
class WarmStart:
    """The record of how a run started from a checkpoint, which lets it resume without that checkpoint.

    Attributes:
        identity: The checkpoint's `identity`.
        architecture: Keyword arguments of the network's configuration.
        new: Names of the trainable parameters that start from scratch.
        alone: Number of initial optimizer steps that train only those parameters.
        told: Summary for display of which weights were loaded.
    """

    identity: dict[str, Any]
    architecture: dict[str, Any]
    new: tuple[str, ...]
    alone: int
    told: tuple[Derived, ...]

    def write(self, run_dir: Path) -> None:
        write_json(run_dir / START, dataclasses.asdict(self))

    @classmethod
    def read(cls, run_dir: Path) -> WarmStart:
        keys = [field.name for field in dataclasses.fields(cls)]
        record = read_json(
            run_dir / START, "restore it from a backup, or start from scratch in another folder", keys=keys
        )
        return cls(
            identity=record["identity"],
            architecture=record["architecture"],
            new=tuple(record["new"]),
            alone=record["alone"],
            told=tuple(Derived(**line) for line in record["told"]),
        )


def warm_start(
    config: RunConfig,
    make: Callable[[Mapping[str, Any]], Method],
    *,
    start_record: WarmStart | None = None,
    local_files_only: bool = False,
) -> tuple[Method, WarmStart]:
    """Build the method of a run and load `start.weights` into it.

    Args:
        config: The run's configuration.
        make: Builds the untrained method for an architecture.
        start_record: For a resumed run, the record of its warm start; `start.weights` is then not loaded.
        local_files_only: Never download anything.

    Returns:
        The method, and the record of its warm start.

    Raises:
        ConfigError: The checkpoint does not fit the method, or contradicts the configuration.
        OSError: The checkpoint could not be loaded.
    """
    if start_record is None:
        # Build the method with the checkpoint's architecture, and load the weights
        checkpoint = open_checkpoint(config.start, local_files_only=local_files_only)
        if isinstance(checkpoint.network, MidwayNetwork):
            reason = _adapt_to_method(checkpoint.network, config)
            checkpoint = dataclasses.replace(checkpoint, why_no_dynamics=reason)
        architecture = architecture_from(checkpoint, config)
        method = make(architecture)
        match = load_weights(method, checkpoint, config.start)

        # Parameters that start from scratch are trained alone at first, to protect the pretrained ones
        trainable = (name for name, parameter in method.network.named_parameters() if parameter.requires_grad)
        new_parameters = tuple(name for name in trainable if name in match.fresh)
        if not new_parameters:
            warmup_steps = 0
        elif config.start.head_warmup_steps is None:
            warmup_steps = min(method.run_length.steps // 10, MAX_HEAD_WARMUP)
        else:
            warmup_steps = min(config.start.head_warmup_steps, method.run_length.steps)

        start_record = WarmStart(
            identity=checkpoint.identity,
            architecture=architecture,
            new=new_parameters,
            alone=warmup_steps,
            told=tuple(_explain_warm_start(checkpoint, method, match, config, warmup_steps)),
        )
    else:
        method = make(start_record.architecture)

    if config.start.trained_blocks is not None:
        _freeze_first_blocks(method, config.start.trained_blocks)
    method.go_on(start_record.new, alone=start_record.alone, layer_decay=config.start.layer_decay)
    return method, start_record


def _freeze_first_blocks(method: Method, trained_blocks: int) -> None:
    """Freeze the student except for its last blocks and its final norm; with 0 blocks, freeze all of it.

    Raises:
        ConfigError: The method trains no ViT, or one with fewer blocks.
    """
    network = method.readable
    if isinstance(method, FrozenEncoderMethod) or not isinstance(network, MidwayNetwork):
        raise ConfigError(
            f"start.trained_blocks is {trained_blocks}, but method {method.name} does not train a ViT; set it to null"
        )
    depth = network.config.depth
    if trained_blocks > depth:
        raise ConfigError(f"start.trained_blocks is {trained_blocks}, but the encoder has only {depth} blocks")

    encoder = network.student.requires_grad_(False)
    if trained_blocks:
        encoder.blocks[-trained_blocks:].requires_grad_(True)
        encoder.norm.requires_grad_(True)


def open_checkpoint(start: ContinuedSettings, *, local_files_only: bool = False) -> Checkpoint:
    """Load the network of `start.weights`, and its pretraining heads if it has any.

    Raises:
        OSError, ValueError: The checkpoint could not be loaded.
    """
    name = str(start.weights)
    revision = {} if start.revision is None else {"revision": start.revision}
    network = load_encoder(name, local_files_only=local_files_only, **revision)
    heads_file = None if is_encoder(name) else resolve_heads(name, local_files_only=local_files_only, **revision)

    # Record exactly which weights these are
    report = network.load_report if isinstance(network, MidwayNetwork) else None
    file_hashes = {} if report is None else dict(report.sha256)
    if heads_file is not None:
        file_hashes[heads_file.name] = hash_file(heads_file)
    identity = {
        "weights": name if report is None else report.source,
        "commit": None if report is None else report.commit,
        "sha256": weights_digest(network),
        "files": file_hashes,
    }

    heads = {} if heads_file is None else load_file(heads_file)
    return Checkpoint(name=name, network=network, heads=heads, identity=identity)


def _adapt_to_method(network: MidwayNetwork, config: RunConfig) -> str | None:
    """Make an encoder that is or was trained the network's own, and drop dynamics that cannot be trained; in place.

    Returns:
        Why the dynamics were dropped, or None.

    Raises:
        ConfigError: The network has a finetuned model of another library, which a method would load as published.
    """
    trains_encoder = not issubclass(config.method_class, FrozenEncoderMethod)
    is_finetuned = network.config.encoder is not None and not network.student.has_published_weights()
    if is_importable(network.config) and (trains_encoder or is_finetuned):
        network.config = with_builtin_encoder(network.config)
        network.student.published = None
    elif is_finetuned:
        raise ConfigError(
            f"start.weights={config.start.weights} has a finetuned {network.student.config}; save that model with its "
            "own library, and pass its folder as model.encoder"
        )

    own = network.config
    if trains_encoder and own.encoder is None and (reason := _reason_to_drop_dynamics(own, config)):
        _log.warning("only the encoder of %s is used, because %s", config.start.weights, reason)
        del network.dynamics
        paper = MidwayConfig()
        own.update({"dynamics": False, "encoder_mlp_ratio": own.encoder_mlp_ratio or own.mlp_ratio})
        own.update({name: getattr(paper, name) for name in (*DYNAMICS, "predictor", "mlp_ratio")})
        return reason
    return None


def _reason_to_drop_dynamics(stored: MidwayConfig, config: RunConfig) -> str | None:
    """Return why warping or projected dynamics give way to the paper's in a run that trains the encoder, or None."""
    is_projected = stored.projection_dim is not None
    if stored.has_warp_dynamics or (is_projected and not issubclass(config.method_class, Midway)):
        return f"method {config.method.name} cannot train its dynamics"
    if not is_projected:
        return None
    if config.start.dynamics == "reinitialised":
        return "start.dynamics is reinitialised"
    changed = [name for name, value in config.model.items() if name in DYNAMICS and value != getattr(stored, name)]
    return f"model.{changed[0]} asks for other dynamics" if changed else None


def architecture_from(checkpoint: Checkpoint, config: RunConfig) -> dict[str, Any]:
    """Return the checkpoint's architecture with the permitted overrides from `model`, adapted to the method.

    Raises:
        ConfigError: The method cannot train such an encoder, or `model` contradicts the checkpoint.
    """
    method = config.method_class
    network_config = checkpoint.network.config

    # Read the checkpoint's architecture; new dynamics may have any sizes
    overridable = OVERRIDABLE_KEYS
    if isinstance(network_config, ConvConfig):
        if not method.trains_conv_encoder:
            others = ", ".join(sorted(name for name, other in all_methods().items() if other.trains_conv_encoder))
            raise ConfigError(
                f"start.weights={checkpoint.name} is a convolutional encoder ({network_config.timm}), but method "
                f"{method.name} trains a ViT; use one of these methods: {others}"
            )
        stored = {"timm": network_config.timm, "output_stride": network_config.output_stride}
    else:
        stored = {name: getattr(network_config, name) for name in (*ENCODER, *DYNAMICS)}
        if not (method.dynamics and network_config.dynamics and config.start.dynamics == "pretrained"):
            overridable = (*OVERRIDABLE_KEYS, *DYNAMICS)
        if not network_config.dynamics:
            # New dynamics read the blocks after 3/4, 1/2 and 1/4 of the depth, as in the paper
            blocks = {max(0, round(network_config.depth * quarters / 4) - 1) for quarters in (1, 2, 3)}
            stored["levels"] = sorted(blocks, reverse=True)
    stored |= _frozen_encoder_keywords(checkpoint, config)

    # Reject overrides that the weights would not fit
    overrides = {name: value for name, value in config.model.items() if name != "encoder"}
    for name, value in overrides.items():
        if name not in overridable and value != stored.get(name):
            raise ConfigError(f"model.{name} is {value}, but {_explain_conflict(name, stored, checkpoint)}")

    # Let the method adapt and check the result
    architecture = method.fitted({**stored, **overrides}, checkpoint.name)
    try:
        method.check_architecture(architecture)
    except ValueError as error:
        raise ConfigError(
            f"method {method.name} cannot continue from start.weights={checkpoint.name}: {error}"
        ) from error
    return architecture


def _explain_conflict(key: str, stored: Mapping[str, Any], checkpoint: Checkpoint) -> str:
    """Say why a key of `model` cannot be set beside a checkpoint, of whose architecture the run takes `stored`."""
    start = f"start.weights={checkpoint.name}"
    if key in stored:
        hint = ", or train new dynamics with start.dynamics=reinitialised" if key in DYNAMICS else ""
        return f"{start} has {stored[key]}; remove the key to use the checkpoint's architecture{hint}"
    if key == "predictor":
        return (
            f"a run with {start} cannot choose its predictor: it trains attention dynamics, and cannot continue "
            "warping dynamics; remove the key, or train new warping dynamics with model.encoder in place of "
            "start.weights"
        )
    return f"a run with {start} cannot set that key; remove it"


def _frozen_encoder_keywords(checkpoint: Checkpoint, config: RunConfig) -> dict[str, Any]:
    """Return the `encoder` keyword of a checkpoint that was trained on an external frozen encoder, else nothing.

    Raises:
        ConfigError: `model.encoder` is not the encoder that the checkpoint was trained on.
    """
    external = getattr(checkpoint.network.config, "encoder", None)
    requested = config.model.get("encoder")
    trained_on = FrozenEncoderConfig.of(external or f"midway:{checkpoint.name}")
    if requested is not None and FrozenEncoderConfig.of(requested).source != trained_on.source:
        raise ConfigError(
            f"model.encoder is {FrozenEncoderConfig.of(requested)}, but the dynamics of "
            f"start.weights={checkpoint.name} were trained on {trained_on}; set model.encoder=null to use the "
            "checkpoint's encoder"
        )
    return {} if external is None else {"encoder": external}


def _explain_warm_start(
    checkpoint: Checkpoint, method: Method, match: WeightMatch, config: RunConfig, warmup_steps: int
) -> Iterator[Derived]:
    """Yield a summary of the warm start for display."""
    start = config.start
    identity = checkpoint.identity
    prefix = method.encoder_names()[0]

    # What is loaded
    yield Derived("starts from", checkpoint.name, f"start.weights: {identity['weights']}, sha256 {identity['sha256']}")
    for part, summary in match.summarise(prefix).items():
        yield Derived(f"weights of the {part}", summary, "start.weights: each part is loaded completely or not at all")

    # What is dropped
    method_parts = {name.split(".")[0] for name in method.readable.state_dict()}
    checkpoint_parts = {name.split(".")[0] for name in checkpoint.network.state_dict()}
    dropped = sorted(checkpoint_parts - method_parts - {"teacher"})
    if dropped:
        names = ", ".join(name.replace("_", " ") for name in dropped)
        yield Derived("left out of the checkpoint", names, f"method {method.name} does not train it")

    # How training continues
    reason = "start.head_warmup_steps" if warmup_steps else "no part is newly initialised"
    yield Derived("steps of new parts alone", warmup_steps, reason)
    if start.layer_decay != 1:
        yield Derived(
            "learning rate of a block", f"{start.layer_decay:g} x that of the next block", "start.layer_decay"
        )
    if start.trained_blocks is not None:
        yield Derived("trained blocks of the encoder", start.trained_blocks, "start.trained_blocks")


# Weights


def load_weights(method: Method, checkpoint: Checkpoint, start: ContinuedSettings) -> WeightMatch:
    """Load a checkpoint into a method's network; each part is loaded completely or not at all.

    Returns:
        Which tensors were loaded. Those that every run starts from scratch, such as queues, are not listed.

    Raises:
        ConfigError: A head of the checkpoint has different sizes than the method's.
    """
    prefix = method.encoder_names()[0]
    state = without_published_weights(method.network)

    # Collect the checkpoint's tensors under the method's names
    pretrained = {prefix + name: value for name, value in _adapt_state(checkpoint.network, method.readable).items()}
    if start.dynamics == "reinitialised":
        pretrained = {name: value for name, value in pretrained.items() if not name.startswith(f"{prefix}dynamics.")}
    if start.heads == "pretrained":
        pretrained |= checkpoint.heads
    _complete_ema_pairs(method, pretrained)

    # Decide for each part whether it is loaded
    pretrained_parts = _group_by_part(pretrained, prefix)
    per_run_prefixes = getattr(method.network, "of_the_run", ())
    kept: dict[str, Tensor] = {}
    fresh: dict[str, str] = {}
    for part, tensors in _group_by_part(state, prefix, exclude=per_run_prefixes).items():
        reason = _reason_not_to_load(part, tensors, pretrained_parts.get(part, {}), checkpoint, start)
        if reason is None:
            kept |= {name: pretrained_parts[part][name] for name in tensors}
        else:
            fresh |= dict.fromkeys(tensors, reason)

    method.network.load_state_dict(state | kept)
    return WeightMatch(kept=tuple(kept), fresh=fresh)


@torch.no_grad()
def _adapt_state(source: MidwayNetwork | ConvNetwork, target: nn.Module) -> dict[str, Tensor]:
    """Return the state dict of `source`, adapted to `target`, a network of the same architecture."""
    state = without_published_weights(source)
    if not isinstance(source, MidwayNetwork) or not isinstance(target, MidwayNetwork):
        return state

    # If the target has one encoder instead of two, it gets the teacher, which provides the features by default
    if target.config.target_network == "shared" and source.config.target_network == "ema":
        state = {name: value for name, value in state.items() if not name.startswith("student.")}
        state = {name.replace("teacher.", "student.", 1): value for name, value in state.items()}

    # Resize the position embeddings to the target's grid; the dynamics store one for each frame
    old_grid = source.config.grid_size
    new_grid = target.config.grid_size
    for name in list(state):
        if name.endswith("pos_embed") and source.config.encoder_image_size is not None:
            continue  # this encoder has a grid of its own
        if name.endswith(("pos_embed", "dynamics.position_embedding", "token_positions", "position_mean")):
            per_frame = state[name][0].unflatten(0, (-1, 1 + old_grid**2))
            state[name] = resize_position_embedding(per_frame, old_grid, (new_grid, new_grid)).flatten(0, 1)[None]

    # Adapt the patch embedding to the ImageNet normalisation that pretraining uses
    for name in list(state):
        if name.endswith("patch_embed.proj.weight"):
            bias_name = name.removesuffix("weight") + "bias"
            state[name], state[bias_name] = _renormalise_patch_embedding(
                state[name], state[bias_name], source.image_processor.normalisation
            )
    return state


def _renormalise_patch_embedding(weight: Tensor, bias: Tensor, original: Normalisation) -> tuple[Tensor, Tensor]:
    """Return a weight and bias that embed ImageNet-normalised frames as the given ones embed `original` frames."""
    if original == IMAGENET:
        return weight, bias

    def per_channel(values: Sequence[float]) -> Tensor:
        return weight.new_tensor(values).view(1, 3, 1, 1)

    mean = per_channel(IMAGENET.mean)
    std = per_channel(IMAGENET.std)
    old_mean = per_channel(original.mean)
    old_std = per_channel(original.std)
    return weight * std / old_std, bias + (weight * (mean - old_mean) / old_std).sum(dim=(1, 2, 3))


def _complete_ema_pairs(method: Method, state: dict[str, Tensor]) -> None:
    """If `state` has only one of a module and its moving average, add that one's tensors for the other, in place."""
    prefixes = {module: f"{name}." for name, module in method.network.named_modules()}

    def copy_if_missing(destination: str, origin: str) -> None:
        if not any(name.startswith(destination) for name in state):
            for name in list(state):
                if name.startswith(origin):
                    state[destination + name.removeprefix(origin)] = state[name]

    for average, source in method.follows().items():
        copy_if_missing(prefixes[average], prefixes[source])
        copy_if_missing(prefixes[source], prefixes[average])


def _group_by_part(
    tensors: Mapping[str, Tensor], prefix: str, exclude: tuple[str, ...] = ()
) -> dict[str, dict[str, Tensor]]:
    """Group tensors by top-level module after removing `prefix`, skipping names that start with one of `exclude`."""
    parts: dict[str, dict[str, Tensor]] = {}
    for name, tensor in tensors.items():
        if not name.startswith(exclude):
            part = name.removeprefix(prefix).split(".")[0]
            parts.setdefault(part, {})[name] = tensor
    return parts


def _reason_not_to_load(
    part: str,
    expected: Mapping[str, Tensor],
    pretrained: Mapping[str, Tensor],
    checkpoint: Checkpoint,
    start: ContinuedSettings,
) -> str | None:
    """Return why a part starts from scratch, or None if it is loaded.

    Raises:
        ConfigError: The checkpoint has all of the part's tensors, but one has a different shape.
    """
    if part == "dynamics" and checkpoint.why_no_dynamics:
        return checkpoint.why_no_dynamics
    if not pretrained:
        setting = "dynamics" if part == "dynamics" else "heads"
        is_reinitialised = getattr(start, setting) == "reinitialised"
        return f"start.{setting}=reinitialised" if is_reinitialised else "the checkpoint has none"
    if not expected.keys() <= pretrained.keys():
        return "the checkpoint's is a different type"

    for name, tensor in expected.items():
        if pretrained[name].shape != tensor.shape:
            raise ConfigError(
                f"the {part.replace('_', ' ')} of start.weights={checkpoint.name} does not match the method's "
                f"({name}: {format_shape(pretrained[name])} in the checkpoint, {format_shape(tensor)} expected); set "
                "method.* to the sizes it was trained with, or use start.heads=reinitialised"
            )
    return None
