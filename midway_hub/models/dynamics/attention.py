"""Dynamics between two frames (paper section 3.2): midway path, backward layers and gated forward predictors."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.config import MidwayConfig
from midway_hub.models.dynamics.state import RolloutState
from midway_hub.models.layers.blocks import CrossBlock, GatingUnit, SelfAttentionBlock
from midway_hub.models.layers.modes import checkpoint_input, without_gradients
from midway_hub.models.layers.positions import resize_position_embedding
from midway_hub.models.layers.products import fast_products
from midway_hub.models.outputs import Motion, Rollout


class DynamicsLevel(nn.Module):
    """The networks of one prediction level; the EMA copy of the backward layer serves the target frame."""

    def __init__(self, config: MidwayConfig) -> None:
        super().__init__()
        dim = config.dynamics_dim
        ratio = config.mlp_ratio
        self.midway = nn.ModuleList(
            SelfAttentionBlock(config.motion_dim, config.midway_heads, ratio) for _ in range(config.midway_depth)
        )
        backward_depth = 1 if config.backward else 0
        self.backward, self.backward_ema = (
            nn.ModuleList(CrossBlock(dim, config.backward_heads, ratio) for _ in range(backward_depth))
            for _ in ("source", "target")
        )
        self.predictor = nn.ModuleList(
            SelfAttentionBlock(dim, config.predictor_heads, ratio) for _ in range(config.predictor_depth)
        )
        self.gates = nn.ModuleList(GatingUnit(dim) for _ in range(config.predictor_depth - 1 if config.gating else 0))
        self.gradient_checkpointing = False  # set by transformers' gradient_checkpointing_enable()

    def _run(self, block: nn.Module, x: Tensor, *others: Tensor | None) -> Tensor:
        if self.gradient_checkpointing and torch.is_grad_enabled():
            return self._gradient_checkpointing_func(block, checkpoint_input(x, block), *others)
        with fast_products(x):
            return block(x, *others)

    def exchange(self, tokens: Tensor) -> Tensor:
        """Run the midway path over motion, source and target tokens together, (B, M + 2(1+N), Dm)."""
        for block in self.midway:
            tokens = self._run(block, tokens)
        return tokens

    def refine_source(self, lateral: Tensor, higher: Tensor) -> Tensor:
        """Return the source's backward features (B, 1+N, D) of this level: `lateral` where there are no such layers."""
        for block in self.backward:
            lateral = self._run(block, lateral, higher)
        return lateral

    def refine_target(self, lateral: Tensor, higher: Tensor) -> Tensor:
        """Return the target's backward features (B, 1+N, D) of this level, likewise."""
        for block in self.backward_ema:
            lateral = self._run(block, lateral, higher)
        return lateral

    def predict(self, motion: Tensor, source: Tensor) -> Tensor:
        """Predict target features from motion tokens and the source's backward features.

        The gate of a block is computed from what entered the block before it. Motion tokens are never gated.

        Args:
            motion: (B, M, D), motion latents brought to the encoder's width.
            source: (B, 1+N, D).

        Returns:
            (B, 1+N, D).
        """
        num_motion = motion.shape[1]
        ungated = torch.ones_like(motion)
        tokens = torch.cat([motion, source], dim=1)
        gate: Tensor | None = None
        for index, block in enumerate(self.predictor):
            block_input = tokens
            tokens = self._run(block, tokens, gate)
            if index < len(self.gates):
                gate = torch.cat([ungated, self._run(self.gates[index], block_input[:, num_motion:])], dim=1)
        return tokens[:, num_motion:]


class Dynamics(nn.Module):
    """Motion latents between two frames, and the target's features predicted from the source's (paper Figure 2)."""

    def __init__(self, config: MidwayConfig) -> None:
        super().__init__()
        self._is_ema = config.target_network == "ema"
        self.stored_grid = config.grid_size
        self.target_gradient = config.target_network == "shared"
        self.refinement = config.refinement
        tokens_per_frame = 1 + config.grid_size**2
        self.source_embed = nn.Linear(config.dynamics_dim, config.motion_dim)
        self.target_embed = nn.Linear(config.dynamics_dim, config.motion_dim)
        self.position_embedding = nn.Parameter(torch.zeros(1, 2 * tokens_per_frame, config.motion_dim))
        self.motion_tokens = nn.Parameter(torch.zeros(1, config.num_motion_tokens, config.motion_dim))
        self.motion_proj = nn.Linear(config.motion_dim, config.dynamics_dim)
        self.levels = nn.ModuleDict({str(level): DynamicsLevel(config) for level in config.levels})
        self.top = config.depth - 1

    def target_side(self) -> dict[nn.Module, nn.Module]:
        """Map each module of the target's side to the source's module that it is the EMA copy of."""
        backward_layers = {level.backward_ema: level.backward for level in self.levels.values()}
        return {self.target_embed: self.source_embed, **backward_layers}

    def _target_grad_mode(self) -> AbstractContextManager:
        """Keep gradients from training the moving averages. While these are frozen, they may pass to the frames."""
        if self.target_gradient:
            return nullcontext()
        return without_gradients() if self._is_ema and not self.target_embed.weight.requires_grad else torch.no_grad()

    def _positions(self, grid: tuple[int, int]) -> tuple[Tensor, Tensor]:
        both = self.position_embedding.unflatten(1, (2, -1))[0]
        source, target = resize_position_embedding(both, self.stored_grid, grid).split(1)
        return source, target

    def forward(self, source: Mapping[int, Tensor], target: Mapping[int, Tensor], grid: tuple[int, int]) -> Motion:
        """Infer the motion from source to target and predict the target's features.

        Args:
            source: Student tokens (B, 1+N, D) of the source frame, by encoder block: every level's and the last.
            target: Teacher tokens of the target frame, likewise.
            grid: Patch grid (h, w).

        Returns:
            The motion of every level, coarse to fine.
        """
        return self._infer(source, target, grid)

    def _infer(
        self,
        source: Mapping[int, Tensor],
        target: Mapping[int, Tensor],
        grid: tuple[int, int],
        signs: Tensor | None = None,
    ) -> Motion:
        """Run the top-down pass of the paper's Figure 2; the comments give its symbols.

        The arguments are those of `forward`. `signs` (B, 1, D), an augmentation, multiply both frames' tokens where
        they enter the midway path.
        """
        source_position, target_position = self._positions(grid)

        # The last encoder block starts the backward features v_t and v_t+1, and is what the first level compares.
        backward_source = midway_source = source[self.top]
        backward_target = midway_target = target[self.top]
        initial_latents = self.motion_tokens.expand(midway_source.shape[0], -1, -1)
        num_latents = initial_latents.shape[1]
        higher_latents = None

        latents, sources, targets, predictions = [], [], [], []
        target_context = None
        for block, level in self.levels.items():
            # Midway path (inverse dynamics): the motion latents m attend to both frames, and refine those from above.
            embedded_source = self.source_embed(midway_source if signs is None else midway_source * signs)
            with self._target_grad_mode():
                embedded_target = self.target_embed(midway_target if signs is None else midway_target * signs)
            entering = initial_latents if higher_latents is None else higher_latents
            tokens = level.exchange(
                torch.cat([entering, embedded_source + source_position, embedded_target + target_position], 1)
            )
            motion = tokens[:, :num_latents] if higher_latents is None else tokens[:, :num_latents] + higher_latents
            if target_context is None:
                target_context = tokens[:, num_latents + midway_source.shape[1] :]

            # Backward layers: this level's encoder features z attend to the backward features v of the level above.
            backward_source = level.refine_source(source[int(block)], backward_source)
            with self._target_grad_mode():
                backward_target = level.refine_target(target[int(block)], backward_target)

            # Forward predictor: the target's features ẑ_t+1, from the source's v_t and the motion latents m.
            prediction = level.predict(self.motion_proj(motion), backward_source)

            # The next level compares the prediction with the target, so it infers only the motion that remains.
            if self.refinement:
                higher_latents = motion
                midway_source = prediction
                midway_target = backward_target

            latents.append(motion)
            sources.append(backward_source)
            targets.append(backward_target)
            predictions.append(prediction)

        return Motion(
            levels=tuple(map(int, self.levels.keys())),
            grid=grid,
            latents=tuple(latents),
            source=tuple(sources),
            target=tuple(targets),
            predicted=tuple(predictions),
            target_context=target_context,
        )

    def backward_features(self, target: Mapping[int, Tensor]) -> dict[int, Tensor]:
        """Refine a frame's tokens top down, as the target's side does; returns (B, 1+N, D) by level."""
        higher = target[self.top]
        features = {}
        for name, level in self.levels.items():
            with self._target_grad_mode():
                higher = features[int(name)] = level.refine_target(target[int(name)], higher)
        return features

    def predict(
        self, source: Mapping[int, Tensor], latents: Sequence[Tensor], grid: tuple[int, int] | None = None
    ) -> tuple[Tensor, ...]:
        """Apply motion latents (B, M, Dm) of the finest levels to source frames; returns one (B, 1+N, D) for each."""
        return self._predict(self.features(source, grid), latents, grid)

    def rollout(self, state: RolloutState, latents: Sequence[Tensor]) -> Rollout:
        """Apply sequences of latents (B, S, M, Dm) of the finest levels, and feed each level's prediction back.

        The last block, and any level without latents, keeps the features of the first frame.
        """
        levels = state.blocks[-len(latents) :]
        tokens = state.by_block()
        steps = []
        for motions in zip(*(each.unbind(1) for each in latents), strict=True):
            steps.append(self._predict(tokens, motions, state.grid))
            for level, prediction in zip(levels, steps[-1], strict=True):
                # The loss compares only directions, so the length of a prediction means nothing.
                tokens[level] = F.normalize(prediction, dim=-1) * tokens[level].norm(dim=-1, keepdim=True)

        predicted = tuple(torch.stack(each, 1) for each in zip(*steps, strict=True))
        context = state.tokens[: len(state.blocks) - len(levels)]
        state = replace(state, tokens=context, predicted=tuple(tokens[level] for level in levels))
        return Rollout(levels=levels, grid=state.grid, predicted=predicted, last=None, coverage=None, state=state)

    def features(self, tokens: Mapping[int, Tensor], grid: tuple[int, int] | None) -> Mapping[int, Tensor]:
        """Return the features that these dynamics predict: the encoder's tokens, which a subclass may project."""
        return tokens

    def _predict(
        self, source: Mapping[int, Tensor], latents: Sequence[Tensor], grid: tuple[int, int] | None
    ) -> tuple[Tensor, ...]:
        batch = latents[0].shape[0]
        motions = dict(zip(reversed(self.levels.keys()), reversed(latents), strict=False))
        higher = source[self.top]
        predictions = []
        for name, level in self.levels.items():
            lateral = source[int(name)]
            count = max(lateral.shape[0], higher.shape[0])  # one frame may serve all rows
            higher = level.refine_source(lateral.expand(count, -1, -1), higher.expand(count, -1, -1))
            if name in motions:
                predictions.append(level.predict(self.motion_proj(motions[name]), higher.expand(batch, -1, -1)))
        return tuple(predictions)
