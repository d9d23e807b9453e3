"""Optical flow by matching and recurrent updates (after RAFT, Teed and Deng 2020, and PWC-Net, Sun et al. 2018).

Both frames go through a light pyramid of the head's own at their full size. The encoder's tokens, which say what is
where, and what Midway's dynamics make of the pair join it at 1/8 of the frame, from whatever grid they are on.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads.base import HeadInput, register_head
from midway_hub.models.heads.flow import (
    STRIDE,
    UPDATES,
    FlowSequence,
    FrameFeatures,
    RecurrentHead,
    RecurrentHeadConfig,
    Tile,
    encoder_size,
)
from midway_hub.models.layers.conv import PartialConv, Residual, SpaceNorm, channels_last, conv, output_conv
from midway_hub.models.layers.correlation import Correlations, global_matching, local_correlation, unit
from midway_hub.models.layers.flow import places, resize_flow, upsample_convex, warp
from midway_hub.models.layers.modes import stop_gradient
from midway_hub.models.layers.windows import Size
from midway_hub.models.outputs import Motion
from midway_hub.models.rules import LARGEST, SWITCH, WIDTH, Rule, between, one_of, optional, several

FIRST_SCALE = 4.0  # initial inverse temperature of the correlations
MASK_SCALE = 0.25  # of upsampling weights, which otherwise learn too fast (RAFT)
LEAST_HALVED = 128  # pixels of the short side below which `first="coarse"` does not halve frames


@dataclass(frozen=True)
class CorrelationHeadConfig(RecurrentHeadConfig):
    """A head that matches both frames everywhere and updates an estimate recurrently (after RAFT and PWC-Net)."""

    kind: str = "correlation"
    pyramid_dims: tuple[int, ...] = (32, 48, 96)  # widths of the head's own features at 1/2, 1/4 and 1/8 of the frame
    depth: int = 2  # residual units at 1/8
    match_dim: int = 96  # width of what is correlated
    hidden_dim: int = 64  # width of the recurrent state
    context_dim: int = 64  # width of what the update reads of the source besides
    motion_dim: int = 64  # width of what it reads of correlations and estimate
    levels: int = 4  # of the correlation pyramid, each half the one before
    radius: int = 3  # cells that are looked up to each side of the estimate, at every level
    updates: int = 4  # iterations at 1/8
    refinements: int = 2  # refinements at 1/4
    refine_dim: int = 64  # their width
    refine_radius: int = 2  # cells of 1/4 that they compare to each side
    # The initial estimate: `zero`, or `matching` for global matching. `coarse` is `zero` in training; in inference,
    # large frames are halved while 128 lines remain, matched at that size, and refined at every larger one.
    first: str = "zero"
    polish: int = 0
    dynamics: bool = True  # whether updates read the dynamics' predictions and motion latents
    encoder_side: int | None = None  # upper limit of the short side that the encoder sees, in pixels
    scale_bounds: tuple[float, float] = (0.25, 16.0)
    tile: tuple[int, int] = (320, 384)

    rules: ClassVar[Mapping[str, Rule]] = {
        "first": one_of("zero", "matching", "coarse"),
        "pyramid_dims": several(3, WIDTH),
        **dict.fromkeys(("match_dim", "hidden_dim", "context_dim", "refine_dim"), WIDTH),
        "encoder_side": optional(WIDTH),
        "motion_dim": between(3, LARGEST),
        "depth": between(0, 64),
        "levels": between(1, 8),
        **dict.fromkeys(("radius", "refine_radius"), between(0, 16)),
        "refinements": UPDATES,
        "dynamics": SWITCH,
    }

    @property
    def requires(self) -> frozenset[str]:
        return frozenset({"encoder", "dynamics"} if self.dynamics else {"encoder"})


@register_head("flow", "correlation")
class CorrelationHead(RecurrentHead):
    """Matches features of its own, to which the encoder's tokens and the dynamics' predictions are added."""

    config: CorrelationHeadConfig
    config_class = CorrelationHeadConfig
    options = frozenset({"updates", "initial", "octaves", "last_alone"})

    def __init__(self, config: CorrelationHeadConfig, network: FeatureInfo) -> None:
        super().__init__(config, network)
        eighth = config.pyramid_dims[2]
        state = config.hidden_dim + config.context_dim
        self.pyramid = DetailPyramid(network.num_channels, config.pyramid_dims, config.depth)
        self.match = nn.Conv2d(eighth, config.match_dim, 1)
        self.match_tokens = nn.Conv2d(network.embed_dim, config.match_dim, 1)
        self.log_scale = nn.Parameter(torch.tensor(math.log(FIRST_SCALE)))
        self.context = nn.Conv2d(eighth, state, 1)
        self.context_tokens = nn.Conv2d(network.embed_dim, state, 1)
        if config.dynamics:
            self.context_motion = nn.Conv2d(2 * network.embed_dim, state, 1)
            self.context_latents = nn.Linear(network.motion_dim, state)
        self.update = Update(config)
        self.weights = nn.Sequential(conv(config.hidden_dim, 64), nn.ReLU(), nn.Conv2d(64, 9 * 4, 1))
        self.refine = Refinement(config)

    def octaves(self, size: Size) -> int:
        return halvings(self.config, size)

    def encoder_size(self, size: Size) -> Size:
        return encoder_size(size, self.config.encoder_side, self.feature_info.patch_size)

    def max_displacement(self, short_side: int | None = None, tile: Tile = "default") -> float:
        """Return the radius of the coarsest lookup, or half of the training crop if that is less."""
        lookup = self.config.radius * STRIDE * 2 ** (self.config.levels - 1)
        return min(lookup, min(self.config.tile) // 2)

    def prepare(self, frame: HeadInput) -> FrameFeatures:
        return self.extract_features(frame.pixels, frame.feature_map())

    def extract_features(self, frames: Tensor, tokens: Tensor) -> FrameFeatures:
        """Combine the pyramid of frames (B, 3, H, W) with their last encoder map (B, D, h, w), on any grid."""
        detail, eighth = self.pyramid(frames)
        size = (eighth.shape[-2], eighth.shape[-1])
        match = self.match(eighth) + _spread(self.match_tokens(tokens), size)
        context = self.context(eighth) + _spread(self.context_tokens(tokens), size)
        return FrameFeatures(detail=detail, match=match, context=context)

    def forward(
        self,
        source: FrameFeatures,
        target: FrameFeatures,
        motion: Motion | None = None,
        proj: nn.Module | None = None,
        *,
        updates: int,
        initial: Tensor | None = None,
        last_alone: bool = False,
        followed: bool = False,
    ) -> FlowSequence:
        """Estimate flow at 1/8 by recurrent updates, and refine it at 1/4; see `FlowHead` for the arguments."""
        lookup, flow = self._matching(source, target)
        size = (source.context.shape[-2], source.context.shape[-1])
        if initial is not None:
            flow = resize_flow(initial.float(), size)

        # The initial state and the context, from the source and the motion
        state = source.context
        if self.config.dynamics and motion is not None and proj is not None:
            state = state + self._of_motion(motion, proj, size)
        hidden, context = state.split([self.config.hidden_dim, self.config.context_dim], 1)
        hidden = hidden.tanh()
        context_terms = self.update.prepare(hidden, F.relu(context))

        # Recurrent updates at 1/8
        coordinates = places(state)
        coarse = []
        for _ in range(updates):
            flow = stop_gradient(flow)
            hidden, change = self.update(hidden, context_terms, lookup(coordinates + flow), flow)
            flow = flow + change
            coarse.append(flow)

        # Refinement at 1/4; one step is enough where `sharpen` follows
        flow = upsample_convex(flow, self.weights(hidden).mul_(MASK_SCALE), 2)
        fine = self._refined(source, target, hidden, flow, 1 if followed else self.config.refinements, last_alone)
        return FlowSequence(coarse=tuple(coarse), fine=fine, hidden=hidden)

    def details(self, frames: Tensor) -> Tensor:
        return self.pyramid.quarter(frames)

    def sharpen(self, sequence: FlowSequence, source: Tensor, target: Tensor) -> FlowSequence:
        assert sequence.hidden is not None
        hidden = F.interpolate(sequence.hidden, scale_factor=2, mode="bilinear", align_corners=False)
        state = self.refine.prepare(source, target, hidden)
        flow = F.avg_pool2d(stop_gradient(sequence.fine[-1][:, :2]), 2) / 2  # of cells of 4 pixels in the larger frames
        estimate = self.refine.upsample(self.refine(state, flow))
        return FlowSequence(sequence.coarse, (*sequence.fine, estimate), hidden)

    def _matching(self, source: FrameFeatures, target: FrameFeatures) -> tuple[Correlations, Tensor]:
        mean = (source.match.mean((2, 3), keepdim=True) + target.match.mean((2, 3), keepdim=True)).float() / 2
        queries = unit(source.match.float() - mean) * self.log_scale.exp()
        keys = unit(target.match.float() - mean)
        lookup = Correlations(queries, keys, levels=self.config.levels, radius=self.config.radius)
        if self.config.first == "matching":
            return lookup, global_matching(queries, keys)
        return lookup, torch.zeros(len(queries), 2, *queries.shape[-2:], device=queries.device)

    def _of_motion(self, motion: Motion, proj: nn.Module, size: tuple[int, int]) -> Tensor:
        read = torch.cat([proj(motion.target_context), motion.predicted[-1]], -1)[:, 1:]
        grid = read.transpose(1, 2).unflatten(2, motion.grid)
        whole = self.context_latents(motion.latents[-1].mean(1))
        return _spread(self.context_motion(grid), size) + whole[:, :, None, None]

    def _refined(
        self, source: FrameFeatures, target: FrameFeatures, hidden: Tensor, flow: Tensor, steps: int, last_alone: bool
    ) -> tuple[Tensor, ...]:
        estimates = []
        if not last_alone:
            plain = F.interpolate(4 * flow, scale_factor=4, mode="bilinear", align_corners=False)
            estimates.append(torch.cat([plain, torch.zeros_like(plain[:, :1])], 1))
        state = self.refine.prepare(source.detail, target.detail, hidden)
        for step in range(1, steps + 1):
            finer = self.refine(state, stop_gradient(flow) if step > 1 else flow)
            flow = finer.flow
            if not last_alone or step == steps:
                estimates.append(self.refine.upsample(finer))
        return tuple(estimates)


def _spread(maps: Tensor, size: tuple[int, int]) -> Tensor:
    """Resize maps of the encoder's grid to that of the correlations."""
    if maps.shape[-2:] == size:
        return maps
    return F.interpolate(maps.float(), size=size, mode="bilinear", align_corners=False).to(maps.dtype)


class DetailPyramid(nn.Module):
    """A light convolutional stem that sees what a patch embedding does not: features at 1/4 and 1/8 of a frame.

    `dims` are its widths at 1/2, 1/4 and 1/8, `depth` counts residual units at 1/8.
    """

    def __init__(self, channels: int, dims: Sequence[int], depth: int) -> None:
        super().__init__()
        half, quarter, eighth = dims
        self.at_half = nn.Sequential(conv(channels, half, 5, 2), SpaceNorm(half), nn.ReLU(inplace=True))
        self.at_quarter = nn.Sequential(
            conv(half, quarter, 3, 2), SpaceNorm(quarter), nn.ReLU(inplace=True), Residual(quarter)
        )
        self.at_eighth = nn.Sequential(
            conv(quarter, eighth, 3, 2),
            SpaceNorm(eighth),
            nn.ReLU(inplace=True),
            *(Residual(eighth) for _ in range(depth)),
        )

    def forward(self, frames: Tensor) -> tuple[Tensor, Tensor]:
        """Map frames (B, C, H, W), sides multiples of 8, to features at 1/4 and at 1/8."""
        quarter = self.quarter(frames)
        return quarter, self.at_eighth(quarter)

    def quarter(self, frames: Tensor) -> Tensor:
        """Map frames (B, C, H, W) to features at 1/4 alone."""
        return self.at_quarter(self.at_half(channels_last(frames)))


class Update(nn.Module):
    """One step: correlations around the estimate, the estimate and the context go through a convolutional GRU."""

    def __init__(self, config: CorrelationHeadConfig) -> None:
        super().__init__()
        windows = config.levels * (2 * config.radius + 1) ** 2
        self.correlation1 = conv(windows, 96, 1)
        self.correlation2 = conv(96, 64)
        self.flow1 = conv(2, 32, 7)
        self.flow2 = conv(32, 32)
        self.motion = conv(96, config.motion_dim - 2)
        inputs = config.hidden_dim + config.context_dim + config.motion_dim
        self.gates = nn.Conv2d(inputs, 2 * config.hidden_dim, 3, padding=1)
        self.candidate = nn.Conv2d(inputs, config.hidden_dim, 3, padding=1)
        self.inner = conv(config.hidden_dim, 96)
        self.change = output_conv(96, 2, std=5e-3)

    def prepare(self, hidden: Tensor, context: Tensor) -> tuple[PartialConv, PartialConv]:
        """Read the context (B, C, h, w), which is the same for all steps, for gates and candidate."""
        width = hidden.shape[1]
        return PartialConv.of(self.gates, context, width), PartialConv.of(self.candidate, context, width)

    def forward(
        self, hidden: Tensor, context: tuple[PartialConv, PartialConv], correlations: Tensor, flow: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return the next hidden state, and what is to be added to flow (B, 2, h, w), in fp32."""
        flow = channels_last(flow)
        matches = torch.relu_(self.correlation2(torch.relu_(self.correlation1(correlations.to(hidden.dtype)))))
        moved = torch.relu_(self.flow2(torch.relu_(self.flow1(flow.to(hidden.dtype)))))
        motion = torch.relu_(self.motion(torch.cat([matches, moved], 1)))
        moving = flow.to(motion.dtype)
        gates, candidate = context
        update, reset = gates.end(torch.cat([hidden, motion, moving], 1)).sigmoid().chunk(2, 1)
        proposed = candidate.end(torch.cat([reset * hidden, motion, moving], 1)).tanh()
        hidden = torch.lerp(hidden, proposed, update)
        return hidden, self.change(torch.relu_(self.inner(hidden))).float()


class FineState(NamedTuple):
    """What refinement reads of a pair at 1/4: features of both frames, and context of the source and the update."""

    source: Tensor
    target: Tensor
    context: PartialConv


class FineFlow(NamedTuple):
    """What a step at 1/4 finds: flow (B, 2, h, w) in cells, its raw scale (B, 1, h, w), and what both were read off."""

    flow: Tensor
    scale: Tensor
    inner: Tensor


class Refinement(nn.Module):
    """One step at 1/4: the target's details warped along the estimate, compared within a small window (PWC-Net)."""

    def __init__(self, config: CorrelationHeadConfig) -> None:
        super().__init__()
        detail = config.pyramid_dims[1]
        dim = config.refine_dim
        self.radius = config.refine_radius
        self.features = conv(detail, 32, 1)
        self.context = conv(detail, 32, 1)
        self.hidden = conv(config.hidden_dim, 32 * 4, 1)
        self.join = conv(64 + (2 * self.radius + 1) ** 2 + 1 + 2, dim)
        self.inner1 = conv(dim, dim)
        self.inner2 = conv(dim, dim)
        self.change = output_conv(dim, 3, std=1e-2)
        self.weights = nn.Sequential(conv(dim, dim), nn.ReLU(inplace=True), nn.Conv2d(dim, 9 * 16, 1))

    def prepare(self, source: Tensor, target: Tensor, hidden: Tensor) -> FineState:
        """Read both frames' details (B, C, h, w) at 1/4 and the hidden state at 1/8."""
        context = torch.cat([torch.relu_(self.context(source)), F.relu(F.pixel_shuffle(self.hidden(hidden), 2))], 1)
        return FineState(self.features(source), self.features(target), PartialConv.of(self.join, context, 0))

    def forward(self, state: FineState, flow: Tensor) -> FineFlow:
        """Map flow (B, 2, h, w) at 1/4 to a better one."""
        warped = channels_last(warp(state.target, flow).to(state.source.dtype))
        correlations = local_correlation(state.source, warped, self.radius)
        difference = (state.source - warped).abs().mean(1, keepdim=True)
        cues = torch.cat([part.to(warped.dtype) for part in (correlations, difference, channels_last(flow / 8))], 1)
        inner = torch.relu_(state.context.end(cues))
        inner = inner + torch.relu_(self.inner2(torch.relu_(self.inner1(inner))))
        change = self.change(inner).float()
        return FineFlow(flow=flow + change[:, :2], scale=change[:, 2:], inner=inner)

    def upsample(self, step: FineFlow) -> Tensor:
        """Bring what a step estimated to the frame's size: (B, 3, 4h, 4w) in pixels, in fp32."""
        fine = upsample_convex(step.flow, self.weights(step.inner).mul_(MASK_SCALE), 4)
        scale = F.interpolate(step.scale, scale_factor=4, mode="bilinear", align_corners=False)
        return torch.cat([fine, scale], 1)


def halvings(config: CorrelationHeadConfig, size: Size) -> int:
    """Return how often a head has frames of a height and width halved before they are matched."""
    return max(1, min(size) // LEAST_HALVED).bit_length() - 1 if config.first == "coarse" else 0
