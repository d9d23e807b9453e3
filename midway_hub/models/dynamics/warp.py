"""Dynamics whose forward predictor warps features: not the paper's, but minutes of training on a frozen encoder do.

The paper's transformers have to learn that patches are compared and carried. Here both are built in: the midway path
lets patches vote on displacements, and the predictor splats the source's patches to where the motion tokens say. The
tokens lie on a square lattice over the frame. Each is a displacement in patches (x, y), a strength and a spread.
With the predictor `subpatch_warp`, the last level's displacements are refined to a fraction of a patch.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace

import torch
import torch.nn.functional as F
from timm.layers.mlp import Mlp
from torch import Tensor, nn

from midway_hub.models.config import MidwayConfig
from midway_hub.models.dynamics.state import RolloutState
from midway_hub.models.dynamics.subpatch import SubpatchRefinement
from midway_hub.models.layers.initialisation import SelfInitialising
from midway_hub.models.layers.modes import stop_gradient
from midway_hub.models.layers.positions import resize_position_embedding
from midway_hub.models.layers.products import fast_products
from midway_hub.models.layers.regions import region
from midway_hub.models.layers.rope import grid_places
from midway_hub.models.outputs import Motion, Rollout

Grid = tuple[int, int]
Tokens = Mapping[int, Tensor]
REACH = 7  # patches that are searched to every side
MATCH = 80  # channels of a descriptor that find a patch in the other frame
GROUP = 16  # channels that find the other patches of its object
MATCH_SHARPNESS = 10  # initial inverse temperature of the matches
GROUP_SHARPNESS = 2  # the same for the grouping
GROUP_DECAY = 1.5  # initial logit per patch of distance within a group
EVIDENCE = 0.7  # initial weight of each vote's log-probability
INERTIA = 0.2  # initial logit per patch of distance from the level above
LEAST_WEIGHT = 1e-9  # of a source patch in a rollout; a patch that nothing reaches gets the frame's mean
SUBPATCH_LEVELS = 2  # how many of the last levels' blocks the refinement reads


class Voting(nn.Module):
    """The midway path of a level: a patch's own matches, its object's and the whole frame's decide how it moves."""

    def __init__(self) -> None:
        super().__init__()
        self.log_scales = nn.Parameter(torch.zeros(3))
        self.trust = Mlp(4, 32, 5)
        self.finish = Mlp(6, 32, 4)

    def forward(self, source: Tensor, target: Tensor, above: Tensor, grid: Grid) -> Tensor:
        """Map descriptors (B, N, C), and displacements (B, N, 2) of the level above, to motion (B, N, 4)."""
        # Candidate displacements of every patch, and which of them stay in the frame
        places = grid_places(grid, source.device).flip(1)
        shifts = grid_places((2 * REACH + 1,) * 2, source.device).flip(1) - REACH
        x, y = (places[:, None] + shifts).unbind(2)
        inside = (x >= 0) & (x < grid[1]) & (y >= 0) & (y < grid[0])
        places = places.to(source.dtype)
        shifts = shifts.to(source.dtype)

        # Each patch's own matches, (B, N, shifts)
        queries = F.normalize(source[..., :MATCH], dim=2)
        keys = F.normalize(target[..., :MATCH], dim=2)
        group = F.normalize(source[..., MATCH:], dim=2)
        sharpness, likeness, nearness = self.log_scales.exp()
        matches = (MATCH_SHARPNESS * sharpness * queries @ keys.mT).softmax(2)
        own = matches.gather(2, ((y * grid[1] + x) * inside).expand(len(queries), -1, -1)) * inside

        # Four votes: the patch's, its neighbourhood's, its object's and the frame's
        similarity = GROUP_SHARPNESS * likeness * group @ group.mT
        affinity = (similarity - GROUP_DECAY * nearness * _distances(places, places)).softmax(2)
        near = affinity @ own
        votes = torch.stack([own, near, affinity @ (affinity @ near), own.mean(1, keepdim=True).expand_as(own)], 2)

        # Weigh them by how peaked they are, with a prior for the displacement of the level above
        certainty = (stop_gradient(votes).amax(3) + 1e-3).log() / 2 + 1
        trust, inertia = self.trust(certainty).exp().split([4, 1], 2)
        evidence = (EVIDENCE * trust[:, :, None] @ (votes + 3e-3).log()).squeeze(2)
        shares = (evidence - INERTIA * inertia * _distances(above, shifts)).softmax(2)
        displacement = shares @ shifts

        # Strength and spread of the token, and smoothing of the displacement within the object
        variance = (shares @ shifts.square() - displacement.square()).sum(2, keepdim=True).relu()
        change = (stop_gradient(displacement) - above).norm(dim=2, keepdim=True)
        cues = torch.cat([certainty, (variance + 0.1).log(), change.log1p()], 2)
        strength_and_spread, weight, smoothing = self.finish(cues).split([2, 1, 1], 2)
        weight = weight.sigmoid() + 1e-3
        smoothed = affinity @ (weight * displacement) / (affinity @ weight)
        return torch.cat([displacement + smoothing.sigmoid() * (smoothed - displacement), strength_and_spread], 2)


class WarpDynamics(SelfInitialising):
    """Has the calls of `Dynamics`. There are no backward layers, no gates, and no side of the target's own."""

    def __init__(self, config: MidwayConfig) -> None:
        super().__init__()
        self.top = config.depth - 1
        self.stored_grid = config.grid_size
        self.lattice = (math.isqrt(config.num_motion_tokens),) * 2
        blocks = [str(block) for block in (self.top, *config.levels)]
        dim = config.embed_dim
        self.positions = nn.ParameterDict({block: torch.zeros(1, 1 + config.grid_size**2, dim) for block in blocks})
        self.describe = nn.ModuleDict({block: nn.Linear(dim, MATCH + GROUP, bias=False) for block in blocks})
        self.levels = nn.ModuleDict({str(level): Voting() for level in config.levels})
        self.subpatch_blocks = config.levels[-SUBPATCH_LEVELS:]
        is_refined = config.predictor == "subpatch_warp"
        self.subpatch = SubpatchRefinement(len(self.subpatch_blocks) * dim) if is_refined else None

    def initialise_module(self, module: nn.Module) -> None:
        if self.subpatch is not None and module in self.subpatch.modules():
            super().initialise_module(module)
        elif isinstance(module, nn.Linear):
            nn.init.normal_(module.weight, std=0.2)
        elif isinstance(module, Voting):
            for parameter in (module.log_scales, *module.trust.fc2.parameters(), *module.finish.fc2.parameters()):
                nn.init.zeros_(parameter)

    def target_side(self) -> dict[nn.Module, nn.Module]:
        return {}

    @region
    def contents(self, tokens: Tokens, grid: Grid) -> dict[int, Tensor]:
        """Return what moves of tokens (B, 1+N, D): patches (B, N, D) without the frame's mean and their positions.

        Position is up to half of the variance of DINOv2's tokens, and draws every comparison towards no motion.
        """
        return {int(block): self._content(tokens, int(block), grid) for block in self.positions}

    def _content(self, tokens: Tokens, block: int, grid: Grid) -> Tensor:
        patches = (tokens[block] - resize_position_embedding(self.positions[str(block)], self.stored_grid, grid))[:, 1:]
        return patches - patches.mean(1, keepdim=True)

    def subpatch_descriptors(self, tokens: Tokens, grid: Grid) -> Tensor:
        """Return the descriptors (B, C, 2h, 2w) that the refinement matches, for a loss on them."""
        contents = {block: self._content(tokens, block, grid) for block in self.subpatch_blocks}
        return self._describe_quarters(_normalised(contents), grid)[0]

    def _describe_quarters(self, normalised: Tokens, grid: Grid) -> tuple[Tensor, Tensor]:
        assert self.subpatch is not None
        features = torch.cat([normalised[block] for block in self.subpatch_blocks], 2)
        with fast_products(features):
            return self.subpatch.descriptors(features, grid)

    @region
    def descriptors(self, contents: Tokens, grid: Grid) -> dict[str, Tensor]:
        """Reduce the `contents` of frames to what `match` compares, whether they are sources or targets.

        Returns:
            (B, N, C) under the name of each level; and the refinement's `quarters` and `group`, if there is one.
        """
        normalised = _normalised(contents)

        # From the top down, each level adds its block's descriptors
        with fast_products(normalised[self.top]):
            total = self.describe[str(self.top)](normalised[self.top])
            descriptors = {}
            for name in self.levels:
                total = descriptors[name] = total + self.describe[name](normalised[int(name)])

        if self.subpatch is not None:
            descriptors["quarters"], descriptors["group"] = self._describe_quarters(normalised, grid)
        return descriptors

    @region
    def match(self, source: Mapping[str, Tensor], target: Mapping[str, Tensor], grid: Grid) -> tuple[Tensor, ...]:
        """Infer motion tokens (B, M, 4) of every level from the `descriptors` of both frames."""
        motions: list[Tensor] = []
        for name, level in self.levels.items():
            above = stop_gradient(motions[-1]) if motions else torch.zeros_like(source[name])
            motions.append(level(source[name], target[name], above[..., :2], grid))

        if self.subpatch is not None:
            motions[-1] = self.subpatch(source["quarters"], target["quarters"], source["group"], motions[-1])
        return tuple(_resampled(motion, grid, self.lattice) for motion in motions)

    def latents(self, source: Tokens, target: Tokens, grid: Grid) -> tuple[Tensor, ...]:
        """Infer motion tokens (B, M, 4) of every level from the `contents` of both frames."""
        return self.match(self.descriptors(source, grid), self.descriptors(target, grid), grid)

    def transport(self, latents: Tensor, grid: Grid) -> Tensor:
        """Return the share (B, N, N) of each source patch that motion tokens carry to each target patch."""
        x, y, strength, spread = _resampled(latents, self.lattice, grid).split(1, 2)
        row, column = grid_places(grid, latents.device).split(1, 1)
        rows, columns = (torch.arange(side, device=latents.device) for side in grid)
        width = 1.4 * spread.tanh().exp()
        # Student's bell: a Gaussian's tails underflow, and a patch that leaves the frame would have no peak.
        down, across = ((1 + (off / width).square()) ** -4 for off in (rows - row - y, columns - column - x))
        peak = (strength + 1).sigmoid() / width.square().clamp_min(1)  # a patch hands on no more than about itself
        return ((peak * down)[..., None] * across[:, :, None]).flatten(2)

    def predict(self, source: Tokens, latents: tuple[Tensor, ...], grid: Grid) -> tuple[Tensor, ...]:
        """Apply motion latents (B, M, 4) of the finest levels to source frames; returns one (B, 1+N, D) for each."""
        return self._warped(source, self.contents(source, grid), latents, grid)

    def rollout(self, state: RolloutState, latents: tuple[Tensor, ...]) -> Rollout:
        """Carry every block of the first frames by sequences (B, S, M, 4) of the finest level's latents.

        Warping again and again would blur. So the displacements are added along each token's path, and each step
        warps the first frame once. Unlike in `predict`, the weights of every target patch sum to 1.
        """
        source, grid = state.by_block(), state.grid
        contents = self.contents(source, grid)
        moving = torch.cat([*contents.values()], 2)
        staying = torch.cat([source[block] for block in contents], 2) - F.pad(moving, (0, 0, 1, 0))

        steps, received = [], []
        for total in self._composed(latents[-1].float(), state.displacement, grid):
            weights = self.transport(total, grid) + LEAST_WEIGHT
            received.append(weights.sum(1, keepdim=True))
            steps.append(F.pad(weights / received[-1], (1, 0)).mT)  # the CLS token stays
        weights = torch.stack(steps, 1).to(moving.dtype)

        # One product for all blocks and steps, and for all sequences that share a frame
        rows = weights.reshape(len(moving), -1, weights.shape[-1])
        with fast_products(moving):
            carried = F.linear(rows[0], moving[0].T) if len(moving) == 1 else rows @ moving
        tokens = carried.view(*weights.shape[:3], -1).add_(staying[:, None])
        by_block = dict(zip(contents, tokens.chunk(len(contents), 3), strict=True))

        levels = tuple(map(int, self.levels))
        last = by_block[self.top][:, :, 1:].mT.unflatten(3, grid)
        predicted = tuple(by_block[level] for level in levels)
        coverage = torch.cat(received, 1).clamp(max=1).unflatten(2, grid).to(last.dtype)
        state = replace(state, displacement=total[..., :2].contiguous())
        return Rollout(levels=levels, grid=grid, predicted=predicted, last=last, coverage=coverage, state=state)

    def _composed(self, latents: Tensor, so_far: Tensor | None, grid: Grid) -> Iterator[Tensor]:
        """Yield the motion (B, M, 4) from the first frame to each later one, given that of every step (B, S, M, 4).

        `so_far` is the displacement (B, M, 2) of the steps before these.
        """
        lattice = latents.new_tensor(self.lattice)
        starts = (
            2 * grid_places(self.lattice, latents.device).flip(1) + 1
        ) / lattice - 1  # as `grid_sample` takes them
        patch = 2 / latents.new_tensor(grid[::-1])
        displacement = torch.zeros_like(latents[:, 0, :, :2]) if so_far is None else so_far.float()
        for step in latents.unbind(1):
            positions = (starts + displacement * patch)[:, None]
            motion = F.grid_sample(
                step.mT.unflatten(2, self.lattice), positions, padding_mode="border", align_corners=False
            )
            motion = motion[:, :, 0].mT
            displacement = displacement + motion[..., :2]
            yield torch.cat([displacement, motion[..., 2:]], 2)

    @region
    def _warped(self, source: Tokens, contents: Tokens, latents: tuple[Tensor, ...], grid: Grid) -> tuple[Tensor, ...]:
        return tuple(
            source[level] + F.pad(self.transport(motion, grid).mT @ contents[level] - contents[level], (0, 0, 1, 0))
            for level, motion in zip([*map(int, self.levels)][-len(latents) :], latents, strict=True)
        )

    def backward_features(self, target: Tokens) -> dict[int, Tensor]:
        return {int(name): target[int(name)] for name in self.levels}

    def forward(self, source: Tokens, target: Tokens, grid: Grid) -> Motion:
        levels = tuple(map(int, self.levels))
        contents = self.contents(source, grid)
        latents = self.latents(contents, self.contents(target, grid), grid)
        return Motion(
            levels=levels,
            grid=grid,
            latents=latents,
            source=tuple(source[level] for level in levels),
            target=tuple(target[level] for level in levels),
            predicted=self._warped(source, contents, latents, grid),
            target_context=target[self.top],
        )


def _distances(points: Tensor, others: Tensor) -> Tensor:
    """Return the distances (..., n, m) of points (..., n, 2) from others (m, 2), in any precision."""
    return ((points[..., :1] - others[:, 0]).square() + (points[..., 1:] - others[:, 1]).square()).sqrt()


def _normalised(contents: Tokens) -> dict[int, Tensor]:
    return {block: F.layer_norm(content, content.shape[-1:]) for block, content in contents.items()}


def _resampled(values: Tensor, grid: Grid, wanted: Grid) -> Tensor:
    """Bring values (B, h·w, C) to another grid over the same frame."""
    return F.interpolate(values.mT.unflatten(2, grid), wanted, mode="bilinear").flatten(2).mT
