"""Optical flow for large motion and fine detail: two networks, each for its own levels of an image pyramid.

Both take the pyramid head's local steps. The coarse network, for cells of 16 pixels and more, alternates them with
global updates. The fine network, for cells of 8 and 4 pixels, ends with a step on the frames at their full size. It
receives only flow and its uncertainty, so that the two can be trained apart, each on small frames.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub._utils.records import TensorRecord
from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads.all_pairs.state import FlowState
from midway_hub.models.heads.base import HeadInput, register_head
from midway_hub.models.heads.flow import FlowSequence, FrameFeatures, Matching, RecurrentHead, Tile
from midway_hub.models.heads.global_update import (
    MAX_MATCHED,
    SHARPNESS,
    Descriptors,
    GlobalUpdate,
    Matches,
    match_all_pairs,
)
from midway_hub.models.heads.pyramid import PyramidHead, PyramidHeadConfig, coarse_to_fine, image_pyramid
from midway_hub.models.layers.candidates import Readout, normed
from midway_hub.models.layers.conv import channels_last
from midway_hub.models.layers.flow import doubled, halved, halved_antialiased, splat, upsample_convex, warp
from midway_hub.models.layers.lucas_kanade import lucas_kanade
from midway_hub.models.layers.modes import stop_gradient
from midway_hub.models.layers.neighbours import shifted
from midway_hub.models.rules import LARGEST, Rule, between, one_of

DISPLACEMENT_SHARE = 0.4  # of the frames' short side, up to which motion is found
ITERATIONS = 2  # of the coarse network per level
FINE_LEVELS = 2  # levels of the fine network
FINEST_NEIGHBOURS = ((0, 0), (0, -2), (0, 2), (-2, 0), (2, 0))
STOP_PENALTY = 4.0  # see `Propagation`
CELL = 4  # pixels per cell of the fine network's last level
RIDGE = 2e-4  # of the Lucas-Kanade step at full size
LARGEST_GATE = 2.0  # a proposed step at full size is scaled by 0 to this
RESIDUAL_SCALE = 0.02  # pixels per unit of the learned residual


@dataclass(frozen=True)
class AffineHeadConfig(PyramidHeadConfig):
    """Pyramid networks with global updates; `updates` trades time for accuracy."""

    kind: str = "affine"
    global_dim: int = 48  # width of the global update
    global_radius: int = 3  # cells that its window reaches to each side
    networks: str = "both"  # `coarse` or `fine` runs that network on all levels, to train it alone on small frames
    scale_bounds: tuple[float, float] = (0.05, 64.0)

    rules: ClassVar[Mapping[str, Rule]] = {
        "global_dim": between(2, LARGEST),
        "global_radius": between(0, 16),
        "networks": one_of("both", "coarse", "fine"),
    }


@dataclass(frozen=True)
class PyramidFeatures(TensorRecord):
    """What the head computes once per frame; None for a network that does not run.

    Attributes:
        pixels: The frame (B, 3, H, W).
        grey: Its intensities (B, 1, H, W).
        coarse: The coarse network's features of its levels.
        fine: The fine network's features of its levels.
        shared: The image of the fine network's coarsest level, which the coarse network joins for `updates` above 2.
    """

    pixels: Tensor
    grey: Tensor
    coarse: FrameFeatures | None
    fine: FrameFeatures | None
    shared: Tensor | None


@register_head("flow", "affine")
class AffineHead(RecurrentHead):
    """Flow from pixels only.

    With `updates` of 2, the last coarse level takes a second iteration, and the fine network adds a level with cells of
    2 pixels. Every further update is an iteration of the coarse network on cells of 8 pixels.
    """

    config: AffineHeadConfig
    config_class = AffineHeadConfig
    loss = "multiscale_robust"
    warm_starts = False

    def __init__(self, config: AffineHeadConfig, network: FeatureInfo) -> None:
        super().__init__(config, network)
        self.coarse = CoarseNetwork(config, network)
        self.fine = FineNetwork(config, network)

    def initialised_from(self, key: str) -> str:
        """The local steps of both networks start from a trained pyramid head."""
        return key.removeprefix("coarse.local.").removeprefix("fine.local.")

    def max_displacement(self, short_side: int | None = None, tile: Tile = "default") -> float:
        return DISPLACEMENT_SHARE * (short_side or min(self.config.tile))

    def prepare(self, frame: HeadInput) -> PyramidFeatures:
        images = image_pyramid(frame.pixels, halved_antialiased)
        fine_images = {"both": images[:FINE_LEVELS], "coarse": [], "fine": images}[self.config.networks]
        first_coarse = min(len(fine_images), len(images) - 1)  # in small frames, both run on the last level
        has_coarse = self.config.networks != "fine"
        return PyramidFeatures(
            pixels=frame.pixels,
            grey=frame.pixels.float().mean(1, keepdim=True),
            coarse=self.coarse.local.extract_features(images[first_coarse:]) if has_coarse else None,
            fine=self.fine.local.extract_features(fine_images) if fine_images else None,
            shared=fine_images[-1] if first_coarse == len(fine_images) > 0 else None,
        )

    def forward(
        self, source: PyramidFeatures, target: PyramidFeatures, *, updates: int, initial: Tensor | None = None
    ) -> FlowSequence:
        """Estimate flow from the coarsest level to the finest."""
        coarse_levels = self._coarse_levels(source, target, updates)
        fine_levels = coarse_to_fine(source.fine, target.fine) if source.fine and target.fine else []
        state = FlowState.start((coarse_levels or fine_levels)[0][0], initial)

        # Large motion
        state, matchings = self.coarse(coarse_levels, state)
        if not fine_levels:
            return replace(self.coarse.local.upsample(state), matchings=matchings)
        if coarse_levels:
            state = replace(state, hidden=self.fine.first_hidden(self.coarse.local.scale(state.hidden)))

        # Precision and boundaries
        state = self.fine(fine_levels, source.grey, target.grey, state)
        if updates > 1:
            return replace(self.fine.refine(source.pixels, target.pixels, state), matchings=matchings)
        return replace(self.fine.local.upsample(state), matchings=matchings)

    def _coarse_levels(self, source: PyramidFeatures, target: PyramidFeatures, updates: int) -> list[CoarseLevel]:
        """List the coarse network's levels, the coarsest first."""
        if source.coarse is None or target.coarse is None:
            return []
        *coarser, last = coarse_to_fine(source.coarse, target.coarse)
        levels = [CoarseLevel(*level, ITERATIONS) for level in coarser]
        levels.append(CoarseLevel(*last, min(updates, ITERATIONS)))
        if updates > ITERATIONS and source.shared is not None and target.shared is not None:
            first, second = (self.coarse.local.extract_features([frame.shared]) for frame in (source, target))
            levels.append(CoarseLevel(first, second, updates - ITERATIONS))
        return levels


class CoarseLevel(NamedTuple):
    """Both frames' features at one level, and the number of iterations there."""

    source: FrameFeatures
    target: FrameFeatures
    iterations: int


class CoarseNetwork(nn.Module):
    """Finds large motion. An iteration is a global update followed by a local step."""

    def __init__(self, config: AffineHeadConfig, network: FeatureInfo) -> None:
        super().__init__()
        self.local = PyramidHead(config, network, stop_penalty=STOP_PENALTY)
        self.collisions = Collisions(config.hidden_dim)
        self.descriptors = Descriptors(config.hidden_dim, config.global_dim, config.match_dim)
        self.global_update = GlobalUpdate(config.hidden_dim, config.global_dim, config.match_dim, config.global_radius)

    def forward(self, levels: Sequence[CoarseLevel], state: FlowState) -> tuple[FlowState, tuple[Matching, ...]]:
        """Return the state after the last level, and the all-pairs matchings for the loss."""
        matches = Matches.none(state.flow)
        matchings = []
        for first, second, iterations in levels:
            source = self.descriptors(first)
            target = self.descriptors(second)
            if source.shape[-2] * source.shape[-1] <= MAX_MATCHED:
                matching = Matching(queries=SHARPNESS * source, keys=target)
                matches = match_all_pairs(matching.queries, matching.keys)
                matchings.append(matching)
            else:
                matches = matches.at_level(source)

            for _ in range(iterations):
                state = self.global_update(source, target, matches, self.collisions(state).at_level(first))
                state = self.local.step(first, second, state)
        return state, tuple(matchings)


class FineNetwork(nn.Module):
    """Makes flow precise and its boundaries sharp, with one local step per level."""

    def __init__(self, config: AffineHeadConfig, network: FeatureInfo) -> None:
        super().__init__()
        dim = config.hidden_dim
        self.read_scale = nn.Conv2d(1, dim, 1)
        self.local = PyramidHead(config, network, stop_penalty=STOP_PENALTY)
        self.collisions = Collisions(dim)
        self.detail = DetailStep(dim)

        # Cells of 2 pixels are so many that their network is half as wide
        narrow = replace(config, hidden_dim=max(2, dim // 2), match_dim=max(2, config.match_dim // 2), radius=1)
        self.narrow = nn.Conv2d(dim, narrow.hidden_dim, 1)
        self.finest = PyramidHead(narrow, network, FINEST_NEIGHBOURS)
        del self.finest.scale  # the uncertainty is `local`'s, with or without this level

    def first_hidden(self, scale: Tensor) -> Tensor:
        """Make a hidden state of the coarse flow's raw scale (B, 1, h, w)."""
        centred = stop_gradient(scale) / 2 + 2  # raw scales are mostly negative
        return channels_last(self.read_scale(centred.to(self.read_scale.weight.dtype)))

    def forward(
        self, levels: Sequence[tuple[FrameFeatures, FrameFeatures]], source: Tensor, target: Tensor, state: FlowState
    ) -> FlowState:
        """Return the state after the levels and the detail step, given both frames' intensities (B, 1, H, W)."""
        for first, second in levels:
            state = self.local.step(first, second, self.collisions(state).at_level(first))
        return self.detail(source, target, state)

    def refine(self, source: Tensor, target: Tensor, state: FlowState) -> FlowSequence:
        """Bring the last state to the size of the frames (B, 3, H, W), through a step on cells of 2 pixels."""
        flow = upsample_convex(state.flow, self.local.weights(state.hidden), 2)
        scale = doubled(doubled(self.local.scale(state.hidden)))
        hidden = doubled(self.narrow(normed(state.hidden)))

        first, second = (self.finest.extract_features([frame]) for frame in (source, target))
        state = self.finest.step(first, second, FlowState(flow, hidden, (*state.estimates, flow)))
        flow = upsample_convex(state.flow, self.finest.weights(state.hidden), 2)
        return FlowSequence(coarse=state.estimates, fine=(torch.cat([flow, scale], 1),), hidden=state.hidden)


class Collisions(nn.Module):
    """Tells each cell which other cells land where it does: of two that do, one is occluded or wrong."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.certainty = Readout(dim, 1)
        self.read = nn.Conv2d(4, dim, 1)
        for parameter in self.read.parameters():
            nn.init.zeros_(parameter)

    def forward(self, state: FlowState) -> FlowState:
        """Add to the hidden state how many cells land there, and how their mean flow and certainty differ."""
        flow = stop_gradient(state.flow)
        own = torch.cat([torch.ones_like(flow[:, :1]), flow, self.certainty(state.hidden)], 1)
        landed = warp(splat(own, flow), flow)
        count = landed[:, :1]
        difference = (landed[:, 1:] - count * own[:, 1:]) / (count + 0.1)
        cues = 2 * F.softsign(torch.cat([count - 1, difference], 1))
        return replace(state, hidden=state.hidden + self.read(channels_last(cues).to(state.hidden.dtype)))


class DetailStep(nn.Module):
    """Corrects flow by a gated Lucas-Kanade step on the frames at full size; the levels see them halved at best."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.read = nn.Conv2d(8, dim, 1)
        self.mix = nn.Conv2d(dim, dim, 3, padding=1)
        self.change = Readout(dim, 4)
        with torch.no_grad():  # start close to the identity
            for parameter in self.parameters():
                parameter.mul_(0.1)

    def forward(self, source: Tensor, target: Tensor, state: FlowState) -> FlowState:
        """Update a state with cells of `CELL` pixels, given both frames' intensities (B, 1, H, W)."""
        fixed = CELL * stop_gradient(state.flow)

        # Proposals in pixels: a Lucas-Kanade step, and the mean of the neighbours after theirs
        warped = warp(target, F.interpolate(fixed, scale_factor=CELL, mode="bilinear"), outside="border")
        difference = warped - source
        gradient_step = lucas_kanade((warped + source) / 2, difference, reach=1, ridge=RIDGE, most=1.0, cell=CELL)
        left, right, up, down = shifted(fixed + gradient_step, ((0, -2), (0, 2), (-2, 0), (2, 0)))
        smooth_step = ((left + right + up + down) / 4 - fixed).clamp(-1, 1)
        steps = torch.stack([gradient_step, smooth_step], 1)

        # Update the state
        cues = torch.cat([steps.flatten(1, 2), 2 * F.pixel_unshuffle(halved(difference.abs()), 2)], 1)
        hidden = state.hidden + self.read(channels_last(4 * F.softsign(4 * cues)).to(state.hidden.dtype))
        hidden = hidden + self.mix(hidden.relu()).relu_()

        # Add the gated proposals and a residual
        residual, gates = self.change(hidden).split([2, 2], 1)
        gated = LARGEST_GATE * (gates / 4 - 1.5).sigmoid()[:, :, None] * steps
        flow = state.flow + (RESIDUAL_SCALE * residual + gated.sum(1)) / CELL
        return FlowState(flow=flow, hidden=hidden, estimates=(*state.estimates, flow))
