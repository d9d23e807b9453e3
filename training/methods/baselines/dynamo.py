"""DynaMo: inverse and forward dynamics models on one embedding per frame (Cui et al., NeurIPS 2024).

There are two variants:

- `dynamo` is the baseline of the Midway paper: a ViT with the two-frame DINO objective and latent dynamics between
  frame embeddings. Its exact architecture is unpublished; the sizes are derived from the reported 13.0 M parameters and
  68.9 GMAC.
- `dynamo_window` is the original method, on windows of frames and without DINO.

Differences from the paper: The latents of `dynamo` are wide enough to pass on much of the target, which the forward
model can then copy. `method.latent_dim=4` makes them a bottleneck, with about as many parameters. In `dynamo_window`, a
ViT's CLS token replaces a ResNet's pooled features. One optimizer with three clipping groups replaces three optimizers.
Covariances are computed per micro-batch.
"""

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
from midway_hub.models.trainable import target_side
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.needs import Crops, Frames, Needs, ShareRange, Views, ViewSize
from midway_hub.training.data.views.draw import ViewSettings
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, HubMethod, hub_network, register
from midway_hub.training.methods.dino import Dino, DinoNetwork, DinoSettings
from midway_hub.training.methods.initial import BaselineInitial, initialise_encoder
from midway_hub.training.methods.losses import at_least_float32, dino_loss, no_autocast, prediction_loss
from midway_hub.training.methods.optimization import AdamWSettings, TeacherSettings

# The GPT-style causal transformer of the inverse and forward models (Cui et al. 2024, appendix B)

INIT_STD = 0.02  # standard deviation of the initial weights


class CausalBlock(nn.Module):
    """A pre-norm transformer block with causal self-attention."""

    def __init__(self, dim: int, heads: int, dropout: float) -> None:
        super().__init__()
        self.heads = heads
        self.dropout = dropout
        self.norm1 = nn.LayerNorm(dim)
        self.norm2 = nn.LayerNorm(dim)
        self.qkv = nn.Linear(dim, 3 * dim)
        self.proj = nn.Linear(dim, dim)
        self.mlp = Mlp(dim, 4 * dim)

    def forward(self, x: Tensor) -> Tensor:
        qkv = self.qkv(self.norm1(x)).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        dropout_p = self.dropout if self.training else 0.0
        attended = F.scaled_dot_product_attention(*qkv.unbind(0), is_causal=True, dropout_p=dropout_p)
        attended = attended.transpose(1, 2).flatten(2)

        x = x + F.dropout(self.proj(attended), self.dropout, self.training)
        return x + F.dropout(self.mlp(self.norm2(x)), self.dropout, self.training)


class CausalTransformer(nn.Module):
    """A causal transformer with learned position embeddings, between linear input and output projections.

    Args:
        inputs: Dimension of an input token.
        outputs: Dimension of an output token.
        length: Maximum sequence length.
    """

    def __init__(
        self, inputs: int, outputs: int, *, dim: int, depth: int, heads: int, length: int, dropout: float = 0.0
    ) -> None:
        super().__init__()
        self.dropout = dropout
        self.embed = nn.Linear(inputs, dim)
        self.norm = nn.LayerNorm(dim)
        self.out = nn.Linear(dim, outputs)
        self.positions = nn.Parameter(torch.zeros(1, length, dim))
        self.blocks = nn.ModuleList([CausalBlock(dim, heads, dropout) for _ in range(depth)])

        # The last layer of each residual branch is scaled down by the square root of the number of branches
        for name, module in self.named_modules():
            if isinstance(module, nn.Linear):
                ends_residual = name.endswith((".proj", ".fc2"))
                nn.init.normal_(module.weight, std=INIT_STD / (2 * depth) ** 0.5 if ends_residual else INIT_STD)
                nn.init.zeros_(module.bias)
        nn.init.normal_(self.positions, std=INIT_STD)

    def forward(self, sequence: Tensor) -> Tensor:
        """Map (B, L, inputs) to (B, L, outputs). Output i depends only on the inputs up to and including i."""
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
    def _check_heads_divide_dim(self) -> TransformerSettings:
        if self.dim % self.heads:
            raise ValueError(f"dim ({self.dim}) must be a multiple of heads ({self.heads})")
        return self


class DynamoSettings(DinoSettings):
    """Hyperparameters of the modified DynaMo, the baseline of the Midway paper."""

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
    """The inverse and the forward model of the modified DynaMo, on the embeddings of two frames."""

    def __init__(self, width: int, settings: DynamoSettings) -> None:
        super().__init__()
        num_latents = settings.num_latents
        latent_dim = settings.latent_dim
        self.queries = nn.Parameter(0.02 * torch.randn(1, num_latents, width))
        self.inverse = CausalTransformer(width, latent_dim, **settings.inverse.model_dump(), length=2 + num_latents)
        self.latent_embed = nn.Linear(latent_dim, width)
        self.forward_model = CausalTransformer(
            width, width, **settings.forward_model.model_dump(), length=1 + num_latents
        )

    def forward(self, source: Tensor, target: Tensor) -> Tensor:
        """Infer motion latents from two embeddings (B, D), and predict the target (B, D) from them and the source."""
        # Inverse model: the queries come after both frames, so that causal attention lets them see both
        frames = torch.stack([source, target], dim=1)
        sequence = torch.cat([frames, self.queries.expand(len(source), -1, -1)], dim=1)
        latents = self.inverse(sequence)[:, 2:]

        # Forward model: the source comes after the latents, and its output is the prediction
        return self.forward_model(torch.cat([self.latent_embed(latents), source[:, None]], dim=1))[:, -1]


class DynamoNetwork(DinoNetwork):
    """The DINO network, with dynamics between the frame embeddings of the dense crops."""

    settings: DynamoSettings

    def __init__(self, config: MidwayConfig, settings: DynamoSettings) -> None:
        super().__init__(config, settings)
        self.dynamics = TokenDynamics(config.embed_dim, settings)

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compute the DINO loss, and predict each frame's embedding from that of the other frame.

        Args:
            batch: `globals` and `locals` as for DINO, and `dense` (B, 2, 3, H, W), the same crop of both frames.

        Returns:
            The losses `dino`, `dynamics` and, if its weight is not zero, `covariance`. Diagnostics: those of DINO, and
            `copy_error`, the loss of predicting no change.
        """
        output = super().forward(batch)
        settings = self.settings

        # Embed both frames, (B, 2, D)
        frames = batch["dense"].flatten(0, 1)
        last_block = (self.model.config.depth - 1,)
        student = pool_tokens(self.model.student.tokens(frames, last_block)[0], settings.token).unflatten(0, (-1, 2))
        with torch.no_grad():
            teacher_tokens = self.model.teacher.tokens(frames, last_block)[0]
            teacher = pool_tokens(teacher_tokens, settings.token).unflatten(0, (-1, 2))

        # Predict in both directions: each frame is once the source and once the target
        source, target, teacher_target = (pair.flatten(0, 1) for pair in (student, student.flip(1), teacher.flip(1)))
        loss = token_loss(self.dynamics(source, target), teacher_target)

        output.losses["dynamics"] = settings.dynamics_weight * loss
        if settings.covariance_weight:
            output.losses["covariance"] = settings.covariance_weight * covariance_loss(source)
        output.diagnostics["copy_error"] = token_loss(teacher.flatten(0, 1), teacher_target)
        return output


class DynamoWindowViews(Views):
    """A window of frames, all cropped to the same square and resized."""

    frames: int = Field(5, ge=2, le=8)
    """Frames per window: 2 on Kitchen, 5 on LIBERO, Block-push and Push-T."""

    size: ViewSize = 224
    """Side of the view in pixels. By default it shows the largest centred square of the frame."""

    area: ShareRange = (1.0, 1.0)
    """Area of a crop that the frames share, as a fraction of the frame. The paper takes no random crop."""

    def needs(self) -> Needs:
        """Return the group `frames`, without augmentation."""
        square = Crops((self.size, self.size), area=self.area, aspect=(1.0, 1.0), same_box=True)
        return Needs(Frames("window", self.frames), {"frames": square})


class DynamoWindowSettings(AdamWSettings, TeacherSettings):
    """Hyperparameters of the original DynaMo."""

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

    initial: BaselineInitial = BaselineInitial()


class DynamoWindowNetwork(nn.Module):
    """The original DynaMo: an encoder, and an inverse and a forward model over a window of frames."""

    def __init__(self, config: MidwayConfig, settings: DynamoWindowSettings, frames: int) -> None:
        super().__init__()
        self.settings = settings
        self.model = MidwayNetwork(config)
        initialise_encoder(self.model, settings.initial)
        width = config.embed_dim
        latent_dim = settings.latent_dim
        self.inverse = CausalTransformer(width, latent_dim, **settings.inverse.model_dump(), length=frames)
        self.forward_model = CausalTransformer(
            width + latent_dim,
            width,
            **settings.forward_model.model_dump(),
            length=frames - 1,
            dropout=settings.dropout,
        )

    def follows(self) -> dict[nn.Module, nn.Module]:
        return {**target_side(self.model)} if self.settings.target == "ema" else {}

    @staticmethod
    def owner(name: str) -> str:
        """Return the gradient clipping group of a parameter: `student`, `inverse` or `forward_model`."""
        prefix = name.split(".")[0]
        return prefix if prefix in ("inverse", "forward_model") else "student"

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Predict each frame's embedding from the earlier embeddings and the latents of the transitions.

        Args:
            batch: `frames` (B, T, 3, H, W), without augmentation.

        Returns:
            The losses `dynamics` and `covariance`. Diagnostic: `copy_error`, the loss of predicting no change.
        """
        frames = batch["frames"]
        settings = self.settings

        def embed(encoder: MidwayEncoder) -> Tensor:
            tokens = encoder.tokens(frames.flatten(0, 1), (self.model.config.depth - 1,))[0]
            return pool_tokens(tokens, settings.token).unflatten(0, frames.shape[:2])

        # Embed the frames, (B, T, D); the targets have no gradient
        embeddings = embed(self.model.student)
        with torch.no_grad():
            targets = embed(self.model.teacher) if settings.target == "ema" else embeddings.detach()

        # Inverse model: output t is the latent of the transition from frame t - 1 to frame t
        latents = self.inverse(embeddings)[:, 1:]

        # Forward model: predict frame t from frame t - 1 and that latent
        predicted = self.forward_model(torch.cat([embeddings[:, :-1], latents], dim=-1))

        losses = {
            "dynamics": token_loss(predicted, targets[:, 1:]),
            "covariance": settings.covariance_weight * covariance_loss(embeddings.flatten(0, 1)),
        }
        return StepOutput(losses, {"copy_error": token_loss(targets[:, :-1], targets[:, 1:])})


def pool_tokens(tokens: Tensor, which: Token) -> Tensor:
    """Reduce tokens (B, 1+N, D) to a frame embedding (B, D): the CLS token, or the mean of the patch tokens."""
    return tokens[:, 0] if which == "cls" else tokens[:, 1:].mean(dim=1)


def token_loss(predicted: Tensor, target: Tensor) -> Tensor:
    """Mean of 1 − cos over tokens (..., D) (DynaMo, equation 2); between 0 and 2."""
    return prediction_loss(predicted, target) / 2


def covariance_loss(embeddings: Tensor) -> Tensor:
    """Mean square of the off-diagonal covariances of embeddings (n, D) (DynaMo, eq. 3; Bardes et al. 2022)."""
    values = at_least_float32(embeddings)
    centred = values - values.mean(dim=0)
    with no_autocast(values):
        covariance = centred.mT @ centred / max(1, len(values) - 1)

    off_diagonal = covariance - torch.diag(covariance.diagonal())
    width = values.shape[1]
    return off_diagonal.square().sum() / max(1, width * (width - 1))


@register
class Dynamo(Dino):
    """DynaMo as modified in the Midway paper: two-frame DINO with latent dynamics on one embedding per frame."""

    name = "dynamo"
    settings = DynamoSettings
    views = ViewSettings
    formulas: ClassVar = {"dino": dino_loss, "dynamics": token_loss, "covariance": covariance_loss}
    numbers: DynamoSettings

    def make_network(self, model: Architecture) -> DynamoNetwork:
        return DynamoNetwork(self._config(model), self.numbers)

    def has_independent_samples(self) -> bool:
        return not self.numbers.covariance_weight


@register
class DynamoWindow(HubMethod):
    """The original DynaMo: an inverse and a forward model over windows of frames."""

    name = "dynamo_window"
    collapsed_spread = 0.15  # healthy runs lose three quarters of their spread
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
        """Apply the schedules, except that the forward model keeps the peak learning rate."""
        values = super().schedule(optimizer, step)
        for group in optimizer.param_groups:
            if group["name"].startswith("forward_model"):
                group["lr"] = self.peak_learning_rate * self.continued.share(group["name"], step)
        return values
