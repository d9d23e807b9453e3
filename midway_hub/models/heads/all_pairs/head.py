"""The all-pairs head: matching on one level of an image pyramid, then refinement down to the frame's size."""

from __future__ import annotations  # torch.export evaluates the signature of `forward`

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub._utils.records import TensorRecord
from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads.all_pairs.cost_volume import SHARPNESS
from midway_hub.models.heads.all_pairs.matching import Evidence, MatchEncoder, MatchingNetwork
from midway_hub.models.heads.all_pairs.refinement import CELL, LevelFeatures, RefinementNetwork, grey
from midway_hub.models.heads.all_pairs.semantics import TokenReader
from midway_hub.models.heads.all_pairs.state import FlowState
from midway_hub.models.heads.base import HeadInput, register_head
from midway_hub.models.heads.flow import FlowSequence, Matching, RecurrentHead, RecurrentHeadConfig, Tile, encoder_size
from midway_hub.models.layers.candidates import normed
from midway_hub.models.layers.flow import doubled, halved, halved_antialiased, latent_flow, resize_flow
from midway_hub.models.layers.modes import stop_gradient
from midway_hub.models.layers.regions import region
from midway_hub.models.layers.windows import Size, pad_to, round_up
from midway_hub.models.rules import LARGEST, SWITCH, Rule, between, one_of
from midway_hub.registry import RELEASES

if TYPE_CHECKING:
    from midway_hub.models.outputs import Motion

MATCH_CELL = 8  # pixels, at the level that is matched
MOST_CELLS = 2600  # that are matched; larger frames are halved until they have no more, as the cost is quadratic
COARSER_IN_TRAINING = 0.3  # probability of matching one level up, by which small frames teach a second refinement
ENCODER_SIDE = 224  # pixels; the short side at which the encoder sees larger frames
DISPLACEMENT_SHARE = 0.6  # of the frames' short side, up to which motion is found


@dataclass(frozen=True)
class AllPairsHeadConfig(RecurrentHeadConfig):
    """All-pairs matching of small cells, then variational refinement; `updates` trades time for accuracy."""

    kind: str = "all_pairs"
    dynamics: bool = False  # whether it also reads the encoder's tokens and the latents of warping dynamics
    encoder_dim: int = 64  # width of the network that computes descriptors
    match_dim: int = 48  # width of the descriptors
    hidden_dim: int = 48  # width of the state while matching
    iterations: int = 3  # of matching, each with its own weights
    refine_dim: int = 24  # width of the state while refining
    updates: int = 1
    polish: int = 0
    tile: tuple[int, int] = (256, 448)
    scale_bounds: tuple[float, float] = (0.05, 64.0)
    auxiliary: str = "v2"  # the point tracker and the flow between keyframes that go with it; see `models.auxiliary`

    omitted: ClassVar[Mapping[str, Any]] = {"auxiliary": "v2"}
    reads_displacements = True
    preview_updates = 1  # the second enlarges the frames
    rules: ClassVar[Mapping[str, Rule]] = {
        "dynamics": SWITCH,
        "encoder_dim": between(2, LARGEST),
        "match_dim": between(2, LARGEST),
        "hidden_dim": between(2, LARGEST),
        "iterations": between(1, 16),
        "refine_dim": between(2, LARGEST),
        "auxiliary": one_of(*RELEASES),
    }

    @property
    def requires(self) -> frozenset[str]:
        return frozenset({"encoder", "dynamics"} if self.dynamics else ())


@dataclass(frozen=True)
class Level(TensorRecord):
    """One frame at one level of its pyramid, and at those below it.

    Attributes:
        features: For refinement.
        descriptors: (B, C, h, w) for all-pairs matching; None if matching never starts from this level.
        context: (B, C, h, w) for the same.
        finer: The level below, if there is one.
    """

    features: LevelFeatures
    descriptors: Tensor | None
    context: Tensor | None
    finer: Level | None


@dataclass(frozen=True)
class Pyramid(TensorRecord):
    """What the head computes once per frame.

    Attributes:
        pixels: The frame (B, 3, H, W).
        top: Its coarsest level.
    """

    pixels: Tensor
    top: Level


@register_head("flow", "all_pairs")
class AllPairsHead(RecurrentHead):
    """Flow that keeps small subjects.

    With `updates` of 2, refinement goes one level further, to cells of 2 pixels. Every further update repeats the last
    iteration of matching.
    """

    config: AllPairsHeadConfig
    config_class = AllPairsHeadConfig
    loss = "multiscale_robust"
    matches_globally = True
    warm_starts = False
    takes_resized_tokens = True
    multiple = 1  # every level pads itself

    def __init__(self, config: AllPairsHeadConfig, network: FeatureInfo) -> None:
        super().__init__(config, network)
        self.encoder = MatchEncoder(config.encoder_dim, config.match_dim, config.hidden_dim)
        self.matching = MatchingNetwork(config.hidden_dim, config.iterations)
        self.narrow = nn.Conv2d(config.hidden_dim, config.refine_dim, 1)
        self.refinement = RefinementNetwork(config.refine_dim)
        self.tokens = TokenReader(network.embed_dim, len(self.layers), config.hidden_dim) if config.dynamics else None

    @staticmethod
    def draw() -> float:
        """Return the random number that chooses the matched level in training. All passes of a step share one."""
        return torch.rand((), device="cpu").item()

    def max_displacement(self, short_side: int | None = None, tile: Tile = "default") -> float:
        return DISPLACEMENT_SHARE * (short_side or min(self.config.tile))

    def encoder_size(self, size: Size) -> Size:
        return encoder_size(size, ENCODER_SIDE, self.feature_info.patch_size)

    @region
    def prepare(self, frame: HeadInput) -> Pyramid:
        matched = matched_level(_size(frame.pixels))
        half = halved(_padded(frame.pixels, CELL))
        level = None
        for number in range(matched + 1 + self.training):
            if number > 0:
                half = halved_antialiased(_padded(half, CELL))
            descriptors, context = self._describe(frame, half) if number >= matched else (None, None)
            level = Level(self.refinement.extract_features(half), descriptors, context, finer=level)
        assert level is not None
        return Pyramid(frame.pixels, level)

    def _describe(self, frame: HeadInput, half: Tensor) -> tuple[Tensor, Tensor]:
        """Compute a level's descriptors and context from its halved image."""
        descriptors, context = self.encoder(_padded(half, MATCH_CELL // 2))
        return (descriptors, context) if self.tokens is None else self.tokens(frame, descriptors, context)

    @region
    def forward(
        self,
        source: Pyramid,
        target: Pyramid,
        *,
        updates: int,
        initial: Tensor | None = None,
        motion: Motion | None = None,
        prefer_nearest: bool = False,
    ) -> FlowSequence:
        """Match at the coarsest level, and refine from there to the finest."""
        levels = list(zip(_top_down(source.top), _top_down(target.top), strict=True))
        if self.training and self.draw() >= COARSER_IN_TRAINING:
            levels = levels[1:]

        # Match all pairs of cells
        first, second = levels[0]
        assert first.descriptors is not None
        assert first.context is not None
        assert second.descriptors is not None
        evidence = Evidence.of(first.descriptors, second.descriptors, prefer_nearest=prefer_nearest)
        start = evidence.best if initial is None else resize_flow(initial.float(), _size(evidence.best))
        proposals = [evidence.best]
        if motion is not None:  # the dynamics have losses of their own
            proposals.insert(0, latent_flow(stop_gradient(motion.latents[-1]), motion.grid, _size(start)))
        estimates, hidden = self.matching(evidence, first.context, start, proposals, repeats=max(0, updates - 2))
        state = FlowState(flow=estimates[-1], hidden=self.narrow(normed(hidden)), estimates=tuple(estimates))
        matching = Matching(queries=SHARPNESS * first.descriptors, keys=second.descriptors, stride=1)

        # Refine, level by level
        pairs = [(first.features, second.features) for first, second in levels]
        intensities = [grey(_padded(each.pixels, CELL)) for each in (source, target)]
        if updates > 1:  # the frames take the place of the halved ones, as if they were twice as large
            extract = self.refinement.extract_features
            pairs.append((extract(_padded(source.pixels, CELL)), extract(_padded(target.pixels, CELL))))
            intensities = [doubled(each) for each in intensities]
        best = evidence.best
        for first_features, second_features in pairs:
            height, width = _size(first_features.match)
            best = F.interpolate(2 * best, scale_factor=2)[..., :height, :width]
            state = self.refinement(first_features, second_features, state, best)
        state, estimate = self.refinement.finish(intensities[0], intensities[1], state)

        if updates == 1:  # torch resizes exactly three channels at half the speed
            estimate = torch.cat([doubled(2 * estimate[:, :2]), doubled(estimate[:, 2:])], 1)
        height, width = _size(source.pixels)
        fine = (estimate[..., :height, :width],)
        return FlowSequence(coarse=state.estimates, fine=fine, hidden=state.hidden, matchings=(matching,))


def matched_level(size: Size) -> int:
    """Return how often frames of a height and width in pixels are halved before they are matched."""
    level = 0
    while math.prod(round_up(size, MATCH_CELL << level)) > MOST_CELLS * (MATCH_CELL << level) ** 2:
        level += 1
    return level


def _top_down(level: Level) -> list[Level]:
    return [level] if level.finer is None else [level, *_top_down(level.finer)]


def _size(maps: Tensor) -> Size:
    return maps.shape[-2], maps.shape[-1]


def _padded(maps: Tensor, multiple: int) -> Tensor:
    return pad_to(maps, round_up(_size(maps), multiple))
