"""Initialisation of projected dynamics with local attention, from which they learn motion in minutes on a CPU.

Motion reaches the prediction through four attention layers in a row. With random weights each of them averages over the
whole frame, and none gets a useful gradient until the others work. Here queries start equal to keys, as in Trockman &
Kolter (2023), on the channels that a layer should compare:

1. Midway path, first block: a patch attends to similar patches of the other frame, and reads a random projection of
   their positions.
2. Midway path, later blocks: a motion token attends to the target's patches around its own point of a lattice.
3. Predictor, first block: a patch attends to the motion tokens around it. The output projection is small and random.
4. Predictor, second block: a patch attends to the patches around it, and copies their features.

So the untrained latents already depend on the motion, but the untrained predictor only blurs the source. That a latent
means a displacement, and how to move features by it, is learned. All of these weights are trained.
"""

import math

import torch
from torch import Tensor, nn

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.dynamics.attention import DynamicsLevel
from midway_hub.models.layers.blocks import GatingUnit, SelfAttentionBlock
from midway_hub.models.trainable import copy_source_to_target

# Approximate attention logits between two tokens that are equal in the channels that are compared
MATCHING_LOGIT = 16.0  # features, in the midway path's first block
PROXIMITY_LOGIT = 3.0  # positions, in the same block
LOCAL_LOGIT = 20.0  # positions, in the other blocks

NUM_MARKERS = 2  # the last channels of a token, which say what kind it is
FRAME = -2  # the channel that is positive in the source and negative in the target
MOTION = -1  # the channel that marks motion tokens
FRAME_AMPLITUDE = 2.0
MOTION_AMPLITUDE = 4.0
MARKER_WEIGHT = 3.5  # of the queries and keys that select a kind of token
GATE_LOGIT = -2.0  # of the predictor's second block: mostly closed, so that its output comes from attention


def check_local_attention(config: MidwayConfig) -> None:
    """Raise a ValueError unless `initialise_local_attention` suits an architecture."""
    position_channels = config.position_dim - NUM_MARKERS
    requirements = {
        "position_dim": (position_channels > 0 and position_channels % 4 == 0, "6, 10, 14, ..."),
        "motion_dim": (config.motion_dim == config.dynamics_dim, "projection_dim + position_dim"),
        "num_motion_tokens": (math.sqrt(config.num_motion_tokens).is_integer(), "a square number"),
        "midway_depth": (config.midway_depth >= 2, "at least 2"),
        "predictor_depth": (config.predictor_depth >= 2, "at least 2"),
        "midway_heads": (config.midway_heads == 1, "1"),
        "predictor_heads": (config.predictor_heads == 1, "1"),
    }
    for name, (is_met, expected) in requirements.items():
        if not is_met:
            raise ValueError(f"model.{name} of projected dynamics must be {expected}, got {getattr(config, name)}")


@torch.no_grad()
def initialise_local_attention(network: MidwayNetwork, steering_std: float = 0.0) -> None:
    """Initialise the projected dynamics of a newly built network in place, EMA copies included.

    `steering_std` is as in `InitialSettings`.

    Raises:
        ValueError: The architecture is unsuitable.
    """
    config = network.config
    dynamics = network.dynamics
    check_local_attention(config)
    feature_dim = dynamics.feature_dim
    positions = slice(feature_dim, -NUM_MARKERS)
    position_channels = config.position_dim - NUM_MARKERS

    # Patches and motion tokens share one position code
    patch_positions = _fourier_positions(config.grid_size, position_channels)
    dynamics.token_positions[0, 1:, :position_channels] = patch_positions
    for embedding, sign in zip(dynamics.position_embedding[0].chunk(2), (1, -1), strict=True):
        embedding[1:, positions] = patch_positions
        embedding[:, FRAME] = sign * FRAME_AMPLITUDE
    lattice = math.isqrt(config.num_motion_tokens)
    dynamics.motion_tokens[0, :, positions] = _fourier_positions(lattice, position_channels)
    dynamics.motion_tokens[..., MOTION] = MOTION_AMPLITUDE

    # Features enter the midway path unchanged, and latents the predictor
    nn.init.eye_(dynamics.source_embed.weight)[feature_dim:] = 0
    nn.init.eye_(dynamics.motion_proj.weight)

    for level in dynamics.levels.values():
        _initialise_midway_path(level, feature_dim)
        _initialise_predictor(level, feature_dim)
        if steering_std:
            nn.init.normal_(level.predictor[0].attn.proj.weight[positions, :feature_dim], std=steering_std)
    copy_source_to_target(network)


def _initialise_midway_path(level: DynamicsLevel, feature_dim: int) -> None:
    matching, *pooling = level.midway

    # Attend to the other frame
    query, key = _attend_to_similar(matching, feature_dim, features=MATCHING_LOGIT, positions=PROXIMITY_LOGIT)
    query[FRAME] = MARKER_WEIGHT
    key[FRAME] = -MARKER_WEIGHT
    from_positions = matching.attn.proj.weight[:feature_dim, feature_dim:-NUM_MARKERS]
    nn.init.normal_(from_positions, std=from_positions.shape[1] ** -0.5)

    # Patches attend to their own frame, and motion tokens to the target
    for block in pooling:
        query, key = _attend_to_similar(block, feature_dim, positions=LOCAL_LOGIT)
        query[FRAME] = key[FRAME] = key[MOTION] = -MARKER_WEIGHT
        query[MOTION] = MARKER_WEIGHT
    pooling[-1].attn.proj.weight.diagonal()[:feature_dim] += 1


def _initialise_predictor(level: DynamicsLevel, feature_dim: int) -> None:
    reading, copying = level.predictor[:2]

    # The predictor sees one frame, so that marker is free to be a constant query: for motion tokens, then for patches
    for block, sign in ((reading, 1), (copying, -1)):
        query, key = _attend_to_similar(block, feature_dim, positions=LOCAL_LOGIT)
        block.norm1.bias[FRAME] = 1
        query[FRAME] = MARKER_WEIGHT
        key[MOTION] = sign * MARKER_WEIGHT
    copying.attn.proj.weight.diagonal()[:feature_dim] += 1

    if level.gates:
        level.gates[0].mlp.fc2.bias += GATE_LOGIT - GatingUnit.OPEN


def _attend_to_similar(
    block: SelfAttentionBlock, feature_dim: int, *, positions: float, features: float = 0.0
) -> tuple[Tensor, Tensor]:
    """Make a block's queries and keys the same diagonal matrix, and its values the identity.

    Args:
        block: Modified in place.
        feature_dim: Number of feature channels.
        positions: The logit that equal positions contribute.
        features: The logit that equal features contribute.

    Returns:
        An unused row of the query weights, and the same row of the key weights.
    """
    query, key, value = block.attn.qkv.weight.chunk(3)
    logits = torch.zeros(len(query))
    logits[:feature_dim] = features / feature_dim
    logits[feature_dim:-NUM_MARKERS] = positions / (len(query) - feature_dim - NUM_MARKERS)
    query.copy_((logits / block.attn.scale).sqrt().diag())
    key.copy_(query)
    nn.init.eye_(value)
    return query[FRAME], key[FRAME]


def _fourier_positions(side: int, width: int) -> Tensor:
    """Return sines and cosines (side², width) of a square grid's cell centres: 1, 2, ... half periods per frame."""
    centres = (torch.arange(side) + 0.5) / side
    frequencies = math.pi * torch.arange(1, width // 4 + 1)
    angles = (torch.cartesian_prod(centres, centres)[..., None] * frequencies).flatten(1)
    return math.sqrt(2) * torch.cat([angles.sin(), angles.cos()], dim=1)
