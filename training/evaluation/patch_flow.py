"""Flow on the patch grid, as the evaluations of the dynamics read and score it."""

from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.layers.flow import sample


def matching_heatmaps(source: Tensor, target: Tensor) -> Tensor:
    """Return the cosine similarities (..., N, h, w) of every patch of a source frame with every one of a target frame.

    Features are (..., D, h, w), such as `net.encode(frame).last`. The result has the form of `perturbation_heatmaps`
    over all tokens, so that `coarse_flow` reads the flow of nearest-feature matching off it.
    """
    if source.shape != target.shape or source.ndim < 3:
        shapes = f"{tuple(source.shape)} and {tuple(target.shape)}"
        raise ValueError(f"source and target features must both be (..., D, h, w), got {shapes}")
    grid = source.shape[-2:]
    source, target = (F.normalize(features.flatten(-2), dim=-2) for features in (source, target))
    with torch.autocast(source.device.type, enabled=False):
        return (source.transpose(-1, -2) @ target).unflatten(-1, grid)


HIT_RADII = (0.5, 1.0, 2.0)


@dataclass(frozen=True)
class FlowScores:
    """The error of a coarse flow against the ground truth."""

    epe: float  # mean distance in pixels between estimated and true displacement; NaN where no patch counts
    # share of patches whose estimate is at most 0.5, 1 and 2 patches off, keyed by that number
    hits: dict[float, float]
    patches: int  # how many patches counted

    def as_dict(self, prefix: str = "") -> dict[str, float]:
        """Return the scores as flat numbers: `epe`, `hit_0.5`, `hit_1`, `hit_2`."""
        return {f"{prefix}epe": self.epe, **{f"{prefix}hit_{radius:g}": rate for radius, rate in self.hits.items()}}


def flow_scores(flow: Tensor, truth: Tensor, *, valid: Tensor | None = None, patch_size: int = 16) -> FlowScores:
    """Score a coarse flow (B, 2, h, w) in pixels; all patches of a batch count alike.

    All other arguments are those of `truth_at_patches`. Mismatched shapes raise a ValueError.
    """
    sampled, counts = truth_at_patches(truth, valid=valid, patch_size=patch_size)
    if flow.shape != sampled.shape:
        raise ValueError(
            f"flow must be {tuple(sampled.shape)} to match a ground truth of {tuple(truth.shape)} and patches of "
            f"{patch_size} pixels, got {tuple(flow.shape)}"
        )
    errors = torch.linalg.vector_norm(flow.cpu().double() - sampled.cpu().double(), dim=1)[counts.cpu()]
    hits = {radius: (errors <= radius * patch_size).double().mean().item() for radius in HIT_RADII}
    return FlowScores(epe=errors.mean().item(), hits=hits, patches=errors.numel())


def truth_at_patches(truth: Tensor, *, valid: Tensor | None = None, patch_size: int = 16) -> tuple[Tensor, Tensor]:
    """Sample dense flow (B, 2, H, W) in pixels at the centre of each patch.

    The value is the mean of the four pixels around the centre, or the one pixel there if the side is odd. A patch
    counts only if all of them are valid.

    Args:
        valid: (B, H, W) bool, where the truth is known and the pixel counts (say, is not occluded); default: where the
            truth is finite. Flow that is not finite never counts.

    Returns:
        (B, 2, h, w) in pixels, 0 where it does not count, and (B, h, w) bool, where it counts.
    """
    if truth.ndim != 4 or truth.shape[1] != 2 or truth.shape[2] % patch_size or truth.shape[3] % patch_size:
        shape = tuple(truth.shape)
        raise ValueError(f"truth must be (B, 2, H, W) with H and W multiples of {patch_size}, got {shape}")
    known = truth.isfinite().all(dim=1)
    if valid is not None:
        if valid.shape != known.shape:
            raise ValueError(f"valid must be {tuple(known.shape)}, got {tuple(valid.shape)}")
        known = known & valid.bool()

    # Pool a window at the centre of each patch
    window = 2 - patch_size % 2
    margin = (patch_size - window) // 2
    known_truth = truth.masked_fill(~known[:, None], 0)
    mean = F.avg_pool2d(known_truth[..., margin:, margin:], window, stride=patch_size)
    counts = F.avg_pool2d(known[:, margin:, margin:].to(truth.dtype), window, stride=patch_size) == 1
    return mean * counts[:, None], counts


def forward_backward_confidence(forward: Tensor, backward: Tensor, *, patch_size: int = 16) -> Tensor:
    """Return the forward-backward consistency (..., h, w) of two coarse flows, from 0 to 1.

    The backward flow is read, bilinearly, where the forward flow leads; both are (..., 2, h, w) in pixels. With e the
    distance in pixels between start and return, the confidence is exp(-e / patch_size): 1 where the two agree, below
    0.37 where they miss by more than a patch; 0 where the forward flow leads out of the frame.
    """
    if forward.shape != backward.shape or forward.ndim < 3 or forward.shape[-3] != 2:
        shapes = f"{tuple(forward.shape)} and {tuple(backward.shape)}"
        raise ValueError(f"forward and backward flow must both be (..., 2, h, w), got {shapes}")
    leading, (height, width) = forward.shape[:-3], forward.shape[-2:]
    there, back = forward.reshape(-1, 2, height, width), backward.reshape(-1, 2, height, width)
    x = torch.arange(width, device=there.device) + there[:, 0] / patch_size
    y = torch.arange(height, device=there.device)[:, None] + there[:, 1] / patch_size
    normalised = torch.stack([(2 * x + 1) / width - 1, (2 * y + 1) / height - 1], dim=-1)
    returned = sample(back, normalised, "border")
    error = torch.linalg.vector_norm(there + returned, dim=1)
    inside = (x > -0.5) & (x < width - 0.5) & (y > -0.5) & (y < height - 0.5)
    return ((-error / patch_size).exp() * inside).reshape(*leading, height, width)
