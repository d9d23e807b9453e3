"""Which pixels of a flow field are valid: known, not occluded, and with a target inside the frame."""

from __future__ import annotations

import torch
from torch import Tensor

from midway_hub.models.layers.flow import occluded, places, warp
from midway_hub.processing.validation import lengths
from midway_hub.training.data.flow_provider.choice import (
    DDFLOW_OFFSET,
    DDFLOW_SLOPE,
    FLOWE_PIXELS,
    FlowProviderSettings,
)

KNOWN = 1 - 1e-4  # interpolated weight of known pixels at which all of them are known; only rounding keeps it from 1


def valid_pixels(flow: Tensor, backward: Tensor | None, settings: FlowProviderSettings) -> Tensor:
    """Return which pixels are visible in the other frame, (B, H, W) bool, by the test of `settings.occlusion`."""
    if settings.occlusion == "none":
        return in_frame(flow)
    assert backward is not None
    if settings.occlusion == "forward_backward":
        return ~forward_backward_occluded(flow, backward, pixels=settings.occlusion_pixels)
    return ~ddflow_occluded(flow, backward, slope=settings.occlusion_slope, offset=settings.occlusion_offset)


def in_frame(flow: Tensor, *, margin: float = 0.0) -> Tensor:
    """Return which pixels' targets lie within the frame, (B, H, W) bool; False where flow is unknown.

    A margin of 0.5 ends at the middle of the outermost pixels, not at the frame's very edge.
    """
    height, width = flow.shape[-2:]
    x, y = (places(flow) + flow).unbind(1)
    least = margin - 0.5
    return (x >= least) & (x <= width - 1 - least) & (y >= least) & (y <= height - 1 - least)


def forward_backward_error(flow: Tensor, backward: Tensor) -> Tensor:
    """Return |f(x) + b(x + f(x))| in pixels, (B, H, W) float32; NaN where either flow is unknown."""
    along, back, known = _there_and_back(flow, backward)
    return torch.where(known, lengths(along + back), torch.nan)


def forward_backward_occluded(flow: Tensor, backward: Tensor, *, pixels: float = FLOWE_PIXELS) -> Tensor:
    """Return which pixels are occluded, (B, H, W) bool: |f + b(f)| > pixels (Xiong et al. 2021)."""
    return ~(forward_backward_error(flow, backward) <= pixels) | ~in_frame(flow)


def ddflow_occluded(
    flow: Tensor, backward: Tensor, *, slope: float = DDFLOW_SLOPE, offset: float = DDFLOW_OFFSET
) -> Tensor:
    """Return which pixels are occluded: |f + b(f)|^2 > slope (|f|^2 + |b(f)|^2) + offset (Liu et al. 2019)."""
    along, _, known = _there_and_back(flow, backward)
    return occluded(along, backward.nan_to_num(0.0), slope=slope, offset=offset) | ~known


def _there_and_back(flow: Tensor, backward: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return the flow, 0 where unknown; the backward flow at its targets; and whether both are known, (B, H, W)."""
    known, known_back = (each.isfinite().all(dim=1, keepdim=True) for each in (flow, backward))
    along = torch.where(known, flow.float(), 0.0)
    both = torch.cat([torch.where(known_back, backward.float(), 0.0), known_back.float()], dim=1)
    found = warp(both, along, outside="border")
    return along, found[:, :2], known[:, 0] & (found[:, 2] >= KNOWN)
