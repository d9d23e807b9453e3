"""The paper's dynamics, narrow enough to learn motion on a CPU: the method of `midway_dino_s16`.

The encoder is frozen, and its features are reduced by PCA. The only loss is the paper's forward prediction.
"""

from collections.abc import Iterable, Mapping
from typing import Any, ClassVar

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor

from midway_hub import MidwayConfig
from midway_hub.models.dynamics.projected import FeatureProjection
from midway_hub.models.encoders.external import ExternalEncoder
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, register
from midway_hub.training.methods.latent_dynamics import FrozenEncoderMethod, FrozenEncoderNetwork
from midway_hub.training.methods.local_attention import initialise_local_attention
from midway_hub.training.methods.midway import predict_projected
from midway_hub.training.methods.optimization import AdamWSettings, ConstantTeacherSettings
from midway_hub.training.methods.token_augmentation import TokenAugmentation

WHITENING = 0.25  # principal components are divided by this power of their variance; 0.5 would whiten them fully
MIN_VARIANCE = 1e-6  # keeps components that the data lack finite


class ProjectedDynamicsSettings(AdamWSettings, ConstantTeacherSettings):
    """Hyperparameters of projected dynamics."""

    lr_rule: ClassVar = "absolute"
    clips: ClassVar = "owner"

    name: str = "projected_dynamics"
    base_lr: float = Field(2e-3, gt=0)
    """Peak learning rate, not scaled by the batch size."""

    betas: tuple[float, float] = (0.9, 0.95)
    weight_decay: float = Field(0.01, ge=0)
    clip: float | None = Field(1.0, gt=0)
    teacher_momentum: float = Field(0.9, ge=0, le=1)

    augmentation: TokenAugmentation = TokenAugmentation()
    """Camera and object motion that is added to the feature maps."""

    flip_signs: bool = True
    """Flip the signs of random feature channels where they enter the midway path, alike in both frames. Similarities
    stay the same, but the predictor cannot use any appearance that the latents carry, so they learn motion instead.
    """


class ProjectedDynamicsNetwork(FrozenEncoderNetwork):
    """Projected dynamics on a frozen encoder; the arguments are those of `LatentDynamicsNetwork`."""

    def __init__(
        self, config: MidwayConfig, encoder: ExternalEncoder, settings: ProjectedDynamicsSettings, size: tuple[int, int]
    ) -> None:
        super().__init__(config, encoder, size)
        self.settings = settings
        initialise_local_attention(self.model)

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compute the losses of `predict_other_frames` for a batch that `tokens` takes."""
        settings = self.settings
        tokens = self.tokens(batch)  # the frozen encoder is both student and teacher
        return predict_projected(
            self.model.dynamics, tokens, tokens, self.grid, settings.augmentation, flip_signs=settings.flip_signs
        )


@torch.no_grad()
def fit_projection(projection: FeatureProjection, tokens: Tensor, grid: tuple[int, int]) -> None:
    """Fit a projection to the principal components of tokens (B, 1+N, D), centred per position and per frame."""
    mean = tokens.mean(dim=0)
    patches = tokens[:, 1:] - mean[1:]
    patches = (patches - patches.mean(dim=1, keepdim=True)).flatten(0, 1)

    # `eigh` sorts the variances in ascending order
    variances, components = torch.linalg.eigh((patches.T @ patches / len(patches)).double())
    scaled = components / variances.clamp_min(MIN_VARIANCE) ** WHITENING
    projection.weight.copy_(scaled.T.flip(0)[: len(projection.weight)])

    # The mean is stored for a square grid
    mean = F.linear(mean, projection.weight)
    mean_map = F.interpolate(mean[1:].T.unflatten(1, grid)[None], projection.stored_grid, mode="bilinear")
    projection.position_mean.copy_(torch.cat([mean[:1], mean_map[0].flatten(1).T]))


@register
class ProjectedDynamicsMethod(FrozenEncoderMethod):
    """Midway's dynamics on the first `model.projection_dim` principal components of a frozen encoder's features."""

    name = "projected_dynamics"
    settings = ProjectedDynamicsSettings
    numbers: ProjectedDynamicsSettings

    @classmethod
    def check_architecture(cls, model: Mapping[str, Any]) -> None:
        super().check_architecture(model)
        if model.get("projection_dim") is None:
            raise ValueError(
                f"method {cls.name} needs model.projection_dim; for dynamics at the encoder's width, use the method "
                "latent_dynamics"
            )

    def make_network(self, model: Architecture) -> ProjectedDynamicsNetwork:
        config, encoder = self._load_encoder(model)
        return ProjectedDynamicsNetwork(config, encoder, self.numbers, self.chosen_views.height_and_width)

    def fit_statistics(self, batches: Iterable[Mapping[str, Tensor]]) -> None:
        samples = [self.network.tokens(batch) for batch in batches]
        for block, projection in self.network.model.dynamics.projections.items():
            fit_projection(projection, torch.cat([tokens[int(block)] for tokens in samples]), self.network.grid)
