"""A canonical volume, a bijection to it from every frame, and the flow that both learn from (OmniMotion, 2023).

Points are (x, y, depth): x and y from -1 to 1 over the frame, depth from 0 to 2. Rays are parallel to the depth axis.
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

from midway_hub.apply.writing import Progress
from midway_hub.media.files import whole_file
from midway_hub.models.layers.flow import places, warp
from midway_hub.processing.validation import lengths

DEPTH = 2.0
LARGEST_SCALE = 8.0


@dataclass(frozen=True)
class FieldConfig:
    """Sizes of a field, in brackets the paper's. The defaults suit frames of about 100 pixels and a CPU."""

    frames: int  # number of frames of the video
    couplings: int = 4  # coupling layers; each transforms one of the three coordinates (6)
    hidden: int = 64  # width of their networks (256)
    code: int = 64  # width of the frames' latent codes (128)
    canonical: int = 64  # width of the canonical volume's network (512)
    samples: int = 8  # samples along a ray (32)
    sharpness: float = 64.0  # scale of the filters' frequencies over frames and volume (256)


class GaborFilters(nn.Module):
    """Gabor filters sin(Wx + b) exp(-γ/2 |x - μ|²) (Fathony et al. 2021, section 3.2)."""

    def __init__(self, inputs: int, outputs: int, alpha: float, sharpness: float) -> None:
        super().__init__()
        self.waves = nn.Linear(inputs, outputs)
        self.centers = nn.Parameter(2 * torch.rand(outputs, inputs) - 1)
        self.narrowness = nn.Parameter(torch.distributions.Gamma(alpha, 1.0).sample((outputs,)))
        with torch.no_grad():
            self.waves.weight.mul_(sharpness * self.narrowness.sqrt()[:, None])
            self.waves.bias.uniform_(-math.pi, math.pi)

    def forward(self, points: Tensor) -> Tensor:
        """Map (..., inputs) to (..., outputs)."""
        squares = (points**2).sum(-1, keepdim=True) + (self.centers**2).sum(-1) - 2 * points @ self.centers.T
        return torch.sin(self.waves(points)) * torch.exp(-0.5 * squares * self.narrowness)


class FilterNetwork(nn.Module):
    """A multiplicative filter network: filters of the input take the place of activations."""

    def __init__(self, inputs: int, hidden: int, outputs: int, *, layers: int, alpha: float, sharpness: float) -> None:
        super().__init__()
        share = layers + 1
        self.filters = nn.ModuleList(
            GaborFilters(inputs, hidden, alpha / share, sharpness / math.sqrt(share)) for _ in range(share)
        )
        self.layers = nn.ModuleList(nn.Linear(hidden, hidden) for _ in range(layers))
        self.last = nn.Linear(hidden, outputs)
        for layer in (*self.layers, self.last):
            nn.init.uniform_(layer.weight, -math.sqrt(1 / hidden), math.sqrt(1 / hidden))

    def forward(self, points: Tensor) -> Tensor:
        """Map (..., inputs) to (..., outputs)."""
        found = self.filters[0](points)
        for layer, filters in zip(self.layers, self.filters[1:], strict=True):
            found = filters(points) * layer(found)
        return self.last(found)


class Coupling(nn.Module):
    """An affine coupling layer: shifts and scales one coordinate, depending on the other two and the frame.

    It starts as the identity.
    """

    octaves = 4

    def __init__(self, axis: int, code: int, hidden: int) -> None:
        super().__init__()
        self.axis, self.others = axis, [other for other in range(3) if other != axis]
        self.of_frame = nn.Sequential(nn.Linear(code, code), nn.LeakyReLU(), nn.Linear(code, hidden))
        self.of_place = nn.Linear(2 * (1 + 2 * self.octaves), hidden)
        self.body = nn.Sequential(nn.LeakyReLU(), nn.Linear(hidden, hidden), nn.LeakyReLU(), nn.Linear(hidden, 2))
        for value in self.body[-1].parameters():
            nn.init.zeros_(value)

    def forward(self, points: Tensor, frame: Tensor, *, back: bool) -> Tensor:
        """Map points (P, S, 3) to the canonical side or back; `frame` is (P, 1, hidden), from `of_frame`."""
        places = points[..., self.others]
        angles = math.pi * torch.cat([places * 2**octave for octave in range(self.octaves)], -1)
        waves = torch.cat([places, angles.sin(), angles.cos()], -1)
        scale, shift = self.body(self.of_place(waves) + frame).unbind(-1)
        scale = scale.clamp(-LARGEST_SCALE, LARGEST_SCALE)
        moved = points[..., self.axis]
        moved = moved * scale.exp() + shift if back else (moved - shift) * (-scale).exp()
        return torch.stack([moved if axis == self.axis else points[..., axis] for axis in range(3)], -1)


@dataclass(frozen=True)
class Ray:
    """Samples along the rays of P pixels."""

    points: Tensor  # (P, S, 3) in the frame's coordinates, near to far
    canonical: Tensor  # (P, S, 3) in the canonical volume
    weights: Tensor  # (P, S), compositing weights; their sum is at most 1
    color: Tensor  # (P, 3) in [0, 1]


class MotionField(nn.Module):
    """The volume and the bijections."""

    def __init__(self, config: FieldConfig) -> None:
        super().__init__()
        self.config = config
        self.time = FilterNetwork(1, 2 * config.code, config.code, layers=2, alpha=4.5, sharpness=config.sharpness)
        axes = [axis for _ in range(-(-config.couplings // 3)) for axis in torch.randperm(3).tolist()]
        self.register_buffer("axes", torch.tensor(axes[: config.couplings]))
        self.couplings = nn.ModuleList(Coupling(axis, config.code, config.hidden) for axis in axes[: config.couplings])
        self.volume = FilterNetwork(3, config.canonical, 4, layers=3, alpha=3.0, sharpness=config.sharpness)

    def load_state_dict(self, state: Any, strict: bool = True, assign: bool = False) -> Any:
        """Load weights, and the coordinate that each coupling transforms."""
        for coupling, axis in zip(self.couplings, state["axes"].tolist(), strict=True):
            coupling.axis, coupling.others = axis, [other for other in range(3) if other != axis]
        return super().load_state_dict(state, strict, assign)

    def codes(self) -> list[Tensor]:
        """Return every coupling's codes of all frames, (T, hidden) each: once for all points of a step."""
        count = self.config.frames
        times = torch.arange(1, count + 1, device=self.axes.device, dtype=torch.float32)[:, None] / count
        found = self.time(times)
        return [coupling.of_frame(found) for coupling in self.couplings]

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
        """Sample and render the rays of pixels (P, 2), x and y from -1 to 1, of frames (P,) int64.

        `draws` (P, S) from 0 to 1 are the places of the samples in their parts of the ray; default: the middle.
        """
        samples = self.config.samples
        inside = torch.full((len(pixels), samples), 0.5, device=pixels.device) if draws is None else draws
        depth = (torch.arange(samples, device=pixels.device) + inside) * (DEPTH / samples)
        points = torch.cat([pixels[:, None].expand(-1, samples, -1), depth[..., None]], -1)
        canonical = self.to_canonical(points, frames, codes)
        seen = self.volume(contracted(canonical))
        opacity = 1 - torch.exp(-F.softplus(seen[..., 3] - 1))
        passed = torch.cumprod(1 - opacity + 1e-10, -1)
        weights = opacity * torch.cat([torch.ones_like(passed[:, :1]), passed[:, :-1]], -1)
        return Ray(points, canonical, weights, (weights[..., None] * seen[..., :3].sigmoid()).sum(1))


def contracted(points: Tensor) -> Tensor:
    """Contract points outside the unit ball into one of radius 2 (Mip-NeRF 360, equation 10)."""
    length = points.norm(dim=-1, keepdim=True).clamp_min(1e-6)
    return torch.where(length > 1, (2 - 1 / length) * points / length, points)


def to_unit(places: Tensor, size: tuple[int, int]) -> Tensor:
    """Map pixels (..., 2), x then y, of frames of a height and width to -1 to 1."""
    return 2 * places / places.new_tensor([size[1] - 1, size[0] - 1]) - 1


def to_pixels(places: Tensor, size: tuple[int, int]) -> Tensor:
    return (places + 1) / 2 * places.new_tensor([size[1] - 1, size[0] - 1])


# -- flow between all frames, and its reliable pixels ------------------------------------------------------------------
FlowOf = Callable[[Tensor, Tensor, Tensor | None], Tensor]
"""Maps sources and targets (B, 3, H, W) in [0, 1], and initial flow, to flow (B, 2, H, W) in pixels."""
Alike = Callable[[Tensor, Tensor, Tensor], Tensor]
"""Maps sources, targets and flow to pixels (B, H, W) bool where it connects similar features."""
BATCH = 8


class Correspondences(NamedTuple):
    """Flow between frames i and i + gap in both directions, for every gap from 1; memory-mapped."""

    # (2, T - gap, 2, H, W) float16 in pixels each: forward from frame i, then backward from frame i + gap
    flows: list[np.ndarray]
    trusted: list[np.ndarray]  # (2, T - gap, H, W) bool each, reliable pixels


def all_flows(
    frames: Tensor, flow_of: FlowOf, folder: Path, *, reach: int, within: float, alike: Alike | None, progress: Progress
) -> Correspondences:
    """Estimate the flow between all frames at most `reach` apart, or read it from an earlier run.

    Larger gaps are initialised with the flow of the gap before. Reliable pixels stay in the frame and pass the
    forward-backward check; of neighbouring frames, all that stay in the frame.

    Args:
        frames: (T, 3, H, W) in [0, 1].
        folder: Where the arrays are kept; finished gaps are not estimated again.
        within: Tolerance of the forward-backward check in pixels.
        alike: An additional check, from gaps of 3 on.
    """
    folder.mkdir(exist_ok=True)
    known = Correspondences([], [])
    for gap in range(1, reach + 1):
        progress("computing pairwise flow", gap - 1, reach)
        flow, marks = folder / f"{gap:04d}_flow.npy", folder / f"{gap:04d}_trusted.npy"
        if not marks.is_file():
            both = _of_gap(frames, flow_of, gap, known.flows[-1] if known.flows else None)
            with whole_file(flow) as partial:
                np.save(partial, both.half().numpy())
            reliable = _trusted(frames, both, gap, within, alike if gap >= 3 else None)
            with whole_file(marks) as partial:
                np.save(partial, reliable.numpy())
        known.flows.append(np.load(flow, mmap_mode="r"))
        known.trusted.append(np.load(marks, mmap_mode="r"))
    progress("computing pairwise flow", reach, reach)
    return known


@torch.no_grad()
def _of_gap(frames: Tensor, flow_of: FlowOf, gap: int, shorter: np.ndarray | None) -> Tensor:
    """Estimate flows (2, T - gap, 2, H, W)."""
    early, late = frames[:-gap], frames[gap:]
    starts: list[Tensor | None] = [None, None]
    if shorter is not None:  # from the same frame to the neighbour of the target
        known = torch.from_numpy(shorter.astype(np.float32))
        starts = [known[0, :-1], known[1, 1:]]
    found = []
    for source, target, start in zip((early, late), (late, early), starts, strict=True):
        parts = [slice(first, first + BATCH) for first in range(0, len(source), BATCH)]
        found.append(
            torch.cat([flow_of(source[part], target[part], None if start is None else start[part]) for part in parts])
        )
    return torch.stack(found).float().cpu()


def _trusted(frames: Tensor, both: Tensor, gap: int, within: float, alike: Alike | None) -> Tensor:
    found = []
    for source, target, (flow, back) in (
        (frames[:-gap], frames[gap:], both),
        (frames[gap:], frames[:-gap], both.flip(0)),
    ):
        x, y = (places(flow) + flow).unbind(1)
        seen = (x >= 0) & (x <= flow.shape[-1] - 1) & (y >= 0) & (y <= flow.shape[-2] - 1)
        if gap > 1:
            seen = seen & (lengths(flow + warp(back, flow, outside="border")) < within)
        found.append(seen if alike is None else seen & alike(source, target, flow))
    return torch.stack(found)


# -- sampling: hard examples more often --------------------------------------------------------------------------------
BLUR = 5
NEIGHBOURS = 0.5  # share of the sampled pairs that are neighbouring frames


class Points(NamedTuple):
    """P points of some pairs of frames, and their flow."""

    source: Tensor  # (P,) int64, frame numbers
    target: Tensor  # (P,) int64, frame numbers
    places: Tensor  # (P, 2) in pixels of the source
    flow: Tensor  # (P, 2) to the target, in pixels
    weights: Tensor  # (P,), smaller for larger gaps


class Sampler:
    """Samples points, hard ones more often (OmniMotion, section 4.3)."""

    def __init__(self, known: Correspondences, frames: int, size: tuple[int, int]) -> None:
        self._known, self._frames = known, frames
        self.errors = torch.ones(frames, *size)
        self.chances = self.errors.flatten(1).clone()
        self._valid = [torch.from_numpy(seen.reshape(2, seen.shape[1], -1).sum(-1)).float() for seen in known.trusted]

    def refresh(self) -> None:
        """Set the sampling probabilities to the smoothed errors."""
        smooth = F.avg_pool2d(self.errors[:, None], BLUR, 1, BLUR // 2, count_include_pad=False)
        self.chances = smooth.flatten(1).clone()

    def tell(self, points: Points, errors: Tensor) -> None:
        """Record errors (P,) in pixels."""
        x, y = points.places.long().unbind(-1)
        self.errors[points.source, y, x] = errors.detach().float().cpu()

    def draw(self, generator: torch.Generator, *, pairs: int, count: int, reach: int) -> Points:
        """Sample `count` points of each of `pairs` pairs of frames at most `reach` apart."""
        reach = min(reach, len(self._known.flows))
        connected = torch.zeros(self._frames, dtype=torch.bool)
        for gap, valid in enumerate(self._valid[:reach], start=1):
            connected[:-gap] |= valid[0] > 0
            connected[gap:] |= valid[1] > 0
        sources = (self.chances.mean(1) + 1e-6) * connected
        if not bool(sources.any()):
            raise ValueError(
                "no reliable flow was found between the frames; they may be blurred or show different scenes. Use "
                "another part of the video"
            )
        drawn = [self._of_pair(int(_choose(sources, 1, generator)), generator, count, reach) for _ in range(pairs)]
        return Points(*map(torch.cat, zip(*drawn, strict=True)))

    def _of_pair(self, source: int, generator: torch.Generator, count: int, reach: int) -> Points:
        gap, way = self._partner(source, reach, generator)
        target = source + (-gap if way else gap)
        index = min(source, target)
        trusted = torch.from_numpy(np.array(self._known.trusted[gap - 1][way, index])).flatten().float()
        by_error = torch.rand((), generator=generator) < 0.5
        at = _choose(trusted * (self.chances[source] + 1e-6 if by_error else 1.0), count, generator)
        width = self.errors.shape[-1]
        flow = self._known.flows[gap - 1][way, index].reshape(2, -1)[:, at.numpy()]
        return Points(
            torch.full((count,), source),
            torch.full((count,), target),
            torch.stack([at % width, at // width], -1).float(),
            torch.from_numpy(np.asarray(flow, dtype=np.float32)).T,
            torch.full((count,), math.cos((gap - 1) / max(reach, 1) * math.pi / 2)),
        )

    def _partner(self, source: int, reach: int, generator: torch.Generator) -> tuple[int, int]:
        """Sample the gap to the other frame, and its direction: later (0) or earlier (1)."""
        ways = [(gap, way) for gap in range(1, reach + 1) for way in (0, 1)]
        there = [(gap, way) for gap, way in ways if 0 <= source + (-gap if way else gap) < self._frames]
        valid = torch.stack([self._valid[gap - 1][way, source - (gap if way else 0)] for gap, way in there])
        near = torch.tensor([gap == 1 for gap, _ in there])
        chances = torch.zeros(())
        for share, some in ((NEIGHBOURS, valid * near), (1 - NEIGHBOURS, valid * ~near)):
            chances = chances + share * some / some.sum().clamp_min(1)
        return there[int(_choose(chances, 1, generator))]


def _choose(chances: Tensor, count: int, generator: torch.Generator) -> Tensor:
    """Sample indices with replacement."""
    total = chances.double().cumsum(0)
    draws = torch.rand(count, generator=generator, dtype=torch.float64) * total[-1]
    return torch.searchsorted(total, draws, right=True).clamp(max=len(chances) - 1)
