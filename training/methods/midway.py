"""Midway Network pretraining: DINO on frame pairs, plus latent dynamics between the frames (paper section 3).

A sample is a pair of frames from one video. One optimizer step does the following:

1. Set the learning rate and weight decay from their schedules (`Method.schedule` in base.py).
2. Compute the losses of each micro-batch, and backpropagate their sum (`MidwayPretrainingNetwork.forward`, below):
   a. DINO's loss on global and local crops of the two frames (`DinoNetwork.forward` in dino.py).
   b. Encode one more crop, the same in both frames, with the student and with the teacher.
   c. Infer the motion between the frames, and predict the teacher's features of each frame from the student's features
      of the other. This gives one loss per level (`predict_other_frames`, below).
3. Clip the gradients (`Method.before_update`), and take an AdamW step. By default, the last layer of the DINO head is
   frozen for the first epoch (`LastLayerMethod` in dino.py).
4. Update the teacher, an exponential moving average (EMA) of the student, and DINO's centre (`Method.after_update`).

The loop that makes these calls is in `training/engine/step.py`. The midway path, the backward layers and the forward
predictor are in `midway_hub/models/dynamics/attention.py`.

Shapes: B frame pairs, N patches per crop (1+N tokens with CLS), and D channels per token.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import ClassVar

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.optim import Optimizer

from midway_hub import MidwayConfig
from midway_hub.models.dynamics.projected import ProjectedDynamics
from midway_hub.models.outputs import Motion
from midway_hub.training.data.views.draw import ViewSettings
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, register
from midway_hub.training.methods.dino import Dino, DinoNetwork, DinoSettings, require_views
from midway_hub.training.methods.extra_losses import MidwayStep, compute_losses
from midway_hub.training.methods.initial import InitialSettings, initialise_dynamics
from midway_hub.training.methods.losses import dino_loss, prediction_loss
from midway_hub.training.methods.running_projection import MIN_VARIANCE, RunningStatistics
from midway_hub.training.methods.token_augmentation import TokenAugmentation, augment_tokens, shift_frames

ExtraLosses = Callable[[Motion, tuple[Tensor, ...]], Mapping[str, Tensor]]


class MidwaySettings(DinoSettings):
    """Hyperparameters of Midway. The defaults are the paper's, except for `motion_token_std`."""

    name: str = "midway"
    initial: InitialSettings = InitialSettings()
    dynamics_weight: float = Field(1.0, gt=0)
    """Weight of the prediction loss at each level; the levels are summed."""

    motion_token_std: float = Field(0.02, ge=0)
    """Standard deviation of the motion tokens' normal initialisation. With the paper's 0 the tokens are identical and
    stay so, acting as a single token.
    """

    augmentation: TokenAugmentation = TokenAugmentation()
    """For projected dynamics, such as those of `midway_dino_s16`: motion that is added to the feature maps."""

    projection_momentum: float | None = Field(None, ge=0, lt=1)
    """For projected dynamics: whiten the features by moving averages of the teacher's statistics, with this momentum.
    Null keeps the projection fixed, which suits only an encoder that hardly changes.
    """

    whitening_floor: float = Field(MIN_VARIANCE, gt=0)
    """With `projection_momentum`: the fraction of the mean variance that is added to each variance. A wide, pretrained
    encoder needs about 1, because its many weak components are hard to predict.
    """

    shift_only_steps: int = Field(0, ge=0)
    """Number of initial steps in which the dynamics predict a frame from itself, under `views.dense_shift`, and do not
    train the encoder. Until they find motion, the encoder would lower their loss by smoothing its features.
    """

    dynamics_lr_scale: float = Field(1.0, gt=0)
    """Learning rate of the dynamics, relative to that of the encoder."""

    dynamics_every: int = Field(1, ge=1)
    """The dynamics train on every N-th pair of a micro-batch. DINO's loss needs more pairs, and costs less."""

    extra_losses: dict[str, float] = Field(default_factory=dict)
    """Weights of further losses, by the names under which a plugin has registered them with `register_loss`."""


class MidwayPretrainingNetwork(DinoNetwork):
    """The modules that Midway trains; `forward` computes the losses of a micro-batch.

    `DinoNetwork` builds all of them: the encoders `model.student` and `model.teacher`, `model.dynamics`, and a DINO
    head for each encoder. This class initialises the dynamics and adds their loss.

    Attributes:
        shift: As `views.dense_shift`.
        is_shift_only: Whether the current step is one of `shift_only_steps`.
        statistics: With `projection_momentum`, those of the teacher's tokens, by encoder block.
    """

    settings: MidwaySettings

    def __init__(self, config: MidwayConfig, settings: MidwaySettings, shift: int = 0) -> None:
        super().__init__(config, settings)
        nn.init.normal_(self.model.dynamics.motion_tokens, std=settings.motion_token_std)
        initialise_dynamics(self.model, settings.initial)
        self.shift = shift
        self.is_shift_only = False
        blocks = () if settings.projection_momentum is None else self.model.dynamics.projections
        self.statistics = nn.ModuleDict(
            {block: RunningStatistics(1 + config.grid_size**2, config.embed_dim) for block in blocks}
        )

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compute the DINO loss and the prediction losses of a micro-batch.

        Args:
            batch: Normalised crops of B frame pairs. `globals` and `locals` are for the DINO loss; see
                `DinoNetwork.forward`. `dense` (B, 2, 3, H, W) is for the dynamics: the same crop of both frames.

        Returns:
            The weighted losses `dino` and `dynamics_<level>`, where a level is named by its encoder block (8, 5 and 2
            by default). The diagnostics are those of `DinoNetwork.forward` and `predict_other_frames`.
        """
        frames = self.dense_frames(batch)  # (2B, 3, H, W), the two frames of a pair adjacent
        config = self.model.config

        # Joint-embedding loss on the global and local crops
        dino = super().forward(batch)

        # Each frame is a source once and a target once, so both encoders see all 2B frames.
        # The dynamics read the block of every level, and the last block.
        grid = (frames.shape[-2] // config.patch_size, frames.shape[-1] // config.patch_size)
        teacher_tokens = self.teacher_tokens(frames)
        student_tokens = teacher_tokens if self.is_shift_only else self._tokens(self.model.student, frames)

        # The losses of plugins, if any, read the same tensors
        def extra_losses(motion: Motion, targets: tuple[Tensor, ...]) -> Mapping[str, Tensor]:
            step = MidwayStep(frames, student_tokens, teacher_tokens, motion, targets)
            return compute_losses(self.settings.extra_losses, step)

        # Prediction loss at every level, in both directions of time
        dynamics, weight = self.model.dynamics, self.settings.dynamics_weight
        if isinstance(dynamics, ProjectedDynamics):
            prediction = predict_projected(
                dynamics,
                student_tokens,
                teacher_tokens,
                grid,
                self.settings.augmentation,
                weight=weight,
                extra_losses=extra_losses,
            )
        else:
            prediction = predict_other_frames(
                dynamics, student_tokens, teacher_tokens, grid, weight=weight, extra_losses=extra_losses
            )

        # The engine minimises the sum of all losses. The released recipe also sums the levels; the paper averages them.
        return StepOutput(
            losses={**dino.losses, **prediction.losses},
            diagnostics={**dino.diagnostics, **prediction.diagnostics},
        )

    def dense_frames(self, batch: Mapping[str, Tensor]) -> Tensor:
        """Return the frames (2B, 3, H, W) of a micro-batch that the dynamics train on."""
        (pairs,) = require_views(batch, "dense")
        pairs = pairs[:: self.settings.dynamics_every]
        frames = (pairs[:, :1].expand_as(pairs) if self.is_shift_only else pairs).flatten(0, 1)
        return shift_frames(frames, self.shift, self.model.patch_size) if self.shift else frames

    @torch.no_grad()
    def teacher_tokens(self, frames: Tensor) -> dict[int, Tensor]:
        """Return the teacher's tokens (2B, 1+N, D) by block, and in training add them to the statistics."""
        tokens = self._tokens(self.model.teacher, frames)
        if self.training:
            for block, statistics in self.statistics.items():
                statistics.observe(tokens[int(block)])
        return tokens

    def _tokens(self, encoder: nn.Module, frames: Tensor) -> dict[int, Tensor]:
        blocks = (*self.model.config.levels, self.model.config.depth - 1)
        return dict(zip(blocks, encoder.tokens(frames, blocks), strict=True))

    def lr_scale(self, name: str) -> float:
        """Return the multiplier of a parameter's learning rate."""
        return self.settings.dynamics_lr_scale if name.startswith("model.dynamics.") else 1.0

    def update_projections(self) -> None:
        """Bring the statistics of this step, from all processes, into the projections of the dynamics."""
        momentum, floor = self.settings.projection_momentum, self.settings.whitening_floor
        for block, statistics in self.statistics.items():
            statistics.update(self.model.dynamics.projections[block], momentum, floor)

    def after_update(self) -> None:
        self.update_projections()
        super().after_update()

    def after_rejection(self) -> None:
        super().after_rejection()
        for statistics in self.statistics.values():
            statistics.discard()


def predict_other_frames(
    dynamics: Callable[..., Motion],
    student_tokens: Mapping[int, Tensor],
    teacher_tokens: Mapping[int, Tensor],
    grid: tuple[int, int],
    *,
    weight: float = 1.0,
    extra_losses: ExtraLosses | None = None,
) -> StepOutput:
    """Predict each frame's features from the other frame of its pair, and compute the loss at every level.

    Args:
        dynamics: The midway path, backward layers and forward predictors.
        student_tokens: Tokens (2B, 1+N, D) by encoder block. Rows 2i and 2i + 1 are the two frames of pair i.
        teacher_tokens: The teacher's tokens of the same frames in the same order, without gradient.
        grid: Patch grid (h, w).
        weight: Factor of each level's loss.
        extra_losses: Computes further losses from the motion and the target of each level.

    Returns:
        For every level, the loss `dynamics_<level>` and the diagnostic `copy_error_<level>`; and the extra losses. The
        diagnostic is the unweighted loss of a baseline that copies the teacher's features of the source frame.
    """
    # The target of each frame is the other frame of its pair, so one pass covers both directions of time.
    target_tokens = {block: swap_frames(tokens) for block, tokens in teacher_tokens.items()}

    # From the top level down: update the motion latents, refine the source's features, and predict the target's.
    motion = dynamics(student_tokens, target_tokens, grid)
    extra = extra_losses(motion, tuple(target_tokens[level] for level in motion.levels)) if extra_losses else {}

    # 2 − 2·cos(prediction, target). The target is the teacher encoder's output, not that of the backward layers.
    losses = {}
    diagnostics = {}
    for level, predicted in zip(motion.levels, motion.predicted, strict=True):
        losses[f"dynamics_{level}"] = weight * prediction_loss(predicted, target_tokens[level])
        diagnostics[f"copy_error_{level}"] = prediction_loss(teacher_tokens[level], target_tokens[level])
    return StepOutput(losses={**losses, **extra}, diagnostics=diagnostics)


def predict_projected(
    dynamics: ProjectedDynamics,
    student_tokens: Mapping[int, Tensor],
    teacher_tokens: Mapping[int, Tensor],
    grid: tuple[int, int],
    augmentation: TokenAugmentation,
    *,
    flip_signs: bool = True,
    weight: float = 1.0,
    extra_losses: ExtraLosses | None = None,
) -> StepOutput:
    """Project and augment the tokens of both encoders, and compute the losses of `predict_other_frames` on them.

    Args:
        dynamics: Its projection is not trained, but gradients pass through it to the student.
        student_tokens: Tokens (2B, 1+N, D) by encoder block. Rows 2i and 2i + 1 are the two frames of pair i.
        teacher_tokens: The teacher's tokens of the same frames in the same order, without gradient.
        grid: Patch grid (h, w).
        augmentation: The motion to add.
        flip_signs: Flip the signs of random channels where they enter the midway path, which keeps appearance out of
            the motion latents.
        weight: As for `predict_other_frames`.
        extra_losses: Likewise.
    """
    student = dynamics.project(student_tokens, grid)
    teacher = student if teacher_tokens is student_tokens else dynamics.project(teacher_tokens, grid)
    blocks = list(student)

    # Both encoders and all blocks get the same augmentation
    stacked = torch.stack([*student.values(), *teacher.values()], dim=2)  # (2B, 1+N, 2·blocks, C)
    pairs, window = augment_tokens(stacked.unflatten(0, (-1, 2)), grid, augmentation)
    student_features, teacher_features = pairs.flatten(0, 1).chunk(2, dim=2)
    student = dict(zip(blocks, student_features.unbind(2), strict=True))
    teacher = dict(zip(blocks, teacher_features.detach().unbind(2), strict=True))

    signs = None
    if flip_signs:
        signs = 2 * torch.randint(2, (len(stacked), 1, dynamics.feature_dim), device=stacked.device) - 1
    return predict_other_frames(
        partial(dynamics.forward_projected, signs=signs),
        student,
        teacher,
        window,
        weight=weight,
        extra_losses=extra_losses,
    )


def swap_frames(tokens: Tensor) -> Tensor:
    """Swap the two frames of every pair in tokens (2B, ...): x0, y0, x1, y1, ... becomes y0, x0, y1, x1, ..."""
    return tokens.unflatten(0, (-1, 2)).flip(1).flatten(0, 1)


@register
class Midway(Dino):
    """Latent dynamics and DINO on frame pairs (Hoang & Ren, ICLR 2026).

    The optimizer, schedules, gradient clipping and teacher update are inherited from `Dino`. `Method` documents the
    class attributes.
    """

    name = "midway"
    settings = MidwaySettings
    views = ViewSettings
    formulas: ClassVar = {"dino": dino_loss, "dynamics": prediction_loss}
    dynamics = True
    numbers: MidwaySettings
    network: MidwayPretrainingNetwork
    chosen_views: ViewSettings

    def make_network(self, model: Architecture) -> MidwayPretrainingNetwork:
        config = self._config(model)
        settings = self.numbers
        views = self.chosen_views
        if views.dense_shift % config.patch_size or (settings.shift_only_steps and not views.dense_shift):
            raise ValueError(
                f"views.dense_shift must be a multiple of the patch size {config.patch_size}, and above 0 with "
                f"method.shift_only_steps; got {views.dense_shift}"
            )
        if settings.projection_momentum is not None and (
            config.projection_dim is None or views.dense_size != config.image_size
        ):
            raise ValueError(
                "method.projection_momentum needs model.projection_dim, and a views.dense_size equal to "
                f"model.image_size; got {config.projection_dim}, {views.dense_size} and {config.image_size}"
            )
        self.detached_steps = settings.shift_only_steps
        return MidwayPretrainingNetwork(config, settings, views.dense_shift)

    def schedule(self, optimizer: Optimizer, step: int) -> dict[str, float]:
        self.network.is_shift_only = step < self.numbers.shift_only_steps
        return super().schedule(optimizer, step)

    def has_independent_samples(self) -> bool:
        return not self.numbers.extra_losses
