"""Coarse optical flow without a flow head, from the peaks of heatmaps (paper section 4.4)."""

from typing import Literal

import torch
from torch import Tensor

from midway_hub.models.processing.validation import need_finite

Rule = Literal["peak", "soft"]


def coarse_flow(
    heatmaps: Tensor, *, patch_size: int = 16, rule: Rule = "peak", temperature: float = 0.05, radius: int | None = 2
) -> Tensor:
    """Read one displacement per patch off the heatmaps of all patches.

    Args:
        heatmaps: (..., N, h, w): for each of the N = h·w source patches, row by row, a score of every target patch.
        rule: `"peak"`: the highest target patch. `"soft"`: the mean position weighted by softmax(score / temperature),
            which can fall between patches.
        temperature: Of the softmax; smaller is closer to the peak.
        radius: The softmax covers target patches up to this many rows and columns from the peak; None: all of them.

    Returns:
        (..., 2, h, w) in pixels from source to target, x to the right, then y downwards.
    """
    height, width = _checked_grid(heatmaps)
    if rule not in ("peak", "soft"):
        raise ValueError(f"rule must be 'peak' or 'soft', got {rule!r}")
    if temperature <= 0 or (radius is not None and radius < 0):
        raise ValueError(f"temperature must be above 0 and radius at least 0, got {temperature} and {radius}")
    scores = heatmaps.flatten(-2)
    rows = torch.arange(height, device=scores.device).repeat_interleave(width)
    columns = torch.arange(width, device=scores.device).repeat(height)
    places = torch.stack([columns, rows], dim=-1)  # (N, 2): x, y of every patch
    target = places[scores.argmax(dim=-1)].to(scores.dtype)
    if rule == "soft":
        if radius is not None:
            distance = (places - target[..., None, :]).abs().amax(dim=-1)
            scores = scores.masked_fill(distance > radius, -torch.inf)
        with torch.autocast(scores.device.type, enabled=False):  # half precision would round the coordinates
            target = (scores / temperature).softmax(dim=-1) @ places.to(scores.dtype)
    return ((target - places) * patch_size).transpose(-1, -2).unflatten(-1, (height, width))


def calibrated_flow(
    heatmaps: Tensor, still: Tensor, *, patch_size: int = 16, temperature: float = 0.1, radius: int | None = 1
) -> Tensor:
    """Estimate sub-patch motion as the offset of a patch's response from its response to a static pair.

    A patch's surroundings bias its heatmap even when nothing moves. `still`, the heatmaps of the source frame with
    itself as the target, measures that bias, which is subtracted.

    The other arguments and the result are those of `coarse_flow`.
    """
    if heatmaps.shape != still.shape:
        shapes = f"{tuple(heatmaps.shape)} and {tuple(still.shape)}"
        raise ValueError(f"heatmaps and still must have the same shape, got {shapes}")
    moved, rest = (
        coarse_flow(some, patch_size=patch_size, rule="soft", temperature=temperature, radius=radius)
        for some in (heatmaps, still)
    )
    return moved - rest


def _checked_grid(heatmaps: Tensor) -> tuple[int, int]:
    shape = tuple(heatmaps.shape)
    if heatmaps.ndim < 3 or shape[-3] != shape[-2] * shape[-1]:
        raise ValueError(f"heatmaps must cover all source patches, with shape (..., h·w, h, w), got {shape}")
    need_finite(heatmaps, "a heatmap")
    return shape[-2], shape[-1]
