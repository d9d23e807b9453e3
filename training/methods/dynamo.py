"""DynaMo: an inverse and a forward model of one token per frame (Cui et al., NeurIPS 2024), in two forms.

`dynamo` is what Midway is compared with: a ViT with the two-frame DINO objective and latent dynamics between global
tokens. Its exact layout is not published; sizes are derived from the reported 13.0 M parameters and 68.9 GMAC.
`dynamo_window` is the original on windows of frames, without DINO.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import ClassVar, Literal

import torch
import torch.nn.functional as F
from pydantic import Field, model_validator
from timm.layers.mlp import Mlp
from torch import Tensor, nn
from torch.optim import Optimizer

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.needs import Crops, Frames, Needs, Views, ViewSize
from midway_hub.training.data.views.draw import ViewSettings
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, HubMethod, hub_network, register
from midway_hub.training.methods.dino import Dino, DinoNetwork, DinoSettings
from midway_hub.training.methods.losses import at_least_float32, dino_loss, exactly, prediction_loss
from midway_hub.training.methods.optimization import AdamWSettings, TeacherSettings

# The transformer of DynaMo's inverse and forward models: causal, as in GPT (Cui et al. 2024, appendix B).

STD = 0.02


class CausalBlock(nn.Module):
    """Pre-norm: tokens attend to themselves and those before them, then an MLP."""

    def __init__(self, dim: int, heads: int, dropout: float) -> None:
        super().__init__()
        self.heads, self.dropout = heads, dropout
        self.norm1, self.norm2 = nn.LayerNorm(dim), nn.LayerNorm(dim)
        self.qkv, self.proj = nn.Linear(dim, 3 * dim), nn.Linear(dim, dim)
        self.mlp = Mlp(dim, 4 * dim)

    def forward(self, x: Tensor) -> Tensor:
        qkv = self.qkv(self.norm1(x)).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        dropped = self.dropout if self.training else 0.0
        attended = F.scaled_dot_product_attention(*qkv.unbind(0), is_causal=True, dropout_p=dropped)
        attended = attended.transpose(1, 2).flatten(2)
        x = x + F.dropout(self.proj(attended), self.dropout, self.training)
        return x + F.dropout(self.mlp(self.norm2(x)), self.dropout, self.training)


class CausalTransformer(nn.Module):
    """Linear in, learned positions, causal blocks, a last norm, linear out."""

    def __init__(
        self, inputs: int, outputs: int, *, dim: int, depth: int, heads: int, length: int, dropout: float = 0.0
    ) -> None:
        super().__init__()
        self.dropout = dropout
        self.embed, self.norm, self.out = nn.Linear(inputs, dim), nn.LayerNorm(dim), nn.Linear(dim, outputs)
        self.positions = nn.Parameter(torch.zeros(1, length, dim))
        self.blocks = nn.ModuleList([CausalBlock(dim, heads, dropout) for _ in range(depth)])
        for name, module in self.named_modules():
            if isinstance(module, nn.Linear):
                ends_residual = name.endswith((".proj", ".fc2"))
                nn.init.normal_(module.weight, std=STD / (2 * depth) ** 0.5 if ends_residual else STD)
                nn.init.zeros_(module.bias)
        nn.init.normal_(self.positions, std=STD)

    def forward(self, sequence: Tensor) -> Tensor:
        """Map (B, L, inputs) to (B, L, outputs); what comes out at a place depends on it and those before it."""
        x = self.embed(sequence) + self.positions[:, : sequence.shape[1]]
        x = F.dropout(x, self.dropout, self.training)
        for block in self.blocks:
            x = block(x)
        return self.out(self.norm(x))


Token = Literal["cls", "pooled"]


class TransformerSettings(Settings):
    """Sizes of a causal transformer."""

    depth: int = Field(6, ge=1)
    dim: int = Field(384, ge=1)
    heads: int = Field(6, ge=1)

    @model_validator(mode="after")
    def _heads_share_the_width(self) -> TransformerSettings:
        if self.dim % self.heads:
            raise ValueError(f"dim ({self.dim}) must be a multiple of heads ({self.heads})")
        return self


class DynamoSettings(DinoSettings):
    """Numbers of the modified DynaMo."""

    name: str = "dynamo"
    dynamics_weight: float = Field(1.0, gt=0)
    covariance_weight: float = Field(0.0, ge=0)
    """Weight of the covariance term; the original uses 0.04, and has no DINO objective to prevent collapse."""

    token: Token = "cls"
    """Frame embedding: the CLS token, or the mean of the patch tokens."""

    num_latents: int = Field(10, ge=1)
    """Number of motion latents; the default matches Midway."""

    latent_dim: int = Field(192, ge=1)
    """Dimension of a latent. At 192, the latents can carry half of the target's 384-dimensional token."""

    inverse: TransformerSettings = TransformerSettings(depth=4, dim=192, heads=3)
    forward_model: TransformerSettings = TransformerSettings(depth=6, dim=384, heads=6)


class TokenDynamics(nn.Module):
    """Latents of the motion from one frame's token to another's, and the other token predicted from them."""

    def __init__(self, width: int, settings: DynamoSettings) -> None:
        super().__init__()
        count, latent = settings.num_latents, settings.latent_dim
        self.queries = nn.Parameter(0.02 * torch.randn(1, count, width))
        self.inverse = CausalTransformer(width, latent, **settings.inverse.model_dump(), length=2 + count)
        self.latent_embed = nn.Linear(latent, width)
        self.forward_model = CausalTransformer(width, width, **settings.forward_model.model_dump(), length=1 + count)

    def forward(self, source: Tensor, target: Tensor) -> Tensor:
        """Map tokens (B, D) of source and target to the predicted target (B, D)."""
        frames = torch.stack([source, target], dim=1)
        sequence = torch.cat([frames, self.queries.expand(len(source), -1, -1)], dim=1)
        latents = self.inverse(sequence)[:, 2:]
        return self.forward_model(torch.cat([self.latent_embed(latents), source[:, None]], dim=1))[:, -1]


class DynamoNetwork(DinoNetwork):
    """What DINO trains, and the dynamics between global tokens of the dense crops."""

    settings: DynamoSettings

    def __init__(self, config: MidwayConfig, settings: DynamoSettings) -> None:
        super().__init__(config, settings)
        self.dynamics = TokenDynamics(config.embed_dim, settings)

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compare the views of a micro-batch, and predict either frame's token from the other's.

        Args:
            batch: `globals` and `locals` as for DINO, and `dense` (B, 2, 3, H, W), the same crop of both frames.

        Returns:
            The losses `dino`, `dynamics` and, if it has a weight, `covariance`. As diagnostics those of DINO and
            `copy_error`, the loss of predicting that nothing changes.
        """
        output, settings = super().forward(batch), self.settings
        frames, last = batch["dense"].flatten(0, 1), (self.model.config.depth - 1,)
        seen = frame_token(self.model.student.tokens(frames, last)[0], settings.token).unflatten(0, (-1, 2))
        with torch.no_grad():
            wanted = frame_token(self.model.teacher.tokens(frames, last)[0], settings.token).unflatten(0, (-1, 2))
        source, target, aim = (both.flatten(0, 1) for both in (seen, seen.flip(1), wanted.flip(1)))
        loss = token_loss(self.dynamics(source, target), aim)
        output.losses["dynamics"] = settings.dynamics_weight * loss
        if settings.covariance_weight:
            output.losses["covariance"] = settings.covariance_weight * covariance_loss(source)
        output.diagnostics["copy_error"] = token_loss(wanted.flatten(0, 1), aim)
        return output


class DynamoWindowViews(Views):
    """Whole frames of a window, at one size."""

    frames: int = Field(5, ge=2, le=8)
    """Frames per window: 2 on Kitchen, 5 on LIBERO, Block-push and Push-T."""

    size: ViewSize = 224
    """Side of the view in pixels: the largest centred square of the frame, resized."""

    def needs(self) -> Needs:
        """Return the group `frames`, without augmentation."""
        whole = Crops((self.size, self.size), area=(1.0, 1.0), aspect=(1.0, 1.0), same_box=True)
        return Needs(Frames("window", self.frames), {"frames": whole})


class DynamoWindowSettings(AdamWSettings, TeacherSettings):
    """Numbers of the original DynaMo."""

    lr_rule: ClassVar = "absolute"
    clips: ClassVar = "owner"
    name: str = "dynamo_window"
    base_lr: float = Field(1e-4, gt=0)
    """Peak learning rate; the forward model's stays constant at this value."""

    min_lr: float = Field(0.0, ge=0)
    """Learning rate of encoder and inverse model at the end of the run."""

    warmup_epochs: int | float = Field(5, ge=0)
    weight_decay: float = Field(0.0, ge=0)
    """Weight decay; 1e-6 on Push-T."""

    clip: float | None = Field(0.1, gt=0)
    """Maximum gradient norm, applied separately to the encoder, inverse model and forward model; null disables
    clipping.
    """

    teacher_momentum: float = Field(0.99, ge=0, le=1)
    """Initial EMA momentum for `target=ema`; it rises to 1 on a cosine schedule."""

    target: Literal["stop_gradient", "ema"] = "stop_gradient"
    """Prediction target: the encoder's own embedding with stop-gradient (as in SimSiam), or that of its moving average.
    """

    token: Token = "cls"
    """Frame embedding: the CLS token, or the mean of the patch tokens (the original pools a ResNet-18)."""

    covariance_weight: float = Field(0.04, ge=0)
    latent_dim: int = Field(64, ge=1)
    """Dimension of a transition's latent: 64 (Kitchen), 32 (LIBERO), 16 (Block-push), 8 (Push-T)."""

    inverse: TransformerSettings = TransformerSettings(depth=6, dim=120, heads=6)
    forward_model: TransformerSettings = TransformerSettings(depth=6, dim=120, heads=6)
    dropout: float = Field(0.0, ge=0, lt=1)
    """Dropout of the forward model; 0.3 on Block-push."""


class DynamoWindowNetwork(nn.Module):
    """An encoder, an inverse and a forward model over a window of frames."""

    def __init__(self, config: MidwayConfig, settings: DynamoWindowSettings, frames: int) -> None:
        super().__init__()
        self.settings = settings
        self.model = MidwayNetwork(config)
        width, latent = config.embed_dim, settings.latent_dim
        self.inverse = CausalTransformer(width, latent, **settings.inverse.model_dump(), length=frames)
        sizes = {**settings.forward_model.model_dump(), "length": frames - 1, "dropout": settings.dropout}
        self.forward_model = CausalTransformer(width + latent, width, **sizes)

    def follows(self) -> dict[nn.Module, nn.Module]:
        return {**self.model.target_side()} if self.settings.target == "ema" else {}

    @staticmethod
    def owner(name: str) -> str:
        """Return whose gradients are clipped together: `student`, `inverse` or `forward_model`."""
        first = name.split(".")[0]
        return first if first in ("inverse", "forward_model") else "student"

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Predict every frame's token from those before it and the latent of the transition.

        Args:
            batch: `frames` (B, T, 3, H, W), whole frames.

        Returns:
            The losses `dynamics` and `covariance`; as a diagnostic `copy_error`, that of predicting no change.
        """
        frames, settings = batch["frames"], self.settings

        def tokens(encoder: MidwayEncoder) -> Tensor:
            found = encoder.tokens(frames.flatten(0, 1), (self.model.config.depth - 1,))[0]
            return frame_token(found, settings.token).unflatten(0, frames.shape[:2])

        seen = tokens(self.model.student)
        with torch.no_grad():
            wanted = tokens(self.model.teacher) if settings.target == "ema" else seen.detach()
        latents = self.inverse(seen)[:, 1:]
        predicted = self.forward_model(torch.cat([seen[:, :-1], latents], dim=-1))
        losses = {
            "dynamics": token_loss(predicted, wanted[:, 1:]),
            "covariance": settings.covariance_weight * covariance_loss(seen.flatten(0, 1)),
        }
        return StepOutput(losses, {"copy_error": token_loss(wanted[:, :-1], wanted[:, 1:])})


def frame_token(tokens: Tensor, which: Token) -> Tensor:
    """Return what stands for a frame, (B, D), of its tokens (B, 1+N, D)."""
    return tokens[:, 0] if which == "cls" else tokens[:, 1:].mean(dim=1)


def token_loss(predicted: Tensor, target: Tensor) -> Tensor:
    """Mean of 1 − cos over tokens (..., D) (DynaMo, equation 2); between 0 and 2."""
    return prediction_loss(predicted, target) / 2


def covariance_loss(embeddings: Tensor) -> Tensor:
    """Mean squared covariance of two different numbers of embeddings (n, D) (DynaMo, eq. 3; Bardes et al. 2022)."""
    values = at_least_float32(embeddings)
    centred = values - values.mean(dim=0)
    with exactly(values):
        covariance = centred.mT @ centred / max(1, len(values) - 1)
    off = covariance - torch.diag(covariance.diagonal())
    width = values.shape[1]
    return off.square().sum() / max(1, width * (width - 1))


@register
class Dynamo(Dino):
    """Two-frame DINO with latent dynamics of one token per frame: DynaMo as Midway is compared with it."""

    name = "dynamo"
    settings = DynamoSettings
    views = ViewSettings
    formulas: ClassVar = {"dino": dino_loss, "dynamics": token_loss, "covariance": covariance_loss}
    numbers: DynamoSettings

    def make_network(self, model: Architecture) -> DynamoNetwork:
        return DynamoNetwork(self._config(model), self.numbers)


@register
class DynamoWindow(HubMethod):
    """DynaMo itself: inverse and forward model over windows of whole frames."""

    name = "dynamo_window"
    settings = DynamoWindowSettings
    views = DynamoWindowViews
    unit = "clips"
    formulas: ClassVar = {"dynamics": token_loss, "covariance": covariance_loss}
    numbers: DynamoWindowSettings
    chosen_views: DynamoWindowViews

    def make_network(self, model: Architecture) -> DynamoWindowNetwork:
        target = "ema" if self.numbers.target == "ema" else "shared"
        config = hub_network(model, self.name, target_network=target)
        return DynamoWindowNetwork(config, self.numbers, self.chosen_views.frames)

    def schedule(self, optimizer: Optimizer, step: int) -> dict[str, float]:
        values = super().schedule(optimizer, step)
        for group in optimizer.param_groups:
            if group["name"].startswith("forward_model"):
                group["lr"] = self.peak_learning_rate * self.continued.share(group["name"], step)
        return values
