"""Optical flow between two frames, checked against their pixels, whichever head estimated it."""

from dataclasses import dataclass
from typing import Self

import torch
from torch import Tensor

from midway_hub.tracking.patch_matching import NOISE, RADIUS, cell_centres, compare, inside, patches, sample

PROBES = 256  # about as many patches per frame test the flow
MIN_PROBES = 16  # that a change of exposure is estimated from
VERIFIED = 0.7  # similarity of a probe's two ends that confirms its flow
CONTINUOUS = 0.4  # mean correlation of the textured probes below which there is a cut or a blank frame
NOISE_MARGIN = 1.5  # variance of a probe, relative to that of the flattest quarter, up to which it may be noise
MIN_SIGNAL = 0.01  # weight of such a probe, for frames with the same texture everywhere
REACH = 24.0  # pixels of distance to a probe that count like one pixel of difference in motion


@dataclass(frozen=True)
class ExposureChange:
    """A change of brightness or contrast over the whole frame, as in a fade."""

    gain: Tensor  # scalar
    offset: Tensor  # (C,)

    @classmethod
    def fit(cls, before: Tensor, after: Tensor) -> Self | None:
        """Fit a robust line (Theil-Sen) to colours (K, C) of the same surfaces; None if it explains too little."""
        if len(before) < MIN_PROBES:
            return None
        half = len(before) // 2
        gain = ((after - after.roll(half, 0)) / (before - before.roll(half, 0))).nanmedian()
        offset = (after - gain * before).median(0).values

        # Changes add up over a video, so one that is mostly noise must not be applied.
        residual = (after - gain * before - offset).abs().median()
        is_significant = gain > 0 and residual < (after - before).abs().median() / 2
        return cls(gain, offset) if is_significant else None

    def __call__(self, images: Tensor) -> Tensor:
        """Return images (B, C, H, W) as they appear after the change."""
        return self.gain * images + self.offset[:, None, None]


@dataclass(frozen=True)
class FrameMotion:
    """The flow from one frame to another, and the positions at which their pixels confirm it."""

    source: Tensor  # (1, C, H, W), normalised, with the exposure of the target
    target: Tensor  # (1, C, H, W)
    flow: Tensor  # (1, 2, h, w) of any resolution, in pixels of the frames
    anchors: Tensor  # (K, 2), textured positions of the source whose flow is confirmed
    continuity: float  # about 1 if the flow explains the target, about 0 if the frames are unrelated or blank
    exposure: ExposureChange | None = None

    @classmethod
    def measure(cls, source: Tensor, target: Tensor, flow: Tensor | None) -> Self:
        """Compare patches on a grid over the source with those that the flow leads to.

        The flow (1, 2, h, w) is in pixels of its own resolution. None stands for a known cut.
        """
        if flow is None:
            return cls(source, target, source.new_zeros(1, 2, 1, 1), source.new_zeros(0, 2), continuity=0.0)
        height, width = source.shape[-2:]
        flow = flow * flow.new_tensor([width / flow.shape[-1], height / flow.shape[-2]])[:, None, None]
        step = (height * width / PROBES) ** 0.5
        probes = cell_centres((max(1, round(height / step)), max(1, round(width / step))), (height, width), source)
        ends = probes + sample(flow, probes, (height, width))
        before, after = patches(source, probes, RADIUS), patches(target, ends, RADIUS)
        similarity = compare(before, after)

        # Flat patches match anything and noise matches nothing, so they have no say. Correlation ignores exposure.
        noise = NOISE_MARGIN * similarity.variance.sort().values[len(probes) // 4]  # `quantile` needs float64
        signal = (1 - noise / similarity.variance.clamp_min(1e-6)).clamp_min(MIN_SIGNAL)
        weights = signal * similarity.texture * inside(ends, (height, width))
        continuity = (weights * similarity.correlation).sum() / weights.sum().clamp_min(1e-6)

        # Everything else compares brightness too, so bring the source to the exposure of the target.
        matched = similarity.correlation > VERIFIED
        exposure = ExposureChange.fit(before[matched].mean((2, 3)), after[matched].mean((2, 3)))
        if exposure is not None:
            source = exposure(source)
            similarity = compare(exposure(before), after)
        return cls(source, target, flow, probes[similarity.distinctive > VERIFIED], float(continuity), exposure)

    @property
    def size(self) -> tuple[int, int]:
        """Height and width of the frames."""
        return self.source.shape[-2], self.source.shape[-1]

    @property
    def is_cut(self) -> bool:
        """Whether the target does not continue the source."""
        return self.continuity < CONTINUOUS

    @property
    def is_blank(self) -> bool:
        """Whether the target shows nothing but noise."""
        return bool(self.target.var((2, 3), correction=0).mean() < NOISE)

    def at(self, positions: Tensor) -> Tensor:
        """Return the flow (P, 2) at positions (P, 2) of the source."""
        return sample(self.flow, positions, self.size)

    def of_surface(self, positions: Tensor, velocity: Tensor) -> tuple[Tensor, Tensor]:
        """Return how the surfaces of points move, even behind an occluder.

        That is the flow of a nearby anchor that moves as the point last did, or the point's own flow if both agree.

        Returns:
            The motion (P, 2), and whether something that moves differently covers the point (P,).
        """
        own = self.at(positions)
        if not len(self.anchors):
            return own, torch.zeros_like(own[:, 0], dtype=torch.bool)
        flows = self.at(self.anchors)
        nearby = flows[(torch.cdist(velocity, flows) + torch.cdist(positions, self.anchors) / REACH).argmin(1)]

        # Flows agree within a pixel and a tenth of their length (Sundaram, Brox and Keutzer 2010, section 3).
        differs = (own - nearby).square().sum(1) > 1 + 0.01 * (own.square() + nearby.square()).sum(1)
        covered = differs & ((nearby - velocity).norm(dim=1) < (own - velocity).norm(dim=1))
        return torch.where(covered[:, None], nearby, own), covered
