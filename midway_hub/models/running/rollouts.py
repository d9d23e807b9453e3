"""The start of a rollout: frames, their features, or the state of an earlier rollout."""

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from midway_hub.models.dynamics.state import RolloutState
from midway_hub.models.fingerprints import fingerprint, sample_digests
from midway_hub.models.outputs import Rollout
from midway_hub.models.provenance import HasBlocks, network_name, other_weights_error
from midway_hub.models.running.encoded_frame import EncodedFrame, Frames, as_frame
from midway_hub.models.running.latents import Latents, Recipient, latents_of_sequences

type Start = Frames | HasBlocks | RolloutState
"""Frames, features of the blocks that the dynamics read, or the state of an earlier rollout."""


def roll_out(net: Any, start: Start, latents: Latents) -> Rollout:
    """Do as `MidwayNetwork.rollout`."""
    state = _as_state(net, start)
    sequences = latents_of_sequences(Recipient(net.config, state.grid, len(state), net.device, net.dtype), latents)
    if state.predicted and len(state.predicted) != len(sequences):
        levels = tuple(net.config.levels)
        raise ValueError(
            f"the state was predicted from latents of the levels {levels[-len(state.predicted) :]}, but these are of "
            f"{levels[-len(sequences) :]}; continue with the same levels"
        )

    count = len(sequences[0])
    return net.dynamics.rollout(state if len(state) == count else state[[0] * count], sequences)


def tokens_of_features(net: Any, start: HasBlocks) -> tuple[dict[int, Tensor], tuple[int, int]]:
    """Return the tokens (B, 1+N, D) of the blocks that the dynamics read, and their grid.

    Raises:
        ValueError: A rollout cannot start from these features.
    """
    features = start._block_features()
    config, origin = net.config, features.origin
    network = "teacher" if config.has_one_encoder else "student"
    remedy = features.remedy.format(layers=",".join(map(str, sorted(config.levels))), network=network)
    if origin is None:
        raise ValueError(f"the features do not record their blocks; {remedy}")
    origin.check_encoder(net)

    # Which of the blocks there are
    blocks = [config.depth - 1 if block == -1 else block for block in origin.blocks]
    maps = {block: each for block, each in zip(blocks, features.maps, strict=False) if each is not None}
    cls = {block: each for block, each in zip(blocks, features.cls, strict=False) if each is not None}
    if missing := sorted({*_blocks(net)} - maps.keys()):
        raise ValueError(f"the features lack the blocks {missing}; {remedy}")
    if not config.has_one_encoder and origin.network == "teacher":
        raise ValueError(f"the features are the teacher's, but a rollout starts from the student's; {remedy}")
    if not config.has_warp_dynamics and (missing := sorted({*_blocks(net)} - cls.keys())):
        raise ValueError(f"these dynamics also read CLS tokens, which the blocks {missing} lack; {remedy}")

    shape = tuple(maps[config.depth - 1].shape)
    if len(shape) != 4 or shape[1] != config.embed_dim or 0 in shape:
        raise ValueError(
            f"features must have the shape (B, {config.embed_dim}, h, w), got {shape}; of a clip's, select one frame "
            "with features.map(lambda each: each[:, 0])"
        )
    return {block: _tokens(net, maps[block], cls.get(block)) for block in _blocks(net)}, (shape[2], shape[3])


def _as_state(net: Any, start: Start) -> RolloutState:
    blocks = net.dynamics_layers()
    if isinstance(start, Rollout):
        raise TypeError("frame is a Rollout; to continue after its last step, pass its state")
    if isinstance(start, RolloutState):
        return _continued(net, start)

    if not isinstance(start, Tensor | EncodedFrame) and isinstance(start, HasBlocks):
        tokens, grid = tokens_of_features(net, start)
    else:
        frame = as_frame(net, start, "frame")
        tokens, grid = frame.pair_tokens("student", blocks), frame.grid
    features = net.prediction_targets(tokens, grid)
    weights, digests = (None, "") if torch.compiler.is_compiling() else _fingerprint(net)
    return RolloutState(
        model=network_name(net),
        weights=() if weights is None else tuple(weights.tolist()),
        digests=digests,
        grid=grid,
        blocks=_blocks(net),
        frames=tuple(range(len(tokens[blocks[0]]))),
        tokens=tuple(features[block] for block in _blocks(net)),
    )


def _blocks(net: Any) -> tuple[int, ...]:
    return tuple(dict.fromkeys([net.config.depth - 1, *net.config.levels]))


def _fingerprint(net: Any) -> tuple[Tensor, str]:
    modules = net.encoder("student"), net.dynamics
    return fingerprint(*modules), sample_digests(*modules)


def _continued(net: Any, state: RolloutState) -> RolloutState:
    """Check a state, and bring it to the network's device and precision."""
    config = net.config
    expected = (_blocks(net), config.projection_dim or config.embed_dim, config.has_warp_dynamics)
    if (state.blocks, state._width, state.displacement is not None) != expected:
        raise ValueError(
            f"the state is of {state.model}, whose blocks, width or kind of dynamics differ from this network's; "
            "continue it with the network that started it"
        )
    if state.is_loaded and state.weights and not state.has_weights(*_fingerprint(net)):
        raise other_weights_error("state", state.model)

    # The displacement stays in float32, in which small steps add up.
    moved = replace(state, displacement=None, is_loaded=False).to(net.device, net.dtype)
    return replace(moved, displacement=None if state.displacement is None else state.displacement.to(net.device))


def _tokens(net: Any, patch_map: Any, cls: Any) -> Tensor:
    """Join a map (B, D, h, w) and CLS tokens (B, D). Warping only passes these on, so zeros stand for missing ones."""
    patches = _on_network(net, patch_map).flatten(2).mT
    first = torch.zeros_like(patches[:, 0]) if cls is None else _on_network(net, cls)
    return torch.cat([first[:, None], patches], 1)


def _on_network(net: Any, values: Any) -> Tensor:
    return (values if isinstance(values, Tensor) else torch.tensor(values)).to(net.device, net.dtype)
