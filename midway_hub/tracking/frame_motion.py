"""Optical flow between two frames, checked against their pixels, whichever head estimated it."""

import math
from dataclasses import dataclass
from typing import Self

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.transfer import to_device
from midway_hub.models.layers.flow import sample as sample_grid
from midway_hub.tracking.patch_matching import (
    NOISE,
    RADIUS,
    cached_constant,
    cell_centres,
    compare,
    inside,
    patches_of_batch,
    sample,
    sampling_grid,
)

FLOW_CELL = 16  # side in pixels of a cell; the flow's input is a whole number of cells
FLOW_CELLS = 64  # number of cells in the flow's input for a window

# A probe is a patch of the source, which is compared with the patch of the target that the flow leads to.
PROBES = 256  # approximate number per frame
MIN_PROBES = 16  # matching probes that are needed to estimate a change of exposure or a roll
VERIFIED = 0.7  # similarity of a probe's two patches that confirms its flow
CONTINUOUS = 0.4  # mean correlation of the textured probes below which there is a cut or a blank frame
NOISE_MARGIN = 1.5  # variance of a probe, relative to the lower quartile of all, up to which it may be noise
MIN_SIGNAL = 0.01  # weight of such a probe, for frames with the same texture everywhere
DISTANCE_WEIGHT = 1 / 24  # cost of a pixel of distance to a probe, relative to a pixel of difference in motion

THUMBNAIL_STRIDE = 4  # pixels that are averaged along each side for a thumbnail
SAME_SHOT = 0.8  # correlation of two thumbnails above which no flow is needed to rule out a cut
MIN_ROLL = 0.01  # radians per frame; aligning the templates follows a slower roll by itself
RELATIVE_TOLERANCE = 0.1  # share of their length by which two flows may differ, beyond one pixel, and still agree
EPS = 1e-6


def look_alike(first: Tensor, second: Tensor) -> bool:
    """Return whether two small images (1, C, H, W) are so similar that they belong to one shot."""
    thumbnails = F.avg_pool2d(torch.cat([first, second]), THUMBNAIL_STRIDE)
    thumbnails = (thumbnails - thumbnails.mean((2, 3), keepdim=True)).flatten(1)
    return bool(torch.cosine_similarity(*thumbnails, dim=0) > SAME_SHOT)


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

        # Changes add up over a video, so apply only one that explains at least half of the difference.
        residual = (after - gain * before - offset).abs().median()
        is_significant = gain > 0 and residual < (after - before).abs().median() / 2
        return cls(gain, offset) if is_significant else None

    def to(self, device: torch.device) -> Self:
        return type(self)(to_device(self.gain, device), to_device(self.offset, device))

    def then(self, later: Self) -> Self:
        """Return this change followed by another."""
        return type(self)(later.gain * self.gain, later.gain * self.offset + later.offset)

    def inverse(self) -> Self:
        return type(self)(1 / self.gain, -self.offset / self.gain)

    def __call__(self, images: Tensor) -> Tensor:
        """Return images (B, C, H, W) as they appear after the change."""
        return self.gain * images + self.offset[:, None, None]


@dataclass(frozen=True)
class FrameMotion:
    """The flow from one frame to another, and the positions at which their pixels confirm it."""

    source: Tensor  # (1, C, H, W), normalised, with the exposure of the target
    target: Tensor  # (1, C, H, W)
    flow: Tensor  # (1, 2, h, w) of any resolution, in pixels of the frames
    probes: Tensor  # (K, 2), positions on a grid over the source
    probe_flow: Tensor  # (K, 2)
    is_anchor: Tensor  # (K,) bool, the probes that are textured and whose flow is confirmed
    continuity: float  # about 1 if the flow explains the target, about 0 if the frames are unrelated or blank
    exposure: ExposureChange | None = None
    roll: Tensor | None = None  # (2, 2), the rotation of most of the frame, if there is one

    @classmethod
    def measure(cls, source: Tensor, target: Tensor, flow: Tensor | None) -> Self:
        """Compare patches on a grid over the source with those that the flow leads to.

        The flow (1, 2, h, w) is in pixels of its own resolution. None stands for a known cut.
        """
        if flow is not None:
            return cls.measure_batch(source, target, flow)[0]
        zero = source.new_zeros(1, 2)
        return cls(
            source=source,
            target=target,
            flow=zero[..., None, None],
            probes=zero,
            probe_flow=zero,
            is_anchor=source.new_zeros(1, dtype=torch.bool),
            continuity=0.0,
        )

    @classmethod
    def measure_batch(cls, sources: Tensor, targets: Tensor, flows: Tensor) -> list[Self]:
        """Do as `measure` for pairs of frames (B, C, H, W), with one copy to the host for all of them."""
        device = sources.device
        height, width = size = sources.shape[-2], sources.shape[-1]
        flows = flows * cached_constant((width / flows.shape[-1], height / flows.shape[-2]), device)[:, None, None]

        # Compare the patches (B, K, C, h, w) at both ends of each probe's flow.
        step = (height * width / PROBES) ** 0.5
        probes = cell_centres((max(1, round(height / step)), max(1, round(width / step))), size, device)
        starts = probes.expand(len(sources), -1, -1)
        probe_flows = sample_grid(flows, sampling_grid(starts, size)[:, None], outside="border")[:, :, 0].mT
        ends = starts + probe_flows
        before = patches_of_batch(sources, starts, RADIUS)
        after = patches_of_batch(targets, ends, RADIUS)
        similarity = compare(before, after)

        # Flat patches match anything and noise matches nothing, so both weigh little. Correlation ignores exposure.
        lower_quartile = similarity.variance.sort().values[:, len(probes) // 4, None]  # `quantile` needs float64
        signal = (1 - NOISE_MARGIN * lower_quartile / similarity.variance.clamp_min(EPS)).clamp_min(MIN_SIGNAL)
        weights = signal * similarity.texture * inside(ends, size)
        are_anchors = similarity.distinctive > VERIFIED

        # The decisions about each pair need only a few numbers per probe, and are made on the host.
        colours = before.mean((3, 4)), after.mean((3, 4))
        columns = [weights[..., None], similarity.correlation[..., None], starts, ends, *colours]
        widths = [column.shape[2] for column in columns]
        motions = []
        for index, table in enumerate(torch.cat(columns, dim=2).cpu()):
            weight, correlation, start, end, source_colour, target_colour = table.split(widths, dim=1)
            is_verified, is_continuous = correlation[:, 0] > VERIFIED, correlation[:, 0] > CONTINUOUS
            exposure = ExposureChange.fit(source_colour[is_verified], target_colour[is_verified])
            roll = _roll(start[is_continuous], end[is_continuous])

            # Everything else compares brightness too, so bring the source to the exposure of the target.
            source = sources[index, None]
            is_anchor = are_anchors[index]
            if exposure is not None:
                exposure = exposure.to(device)
                source = exposure(source)
                is_anchor = compare(exposure(before[index]), after[index]).distinctive > VERIFIED
            motion = cls(
                source=source,
                target=targets[index, None],
                flow=flows[index, None],
                probes=probes,
                probe_flow=probe_flows[index],
                is_anchor=is_anchor,
                continuity=float((weight * correlation).sum() / weight.sum().clamp_min(EPS)),
                exposure=exposure,
                roll=None if roll is None else to_device(roll, device),
            )
            motions.append(motion)
        return motions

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
        costs = torch.cdist(velocity, self.probe_flow).add_(torch.cdist(positions, self.probes), alpha=DISTANCE_WEIGHT)
        nearby = self.probe_flow[costs.masked_fill_(~self.is_anchor, math.inf).argmin(1)]

        # The consistency check of Sundaram, Brox and Keutzer 2010, section 3
        differs = (own - nearby).square().sum(1) > 1 + RELATIVE_TOLERANCE**2 * (own.square() + nearby.square()).sum(1)
        covered = differs & self.is_anchor.any() & ((nearby - velocity).norm(dim=1) < (own - velocity).norm(dim=1))
        return torch.where(covered[:, None], nearby, own), covered


def _roll(starts: Tensor, ends: Tensor) -> Tensor | None:
    """Return the rotation (2, 2) that most lines between points (K, 2) agree on; None if it is slight or uncertain."""
    if len(starts) < MIN_PROBES:
        return None
    # Reversing the rows of a grid pairs points across its centre, so the lines have all directions.
    before, after = (torch.complex(*(points - points.flip(0)).T) for points in (starts, ends))
    angles = (after * before.conj()).angle()
    angle = float(angles.median())
    deviation = float((angles - angle).abs().median())
    if abs(angle) < max(MIN_ROLL, 2 * deviation):
        return None
    return starts.new_tensor([[math.cos(angle), -math.sin(angle)], [math.sin(angle), math.cos(angle)]])
