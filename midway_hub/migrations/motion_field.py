"""The motion field in the folders that `fit-video` of earlier releases wrote. It is only read, not trained.

It is a reduced OmniMotion (Wang et al. 2023): a canonical volume, and a bijection from every frame to that volume.
Points are (x, y, depth), with x and y from -1 to 1 across the frame and depth from 0 to 2. Rays are parallel to the
depth axis.
"""

import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub._utils.files.backups import Backup
from midway_hub._utils.files.deletion import delete_files
from midway_hub._utils.files.json import write_json

logger = logging.getLogger("midway_hub")

DEPTH = 2.0  # length of a ray
MAX_LOG_SCALE = 8.0  # bound of a coupling layer's log scale
OCCLUSION_MARGIN = 1.1  # minimum distance of an occluder in front of a point, in depth bins

# The folder of such a fit
RECORD = "fit.json"
STATE = "state.pt"
PREVIEW = "preview.mp4"
MAX_GAP = 200  # frames, of its cached flow
NOISE = 3  # grey levels; an allowance for previews that are nearly blank
MAX_DIFFERENCE = 0.6  # between a preview and its frame, in median absolute deviations; another scene has about 1.4


def has_volume(record: dict[str, Any]) -> bool:
    """Return whether the record of a fit describes a canonical volume."""
    return isinstance(record.get("field"), dict) and "couplings" in record["field"]


def with_stored_defaults(stored: dict[str, Any], settings: Any, size: int | None) -> tuple[Any, int]:
    """Return the `FitSettings` and the size to compare with such a record: a default that has changed matches any."""
    unset = [name for name in ("steps", "lr") if getattr(settings, name) == getattr(type(settings)(), name)]
    settings = replace(settings, **{name: stored["settings"][name] for name in unset})
    return settings, min(stored["seen_at"]) if size is None else size


def starts_with_frame(folder: Path, frame: np.ndarray, uncovered: np.ndarray) -> bool:
    """Compare a frame (H, W, 3) with the preview of such a fit, where `uncovered` (H, W) says that it has no marker.

    The fit has no other copy of its frames. It may have stretched their range of values.
    """
    import av

    try:
        with av.open(str(folder / PREVIEW)) as container:
            preview = next(container.decode(video=0)).to_ndarray(format="rgb24")[: len(frame), : frame.shape[1]]
        images = np.stack([preview, frame]).mean(-1)[:, uncovered]
    except av.FFmpegError, OSError, ValueError, StopIteration:
        logger.warning("cannot check that this is the fitted video, because %s is missing or damaged", folder / PREVIEW)
        return True
    images -= np.median(images, axis=1, keepdims=True)
    images /= np.median(np.abs(images), axis=1, keepdims=True) + NOISE
    return not np.median(np.abs(images[0] - images[1])) > MAX_DIFFERENCE


def restart_fit(folder: Path, stored: dict[str, Any], record: dict[str, Any]) -> None:
    """Move an unfinished fit aside, where its release can finish it, and give the folder a new record."""
    gaps = range(1, min(stored["settings"]["reach"] or MAX_GAP, len(stored["frames"]) - 1) + 1)
    cache = folder / "flow"
    flows = [cache / f"{gap:04d}_{kind}.npy" for gap in gaps for kind in ("flow", "trusted")]

    backup = Backup(folder)
    for file in (folder / STATE, folder / PREVIEW, *flows):
        backup.move(file)
    (folder / STATE).unlink(missing_ok=True)  # an empty file is not moved
    delete_files(cache, [])
    old_record = backup.move(folder / RECORD)  # last, so that an interruption leaves no state without its record
    write_json(folder / RECORD, record)
    logger.warning(
        "moved an unfinished fit of an earlier release to %s; starting again with the faster method",
        old_record and old_record.parent,
    )


@dataclass(frozen=True)
class FieldConfig:
    """Sizes of a field; the paper's are in parentheses."""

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
        """Return the latent codes (T, hidden) of all frames for each coupling."""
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

    def ray(self, pixels: Tensor, frames: Tensor, codes: Sequence[Tensor]) -> Ray:
        """Sample and render one ray per pixel.

        Args:
            pixels: (P, 2), x and y from -1 to 1.
            frames: (P,) int64, the frame of each pixel.
            codes: The result of `codes`.
        """
        # Evenly spaced samples along the depth axis
        samples = self.config.samples
        offsets = torch.full((len(pixels), samples), 0.5, device=pixels.device)
        depth = (torch.arange(samples, device=pixels.device) + offsets) * (DEPTH / samples)
        points = torch.cat([pixels[:, None].expand(-1, samples, -1), depth[..., None]], -1)

        # Density from the canonical volume
        canonical = self.to_canonical(points, frames, codes)
        raw = self.volume(contract(canonical))

        # Alpha compositing
        opacity = 1 - torch.exp(-F.softplus(raw[..., 3] - 1))
        transmittance = torch.cumprod(1 - opacity + 1e-10, -1)
        weights = opacity * torch.cat([torch.ones_like(transmittance[:, :1]), transmittance[:, :-1]], -1)
        return Ray(points=points, canonical=canonical, weights=weights)

    def look_up(self, points: Tensor, frame: int, size: tuple[int, int]) -> tuple[Tensor, Tensor]:
        """Do as `TrackField.look_up`; `size` is the height and width of the fitted frames."""
        codes = self.codes()
        rows = torch.arange(len(points), device=self.axes.device)

        # A pixel's surface is the sample of largest weight on its ray.
        ray = self.ray(to_unit(points.to(rows.device), size), torch.full_like(rows, frame), codes)
        surface = ray.canonical[rows, ray.weights.argmax(1)][:, None]

        # In each frame, its occlusion is the total weight of the samples in front of it.
        positions = []
        visibility = []
        for target in range(self.config.frames):
            targets = torch.full_like(rows, target)
            mapped = self.from_canonical(surface, targets, codes)[:, 0]
            ray = self.ray(mapped[:, :2], targets, codes)
            in_front = ray.points[..., 2] < mapped[:, 2:] - OCCLUSION_MARGIN * DEPTH / self.config.samples
            positions.append(to_pixels(mapped[:, :2], size))
            visibility.append(1 - (ray.weights * in_front).sum(1).clamp(0, 1))
        return torch.stack(positions), torch.stack(visibility)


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
