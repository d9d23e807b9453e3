"""TDV: a frame's features and those of the motion to the next one add up (Daithankar et al. 2026)."""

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
from midway_hub.training.data.needs import Crops, Frames, Needs, Views, ViewSize
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, HubMethod, hub_network, register
from midway_hub.training.methods.losses import at_least_float32, cross_entropy, entropy
from midway_hub.training.methods.optimization import ConstantTeacherSettings, PlannedLonger
from midway_hub.training.methods.teachers import Centre, CentredNetwork, DinoHead, HeadSettings


class TdvViews(Views):
    """Two whole frames, squashed to a square."""

    size: ViewSize = 224
    """Side in pixels of the view."""

    def needs(self) -> Needs:
        """Return the group `frames`: no crops, flips or colours."""
        square = Crops((self.size, self.size), area=(1.0, 1.0), aspect=None, same_box=True)
        return Needs(Frames("pair", 2), {"frames": square})


class MotionEncoderSettings(Settings):
    """Sizes of the motion encoder; its width is the encoder's."""

    depth: int = Field(12, ge=1)
    heads: int = Field(6, ge=1)
    lr_scale: float = Field(0.03, gt=0, json_schema_extra={"before": 1.0})
    """Learning rate multiplier of the motion encoder."""


class TdvSettings(PlannedLonger, ConstantTeacherSettings):
    """Numbers of TDV. The defaults are those of the released command."""

    lr_rule: ClassVar = "absolute"
    clips: ClassVar = "owner"
    name: str = "tdv"
    base_lr: float = Field(1e-4, gt=0)
    """Peak learning rate, not scaled by batch size."""

    min_lr: float = Field(0.0, ge=0)
    planned: float = Field(15.0, ge=1, json_schema_extra={"before": 1.0})
    """Length of the schedules, as a multiple of the run length; the original plans 3,000,000 steps and runs 200,000."""

    warmup_epochs: int | float = Field(0.5, ge=0)
    weight_decay: float = Field(0.01, ge=0)
    clip: float | None = Field(1.0, gt=0, json_schema_extra={"before": None})
    """Maximum global gradient norm; null disables clipping."""

    feature_weight: float = Field(1.5, ge=0)
    prototype_weight: float = Field(1.5, ge=0)
    """Weight of the cross-entropy over prototypes, split equally between CLS tokens and the mean over patch tokens."""

    temperature: float = Field(0.1, gt=0)
    center_momentum: float = Field(0.9, ge=0, le=1)
    """EMA momentum of the teacher's centre."""

    head: HeadSettings = HeadSettings(prototypes=32768)
    motion: MotionEncoderSettings = MotionEncoderSettings()


class MotionEncoder(nn.Module):
    """A ViT on the difference of two frames, whose patches attend to the earlier frame's features."""

    def __init__(self, config: MidwayConfig, settings: MotionEncoderSettings) -> None:
        super().__init__()
        dim, self.stored = config.embed_dim, config.grid_size
        self.patch_embed = PatchEmbed(None, config.patch_size, config.num_channels, dim, flatten=False)
        self.cls_token = nn.Parameter(0.02 * torch.randn(1, 1, dim))
        self.pos_embed = nn.Parameter(0.02 * torch.randn(1, 1 + config.grid_size**2, dim))
        self.blocks = nn.ModuleList([CrossBlock(dim, settings.heads, config.mlp_ratio) for _ in range(settings.depth)])
        self.norm, self.out = nn.LayerNorm(dim), nn.Linear(dim, dim)

    def forward(self, difference: Tensor, seen: Tensor) -> Tensor:
        """Map a difference (B, 3, H, W) and features of patches (B, N, D) to a change of features, (B, 1+N, D)."""
        patches = self.patch_embed(difference)
        grid = (patches.shape[2], patches.shape[3])
        x = torch.cat([self.cls_token.expand(len(patches), -1, -1), patches.flatten(2).mT], dim=1)
        x = x + resize_position_embedding(self.pos_embed, self.stored, grid)
        for block in self.blocks:
            x = block(x, seen)
        return self.out(self.norm(x))


class TdvNetwork(CentredNetwork):
    """Frame encoder, its moving average, motion encoder and heads."""

    def __init__(self, config: MidwayConfig, settings: TdvSettings) -> None:
        super().__init__()
        self.settings = settings
        self.model = MidwayNetwork(config)
        self.motion = MotionEncoder(config, settings.motion)
        self.student_head = DinoHead(config.embed_dim, settings.head)
        self.teacher_head = copy.deepcopy(self.student_head).requires_grad_(False)
        self.centre = Centre(settings.head.prototypes, settings.center_momentum, kinds=2)

    def lr_scale(self, name: str) -> float:
        return self.settings.motion.lr_scale if name.startswith("motion.") else 1.0

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Predict the later frame's features from the earlier one's and the difference of the frames.

        Args:
            batch: `frames` (B, 2, 3, H, W). Normalised.

        Returns:
            The losses `features` and `prototypes`; as diagnostics `copy_error`, the squared error of predicting no
            change, and the teacher's entropy.
        """
        (first, second), settings = batch["frames"].unbind(1), self.settings
        last, temperature = (self.model.config.depth - 1,), settings.temperature
        (seen,) = self.model.student.tokens(first, last)
        predicted = seen + self.motion(second - first, seen[:, 1:])
        with torch.no_grad():
            (target,), (before,) = (self.model.teacher.tokens(frame, last) for frame in (second, first))
            answers = self.teacher_head(target)
            cls = self.centre.probabilities(answers[:, :1], temperature)
            patches = self.centre.probabilities(answers[:, 1:], temperature, kind=1)
            diagnostics = {
                "copy_error": feature_loss(before, target),
                "teacher_entropy": (entropy(cls) + entropy(patches)) / 2,
            }
        student = self.student_head(predicted)
        prototypes = [
            prototype_loss(student[:, :1], cls, temperature),
            prototype_loss(student[:, 1:], patches, temperature),
        ]
        losses = {
            "features": settings.feature_weight * feature_loss(predicted, target),
            "prototypes": settings.prototype_weight * torch.stack(prototypes).mean(),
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
    """Features of a frame plus features of a motion are features of the next frame."""

    name = "tdv"
    settings = TdvSettings
    views = TdvViews
    formulas: ClassVar = {"features": feature_loss, "prototypes": prototype_loss}
    numbers: TdvSettings
    network: TdvNetwork

    def make_network(self, model: Architecture) -> TdvNetwork:
        return TdvNetwork(hub_network(model, self.name, target_network="ema"), self.numbers)
