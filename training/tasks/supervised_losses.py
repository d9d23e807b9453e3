"""Losses of optical flow against ground truth (CroCo v2, RAFT).

Each loss is a mean, in fp32, over the pixels of the batch whose ground-truth flow is valid, finite and shorter than
`max_flow` pixels. It is 0 if there are no such pixels. Below, e is the estimated minus the ground-truth flow.
"""

import math
from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.heads.flow import Matching, bounded_scale
from midway_hub.models.layers.flow import warp
from midway_hub.models.layers.windows import pad_to, round_up
from midway_hub.models.processing.validation import lengths
from midway_hub.training.engine.whole_batch import batch_share
from midway_hub.training.methods.losses import at_least_float32

MAX_FLOW = 10_000.0  # pixels; larger ground-truth flow is excluded from the losses

BALANCE_OFFSET = 0.3  # added to a pair's robust error before it is inverted; limits the weight of the easiest pairs


def bounded_laplacian(
    estimate: Tensor,
    flow: Tensor,
    valid: Tensor,
    *,
    max_flow: float = MAX_FLOW,
    bounds: tuple[float, float] = (0.25, 4.0),
) -> Tensor:
    """Return CroCo v2's flow loss: the mean of |e|₁ / d + log d, with the scale d = (b - a) · sigmoid(s) + a.

    Args:
        estimate: (B, 3, H, W): flow in pixels, and the raw scale s.
        flow: Ground truth (B, 2, H, W) in pixels.
        valid: (B, H, W) bool.
        bounds: a and b in pixels.

    Raises:
        ValueError: The shapes do not match, or `valid` is not bool.
    """
    error, raw_scale, mask = _l1_error(estimate, flow, valid, max_flow, channels=3)
    scale = bounded_scale(raw_scale, bounds)
    return masked_mean(error / scale + scale.log(), mask) * batch_share(mask.sum())


def sequence_l1(
    estimates: Sequence[Tensor],
    flow: Tensor,
    valid: Tensor,
    *,
    gamma: float = 0.8,
    max_flow: float = MAX_FLOW,
    weights: Tensor | None = None,
) -> Tensor:
    """Return the sum over N estimates of gamma^(N - i) times the mean |e|₁ of estimate i (RAFT, equation 7).

    Args:
        estimates: (B, 2, H, W) each in pixels, first to last.
        flow: Ground truth (B, 2, H, W) in pixels.
        valid: (B, H, W) bool.
        gamma: Weight of each estimate relative to the next one.
        weights: Per-pixel weights (B, H, W); default: uniform.

    Raises:
        ValueError: The shapes do not match, or `valid` is not bool.
    """
    total = flow.new_zeros(())
    for index, estimate in enumerate(estimates):
        error, _, mask = _l1_error(estimate, flow, valid, max_flow, channels=2)
        if weights is not None:
            error = error * weights
        total = total + gamma ** (len(estimates) - 1 - index) * masked_mean(error, mask)
    return total * batch_share(mask.sum())


def multiscale_robust(
    estimates: Sequence[Tensor], flow: Tensor, valid: Tensor, *, gamma: float, max_flow: float, weights: Tensor | None
) -> Tensor:
    """Return a sequence loss over pyramid levels with the robust penalty (|e|₁ + 0.05)^0.7, which rewards precision.

    Each estimate is (B, 2, h, w), in cells of its own grid. It is compared at its own resolution, with e in pixels of
    the frame. The other arguments are those of `sequence_l1`.
    """
    # Stack flow, mask and weight into (B, 4, H, W), and sample that once per resolution
    mask = (valid & (lengths(flow) < max_flow))[:, None]
    pixel_weights = mask if weights is None else weights[:, None]
    ground_truth = torch.cat([torch.where(mask, flow, 0.0), mask, pixel_weights], 1)
    estimates_by_size = {estimate.shape[-2:]: estimate for estimate in estimates}
    samples_by_size = {size: _sample_at_cells(ground_truth, estimate) for size, estimate in estimates_by_size.items()}
    shares = _shares_by_cell_size(mask)

    total = flow.new_zeros(())
    for estimate in estimates:
        samples, cell_size = samples_by_size[estimate.shape[-2:]]
        error = _robust_penalty((cell_size * estimate - samples[:, :2]).abs().sum(1))
        cell_weights = samples[:, 3]
        cell_mask = samples[:, 2] == 1  # all interpolated pixels are valid
        total = gamma * total + masked_mean(error * cell_weights, cell_mask) * shares[cell_size]
    return total


def matching_cross_entropy(
    matchings: Sequence[Matching], flow: Tensor, visible: Tensor, weights: Tensor | None = None
) -> Tensor:
    """Return the mean negative log-probability of the true match, summed over the matchings.

    Args:
        matchings: Query and key descriptors, whose dot products are the logits.
        flow: Ground truth (B, 2, H, W) in pixels.
        visible: (B, H, W) bool, the pixels that have a match in the target frame.
        weights: Per-pixel weights (B, H, W); default: uniform.
    """
    # Stack flow, mask and weight into (B, 4, H, W), to sample them together
    mask = (visible & flow.isfinite().all(1))[:, None]
    pixel_weights = mask if weights is None else weights[:, None]
    ground_truth = torch.cat([torch.where(mask, flow, 0.0), mask, pixel_weights], 1)

    total = flow.new_zeros(())
    for matching in matchings:
        # Interpolate the key at each query's true match
        samples, cell_size = _sample_at_cells(ground_truth, matching.keys)
        true_keys = warp(matching.keys, samples[:, :2] / cell_size, outside="border")

        # Logits of the true matches, for every `stride`-th query
        subset = (..., slice(None, None, matching.stride), slice(None, None, matching.stride))
        queries = matching.queries[subset].flatten(2)
        true_logits = (queries * true_keys[subset].flatten(2)).sum(1)
        has_match, weight = samples[subset][:, 2:].flatten(2).unbind(1)

        # Cross-entropy of the softmax over all keys
        logits = queries.mT @ matching.keys.flatten(2)
        loss = masked_mean(weight * (logits.float().logsumexp(2) - true_logits), has_match == 1)
        total = total + loss * _shares_by_cell_size(mask, matching.stride)[cell_size]
    return total


@torch.no_grad()
def balancing_weights(estimate: Tensor, flow: Tensor, valid: Tensor) -> Tensor:
    """Return loss weights (B, H, W) that are constant within a pair and decrease with its mean robust error."""
    error, _, mask = _l1_error(estimate, flow, valid, MAX_FLOW, channels=2)
    pair_errors = (_robust_penalty(error) * mask).sum((1, 2)) / mask.sum((1, 2)).clamp(min=1)
    return (1 / (pair_errors + BALANCE_OFFSET))[:, None, None].expand_as(error)


def _robust_penalty(error: Tensor) -> Tensor:
    return (error + 0.05) ** 0.7


def _sample_at_cells(maps: Tensor, level: Tensor) -> tuple[Tensor, int]:
    """Sample maps (B, C, H, W) at the cell centres of a pyramid level (B, C', h, w).

    Returns:
        The samples (B, C, h, w), and the side of a cell in pixels.
    """
    cell_size = 2 ** round(math.log2(maps.shape[-1] / level.shape[-1]))
    padded = pad_to(maps, round_up((maps.shape[-2], maps.shape[-1]), cell_size))
    return F.interpolate(padded, size=level.shape[-2:], mode="bilinear"), cell_size


def _shares_by_cell_size(mask: Tensor, stride: int = 1) -> dict[int, Tensor]:
    """Return the `batch_share` of every `stride`-th cell in a mask (B, 1, H, W), by the side of a cell in pixels.

    All sides are counted, because a head that chooses its levels at random may use others while a pass is counted.
    """
    mask = mask.float()
    sizes = [2**level for level in range(round(math.log2(mask.shape[-1])) + 1)]
    counts = []
    for size in sizes:
        padded = pad_to(mask, round_up((mask.shape[-2], mask.shape[-1]), size))
        cells = F.interpolate(padded, scale_factor=1 / size, mode="bilinear")
        counts.append((cells[..., ::stride, ::stride] == 1).sum())
    return dict(zip(sizes, batch_share(torch.stack(counts)), strict=True))


def _l1_error(
    estimate: Tensor, flow: Tensor, valid: Tensor, max_flow: float, channels: int
) -> tuple[Tensor, Tensor, Tensor]:
    """Compare an estimate (B, `channels`, H, W) with the ground truth.

    Returns:
        |du| + |dv|, the estimate's last channel, and the mask of pixels that enter the loss, each (B, H, W). The first
        two are 0 outside the mask.
    """
    batch_size, _, *size = estimate.shape
    if (
        estimate.shape[1] != channels
        or flow.shape != (batch_size, 2, *size)
        or valid.shape != (batch_size, *size)
        or valid.dtype != torch.bool
    ):
        raise ValueError(
            f"expected an estimate (B, {channels}, H, W), flow (B, 2, H, W) and valid (B, H, W) bool, got "
            f"{tuple(estimate.shape)}, {tuple(flow.shape)} and {tuple(valid.shape)} {valid.dtype}"
        )

    estimate = at_least_float32(estimate)
    flow = at_least_float32(flow)
    mask = valid & flow.isfinite().all(1) & (lengths(flow) < max_flow)

    # Mask the inputs rather than the error: the gradient of 0 · NaN would be NaN
    estimate = torch.where(mask[:, None], estimate, 0.0)
    flow = torch.where(mask[:, None], flow, 0.0)
    return (estimate[:, :2] - flow).abs().sum(1), estimate[:, -1], mask


def masked_mean(values: Tensor, mask: Tensor) -> Tensor:
    return torch.where(mask, values, 0.0).sum() / mask.sum().clamp(min=1)
