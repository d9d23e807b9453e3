"""The flow of a still scene in front of a camera that drives or walks (Longuet-Higgins and Prazdny, 1980).

It is the sum of the camera's rotation and of parallax. Parallax points away from the epipole, or towards it everywhere,
and its length depends on the depth. Flow that no depth explains belongs to something that moves.
"""

from dataclasses import dataclass
from typing import Self

import torch
import torch.nn.functional as F
from scipy import ndimage
from torch import Tensor

from midway_hub.models.layers.flow import places

SAMPLES = 256  # cells that the camera's motion is fitted to
SEARCH_STEPS = (0.25, 0.07, 0.02)  # of a grid of epipoles, coarse to fine, in longer sides of the frame
SEARCH_RADIUS = 3  # steps
FIT_STEPS = 4  # of each robust fit
ERROR_FLOOR = 0.05  # pixels
SURROUNDINGS = 0.05  # longer sides of the frame; the standard deviation of the window around a thing
MIN_NEARNESS = 0.5  # of a still thing, relative to that of the scenery around it
MAX_NEARNESS = 3.0  # of a still thing, relative to that of the ground that it stands on
MIN_SUPPORT = 2e-4  # weight of the scenery in a window, below which its nearness is unknown
BLEEDING = 5  # cells; the side of the window within which a thing's flow spreads to the scenery


@dataclass(frozen=True)
class CameraTravel:
    """The motion of a camera between two frames.

    Attributes:
        rotation: (2, h, w), the flow of points at infinity, in pixels.
        rays: (2, h, w), the parallax of points of unit nearness (inverse depth).
        error: The median distance in pixels of the fitted flow from the epipolar lines.
        gain: How many times larger that distance is for the flow of a plane, which also covers pans and zooms.
        is_forward: Whether the camera looks along its path, so that the epipole is in the frame.
    """

    rotation: Tensor
    rays: Tensor
    error: float
    gain: float
    is_forward: bool

    @classmethod
    def fit(cls, flow: Tensor, weights: Tensor) -> Self:
        """Fit to flow (2, h, w) in pixels. The `weights` (h, w) say which cells are probably still and textured."""
        extent = flow.new_tensor(flow.shape[:0:-1])
        points = (places(flow[None])[0].flatten(1).T + 0.5 - extent / 2) / extent.max()
        terms = _plane_terms(points)
        total = (weights.flatten() + 1e-6).cumsum(0)
        chosen = torch.searchsorted(total, total[-1] * (torch.arange(SAMPLES, device="cpu") + 0.5) / SAMPLES)
        vectors = flow.flatten(1).T[chosen]

        # Given the epipole, the rotation follows from the flow across the epipolar lines.
        span = flow.new_tensor(range(-SEARCH_RADIUS, SEARCH_RADIUS + 1))
        epipole = flow.new_zeros(2)
        for step in SEARCH_STEPS:
            candidates = epipole + step * torch.cartesian_prod(span, span)
            outwards = F.normalize(points[chosen] - candidates[:, None], dim=2)
            normals = outwards.flip(2) * flow.new_tensor([-1, 1])
            inputs = torch.einsum("enc,nck->enk", normals, terms[chosen, :, :3])
            rotations, errors = _robust_fits(inputs, (normals * vectors).sum(2))

            # Parallax against the common direction would be behind the camera.
            along = ((vectors - torch.einsum("nck,ek->enc", terms[chosen, :, :3], rotations)) * outwards).sum(2)
            signs = along.median(1, keepdim=True).values.sign()
            errors = errors + (-signs * along).clamp(min=0)
            best = (errors + ERROR_FLOOR).pow(0.75).mean(1).argmin()
            epipole = candidates[best]

        rotation = terms[..., :3] @ rotations[best]
        error = float(errors[best].median())
        _, plane_errors = _robust_fits(terms[chosen].flatten(0, 1)[None], vectors.flatten()[None])
        return cls(
            rotation=rotation.T.reshape(flow.shape),
            rays=(signs[best] * (points - epipole)).T.reshape(flow.shape),
            error=error,
            gain=float(plane_errors.view(-1, 2).norm(dim=1).median()) / (error + ERROR_FLOOR),
            is_forward=bool((epipole.abs() < points[-1]).all()),
        )

    def still_flow(self, flow: Tensor, scenery: Tensor, texture: Tensor) -> Tensor:
        """Return the flow (2, h, w) of a still scene that is closest to a measured one.

        A still thing stands in front of the scenery around it, so it cannot have much less parallax. This finds what
        travels along with the camera. Nor can it have much more than the ground below it, which finds what crosses.

        Args:
            flow: (2, h, w) in pixels.
            scenery: (h, w), the probability of a class that never moves.
            texture: (h, w) from 0 to 1, where flow can be measured.
        """
        squares = self.rays.square().sum(0) + 1e-6
        nearness = (((flow - self.rotation) * self.rays).sum(0) / squares).clamp(min=0)

        weights = torch.from_numpy(ndimage.minimum_filter(scenery.numpy(), BLEEDING)) * texture * squares
        sigma = SURROUNDINGS * max(flow.shape[1:])
        summed = ndimage.gaussian_filter(torch.stack([weights * nearness, weights]).numpy(), (0, sigma, sigma))
        around = torch.from_numpy(summed[0] / (summed[1] + MIN_SUPPORT / 10))

        # A thing stands on the first scenery below it. Without any, it may be as near as it likes.
        rows = torch.arange(len(scenery), device="cpu")[:, None]
        feet = torch.where(scenery > 0.5, rows, len(rows)).flip(0).cummin(0).values.flip(0)
        ground = F.pad(
            around.masked_fill(torch.from_numpy(summed[1] < MIN_SUPPORT), torch.inf), (0, 0, 0, 1), value=torch.inf
        )
        most = torch.where(scenery > 0.5, torch.inf, MAX_NEARNESS * torch.maximum(around, ground.gather(0, feet)))
        return self.rotation + self.rays * nearness.clamp(MIN_NEARNESS * (1 - scenery) * around, most)


def _plane_terms(points: Tensor) -> Tensor:
    """Return the eight flows (N, 2, 8) that span those of a plane. The first three are yaw, pitch and roll.

    These assume a focal length of the frame's longer side.
    """
    x, y = points.T
    zero = torch.zeros_like(x)
    across = [1 + x * x, x * y, -y, zero + 1, zero, x, y, zero]
    down = [x * y, 1 + y * y, x, zero, zero + 1, zero, zero, y]
    return torch.stack([torch.stack(across, 1), torch.stack(down, 1)], 1)


def _robust_fits(inputs: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    """Fit inputs (B, N, K) to targets (B, N) by least absolute errors; return coefficients (B, K) and errors (B, N)."""
    errors = torch.ones_like(targets)
    ridge = inputs.new_full(inputs.shape[2:], 1e-3).diag()
    for _ in range(FIT_STEPS):
        weighted = inputs.mT / (errors[:, None] + ERROR_FLOOR)
        coefficients = torch.linalg.solve(weighted @ inputs + ridge, weighted @ targets[..., None])
        errors = ((inputs @ coefficients)[..., 0] - targets).abs()
    return coefficients[..., 0], errors
