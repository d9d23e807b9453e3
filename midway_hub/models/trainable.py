"""Which weights of a network are trained: unfreezing its encoder, and moving averages."""

import copy
from typing import TYPE_CHECKING

import torch
from torch import nn

from midway_hub._utils.warnings import warn_user
from midway_hub.models.encoders.frozen import AnyEncoder
from midway_hub.models.heads.staleness import stale_heads, start_histories
from midway_hub.models.storage.from_encoder import build_with_encoder

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork
    from midway_hub.models.running.encoded_frame import Network


def unfreeze(net: MidwayNetwork, blocks: int | None = None) -> None:
    """Make the encoder trainable, without recording it in the configuration; see `MidwayNetwork.unfreeze_encoder`."""
    if blocks is not None and (type(blocks) is not int or not 1 <= blocks <= net.config.depth):
        raise ValueError(f"blocks must be from 1 to {net.config.depth}, or None for all; got {blocks!r}")

    if net.precision == "int8":
        raise ValueError("an int8 encoder cannot be trained; load the network with dtype='float32'")

    # Gradients reach the encoder through both frames.
    encoder = net.encoder()
    if not net.config.has_one_encoder:
        del net.teacher
        net.student = encoder
        net.config = copy.deepcopy(net.config)
        net.config.target_network = "shared"
        net.kept_teacher = True
        net.loaded_state = net.loaded_state.with_sample("student", net.loaded_state.samples.get("teacher"))
    if net.config.dynamics and (net.kept_teacher or net.config.target_network == "ema"):
        net.dynamics.target_gradient = True

    encoder.requires_grad_(blocks is None)
    for module in () if blocks is None else (*encoder.blocks[-blocks:], encoder.norm):
        module.requires_grad_(True)
    encoder.train(net.training)


def set_default_flags(net: MidwayNetwork) -> None:
    """Freeze the moving averages and the parts that no loss uses, and unfreeze an encoder as its configuration says."""
    net.freeze_ema()
    for part in net.unused_parts():
        part.requires_grad_(False)
    if net.config.encoder_unfrozen and isinstance(net.student, AnyEncoder) and net.student.is_frozen():
        unfreeze(net)


def shared_copy[Net: "MidwayNetwork"](net: Net, network: Network) -> Net:
    """Copy a network with one of its encoders; see `MidwayNetwork.with_shared_encoder`."""
    config = copy.deepcopy(net.config)
    config.target_network = "shared"
    if config.encoder is None:
        shared = type(net)(config)
        shared.student.head = copy.deepcopy(net.encoder(network).head)
    else:
        shared = build_with_encoder(type(net), config, copy.deepcopy(net.student))
        if shared.student.is_frozen():
            warn_user(f"The encoder {net.student.config.source} stays frozen; call net.unfreeze_encoder() to train it.")
    shared.to(device=net.device, dtype=net.dtype)

    state = {key: value for key, value in net.state_dict().items() if not key.startswith(("student.", "teacher."))}
    state.update({f"student.{key}": value for key, value in net.encoder(network).state_dict().items()})
    shared.load_state_dict(state)
    shared.image_processor = net.image_processor
    shared.origins = net.origins
    shared.head_histories = start_histories(shared, stale_heads(net))
    return shared.train(net.training)


def target_side(net: MidwayNetwork) -> dict[nn.Module, nn.Module]:
    """Map each target module to the source module of which it is a moving average."""
    copies: dict[nn.Module, nn.Module] = net.dynamics.target_side() if net.config.dynamics else {}
    if not net.config.has_one_encoder:
        copies[net.teacher] = net.student
    return copies


@torch.no_grad()
def copy_source_to_target(net: MidwayNetwork) -> None:
    """Initialise the target modules (teacher, target embedding, backward layers) from their source modules."""
    for copied, origin in target_side(net).items():
        copied.load_state_dict(origin.state_dict())
