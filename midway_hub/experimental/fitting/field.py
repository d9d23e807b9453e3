"""The motion field of OmniMotion (Wang et al. 2023), and the pairwise flow that supervises it.

The field consists of a canonical volume and a bijection from every frame to that volume. Points are (x, y, depth), with
x and y from -1 to 1 across the frame and depth from 0 to 2. Rays are parallel to the depth axis.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub._utils.progress import Progress
from midway_hub.media.files import whole_file
from midway_hub.models.layers.flow import places, warp
from midway_hub.processing.validation import lengths

DEPTH = 2.0  # length of a ray
MAX_LOG_SCALE = 8.0  # bound of a coupling layer's log scale


@dataclass(frozen=True)
class FieldConfig:
    """Sizes of a field; the paper's are in parentheses. The defaults suit frames of about 100 pixels on a CPU."""

    frames: int  # number of frames of the video
    couplings: int = 4  # coupling layers; each transforms one of the three coordinates (6)
    hidden: int = 64  # width of their networks (256)
    code: int = 64  # width of the frames' latent codes (128)
    canonical: int = 64  # width of the canonical volume's network (512)
    samples: int = 8  # samples along a ray (32)
    sharpness: float = 64.0  # frequency scale of the Gabor filters, over time and in the volume (256)


class GaborFilters(nn.Module):
    """Gabor filters sin(Wx + b) exp(-γ/2 |x - μ|²) (Fathony et al. 2021, section 3.2)."""

    def __init__(self, inputs: int, outputs: int, alpha: float, sharpness: float) -> None:
        super().__init__()
        self.waves = nn.Linear(inputs, outputs)
        self.centers = nn.Parameter(2 * torch.rand(outputs, inputs) - 1)
        self.narrowness = nn.Parameter(torch.distributions.Gamma(alpha, 1.0).sample((outputs,)))  # γ
        with torch.no_grad():
            self.waves.weight.mul_(sharpness * self.narrowness.sqrt()[:, None])
            self.waves.bias.uniform_(-math.pi, math.pi)

    def forward(self, points: Tensor) -> Tensor:
        """Map (..., inputs) to (..., outputs)."""
        squared_distance = (points**2).sum(-1, keepdim=True) + (self.centers**2).sum(-1) - 2 * points @ self.centers.T
        return torch.sin(self.waves(points)) * torch.exp(-0.5 * squared_distance * self.narrowness)


class FilterNetwork(nn.Module):
    """A multiplicative filter network: each layer is multiplied by filters of the input, instead of an activation."""

    def __init__(self, inputs: int, hidden: int, outputs: int, *, layers: int, alpha: float, sharpness: float) -> None:
        super().__init__()
        num_filters = layers + 1
        self.filters = nn.ModuleList(
            GaborFilters(inputs, hidden, alpha / num_filters, sharpness / math.sqrt(num_filters))
            for _ in range(num_filters)
        )
        self.layers = nn.ModuleList(nn.Linear(hidden, hidden) for _ in range(layers))
        self.last = nn.Linear(hidden, outputs)
        for layer in (*self.layers, self.last):
            nn.init.uniform_(layer.weight, -math.sqrt(1 / hidden), math.sqrt(1 / hidden))

    def forward(self, points: Tensor) -> Tensor:
        """Map (..., inputs) to (..., outputs)."""
        features = self.filters[0](points)
        for layer, filters in zip(self.layers, self.filters[1:], strict=True):
            features = filters(points) * layer(features)
        return self.last(features)


class Coupling(nn.Module):
    """An affine coupling layer: shifts and scales one coordinate, conditioned on the other two and the frame.

    It is initialised as the identity.
    """

    octaves = 4  # frequencies of the positional encoding

    def __init__(self, axis: int, code: int, hidden: int) -> None:
        super().__init__()
        self.axis = axis
        self.others = [other for other in range(3) if other != axis]
        self.of_frame = nn.Sequential(nn.Linear(code, code), nn.LeakyReLU(), nn.Linear(code, hidden))
        self.of_place = nn.Linear(2 * (1 + 2 * self.octaves), hidden)
        self.body = nn.Sequential(nn.LeakyReLU(), nn.Linear(hidden, hidden), nn.LeakyReLU(), nn.Linear(hidden, 2))
        for value in self.body[-1].parameters():
            nn.init.zeros_(value)

    def forward(self, points: Tensor, frame: Tensor, *, back: bool) -> Tensor:
        """Transform points (P, S, 3).

        Args:
            frame: (P, 1, hidden), the frames' codes from `of_frame`.
            back: Apply the inverse, from the canonical volume towards the frame.
        """
        # Positional encoding of the two fixed coordinates
        fixed = points[..., self.others]
        angles = math.pi * torch.cat([fixed * 2**octave for octave in range(self.octaves)], -1)
        encoding = torch.cat([fixed, angles.sin(), angles.cos()], -1)

        # Affine transform of the third
        log_scale, shift = self.body(self.of_place(encoding) + frame).unbind(-1)
        log_scale = log_scale.clamp(-MAX_LOG_SCALE, MAX_LOG_SCALE)
        moved = points[..., self.axis]
        moved = moved * log_scale.exp() + shift if back else (moved - shift) * (-log_scale).exp()
        return torch.stack([moved if axis == self.axis else points[..., axis] for axis in range(3)], -1)


@dataclass(frozen=True)
class Ray:
    """Samples along the rays of P pixels."""

    points: Tensor  # (P, S, 3) in the frame's coordinates, near to far
    canonical: Tensor  # (P, S, 3) in the canonical volume
    weights: Tensor  # (P, S), compositing weights; their sum is at most 1
    color: Tensor  # (P, 3) in [0, 1]


class MotionField(nn.Module):
    """A canonical volume of colour and density, and an invertible map to it from every frame."""

    def __init__(self, config: FieldConfig) -> None:
        super().__init__()
        self.config = config
        self.time = FilterNetwork(1, 2 * config.code, config.code, layers=2, alpha=4.5, sharpness=config.sharpness)

        # The couplings go through the three axes in random permutations.
        axes = [axis for _ in range(-(-config.couplings // 3)) for axis in torch.randperm(3).tolist()]
        self.register_buffer("axes", torch.tensor(axes[: config.couplings]))
        self.couplings = nn.ModuleList(Coupling(axis, config.code, config.hidden) for axis in axes[: config.couplings])

        self.volume = FilterNetwork(3, config.canonical, 4, layers=3, alpha=3.0, sharpness=config.sharpness)

    def load_state_dict(self, state: Any, strict: bool = True, assign: bool = False) -> Any:
        """Load the weights, and restore the axis that each coupling transforms."""
        for coupling, axis in zip(self.couplings, state["axes"].tolist(), strict=True):
            coupling.axis = axis
            coupling.others = [other for other in range(3) if other != axis]
        return super().load_state_dict(state, strict, assign)

    def codes(self) -> list[Tensor]:
        """Return the latent codes (T, hidden) of all frames for each coupling; all points of a step share them."""
        count = self.config.frames
        times = torch.arange(1, count + 1, device=self.axes.device, dtype=torch.float32)[:, None] / count
        time_codes = self.time(times)
        return [coupling.of_frame(time_codes) for coupling in self.couplings]

    def to_canonical(self, points: Tensor, frames: Tensor, codes: Sequence[Tensor]) -> Tensor:
        """Map points (P, S, 3) of frames (P,) into the canonical volume."""
        for coupling, code in zip(self.couplings, codes, strict=True):
            points = coupling(points, code[frames][:, None], back=False)
        return points

    def from_canonical(self, points: Tensor, frames: Tensor, codes: Sequence[Tensor]) -> Tensor:
        """Map points (P, S, 3) of the canonical volume into frames (P,): the inverse of `to_canonical`."""
        for coupling, code in zip(reversed(self.couplings), reversed(codes), strict=True):
            points = coupling(points, code[frames][:, None], back=True)
        return points

    def ray(self, pixels: Tensor, frames: Tensor, codes: Sequence[Tensor], draws: Tensor | None = None) -> Ray:
        """Sample and render one ray per pixel.

        Args:
            pixels: (P, 2), x and y from -1 to 1.
            frames: (P,) int64, the frame of each pixel.
            codes: The result of `codes`.
            draws: (P, S) from 0 to 1, the offset of each sample within its depth bin; default: 0.5.
        """
        # Stratified samples along the depth axis
        samples = self.config.samples
        offsets = torch.full((len(pixels), samples), 0.5, device=pixels.device) if draws is None else draws
        depth = (torch.arange(samples, device=pixels.device) + offsets) * (DEPTH / samples)
        points = torch.cat([pixels[:, None].expand(-1, samples, -1), depth[..., None]], -1)

        # Colour and density from the canonical volume
        canonical = self.to_canonical(points, frames, codes)
        raw = self.volume(contract(canonical))

        # Alpha compositing
        opacity = 1 - torch.exp(-F.softplus(raw[..., 3] - 1))
        transmittance = torch.cumprod(1 - opacity + 1e-10, -1)
        weights = opacity * torch.cat([torch.ones_like(transmittance[:, :1]), transmittance[:, :-1]], -1)
        color = (weights[..., None] * raw[..., :3].sigmoid()).sum(1)
        return Ray(points=points, canonical=canonical, weights=weights, color=color)


def contract(points: Tensor) -> Tensor:
    """Contract points outside the unit ball into a ball of radius 2 (Mip-NeRF 360, equation 10)."""
    length = points.norm(dim=-1, keepdim=True).clamp_min(1e-6)
    return torch.where(length > 1, (2 - 1 / length) * points / length, points)


def to_unit(places: Tensor, size: tuple[int, int]) -> Tensor:
    """Normalise pixel coordinates (..., 2), x then y, to [-1, 1]; `size` is the height and width of the frame."""
    return 2 * places / places.new_tensor([size[1] - 1, size[0] - 1]) - 1


def to_pixels(places: Tensor, size: tuple[int, int]) -> Tensor:
    """Convert normalised coordinates (..., 2) to pixels: the inverse of `to_unit`."""
    return (places + 1) / 2 * places.new_tensor([size[1] - 1, size[0] - 1])


# Pairwise flow and its reliable pixels

FlowFunction = Callable[[Tensor, Tensor, Tensor | None], Tensor]
"""Maps sources and targets (B, 3, H, W) in [0, 1], and an optional initial flow, to flow (B, 2, H, W) in pixels."""
SimilarityCheck = Callable[[Tensor, Tensor, Tensor], Tensor]
"""Maps sources, targets and flow to a mask (B, H, W) of the pixels where the flow connects similar features."""
FLOW_BATCH_SIZE = 8  # pairs of frames


class Correspondences(NamedTuple):
    """Flow between frames i and i + gap in both directions, for every gap from 1; memory-mapped."""

    # per gap, (2, T - gap, 2, H, W) float16 in pixels: forward from frame i, then backward from frame i + gap
    flows: list[np.ndarray]
    trusted: list[np.ndarray]  # per gap, (2, T - gap, H, W) bool: the reliable pixels


def flow_files(folder: Path, gap: int) -> tuple[Path, Path]:
    """Return the files in which `pairwise_flows` caches the flow of one gap, and its mask."""
    return folder / f"{gap:04d}_flow.npy", folder / f"{gap:04d}_trusted.npy"


def pairwise_flows(
    frames: Tensor,
    flow_of: FlowFunction,
    folder: Path,
    *,
    reach: int,
    within: float,
    alike: SimilarityCheck | None,
    progress: Progress,
) -> Correspondences:
    """Estimate the flow between all frames at most `reach` apart, or read it from an earlier run.

    Each gap is initialised with the flow of the next smaller one. A pixel is reliable if its flow ends inside the frame
    and, for gaps above 1, passes the forward-backward check.

    Args:
        frames: (T, 3, H, W) in [0, 1].
        folder: Where the arrays are cached; finished gaps are not estimated again.
        within: Tolerance of the forward-backward check in pixels.
        alike: An additional check for gaps of 3 and more.
    """
    folder.mkdir(exist_ok=True)
    correspondences = Correspondences([], [])
    for gap in range(1, reach + 1):
        progress("computing pairwise flow", gap - 1, reach)
        flow_path, mask_path = flow_files(folder, gap)
        if not mask_path.is_file():  # the mask is written last
            previous = correspondences.flows[-1] if correspondences.flows else None
            bidirectional = _estimate_flows(frames, flow_of, gap, previous)
            with whole_file(flow_path) as partial:
                np.save(partial, bidirectional.half().numpy())
            reliable = _reliable_mask(frames, bidirectional, gap, within, alike if gap >= 3 else None)
            with whole_file(mask_path) as partial:
                np.save(partial, reliable.numpy())
        correspondences.flows.append(np.load(flow_path, mmap_mode="r"))
        correspondences.trusted.append(np.load(mask_path, mmap_mode="r"))
    progress("computing pairwise flow", reach, reach)
    return correspondences


@torch.no_grad()
def _estimate_flows(frames: Tensor, flow_of: FlowFunction, gap: int, previous: np.ndarray | None) -> Tensor:
    """Estimate the flows (2, T - gap, 2, H, W) of one gap, starting from `previous`, the flows of `gap - 1`."""
    early = frames[:-gap]
    late = frames[gap:]
    initials: list[Tensor | None] = [None, None]
    if previous is not None:  # from the same source frame to the neighbour of the target
        previous_flows = torch.from_numpy(previous.astype(np.float32))
        initials = [previous_flows[0, :-1], previous_flows[1, 1:]]

    flows = []
    for source, target, initial in zip((early, late), (late, early), initials, strict=True):
        parts = [slice(first, first + FLOW_BATCH_SIZE) for first in range(0, len(source), FLOW_BATCH_SIZE)]
        batches = [flow_of(source[part], target[part], None if initial is None else initial[part]) for part in parts]
        flows.append(torch.cat(batches))
    return torch.stack(flows).float().cpu()


def _reliable_mask(
    frames: Tensor, flows: Tensor, gap: int, tolerance: float, is_similar: SimilarityCheck | None
) -> Tensor:
    """Return the mask (2, T - gap, H, W) of the pixels whose flow is reliable, for both directions."""
    masks = []
    for source, target, (flow, reverse_flow) in (
        (frames[:-gap], frames[gap:], flows),
        (frames[gap:], frames[:-gap], flows.flip(0)),
    ):
        # The flow must end inside the frame.
        x, y = (places(flow) + flow).unbind(1)
        reliable = (x >= 0) & (x <= flow.shape[-1] - 1) & (y >= 0) & (y <= flow.shape[-2] - 1)

        # Forward-backward check, except between neighbouring frames
        if gap > 1:
            reliable = reliable & (lengths(flow + warp(reverse_flow, flow, outside="border")) < tolerance)
        masks.append(reliable if is_similar is None else reliable & is_similar(source, target, flow))
    return torch.stack(masks)


# Hard example mining

BLUR_SIZE = 5  # side in pixels of the box filter that smooths the error maps
NEIGHBOUR_FRACTION = 0.5  # fraction of the sampled pairs that are neighbouring frames


class Points(NamedTuple):
    """A batch of P points from several pairs of frames, with their flow."""

    source: Tensor  # (P,) int64, frame numbers
    target: Tensor  # (P,) int64, frame numbers
    places: Tensor  # (P, 2) in pixels of the source
    flow: Tensor  # (P, 2) to the target, in pixels
    weights: Tensor  # (P,), smaller for larger gaps


class Sampler:
    """Samples training points, more often where the field's error is high (OmniMotion, section 4.3).

    Attributes:
        errors: (T, H, W), the last recorded flow error of each pixel.
        pixel_weights: (T, H * W), unnormalised sampling probabilities, which `refresh` updates from `errors`.
    """

    def __init__(self, known: Correspondences, frames: int, size: tuple[int, int]) -> None:
        self._correspondences = known
        self._num_frames = frames
        self.errors = torch.ones(frames, *size)
        self.pixel_weights = self.errors.flatten(1).clone()
        # Per gap, the number of reliable pixels (2, T - gap) of each direction and pair
        self._reliable_counts = [
            torch.from_numpy(mask.reshape(2, mask.shape[1], -1).sum(-1)).float() for mask in known.trusted
        ]

    def refresh(self) -> None:
        """Set the sampling probabilities to the smoothed errors."""
        smooth = F.avg_pool2d(self.errors[:, None], BLUR_SIZE, 1, BLUR_SIZE // 2, count_include_pad=False)
        self.pixel_weights = smooth.flatten(1).clone()

    def record_errors(self, points: Points, errors: Tensor) -> None:
        """Record the flow errors (P,) of sampled points, in pixels."""
        x, y = points.places.long().unbind(-1)
        self.errors[points.source, y, x] = errors.detach().float().cpu()

    def draw(self, generator: torch.Generator, *, pairs: int, count: int, reach: int) -> Points:
        """Sample `pairs` pairs of frames at most `reach` apart, and `count` points of each.

        Raises:
            ValueError: No such pair has any reliable flow.
        """
        reach = min(reach, len(self._correspondences.flows))

        # Weight source frames by their mean error, and exclude those without any reliable flow.
        connected = torch.zeros(self._num_frames, dtype=torch.bool)
        for gap, counts in enumerate(self._reliable_counts[:reach], start=1):
            connected[:-gap] |= counts[0] > 0
            connected[gap:] |= counts[1] > 0
        frame_weights = (self.pixel_weights.mean(1) + 1e-6) * connected
        if not bool(frame_weights.any()):
            raise ValueError(
                "no reliable flow was found between the frames; they may be blurred or show different scenes. Use "
                "another part of the video"
            )

        samples = []
        for _ in range(pairs):
            source = int(_sample_indices(frame_weights, 1, generator))
            samples.append(self._sample_pair(source, generator, count, reach))
        return Points(*map(torch.cat, zip(*samples, strict=True)))

    def _sample_pair(self, source: int, generator: torch.Generator, count: int, reach: int) -> Points:
        """Sample a target frame for `source`, and `count` pixels with reliable flow to it."""
        gap, backward = self._sample_gap(source, reach, generator)
        target = source + (-gap if backward else gap)
        index = min(source, target)

        # Half of the pairs sample their pixels in proportion to the error, the others uniformly.
        reliable = torch.from_numpy(np.array(self._correspondences.trusted[gap - 1][backward, index])).flatten().float()
        by_error = torch.rand((), generator=generator) < 0.5
        pixels = _sample_indices(reliable * (self.pixel_weights[source] + 1e-6 if by_error else 1.0), count, generator)

        width = self.errors.shape[-1]
        flow = self._correspondences.flows[gap - 1][backward, index].reshape(2, -1)[:, pixels.numpy()]
        return Points(
            source=torch.full((count,), source),
            target=torch.full((count,), target),
            places=torch.stack([pixels % width, pixels // width], -1).float(),
            flow=torch.from_numpy(np.asarray(flow, dtype=np.float32)).T,
            weights=torch.full((count,), math.cos((gap - 1) / max(reach, 1) * math.pi / 2)),
        )

    def _sample_gap(self, source: int, reach: int, generator: torch.Generator) -> tuple[int, int]:
        """Sample the gap to the target frame, and the direction: forward (0) or backward (1)."""
        candidates = [
            (gap, backward)
            for gap in range(1, reach + 1)
            for backward in (0, 1)
            if 0 <= source + (-gap if backward else gap) < self._num_frames
        ]
        counts = torch.stack(
            [
                self._reliable_counts[gap - 1][backward, source - (gap if backward else 0)]
                for gap, backward in candidates
            ]
        )

        # Neighbours and distant frames each get a fixed fraction, which is split by the number of reliable pixels.
        is_neighbour = torch.tensor([gap == 1 for gap, _ in candidates])
        groups = ((NEIGHBOUR_FRACTION, counts * is_neighbour), (1 - NEIGHBOUR_FRACTION, counts * ~is_neighbour))
        weights = torch.zeros(())
        for fraction, group_counts in groups:
            weights = weights + fraction * group_counts / group_counts.sum().clamp_min(1)
        return candidates[int(_sample_indices(weights, 1, generator))]


def _sample_indices(weights: Tensor, count: int, generator: torch.Generator) -> Tensor:
    """Sample indices with replacement, in proportion to `weights`."""
    cumulative = weights.double().cumsum(0)
    draws = torch.rand(count, generator=generator, dtype=torch.float64) * cumulative[-1]
    return torch.searchsorted(cumulative, draws, right=True).clamp(max=len(weights) - 1)
