"""Fast optical flow: one small network, applied coarse to fine to an image pyramid.

Every level has cells of 4 pixels and the same weights (as in IRR, Hur and Roth 2019), so that training on small frames
serves any size. A step does what classical estimators do, and learns only how far to trust each part: cells try their
neighbours' flow (PatchMatch), search a window around the best (a cost volume), and take a Lucas-Kanade step.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads.all_pairs.state import FlowState
from midway_hub.models.heads.base import HeadInput, register_head
from midway_hub.models.heads.flow import FlowSequence, FrameFeatures, RecurrentHead, RecurrentHeadConfig, Tile
from midway_hub.models.layers.candidates import MEAN_DAMPING, NEIGHBOURS, Readout, matching_cost, normed, soft_peak
from midway_hub.models.layers.conv import channels_last
from midway_hub.models.layers.correlation import local_correlation, unit
from midway_hub.models.layers.flow import doubled, halved, upsample_convex, warp
from midway_hub.models.layers.lucas_kanade import lucas_kanade
from midway_hub.models.layers.modes import stop_gradient, without_gradients
from midway_hub.models.layers.neighbours import ADJACENT, Offsets, shifted
from midway_hub.models.layers.windows import pad_to, round_up
from midway_hub.models.rules import LARGEST, Rule, between

COARSEST = 40  # pixels of the short side at which halving ends
RIDGE = 3e-4  # of the Lucas-Kanade step
LARGEST_GATE = 1.5  # a proposed step is scaled by 0 to this
RESIDUAL_SCALE = 0.02  # cells per unit of the learned residual
DISPLACEMENT_SHARE = 1 / 4  # of the frames' short side, up to which motion is found


@dataclass(frozen=True)
class PyramidHeadConfig(RecurrentHeadConfig):
    """One small network at every level of an image pyramid, which reads the frames alone: the fastest head."""

    kind: str = "pyramid"
    hidden_dim: int = 32  # width of features and state
    match_dim: int = 16  # width of what is correlated
    radius: int = 2  # cells of 4 pixels
    updates: int = 1  # at every level but the finest
    polish: int = 0
    tile: tuple[int, int] = (320, 384)

    rules: ClassVar[Mapping[str, Rule]] = {
        "hidden_dim": between(2, LARGEST),
        "match_dim": between(2, LARGEST),
        "radius": between(0, 16),
    }


@register_head("flow", "pyramid")
class PyramidHead(RecurrentHead):
    """Flow from pixels only; `updates` counts the steps at every level but the finest, which takes one."""

    config: PyramidHeadConfig
    config_class = PyramidHeadConfig
    loss = "multiscale_robust"
    warm_starts = False

    def __init__(
        self, config: PyramidHeadConfig, network: FeatureInfo, offsets: Offsets = NEIGHBOURS, *, stop_penalty: float = 0
    ) -> None:
        super().__init__(config, network)
        dim = config.hidden_dim
        self.stem = nn.Conv2d(3, dim, 4, 2, 1, bias=False)
        self.mix = nn.Conv2d(dim, dim, 3, padding=1)
        self.match = nn.Conv2d(dim, config.match_dim, 1, bias=False)
        self.context = nn.Conv2d(dim, dim, 1)
        self.propagate = Propagation(dim, offsets, stop_penalty=stop_penalty)
        self.search = Search(dim, config.radius)
        self.weights = Readout(dim, 9 * 4)
        self.scale = Readout(dim, 1)

    def max_displacement(self, short_side: int | None = None, tile: Tile = "default") -> float:
        return DISPLACEMENT_SHARE * (short_side or min(self.config.tile))

    def prepare(self, frame: HeadInput) -> FrameFeatures:
        return self.extract_features(image_pyramid(frame.pixels))

    def extract_features(self, images: Sequence[Tensor]) -> FrameFeatures:
        """Compute the features of levels of an `image_pyramid`; each has half the size of its image."""
        image, *coarser = images
        weight = self.stem.weight - MEAN_DAMPING * self.stem.weight.mean((2, 3), keepdim=True)
        maps = normed(F.conv2d(channels_last(F.pad(image, (1,) * 4, mode="replicate")), weight, stride=2))
        maps = maps + self.mix(maps.relu()).relu_()
        return FrameFeatures(
            detail=F.pixel_unshuffle(image.float().mean(1, keepdim=True), 2),
            match=unit(self.match(maps).float()),
            context=self.context(maps),
            coarser=self.extract_features(coarser) if coarser else None,
        )

    def forward(
        self, source: FrameFeatures, target: FrameFeatures, *, updates: int, initial: Tensor | None = None
    ) -> FlowSequence:
        """Estimate flow from the coarsest level to the finest; every step adds three coarse estimates."""
        levels = coarse_to_fine(source, target)
        state = FlowState.start(levels[0][0], initial)
        for first, second in levels:
            state = state.at_level(first)
            for _ in range(1 if first is source else updates):
                state = self.step(first, second, state)
        return self.upsample(state)

    def step(self, source: FrameFeatures, target: FrameFeatures, state: FlowState) -> FlowState:
        """Update the flow at one level: propagate it between neighbours, then search around it."""
        chosen, hidden = self.propagate(
            source, target, stop_gradient(state.flow), normed(state.hidden) + source.context
        )
        matched, flow, hidden = self.search(source, target, chosen, hidden)
        return FlowState(flow=flow, hidden=hidden, estimates=(*state.estimates, chosen, matched, flow))

    def upsample(self, state: FlowState) -> FlowSequence:
        """Bring flow from 1/4 to 1/2 of the frame by convex upsampling, then bilinearly to its full size."""
        flow = 2 * upsample_convex(state.flow, self.weights(state.hidden), 2)
        scale = doubled(self.scale(state.hidden))
        full = torch.cat([doubled(flow), doubled(scale)], 1)  # torch resizes exactly three channels at half the speed
        return FlowSequence(coarse=state.estimates, fine=(full,), hidden=state.hidden)


def image_pyramid(frames: Tensor, halve: Callable[[Tensor], Tensor] = halved) -> list[Tensor]:
    """Return frames (B, 3, H, W) at 1/2, 1/4, ... of their size, padded to even sides; `halve` makes 1/4 and less."""
    images = [halved(frames)]
    while 2 * min(images[-1].shape[-2:]) > COARSEST:
        height, width = images[-1].shape[-2:]
        images.append(halve(pad_to(images[-1], round_up((height, width), 4))))
    return images


def coarse_to_fine(source: FrameFeatures, target: FrameFeatures) -> list[tuple[FrameFeatures, FrameFeatures]]:
    """List the levels of both frames, the coarsest first."""
    coarser = coarse_to_fine(source.coarser, target.coarser) if source.coarser and target.coarser else []
    return [*coarser, (source, target)]


class Propagation(nn.Module):
    """Each cell chooses softly among its own flow, its neighbours' and no motion, by how well these match.

    `stop_penalty` is subtracted from the logit of no motion, per cell of the current flow. Streaks and plain surfaces
    match no motion however fast they move.
    """

    def __init__(self, dim: int, offsets: Offsets, *, stop_penalty: float = 0) -> None:
        super().__init__()
        self.offsets = offsets
        self.stop_penalty = stop_penalty
        count = len(offsets) + 1
        self.describe = Readout(dim, 2)  # how sure a cell is, and a number that cells of one surface share
        self.read = nn.Conv2d(4 * count, dim, 1)
        self.mix = nn.Conv2d(dim, dim, 3, padding=1)
        self.choose = Readout(dim, count + 4)

    def forward(
        self, source: FrameFeatures, target: FrameFeatures, flow: Tensor, hidden: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Map flow (B, 2, h, w) in cells and the state (B, C, h, w) to new ones."""
        candidates = neighbours(flow, self.offsets)  # (B, K, 2, h, w)
        certainty, surface = neighbours(self.describe(hidden), self.offsets).unbind(2)

        # How well each candidate matches, and how far it is from the cell's own flow
        with without_gradients():
            cost = matching_cost(source.match, target.match, candidates)
            distance = F.softsign((candidates - flow[:, None]).abs_().sum(2))
        cues = torch.stack([4 * (cost - cost[:, :1]), distance, certainty, (surface - surface[:, :1]).abs()], 1)

        # Update the state
        hidden = hidden + self.read(channels_last(cues.flatten(1, 2)).to(hidden.dtype))
        hidden = hidden + self.mix(hidden.relu()).relu_()

        # Average the candidates, weighted by learned logits and by the cues
        logits, trust = self.choose(hidden).split([candidates.shape[1], 4], 1)
        logits = logits + (cues * (trust[:, :, None] - 1)).sum(1)
        if self.stop_penalty:
            penalty = self.stop_penalty * flow.abs().sum(1, keepdim=True)
            logits = torch.cat([logits[:, :-1], logits[:, -1:] - penalty], 1)
        return (logits.softmax(1)[:, :, None] * candidates).sum(1), hidden


class Search(nn.Module):
    """Corrects flow by the soft best match within a window, a Lucas-Kanade step, and a residual."""

    def __init__(self, dim: int, radius: int) -> None:
        super().__init__()
        self.radius = radius
        self.read = nn.Conv2d((2 * radius + 1) ** 2, dim, 1)
        self.read_steps = nn.Conv2d(14, dim, 1)
        self.wide = nn.Sequential(
            nn.Conv2d(dim, 2 * dim, 3, 2, 1),
            nn.ReLU(inplace=True),
            nn.Conv2d(2 * dim, 2 * dim, 3, padding=1),
            nn.ReLU(inplace=True),
            nn.Conv2d(2 * dim, dim, 1),
        )
        self.mix = nn.Conv2d(dim, dim, 3, padding=1)
        self.change = Readout(dim, 5)

    def forward(self, source: FrameFeatures, target: FrameFeatures, flow: Tensor, hidden: Tensor) -> tuple[Tensor, ...]:
        """Return the best match alone, then new flow (B, 2, h, w) in cells and state (B, C, h, w).

        The match needs a loss of its own: else its gate closes before the features have learned to match.
        """
        fixed = stop_gradient(flow)
        height, width = flow.shape[-2:]

        # First proposal: the best match in a window
        volume = local_correlation(source.match, warp(target.match, fixed), self.radius, scaled=False)
        match_step = soft_peak(volume, self.radius)

        # Second proposal: the mean of the four neighbours
        left, right, up, down = shifted(fixed, ADJACENT)
        smooth_step = (left + right + up + down) / 4 - fixed

        # Third proposal: a Lucas-Kanade step on intensities at twice the resolution
        grey = F.pixel_shuffle(source.detail, 2)
        warped = warp(F.pixel_shuffle(target.detail, 2), doubled(2 * fixed), outside="border")
        difference = warped - grey
        gradient_step = lucas_kanade((warped + grey) / 2, difference, reach=1, ridge=RIDGE, most=1.0) / 2

        # Update the state
        steps = torch.stack([match_step, gradient_step, smooth_step], 1)
        cues = torch.cat([steps.flatten(1, 2), right - left, down - up, F.pixel_unshuffle(difference.abs(), 2)], 1)
        cues = channels_last(F.softsign(4 * cues)).to(hidden.dtype)
        hidden = hidden + self.read(2 * volume.to(hidden.dtype)) + self.read_steps(2 * cues)
        hidden = hidden + doubled(self.wide(hidden.relu()))[..., :height, :width]
        hidden = hidden + self.mix(hidden.relu()).relu_()

        # Add the gated proposals and a residual
        residual, gates = self.change(hidden).split([2, 3], 1)
        gated = LARGEST_GATE * (gates / 4 - 1).sigmoid()[:, :, None] * steps
        return fixed + match_step, flow + RESIDUAL_SCALE * residual + gated.sum(1), hidden


def neighbours(maps: Tensor, offsets: Offsets) -> Tensor:
    """Stack maps (B, C, h, w) as seen from each offset, and zeros: (B, K, C, h, w)."""
    return torch.stack([*shifted(maps, offsets), torch.zeros_like(maps)], 1)
