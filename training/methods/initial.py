"""Weight initialisation of the encoder and dynamics, with options that help small networks learn from little data.

Small networks need these options, and a learning rate that stays high. Otherwise their perturbation responses stay at
the source patch.
"""

import math
from typing import Any, Literal

import torch
from pydantic import Field, model_validator
from torch import Tensor, nn

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.dynamics.attention import Dynamics, DynamicsLevel
from midway_hub.models.layers.blocks import GatingUnit
from midway_hub.models.trainable import copy_source_to_target
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.methods.local_attention import initialise_local_attention

# Amplitudes of the codes that `compare_frames` writes into reserved channels of the midway path
POSITION_AMPLITUDE = 2.0  # encodes a patch's position
FRAME_AMPLITUDE = 3.0  # positive for source tokens, negative for target tokens
MOTION_AMPLITUDE = 16.0  # marks the motion tokens

DYNAMICS_KEYS = ("matching_std", "gate", "local_attention", "steering_std", "independent_encoder")
"""The keys that `InitialSettings` adds."""


class EncoderInitial(Settings):
    """Initialisation of the encoder; the defaults are the paper's."""

    position_amplitude: float = Field(0.0, ge=0)
    """Initialise the learned position embeddings with sines and cosines of this amplitude, as in MAE and CroCo; in the
    dynamics, `matching_std` takes precedence. 0 follows the paper: small random values in the encoder, zeros in the
    dynamics.
    """

    patch_embedding: Literal["convolution", "normal"] = "convolution"
    """Initialisation of the patch embedding. The default is torch's for convolutions, as in the released code: weights
    and biases uniform within ±1/√n for n values per patch. `normal`: like all other matrices, with zero bias.
    """

    encoder_std: float | None = Field(None, gt=0)
    """Standard deviation of the encoder's linear layers, which a narrow one needs larger; null: `initializer_range`."""

    locality: float = Field(0.0, ge=0)
    """With `model.positions=rope`: the bias of the encoder's queries and keys. At 2, patches attend to nearby ones."""

    @model_validator(mode="before")
    @classmethod
    def _drop_dynamics_keys(cls, values: Any) -> Any:
        """Ignore the keys for the dynamics, so that a recipe that sets them also runs with a method that has none."""
        if isinstance(values, dict):
            return {key: value for key, value in values.items() if key not in DYNAMICS_KEYS or key in cls.model_fields}
        return values


class BaselineInitial(EncoderInitial):
    """Initialisation of the encoder of a baseline without DINO's; the defaults keep the method's own."""

    patch_embedding: Literal["convolution", "normal"] = "normal"
    """Initialisation of the patch embedding. `normal` keeps the method's own; `convolution` is torch's default."""


class InitialSettings(EncoderInitial):
    """Initialisation of encoder and dynamics; the defaults are the paper's."""

    matching_std: float = Field(0.0, ge=0)
    """Initialise the midway path to match the two frames, with queries and keys of this standard deviation (0.4 works
    well for a head dimension of 32): tokens attend to similar tokens in the other frame, and motion tokens to the whole
    target frame. A small network then learns motion in a few hundred steps, which it otherwise fails to do in
    thousands. 0: random initialisation, as in the paper.
    """

    gate: float = GatingUnit.OPEN
    """Initial value of the forward predictor's gates, before the sigmoid. The paper's 4 passes each patch's own
    features through; at -4 almost nothing passes, so predictions must come from other positions. With
    `local_attention`, the first gate of each level starts 6 lower than this value: at -2 by default, which passes 0.12
    of a patch's features, where 4 passes 0.98.
    """

    local_attention: bool = False
    """For projected dynamics: initialise them as the method `projected_dynamics` does, to match nearby patches.
    `matching_std` is then ignored.
    """

    steering_std: float = Field(0.0, ge=0)
    """With `local_attention`: standard deviation of random weights by which the latents move the predictor's attention.
    They move it in no particular direction, but give the midway path a gradient from the first step. 0: small weights.
    """

    independent_encoder: bool = False
    """Draw the encoder and DINO's head as the method `dino` does with the same seed. An ablation needs this, because
    otherwise any change to the layers of the dynamics also gives another encoder.
    """


@torch.no_grad()
def initialise_encoder(network: MidwayNetwork, settings: EncoderInitial) -> None:
    """Initialise the student's patch and position embeddings in place, and copy the student to the teacher."""
    if network.config.encoder is not None:  # a published encoder keeps its weights
        return
    if isinstance(settings, InitialSettings) and settings.independent_encoder:
        _redraw_without_dynamics(network)
    if settings.patch_embedding == "convolution":
        network.student.patch_embed.proj.reset_parameters()
    if settings.encoder_std is not None:
        for layer in network.student.modules():
            if isinstance(layer, nn.Linear):
                nn.init.normal_(layer.weight, std=settings.encoder_std)

    # RoPE turns equal biases against each other, the more the further two patches are apart.
    if settings.locality:
        if network.config.positions != "rope":
            raise ValueError(f"initial.locality={settings.locality} needs model.positions=rope; set it to 0")
        for block in network.student.blocks:
            block.attn.qkv.bias[: 2 * network.config.embed_dim] = settings.locality

    if settings.position_amplitude:
        config = network.config
        positions = settings.position_amplitude * sinusoids(config.grid_size, config.embed_dim)
        network.student.pos_embed[0, -len(positions) :] = positions  # patches only; CLS keeps its embedding

    copy_source_to_target(network)


def _redraw_without_dynamics(network: MidwayNetwork) -> None:
    """Start again from torch's seed, and give the student the weights of a network that has no dynamics."""
    torch.default_generator.manual_seed(torch.initial_seed())
    encoder_only = MidwayNetwork(MidwayConfig.from_dict({**network.config.to_dict(), "dynamics": False}))
    network.student.load_state_dict(encoder_only.student.state_dict())


@torch.no_grad()
def initialise_dynamics(network: MidwayNetwork, settings: InitialSettings) -> None:
    """Initialise the position embeddings, midway path and gates of the dynamics in place, EMA copies included."""
    dynamics = network.dynamics
    config = network.config

    # Midway path and its position embedding, which has one half for the source frame and one for the target
    if settings.local_attention:
        initialise_local_attention(network, settings.steering_std)
    elif settings.matching_std:
        compare_frames(dynamics, config.grid_size, settings.matching_std)
        copy_source_to_target(network)
    elif settings.position_amplitude:
        positions = settings.position_amplitude * sinusoids(config.grid_size, config.motion_dim)
        for frame_embedding in dynamics.position_embedding[0].chunk(2):
            frame_embedding[1:] = positions

    # A gating unit adds the constant `OPEN` before its sigmoid, so the bias makes up the difference.
    for level in dynamics.levels.values():
        for gate in level.gates:
            gate.mlp.fc2.bias += settings.gate - GatingUnit.OPEN


@torch.no_grad()
def compare_frames(dynamics: Dynamics, grid: int, std: float) -> None:
    """Initialise the midway path so that it matches patches between the two frames.

    With random weights, training stalls for a long time: the motion tokens carry no motion, and a predictor that cannot
    move patches yet gives them no useful gradient. After this initialisation, the motion tokens carry motion at once:

    1. Each patch attends to similar patches of the other frame. Queries and keys are equal on the content channels and
       opposite on the frame channel. This follows Trockman & Kolter (2023), who find that the product of the query and
       key matrices is close to the identity in trained networks.
    2. The patch thereby reads the positions of its matches. The mean of these over the target frame shifts with the
       motion.
    3. The motion tokens attend evenly to all target tokens, and so read that mean.

    The first channels of the path are reserved: up to 16 for the position, one for the frame, and one that marks motion
    tokens. Encoder features are not projected into them.

    Args:
        dynamics: Modified in place.
        grid: Side of the position embedding's grid, in patches.
        std: Standard deviation of the query and key weights on the content channels.

    Raises:
        ValueError: The midway path has fewer than 16 channels.
    """
    width = dynamics.motion_tokens.shape[-1]
    position_dim = min(16, width // 16 * 4)
    if not position_dim:
        raise ValueError(f"matching_std needs motion_dim of at least 16, got {width}")
    frame_channel = position_dim
    motion_channel = position_dim + 1

    # The position embedding encodes where a patch is, and whether it is in the source (+) or the target frame (−).
    for frame_embedding, sign in zip(dynamics.position_embedding[0].chunk(2), (1, -1), strict=True):
        frame_embedding.zero_()
        frame_embedding[1:, :position_dim] = POSITION_AMPLITUDE * _low_frequency_positions(grid, position_dim)
        frame_embedding[:, frame_channel] = sign * FRAME_AMPLITUDE

    # Keep encoder features out of the reserved channels, and mark the motion tokens.
    for embed in (dynamics.source_embed, dynamics.target_embed):
        embed.weight[: motion_channel + 1] = 0
    dynamics.motion_tokens[..., motion_channel] = MOTION_AMPLITUDE

    for level in dynamics.levels.values():
        _initialise_matching_attention(level, position_dim, std)


def _initialise_matching_attention(level: DynamicsLevel, position_dim: int, std: float) -> None:
    """Set the attention weights of one level's midway path; see `compare_frames`."""
    frame_channel = position_dim
    num_reserved = position_dim + 2  # the position, frame and motion channels
    for block in level.midway:
        attention = block.attn
        query, key, value = attention.qkv.weight.chunk(3)
        first_row_per_head = slice(None, None, attention.head_dim)

        # Equal queries and keys on the content channels: similar tokens attend to each other.
        nn.init.normal_(query, std=std)
        query[:, :num_reserved] = 0
        query[first_row_per_head] = 0
        key.copy_(query)

        # The first dimension of each head selects the frame. Its query is frame + motion, and its key is −frame,
        # so patches attend to the other frame, and motion tokens to the target.
        query[first_row_per_head, frame_channel:num_reserved] = 1
        key[first_row_per_head, frame_channel] = -1

        # Variance-preserving value and output projections
        for weight in (value, attention.proj.weight):
            nn.init.normal_(weight, std=value.shape[1] ** -0.5)


def _low_frequency_positions(grid: int, width: int) -> Tensor:
    """Return a position code (grid², width) of a square grid: low-frequency sinusoids of x and y, with zero mean."""
    axis = torch.linspace(-1, 1, grid)
    y, x = torch.meshgrid(axis, axis, indexing="ij")
    coordinates = torch.stack([x.flatten(), y.flatten()], dim=1)
    angles = coordinates[..., None] * math.pi / 4 * 2 ** torch.arange(width // 4)
    code = torch.cat([angles.sin(), angles.cos()], dim=1).flatten(1)
    return code - code.mean(dim=0)


def sinusoids(grid: int, width: int) -> Tensor:
    """Return 2D sine-cosine position embeddings of a square grid, with wavelengths from 4 to 400 patches.

    Args:
        grid: Side of the grid, in patches.
        width: Embedding dimension.

    Returns:
        Embeddings (grid², width) in row-major order. The four quarters of the channels are sin x, cos x, sin y, cos y.

    Raises:
        ValueError: `width` is not a multiple of 4.
    """
    if width % 4:
        raise ValueError(f"sinusoidal positions need a width that is a multiple of 4, got {width}")
    quarter = width // 4
    frequencies = math.pi / 2 * torch.exp(-math.log(100) * torch.arange(quarter) / max(1, quarter - 1))

    y, x = torch.meshgrid(torch.arange(grid), torch.arange(grid), indexing="ij")
    x_angles = x.flatten()[:, None] * frequencies
    y_angles = y.flatten()[:, None] * frequencies
    return torch.cat([x_angles.sin(), x_angles.cos(), y_angles.sin(), y_angles.cos()], dim=1)
