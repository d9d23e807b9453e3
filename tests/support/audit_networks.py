"""Networks that an audit has to tell apart from a trained one: one copies its target, one learned nothing.

They stand on the trained network's own encoder and differ in their dynamics alone. The copier learns by the loss that
the trained one learned by: predict the target's features. But its source and target are of two different worlds:
nothing has moved there, nothing helps but the target's own picture, and the only way for it is through the latents.
"""

import copy

import torch
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.evaluation.probes.tokens import prediction_error
from midway_hub.training.methods.initial import InitialSettings, initialise_dynamics


def untrained(net: MidwayNetwork) -> MidwayNetwork:
    """Return a network with the same encoder and dynamics drawn at random."""
    torch.manual_seed(0)
    drawn = MidwayNetwork(copy.deepcopy(net.config))
    initialise_dynamics(drawn, InitialSettings(position_amplitude=0.5, gate=-2))
    other = copy.deepcopy(net)
    other.dynamics, other.load_report = drawn.dynamics, None
    return other.eval().requires_grad_(False)


def copier(net: MidwayNetwork, frames: Tensor, *, steps: int, batch: int = 12, lr: float = 2e-3) -> MidwayNetwork:
    """Return a network with the same encoder, and dynamics that learned to predict frames unlike the source.

    Args:
        net: The network whose encoder it takes.
        frames: (B, 3, H, W) uint8, all of different worlds.
        steps: How long it learns.
        batch: Pairs a step.
        lr: Highest learning rate.
    """
    made = untrained(net)
    grid = tuple(side // net.config.patch_size for side in frames.shape[-2:])
    with torch.no_grad():
        tokens = made.dynamics_tokens(normalise(frames), "student")
    made.dynamics.requires_grad_(True)
    optimizer = torch.optim.AdamW(made.dynamics.parameters(), lr=lr, weight_decay=0.01)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, lr, total_steps=steps, pct_start=0.1)
    for _ in range(steps):
        some = torch.randint(len(frames), (2, batch))
        source, target = ({level: features[rows] for level, features in tokens.items()} for rows in some)
        predicted = made.dynamics(source, target, grid).predicted
        errors = [
            prediction_error(found, target[level]) for level, found in zip(net.config.levels, predicted, strict=True)
        ]
        optimizer.zero_grad()
        torch.cat(errors).mean().backward()
        torch.nn.utils.clip_grad_norm_(made.dynamics.parameters(), 1.0)
        optimizer.step()
        schedule.step()
    return made.requires_grad_(False)
