"""TDV: a frame's features plus motion features predict the next frame's features (Daithankar et al. 2026).

A motion encoder computes the motion features from the RGB difference of the two frames. The targets come from a moving
average of the frame encoder.

Differences from the paper: Defaults are those of the released command. Samples are pairs, because the loss does not
need 16-frame clips. The patch centre is first updated from the CLS tokens, per micro-batch.
"""

import copy
from collections.abc import Mapping
from typing import ClassVar

import torch
import torch.nn.functional as F
from pydantic import Field
from timm.layers.patch_embed import PatchEmbed
from torch import Tensor, nn

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.layers.blocks import CrossBlock
from midway_hub.models.layers.positions import resize_position_embedding
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.needs import Crops, Frames, Needs, ShareRange, Views, ViewSize
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, HubMethod, hub_network, register
from midway_hub.training.methods.initial import BaselineInitial, initialise_encoder
from midway_hub.training.methods.losses import at_least_float32, cross_entropy, entropy
from midway_hub.training.methods.optimization import ConstantTeacherSettings, PlannedLonger
from midway_hub.training.methods.teachers import Centre, CentredNetwork, DinoHead, HeadSettings


class TdvViews(Views):
    """Two frames, by default uncropped, resized to a square."""

    size: ViewSize = 224
    """Side in pixels of the view."""

    area: ShareRange = (1.0, 1.0)
    """Area of a crop that the frames share, as a fraction of the frame. The paper takes no random crop."""

    def needs(self) -> Needs:
        """Return the group `frames`, without flips or colour augmentation."""
        square = Crops((self.size, self.size), area=self.area, aspect=None, same_box=True)
        return Needs(Frames("pair", 2), {"frames": square})


class MotionEncoderSettings(Settings):
    """Hyperparameters of the motion encoder, which has the same width as the frame encoder."""

    depth: int = Field(12, ge=1)
    heads: int = Field(6, ge=1)
    lr_scale: float = Field(0.03, gt=0)
    """Learning rate multiplier of the motion encoder."""


class TdvSettings(PlannedLonger, ConstantTeacherSettings):
    """Hyperparameters of TDV. The defaults are those of its released training command."""

    lr_rule: ClassVar = "absolute"
    clips: ClassVar = "owner"
    name: str = "tdv"
    base_lr: float = Field(1e-4, gt=0)
    """Peak learning rate, not scaled by batch size."""

    min_lr: float = Field(0.0, ge=0)
    planned: float = Field(15.0, ge=1)
    """Length of the schedules, as a multiple of the run length; the original plans 3,000,000 steps and runs 200,000."""

    warmup_epochs: int | float = Field(0.5, ge=0)
    weight_decay: float = Field(0.01, ge=0)
    clip: float | None = Field(1.0, gt=0)
    """Maximum global gradient norm; null disables clipping."""

    feature_weight: float = Field(1.5, ge=0)
    prototype_weight: float = Field(1.5, ge=0)
    """Weight of the cross-entropy over prototypes, split equally between CLS tokens and the mean over patch tokens."""

    temperature: float = Field(0.1, gt=0)
    center_momentum: float = Field(0.9, ge=0, le=1)
    """EMA momentum of the teacher's centre."""

    head: HeadSettings = HeadSettings(prototypes=32768)
    motion: MotionEncoderSettings = MotionEncoderSettings()
    initial: BaselineInitial = BaselineInitial()


class MotionEncoder(nn.Module):
    """A ViT on the difference of two frames, with cross-attention to the earlier frame's features."""

    def __init__(self, config: MidwayConfig, settings: MotionEncoderSettings) -> None:
        super().__init__()
        dim = config.embed_dim
        if dim % settings.heads:
            raise ValueError(f"model.embed_dim ({dim}) must be a multiple of method.motion.heads ({settings.heads})")
        self.stored = config.grid_size  # side of the patch grid of `pos_embed`
        self.patch_embed = PatchEmbed(None, config.patch_size, config.num_channels, dim, flatten=False)
        self.cls_token = nn.Parameter(0.02 * torch.randn(1, 1, dim))
        self.pos_embed = nn.Parameter(0.02 * torch.randn(1, 1 + config.grid_size**2, dim))
        self.blocks = nn.ModuleList([CrossBlock(dim, settings.heads, config.mlp_ratio) for _ in range(settings.depth)])
        self.norm = nn.LayerNorm(dim)
        self.out = nn.Linear(dim, dim)

    def forward(self, difference: Tensor, seen: Tensor) -> Tensor:
        """Predict how the features change from one frame to the next.

        Args:
            difference: (B, 3, H, W), the later frame minus the earlier one.
            seen: (B, N, D), the patch features of the earlier frame.

        Returns:
            (B, 1+N, D), to be added to the earlier frame's tokens.
        """
        patches = self.patch_embed(difference)
        grid = (patches.shape[2], patches.shape[3])
        x = torch.cat([self.cls_token.expand(len(patches), -1, -1), patches.flatten(2).mT], dim=1)
        x = x + resize_position_embedding(self.pos_embed, self.stored, grid)

        for block in self.blocks:
            x = block(x, seen)
        return self.out(self.norm(x))


class TdvNetwork(CentredNetwork):
    """The frame encoder and its moving average (the teacher), their DINO heads, and the motion encoder."""

    def __init__(self, config: MidwayConfig, settings: TdvSettings) -> None:
        super().__init__()
        self.settings = settings
        self.model = MidwayNetwork(config)
        initialise_encoder(self.model, settings.initial)
        self.motion = MotionEncoder(config, settings.motion)
        self.student_head = DinoHead(config.embed_dim, settings.head)
        self.teacher_head = copy.deepcopy(self.student_head).requires_grad_(False)
        self.centre = Centre(settings.head.prototypes, settings.center_momentum, kinds=2)

    def lr_scale(self, name: str) -> float:
        """Return a parameter's learning rate multiplier, which differs from 1 only in the motion encoder."""
        return self.settings.motion.lr_scale if name.startswith("motion.") else 1.0

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Predict the later frame's features from the earlier frame's features and the difference of the frames.

        Args:
            batch: `frames` (B, 2, 3, H, W), normalised.

        Returns:
            The losses `features` and `prototypes`. Diagnostics: `copy_error`, the mean squared error of predicting no
            change, and `teacher_entropy`.
        """
        settings = self.settings
        temperature = settings.temperature
        last_block = (self.model.config.depth - 1,)
        first, second = batch["frames"].unbind(1)

        # The prediction is the first frame's features plus the motion features
        (source,) = self.model.student.tokens(first, last_block)
        predicted = source + self.motion(second - first, source[:, 1:])

        # The targets are the teacher's features of the second frame, and their distributions over the prototypes
        with torch.no_grad():
            (target,) = self.model.teacher.tokens(second, last_block)
            (teacher_source,) = self.model.teacher.tokens(first, last_block)  # only for `copy_error`
            teacher_logits = self.teacher_head(target)
            cls_targets = self.centre.probabilities(teacher_logits[:, :1], temperature)
            patch_targets = self.centre.probabilities(teacher_logits[:, 1:], temperature, kind=1)
            diagnostics = {
                "copy_error": feature_loss(teacher_source, target),
                "teacher_entropy": (entropy(cls_targets) + entropy(patch_targets)) / 2,
            }

        # In the cross-entropy, the CLS token has the same weight as all patches together
        student_logits = self.student_head(predicted)
        cls_loss = prototype_loss(student_logits[:, :1], cls_targets, temperature)
        patch_loss = prototype_loss(student_logits[:, 1:], patch_targets, temperature)
        losses = {
            "features": settings.feature_weight * feature_loss(predicted, target),
            "prototypes": settings.prototype_weight * torch.stack([cls_loss, patch_loss]).mean(),
        }
        return StepOutput(losses, diagnostics)


def feature_loss(predicted: Tensor, target: Tensor) -> Tensor:
    """Mean squared error of features (..., D), in float32 or better."""
    return F.mse_loss(at_least_float32(predicted), at_least_float32(target))


def prototype_loss(student: Tensor, teacher: Tensor, temperature: float) -> Tensor:
    """Mean cross-entropy of distributions over prototypes, token by token (Caron et al. 2021, equation 2).

    Args:
        student: (..., K) outputs of the head.
        teacher: (..., K) probabilities, without gradient.
        temperature: Student temperature.
    """
    return cross_entropy(student, teacher, temperature).mean()


@register
class Tdv(HubMethod):
    """TDV: adds motion features to a frame's features to predict those of the next frame."""

    name = "tdv"
    collapsed_spread = 0.25  # healthy runs lose half of their spread
    settings = TdvSettings
    views = TdvViews
    formulas: ClassVar = {"features": feature_loss, "prototypes": prototype_loss}
    numbers: TdvSettings
    network: TdvNetwork

    def make_network(self, model: Architecture) -> TdvNetwork:
        return TdvNetwork(hub_network(model, self.name, target_network="ema"), self.numbers)
