"""Optical flow for large motion: the pyramid head, with a network of its own for the coarse levels.

The coarse network alternates the pyramid head's local steps with global updates. These search a wider window, and
extrapolate flow into regions that cannot be matched (no texture, fog, pixels that leave the frame) by affine motion
models, which every cell fits to the cells that it attends to. The finest levels, where most of the time goes, take
local steps only.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads.base import HeadInput, register_head
from midway_hub.models.heads.flow import FlowSequence, FrameFeatures, RecurrentHead, Tile
from midway_hub.models.heads.pyramid import (
    FlowState,
    PyramidHead,
    PyramidHeadConfig,
    Readout,
    coarse_to_fine,
    image_pyramid,
    normed,
    soft_peak,
)
from midway_hub.models.layers.conv import channels_last
from midway_hub.models.layers.correlation import local_correlation, unit
from midway_hub.models.layers.flow import constant, places, warp
from midway_hub.models.rules import LARGEST, Rule, between
from midway_hub.outputs import TensorRecord

DISPLACEMENT_SHARE = 0.4  # of the frames' short side, up to which motion is found
MAX_KEYS = 512  # attention reads a regular subset of about so many cells, so its cost is linear in the frame's area
KEY_DIM = 12
MESSAGE_DIM = 5  # learned values that attention carries besides the moments of the fit
SIGMAS = (2.0, 6.0)  # initial radius of each attention head, in key spacings
RIDGE = 0.3  # on the affine slopes, in squared key spacings
KEEP_LOGIT = 2.0  # initial preference for the current flow among the candidates


@dataclass(frozen=True)
class AffineHeadConfig(PyramidHeadConfig):
    """The pyramid head with global updates on its coarse levels; `updates` trades time for accuracy."""

    kind: str = "affine"
    global_dim: int = 48  # width of the global update
    global_radius: int = 4  # cells that it searches to each side
    fine_levels: int = 2  # levels of the fine network; 0 trains the coarse one alone, on small frames
    scale_bounds: tuple[float, float] = (0.05, 64.0)

    rules: ClassVar[Mapping[str, Rule]] = {
        "global_dim": between(2, LARGEST),
        "global_radius": between(0, 16),
        "fine_levels": between(0, 8),
    }


@dataclass(frozen=True)
class PyramidFeatures(TensorRecord):
    """What the head computes once per frame.

    Attributes:
        coarse: The coarse network's features of its levels.
        fine: The fine network's features of its levels, if it has any.
        shared: The image of the fine network's coarsest level, which the coarse network joins for `updates` above 1.
    """

    coarse: FrameFeatures
    fine: FrameFeatures | None
    shared: Tensor | None


@register_head("flow", "affine")
class AffineHead(RecurrentHead):
    """Flow from pixels only.

    A coarse level takes a local step, then `updates` times a global update and another local step. A fine level takes
    `updates` local steps. With more than one update, the coarse network continues one level further.
    """

    config: AffineHeadConfig
    config_class = AffineHeadConfig
    loss = "multiscale_robust"
    warm_starts = False

    def __init__(self, config: AffineHeadConfig, network: FeatureInfo) -> None:
        super().__init__(config, network)
        self.coarse = PyramidHead(config, network)
        self.global_update = GlobalUpdate(config)
        self.fine = PyramidHead(config, network)

    def initialised_from(self, key: str) -> str:
        """Both networks start from a trained pyramid head."""
        return key.removeprefix("coarse.").removeprefix("fine.")

    def max_displacement(self, short_side: int | None = None, tile: Tile = "default") -> float:
        return DISPLACEMENT_SHARE * (short_side or min(self.config.tile))

    def prepare(self, frame: HeadInput) -> PyramidFeatures:
        images = image_pyramid(frame.pixels)
        fine_images = images[: self.config.fine_levels]
        first_coarse = min(self.config.fine_levels, len(images) - 1)  # in small frames, both run on the last level
        return PyramidFeatures(
            coarse=self.coarse.extract_features(images[first_coarse:]),
            fine=self.fine.extract_features(fine_images) if fine_images else None,
            shared=images[first_coarse - 1] if first_coarse == len(fine_images) > 0 else None,
        )

    def forward(
        self, source: PyramidFeatures, target: PyramidFeatures, *, updates: int, initial: Tensor | None = None
    ) -> FlowSequence:
        """Estimate flow from the coarsest level to the finest."""
        levels = coarse_to_fine(source.coarse, target.coarse)
        if updates > 1 and source.shared is not None and target.shared is not None:
            levels.append(
                (self.coarse.extract_features([source.shared]), self.coarse.extract_features([target.shared]))
            )

        # Large motion
        state = FlowState.start(levels[0][0], initial)
        for first, second in levels:
            source_descriptors = self.global_update.describe(first)
            target_descriptors = self.global_update.describe(second)
            state = self.coarse.step(first, second, state.at_level(first))
            for _ in range(updates):
                state = self.global_update(source_descriptors, target_descriptors, state)
                state = self.coarse.step(first, second, state)
        if source.fine is None or target.fine is None:
            return self.coarse.upsample(state)

        # Precision and boundaries
        for first, second in coarse_to_fine(source.fine, target.fine):
            state = state.at_level(first)
            for _ in range(updates):
                state = self.fine.step(first, second, state)
        return self.fine.upsample(state)


class GlobalUpdate(nn.Module):
    """Each cell chooses softly among its flow, the best match in a wide window, and affine fits to other cells."""

    def __init__(self, config: AffineHeadConfig) -> None:
        super().__init__()
        dim = config.global_dim
        candidates = 2 + len(SIGMAS)
        self.radius = config.global_radius
        projection = nn.Conv2d(config.hidden_dim, 2 * config.match_dim, 3, padding=1)
        self.descriptor = nn.Sequential(
            nn.Conv2d(config.hidden_dim, config.hidden_dim, 3, padding=1), nn.ReLU(inplace=True), projection
        )
        self.read_hidden = nn.Conv2d(config.hidden_dim, dim, 1)
        self.read_volume = nn.Conv2d((2 * self.radius + 1) ** 2, dim, 1)
        self.mix_volume = nn.Conv2d(dim, dim, 3, padding=1)
        self.fit = AffineAttention(dim)
        self.read_cues = nn.Conv2d(4 * candidates + len(SIGMAS) * MESSAGE_DIM, dim, 1)
        self.mix_cues = nn.Conv2d(dim, dim, 3, padding=1)
        self.choose = Readout(dim, candidates + 1)
        self.write = nn.Conv2d(dim, config.hidden_dim, 1)

        # Start close to the identity, so that trained local steps keep working
        with torch.no_grad():
            projection.weight.mul_(0.1)
            projection.bias.zero_()
            self.write.weight.zero_()
            self.write.bias.zero_()
            self.choose.bias[0] = KEEP_LOGIT

    def describe(self, level: FrameFeatures) -> Tensor:
        """Return unit descriptors (B, C, h, w) that see more context than the level's matching features."""
        match = F.pad(level.match, (0, 0, 0, 0, 0, level.match.shape[1]))
        return unit(self.descriptor(normed(level.context)).float() + match)

    def forward(self, source: Tensor, target: Tensor, state: FlowState) -> FlowState:
        """Update the state, given both frames' descriptors."""
        flow = state.flow.detach()

        # First candidate: the best match in a window
        volume = local_correlation(source, warp(target, flow), self.radius, scaled=False)
        matched = flow + soft_peak(volume, self.radius)
        features = self.read_hidden(normed(state.hidden)) + self.read_volume(2 * volume.to(state.hidden.dtype))
        features = features + self.mix_volume(features.relu()).relu_()

        # Further candidates: affine fits
        fitted, messages = self.fit(normed(features), flow)
        candidates = torch.cat([flow[:, None], matched.detach()[:, None], fitted], 1)

        # How well each candidate matches, and how it differs from the current flow
        with torch.no_grad():
            cosines = torch.stack([(source * warp(target, each)).sum(1) for each in candidates.unbind(1)], 1)
            cost = 4 * (1.01 - cosines).sqrt()
            change = candidates - flow[:, None]
            cues = torch.cat([cost - 2, F.softsign(change.abs().sum(2)), F.softsign(change).flatten(1, 2)], 1)
        features = features + self.read_cues(channels_last(torch.cat([cues, messages], 1)).to(features.dtype))
        features = features + self.mix_cues(features.relu()).relu_()

        # Average the candidates, weighted by learned logits and by their cost
        logits, trust = self.choose(features).split([candidates.shape[1], 1], 1)
        weights = (logits + (trust - 1) * (cost - cost[:, :1])).softmax(1)
        chosen = (weights[:, :, None] * candidates).sum(1)
        return FlowState(
            flow=chosen,
            hidden=state.hidden + self.write(features),
            estimates=(*state.estimates, matched, fitted[:, 0], chosen),
        )


class AffineAttention(nn.Module):
    """Fits an affine motion model for every cell by weighted least squares, with attention as the weights.

    The logit of a key is its similarity to the query, plus its confidence, minus a multiple of the squared distance
    that the query chooses. The fit needs only weighted means of coordinates, flow and their products, so one call of
    attention with these as values computes all fits.
    """

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.query = nn.Linear(dim, len(SIGMAS) * (KEY_DIM + 1))
        self.key_value = nn.Linear(dim, len(SIGMAS) * (KEY_DIM + 1 + MESSAGE_DIM))

    def forward(self, features: Tensor, flow: Tensor) -> tuple[Tensor, Tensor]:
        """Map features (B, C, h, w) and flow (B, 2, h, w) to each head's fit (B, heads, 2, h, w) and messages."""
        batch, _, height, width = flow.shape
        heads = len(SIGMAS)
        stride = min(math.ceil(math.sqrt(height * width / MAX_KEYS)), height, width)

        # Coordinates count key spacings from the centre
        centre = constant([(width - 1) / 2, (height - 1) / 2], flow).view(1, 2, 1, 1)
        coordinates = (places(flow) - centre) / stride
        query_xy = _tokens(coordinates, 1)[:, None]
        key_xy = _tokens(coordinates, stride)[:, None].expand(batch, heads, -1, -1)
        key_flow = _tokens(flow, stride)[:, None].expand(-1, heads, -1, -1)

        # -a |p - q|^2 is 2a p.q - a |q|^2, up to a term that the softmax ignores
        query, log_precision = _split_heads(self.query(_tokens(features, 1))).split([KEY_DIM, 1], 3)
        projected = _split_heads(self.key_value(_tokens(features, stride)))
        key, confidence, message = projected.split([KEY_DIM, 1, MESSAGE_DIM], 3)
        precision = (2 * (log_precision / 2).tanh()).exp() / (2 * constant(SIGMAS, flow).view(-1, 1, 1) ** 2)
        query = torch.cat([query * KEY_DIM**-0.5, 2 * precision * query_xy, -precision, torch.ones_like(precision)], 3)
        key = torch.cat([key, key_xy, key_xy.square().sum(3, keepdim=True), 2 * confidence], 3)

        # Weighted moments, in fp32: variances are differences of large numbers
        x, y = key_xy.split(1, 3)
        value = torch.cat([x, y, x * x, x * y, y * y, key_flow, x * key_flow, y * key_flow, message], 3)
        with torch.autocast(flow.device.type, enabled=False):
            means = F.scaled_dot_product_attention(query, key, value, scale=1.0)
        moments, message = means.transpose(2, 3).contiguous().split([value.shape[3] - MESSAGE_DIM, MESSAGE_DIM], 2)

        fitted = _evaluate_fit(moments, query_xy.transpose(2, 3))
        return fitted.unflatten(3, (height, width)), message.flatten(1, 2).unflatten(2, (height, width))


def _evaluate_fit(moments: Tensor, coordinates: Tensor) -> Tensor:
    """Solve the normal equations of moments (B, heads, 11, N); return the flow at coordinates (1, 1, 2, N)."""
    x, y, xx, xy, yy, flow, x_flow, y_flow = moments.split([1, 1, 1, 1, 1, 2, 2, 2], 2)

    # Covariances
    xx = xx - x * x + RIDGE
    xy = xy - x * y
    yy = yy - y * y + RIDGE
    x_flow = x_flow - x * flow
    y_flow = y_flow - y * flow

    determinant = xx * yy - xy * xy
    slope_x = (yy * x_flow - xy * y_flow) / determinant
    slope_y = (xx * y_flow - xy * x_flow) / determinant
    at_x, at_y = coordinates.split(1, 2)
    return flow + slope_x * (at_x - x) + slope_y * (at_y - y)


def _tokens(maps: Tensor, stride: int) -> Tensor:
    """Return every `stride`-th cell of maps (B, C, h, w) as tokens (B, N, C)."""
    return maps[..., stride // 2 :: stride, stride // 2 :: stride].flatten(2).transpose(1, 2)


def _split_heads(tokens: Tensor) -> Tensor:
    """Map tokens (B, N, heads * C) to (B, heads, N, C) in fp32."""
    return tokens.float().unflatten(2, (len(SIGMAS), -1)).transpose(1, 2)
