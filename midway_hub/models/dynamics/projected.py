"""The paper's dynamics at a narrow width, on a projection of the encoder's features."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.config import MidwayConfig
from midway_hub.models.dynamics.attention import Dynamics
from midway_hub.models.layers.positions import resize_position_embedding
from midway_hub.models.outputs import Motion

Tokens = Mapping[int, Tensor]
Grid = tuple[int, int]


class FeatureProjection(nn.Module):
    """Projects the tokens of one encoder block linearly, then centres and normalises them.

    Its output is the target of the prediction loss, which a learned projection could minimise by collapsing. So it has
    buffers instead of parameters, which are fitted before training, or follow the statistics of the teacher.

    Attributes:
        weight: (C, D).
        position_mean: (1, 1+N, C), the mean of the projected tokens at each position. Subtracting it removes the
            encoder's position embedding, which does not move with the content.
    """

    weight: Tensor
    position_mean: Tensor

    def __init__(self, embed_dim: int, dim: int, grid_size: int) -> None:
        super().__init__()
        self.stored_grid = grid_size
        self.register_buffer("weight", torch.eye(dim, embed_dim))
        self.register_buffer("position_mean", torch.zeros(1, 1 + grid_size**2, dim))

    def forward(self, tokens: Tensor, grid: Grid) -> Tensor:
        """Map tokens (B, 1+N, D) to features (B, 1+N, C) with a root mean square of 1."""
        features = F.linear(tokens, self.weight) - resize_position_embedding(self.position_mean, self.stored_grid, grid)
        features = features - features[:, 1:].mean(dim=1, keepdim=True)
        return F.normalize(features, dim=-1, eps=1e-4) * features.shape[-1] ** 0.5


class ProjectedDynamics(Dynamics):
    """`Dynamics` whose tokens are C projected features followed by a learned position embedding.

    The paper's predictor reads positions from the encoder's features. The projection removes them, so they are given
    channels of their own. Only the C features are predicted.
    """

    def __init__(self, config: MidwayConfig) -> None:
        super().__init__(config)
        assert config.projection_dim is not None
        self.feature_dim = config.projection_dim
        self.projections = nn.ModuleDict(
            {
                str(block): FeatureProjection(config.embed_dim, self.feature_dim, config.grid_size)
                for block in config.feature_info.dynamics_layers
            }
        )
        self.token_positions = nn.Parameter(torch.zeros(1, 1 + config.grid_size**2, config.position_dim))

    def project(self, tokens: Tokens, grid: Grid) -> dict[int, Tensor]:
        """Map encoder tokens (B, 1+N, D) to features (B, 1+N, C), by block."""
        return {int(block): projection(tokens[int(block)], grid) for block, projection in self.projections.items()}

    def forward(self, source: Tokens, target: Tokens, grid: Grid) -> Motion:
        return self.forward_projected(self.project(source, grid), self.project(target, grid), grid)

    def forward_projected(self, source: Tokens, target: Tokens, grid: Grid, signs: Tensor | None = None) -> Motion:
        """Do as `forward` for features that are already projected.

        Args:
            source: (B, 1+N, C) by encoder block.
            target: Likewise.
            grid: Patch grid (h, w).
            signs: (B, 1, C), an augmentation: factors of ±1 for the features that enter the midway path.

        Returns:
            The motion, whose predictions are (B, 1+N, C).
        """
        if signs is not None:
            signs = F.pad(signs, (0, self.token_positions.shape[-1]), value=1)
        motion = self._infer(self._with_positions(source, grid), self._with_positions(target, grid), grid, signs)
        return replace(motion, predicted=self._without_positions(motion.predicted))

    def features(self, tokens: Tokens, grid: Grid | None) -> Tokens:
        if grid is None:
            raise ValueError("projected dynamics need the patch grid of the source frame; pass grid=(h, w)")
        return self.project(tokens, grid)

    def _predict(self, source: Tokens, latents: Sequence[Tensor], grid: Grid | None) -> tuple[Tensor, ...]:
        assert grid is not None
        return self._without_positions(super()._predict(self._with_positions(source, grid), latents, grid))

    def backward_features(self, target: Tokens) -> dict[int, Tensor]:
        raise ValueError(
            f"these dynamics work on a projection to {self.feature_dim} channels, and offer no backward features; use "
            "the encoder's features"
        )

    def _with_positions(self, features: Tokens, grid: Grid) -> dict[int, Tensor]:
        positions = resize_position_embedding(self.token_positions, self.stored_grid, grid)
        return {
            block: torch.cat([values, positions.expand(values.shape[0], -1, -1)], dim=-1)
            for block, values in features.items()
        }

    def _without_positions(self, predictions: Sequence[Tensor]) -> tuple[Tensor, ...]:
        return tuple(tokens[..., : self.feature_dim] for tokens in predictions)
