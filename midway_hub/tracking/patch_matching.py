"""Small patches of pixels around many points at once: sampling, comparison, local search and sub-pixel alignment.

Frames are (1, C, H, W), normalised. Positions are (P, 2), x then y in pixels, 0 at the centre of the first pixel. A
warp (P, 2, 2) maps offsets within a patch to offsets in the frame, which accounts for rotation, scale and shear.
"""

from dataclasses import dataclass
from functools import cache, cached_property, lru_cache
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.transfer import to_device
from midway_hub.models.layers.flow import sample as sample_grid

RADIUS = 5  # pixels from the centre to the edge of a template
CORE_RADIUS = 3  # pixels; the part of a template that a search compares, which rarely spans two objects
WINDOW_WIDTH = 0.6  # standard deviation of the weights of a patch's pixels, relative to its radius
SEARCH_RADIUS = 8  # pixels around the prediction that a search covers
SEARCH_TEMPERATURE = 0.1  # of the logarithm of the squared difference
SEARCH_PRIOR = 0.02  # cost per pixel of distance from the prediction, in the same unit
MIN_LOGIT = -30.0
NOISE = 0.003  # variance of normalised pixels that is attributed to the sensor and to compression
FLAT_VARIANCE = NOISE / 4  # of two patches together, at which `distinctive` is halved
BRIGHTNESS_WEIGHT = 0.1  # how much a difference in mean colour counts, relative to one in texture
ROUNDING = 1e-5  # variance of normalised pixels that is lost in float32
ALIGN_STEPS = 2
OUTLIER_SCALE = 2  # multiple of the typical squared residual that halves the weight of a pixel without gradient
POSITION_PRIOR = 0.0005  # keeps a patch without texture at its prediction; squared gradient of normalised pixels
WARP_PRIOR = 0.1  # the same for the warp
MAX_CORRECTION = 3.0  # pixels; an alignment that moves farther has diverged
CACHED_CONSTANTS = 256  # per function; some depend on the size of the frames


@dataclass(frozen=True)
class Similarity:
    """How well pairs of patches match. The scores are (P,) each, 1 if they are equal and about 0 if they are unrelated.

    The fields are (P, 5), for the whole patch and its four halves. A score is computed only when it is read.
    """

    first_variance: Tensor
    second_variance: Tensor
    covariance: Tensor
    spread: Tensor  # both variances, and a share of the squared difference in mean colour

    @property
    def whole(self) -> Tensor:
        return self._scores[..., 0]

    @property
    def half(self) -> Tensor:
        """The score of the best half that contains the centre; an edge of another object leaves one half intact."""
        return self._scores.amax(-1)

    @property
    def distinctive(self) -> Tensor:
        """Like `whole`, but 0 for patches without texture, which match in many positions."""
        return 2 * self.covariance[..., 0] / (self.spread[..., 0] + FLAT_VARIANCE)

    @property
    def correlation(self) -> Tensor:
        """Pearson's coefficient, which ignores brightness and contrast."""
        deviations = (self.first_variance[..., 0] * self.second_variance[..., 0]).sqrt()
        return self.covariance[..., 0] / (deviations + ROUNDING)

    @property
    def texture(self) -> Tensor:
        """From 0 if both patches are flat to 1."""
        return self.variance / (self.variance + 2 * NOISE)

    @cached_property
    def variance(self) -> Tensor:
        """The sum of both patches' variances."""
        return self.first_variance[..., 0] + self.second_variance[..., 0]

    @cached_property
    def _scores(self) -> Tensor:
        return 2 * (self.covariance + NOISE) / (self.spread + 2 * NOISE)


@dataclass(frozen=True)
class Match:
    """Where templates are in a frame."""

    positions: Tensor  # (P, 2)
    warp: Tensor  # (P, 2, 2)


@lru_cache(CACHED_CONSTANTS)
def cached_constant(values: tuple[Any, ...], device: torch.device) -> Tensor:
    """Return nested tuples as a float32 tensor, which stays on the device and must not be modified."""
    return to_device(torch.tensor(values, dtype=torch.float32, device="cpu"), device)


def identity_warp(device: torch.device) -> Tensor:
    """Return the warp (2, 2) that changes nothing; it must not be modified."""
    return cached_constant(((1, 0), (0, 1)), device)


def inside(positions: Tensor, size: tuple[int, int]) -> Tensor:
    """Return which positions (..., 2) are in a frame of a height and width."""
    limits = cached_constant((size[1] - 0.5, size[0] - 0.5), positions.device)
    return ((positions >= -0.5) & (positions <= limits)).all(-1)


@lru_cache(CACHED_CONSTANTS)
def cell_centres(grid: tuple[int, int], size: tuple[int, int], device: torch.device) -> Tensor:
    """Return the centres (h * w, 2) of a grid (h, w) over a frame of a height and width, row by row."""
    rows, columns = (
        (torch.arange(cells, device=device, dtype=torch.float32) + 0.5) * side / cells - 0.5
        for cells, side in zip(grid, size, strict=True)
    )
    return torch.cartesian_prod(rows, columns).flip(1)


def sampling_grid(positions: Tensor, size: tuple[int, int]) -> Tensor:
    """Convert positions (..., 2) in a frame of a height and width to the range from -1 to 1."""
    scale = cached_constant((2 / size[1], 2 / size[0]), positions.device)
    origin = cached_constant((1 / size[1] - 1, 1 / size[0] - 1), positions.device)
    return torch.addcmul(origin, positions, scale)


def sample(maps: Tensor, positions: Tensor, size: tuple[int, int]) -> Tensor:
    """Interpolate maps (1, C, h, w) that cover a frame of a height and width at positions (P, 2), to (P, C)."""
    return sample_grid(maps, sampling_grid(positions, size)[None, None], outside="border")[0, :, 0].T


def patches(frame: Tensor, positions: Tensor, radius: int, warp: Tensor | None = None) -> Tensor:
    """Cut patches (P, C, n, n), n = 2 * radius + 1, out of a frame, whose border is repeated."""
    count, side = len(positions), 2 * radius + 1
    grid = _patch_grid(frame, positions, radius, warp)
    values = sample_grid(frame.expand(count, -1, -1, -1), grid[:, None], outside="border")
    return values.view(count, frame.shape[1], side, side)


def patches_of_batch(frames: Tensor, positions: Tensor, radius: int) -> Tensor:
    """Do as `patches` for frames (B, C, H, W) and positions (B, P, 2) in each; returns (B, P, C, n, n)."""
    side = 2 * radius + 1
    grid = _patch_grid(frames, positions.flatten(0, 1), radius, None).unflatten(0, positions.shape[:2])
    return sample_grid(frames, grid, outside="border").transpose(1, 2).contiguous().unflatten(3, (side, side))


def _patch_grid(frame: Tensor, positions: Tensor, radius: int, warp: Tensor | None) -> Tensor:
    """Return the coordinates (P, n * n, 2) of the pixels of patches, from -1 to 1."""
    height, width = frame.shape[-2:]
    if warp is None:
        warp = identity_warp(frame.device).expand(len(positions), 2, 2)
    scale = cached_constant(((2 / width,), (2 / height,)), frame.device)
    origin = cached_constant(((1 / width - 1, 0, 0), (1 / height - 1, 0, 0)), frame.device)
    affine = torch.addcmul(origin, torch.cat([positions[..., None], warp], 2), scale)
    return (affine @ _window(radius, frame.device).basis.T).mT


def crop(patch: Tensor, radius: int) -> Tensor:
    """Return the central part of patches."""
    margin = patch.shape[-1] // 2 - radius
    return patch[..., margin : patch.shape[-2] - margin, margin : patch.shape[-1] - margin]


def compare(first: Tensor, second: Tensor) -> Similarity:
    """Compare patches (..., C, n, n) by their structure, contrast and mean colour, as SSIM does (Wang et al. 2004).

    The leading dimensions are broadcast, and are those of the result.
    """
    windows = _window(first.shape[-1] // 2, first.device).halves
    first, second = first.flatten(-2), second.flatten(-2)
    first_mean, second_mean = first @ windows, second @ windows
    first_variance = (_mean_product(first, first) @ windows - _mean_product(first_mean, first_mean)).clamp_min(0)
    second_variance = (_mean_product(second, second) @ windows - _mean_product(second_mean, second_mean)).clamp_min(0)
    covariance = _mean_product(first, second) @ windows - _mean_product(first_mean, second_mean)
    difference = first_mean - second_mean
    spread = (first_variance + second_variance).add_(_mean_product(difference, difference), alpha=BRIGHTNESS_WEIGHT)
    return Similarity(first_variance, second_variance, covariance, spread)


def gradient_energies(template: Tensor) -> Tensor:
    """Return the eigenvalues (P, 2) of the templates' structure tensors: both are large at a corner, one at an edge."""
    dx, dy = _gradients(template)
    xx, xy, yy = ((a * b).mean((1, 2)) for a, b in ((dx, dx), (dx, dy), (dy, dy)))
    mean, deviation = (xx + yy) / 2, torch.hypot((xx - yy) / 2, xy)
    return torch.stack([mean + deviation, (mean - deviation).clamp_min(0)], 1)


def search(frame: Tensor, template: Tensor, positions: Tensor, warp: Tensor | None = None) -> Tensor:
    """Find templates (P, C, n, n) within `SEARCH_RADIUS` of predicted positions, to about half a pixel.

    The result is the expectation over all offsets, so it stays at the prediction where all of them match alike.
    """
    count, radius = len(positions), template.shape[-1] // 2
    region = patches(frame, positions, radius + SEARCH_RADIUS, warp)
    weights = _window(radius, frame.device).weights.view(1, 1, *template.shape[-2:])

    # The weighted squared difference, expanded into one depthwise convolution.
    planes = torch.cat([region, region.square().sum(1, keepdim=True)], 1)
    kernels = torch.cat([-2 * template * weights, weights.expand(count, -1, -1, -1)], 1)
    sums = F.conv2d(planes.flatten(0, 1)[None], kernels.flatten(0, 1)[:, None], groups=count * planes.shape[1])
    difference = sums.reshape(count, planes.shape[1], -1).sum(1) + (template.square() * weights).sum((1, 2, 3))[:, None]

    window = _window(SEARCH_RADIUS, frame.device)
    cost = (difference.clamp_min(0) + NOISE).log().add_(window.distances, alpha=SEARCH_PRIOR)
    # Limiting the range keeps the weights from becoming denormal numbers, which are slow.
    logits = (cost.amin(1, keepdim=True) - cost) / SEARCH_TEMPERATURE
    shift = logits.clamp_min(MIN_LOGIT).softmax(1) @ window.basis[:, 1:]
    return positions + (shift if warp is None else (warp @ shift[..., None])[..., 0])


def align(frame: Tensor, template: Tensor, positions: Tensor, warp: Tensor) -> Match:
    """Refine positions and warps by robust inverse compositional Gauss-Newton steps (Baker and Matthews 2004).

    Args:
        frame: The frame to align with.
        template: (P, C, n, n) of `RADIUS` + 1; the outer pixels serve only for gradients.
        positions: Where to start, at most a pixel or two off.
        warp: The warp to start from.

    Returns:
        The match; where the steps diverge, it is the start.
    """
    # What depends only on the templates, which have N pixels.
    target = crop(template, RADIUS).flatten(2)  # (P, C, N)
    dx, dy = _gradients(template)
    gradients = torch.stack([dx, dy], 1)  # (P, 2, C, N)
    structure = torch.stack([_mean_product(dx, dx), _mean_product(dx, dy), _mean_product(dy, dy)], 1)  # (P, 3, N)
    energy = structure[:, 0] + structure[:, 2]  # (P, N), the squared gradient

    # The six parameters are the shift and a row of the warp, for x and then for y.
    basis = _window(RADIUS, frame.device).basis  # (N, 3), what each parameter moves a pixel by
    products = (basis[:, :, None] * basis[:, None]).flatten(1)  # (N, 9)
    prior = cached_constant((POSITION_PRIOR, WARP_PRIOR, WARP_PRIOR) * 2, frame.device)
    prior_hessian = prior.diag()

    moved, warped = positions, warp
    total = frame.new_zeros(len(positions), 6)
    for _ in range(ALIGN_STEPS):
        # Weight the residuals (P, C, N), and remove their mean, which is a change of brightness.
        residual = patches(frame, moved, RADIUS, warped).flatten(2) - target
        weights = _robust_weights(residual, energy)
        residual = residual - (residual @ weights[..., None]) / weights.sum(1)[:, None, None]

        # Solve the normal equations (P, 6, 6); the prior pulls the sum of all steps towards zero.
        xx, xy, yy = ((structure * weights[:, None]) @ products).unflatten(2, (3, 3)).unbind(1)
        hessian = torch.cat([torch.cat([xx, xy], 2), torch.cat([xy, yy], 2)], 1) + prior_hessian
        gradient = (_mean_product(gradients, residual[:, None]) * weights[:, None]) @ basis
        inverse = torch.linalg.inv_ex(hessian).inverse  # `inv` would wait for a GPU, to check the result
        step = (inverse @ (gradient.flatten(1) - prior * total)[..., None])[..., 0]
        total = total + step

        # Compose with the inverse of the step, to first order.
        change = step.view(-1, 2, 3)
        moved = moved - (warped @ change[..., :1])[..., 0]
        warped = warped @ (identity_warp(frame.device) - change[..., 1:])

    converged = (moved - positions).norm(dim=1) < MAX_CORRECTION
    return Match(
        positions=torch.where(converged[:, None], moved, positions),
        warp=torch.where(converged[:, None, None], warped, warp),
    )


def _robust_weights(residual: Tensor, energy: Tensor) -> Tensor:
    """Return Cauchy weights (P, N) for residuals (P, C, N), given the template's squared gradients (P, N).

    Pixels of another object get little weight: their residual is more than the typical one, and more than a
    misalignment by a pixel explains.
    """
    window = _window(RADIUS, residual.device).weights
    squares = _mean_product(residual, residual)
    typical = ((squares + NOISE).log() @ window).exp()[:, None]  # the geometric mean
    return window / (1 + squares / energy.add(typical, alpha=OUTLIER_SCALE))


def _gradients(template: Tensor) -> tuple[Tensor, Tensor]:
    """Return the central differences across and down, (P, C, (n - 2)^2) each."""
    dx = template[..., 1:-1, 2:] - template[..., 1:-1, :-2]
    dy = template[..., 2:, 1:-1] - template[..., :-2, 1:-1]
    return dx.flatten(2) / 2, dy.flatten(2) / 2


def _mean_product(first: Tensor, second: Tensor) -> Tensor:
    """Return the mean over the channels (..., N) of the product of two tensors (..., C, N)."""
    if not first.is_cpu:  # a GPU waits for launches, whereas a CPU's `mean` is slow over this axis
        return (first * second).mean(-2)
    share = 1 / first.shape[-2]
    total = torch.addcmul(cached_constant((0,), first.device), first[..., 0, :], second[..., 0, :], value=share)
    for channel in range(1, first.shape[-2]):
        total.addcmul_(first[..., channel, :], second[..., channel, :], value=share)
    return total


@dataclass(frozen=True)
class _Window:
    """Constants of the N pixels of a patch, row by row."""

    basis: Tensor  # (N, 3): 1 and the offset x, y from the centre
    distances: Tensor  # (N,) from the centre
    weights: Tensor  # (N,), Gaussian, summing to 1
    halves: Tensor  # (N, 5), the weights of the whole patch and of its four halves, each summing to 1


@cache
def _window(radius: int, device: torch.device) -> _Window:
    span = torch.arange(-radius, radius + 1, dtype=torch.float32, device="cpu")
    y, x = torch.cartesian_prod(span, span).T
    weights = ((x * x + y * y) / (-2 * (WINDOW_WIDTH * radius) ** 2)).softmax(0)
    halves = torch.stack([torch.ones_like(x, dtype=torch.bool), x <= 1, x >= -1, y <= 1, y >= -1], 1) * weights[:, None]
    basis = torch.stack([torch.ones_like(x), x, y], 1)
    fields = (basis, torch.hypot(x, y), weights, halves / halves.sum(0))
    return _Window(*(to_device(field, device) for field in fields))
