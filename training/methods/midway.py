"""Midway: two-frame DINO, and dynamics that predict one frame's features from the other's (paper section 3)."""

from collections.abc import Mapping
from typing import ClassVar

import torch
from pydantic import Field
from torch import Tensor, nn

from midway_hub import MidwayConfig
from midway_hub.models.dynamics.attention import Dynamics
from midway_hub.training.data.views.draw import ViewSettings
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, register
from midway_hub.training.methods.dino import Dino, DinoNetwork, DinoSettings, require_views
from midway_hub.training.methods.initial import InitialSettings, initialise_dynamics
from midway_hub.training.methods.losses import dino_loss, prediction_loss


class MidwaySettings(DinoSettings):
    """Numbers of Midway. The defaults are the paper's, but for the motion tokens."""

    name: str = "midway"
    initial: InitialSettings = InitialSettings()
    dynamics_weight: float = Field(1.0, gt=0)
    """Weight of the prediction loss at each level; the levels are summed."""

    motion_token_std: float = Field(0.02, ge=0)
    """Standard deviation of the motion tokens' normal initialisation. With the paper's 0 the tokens are identical and
    stay so, acting as a single token.
    """


class MidwayPretrainingNetwork(DinoNetwork):
    """What DINO trains, and the dynamics between the frames."""

    settings: MidwaySettings

    def __init__(self, config: MidwayConfig, settings: MidwaySettings) -> None:
        super().__init__(config, settings)
        nn.init.normal_(self.model.dynamics.motion_tokens, std=settings.motion_token_std)
        initialise_dynamics(self.model, settings.initial)

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compare the views of a micro-batch, and predict either frame of its dense crops from the other.

        Args:
            batch: `globals` and `locals` as for DINO, and `dense` (B, 2, 3, H, W), the same crop of both frames.

        Returns:
            The losses `dino` and, for every level, `dynamics_<block>`. As diagnostics those of DINO and, for every
            level, `copy_error_<block>`: the loss of predicting that nothing moves (the teacher's source features).
        """
        (dense,) = require_views(batch, "dense")
        output, config = super().forward(batch), self.model.config
        frames, blocks = dense.flatten(0, 1), (*config.levels, config.depth - 1)
        grid = (frames.shape[-2] // config.patch_size, frames.shape[-1] // config.patch_size)

        source = dict(zip(blocks, self.model.student.tokens(frames, blocks), strict=True))  # (2B, 1+N, D) each
        with torch.no_grad():
            seen = dict(zip(blocks, self.model.teacher.tokens(frames, blocks), strict=True))
        predicted = predict_other_frames(self.model.dynamics, source, seen, grid)
        losses = {name: self.settings.dynamics_weight * loss for name, loss in predicted.losses.items()}
        return StepOutput({**output.losses, **losses}, {**output.diagnostics, **predicted.diagnostics})


@register
class Midway(Dino):
    """Latent dynamics and DINO on frame pairs (Hoang & Ren, ICLR 2026)."""

    name = "midway"
    settings = MidwaySettings
    views = ViewSettings
    formulas: ClassVar = {"dino": dino_loss, "dynamics": prediction_loss}
    dynamics = True
    numbers: MidwaySettings

    def make_network(self, model: Architecture) -> MidwayPretrainingNetwork:
        return MidwayPretrainingNetwork(self._config(model), self.numbers)


def predict_other_frames(
    dynamics: Dynamics, source: Mapping[int, Tensor], seen: Mapping[int, Tensor], grid: tuple[int, int]
) -> StepOutput:
    """Predict either frame of B pairs from the other.

    Args:
        source: Tokens (2B, 1+N, D) of both frames, pair by pair, by block, as the source's side reads them.
        seen: The same frames, as the target's side does, without gradient.
        grid: Patch grid (h, w).

    Returns:
        For every level the loss `dynamics_<block>`, and as a diagnostic `copy_error_<block>`, that of predicting that
        nothing moves.
    """
    target = {block: other_frame(tokens) for block, tokens in seen.items()}
    motion, output = dynamics(source, target, grid), StepOutput({}, {})
    for level, predicted in zip(motion.levels, motion.predicted, strict=True):
        output.losses[f"dynamics_{level}"] = prediction_loss(predicted, target[level])
        output.diagnostics[f"copy_error_{level}"] = prediction_loss(seen[level], target[level])
    return output


def other_frame(tokens: Tensor) -> Tensor:
    """Swap the two frames of every pair in tokens (2B, 1+N, D): x, y, x, y, ... becomes y, x, y, x, ..."""
    return tokens.unflatten(0, (-1, 2)).flip(1).flatten(0, 1)
