"""Validity masks for flow. A pixel is valid if its flow is known, it is not occluded, and its target is in the frame.

In the formulas, f is the forward flow at a pixel and b is the backward flow at that pixel's target. Both arguments
`flow` and `backward` are (B, 2, H, W) in pixels.
"""

import torch
from torch import Tensor

from midway_hub.models.layers.flow import occluded, places, warp
from midway_hub.models.processing.validation import lengths
from midway_hub.training.data.flow_provider.choice import (
    DDFLOW_OFFSET,
    DDFLOW_SLOPE,
    FLOWE_PIXELS,
    FlowProviderSettings,
)

# An interpolated value is known if the known pixels have at least this total weight: 1, up to rounding error
MIN_KNOWN_WEIGHT = 1 - 1e-4


def valid_pixels(flow: Tensor, backward: Tensor | None, settings: FlowProviderSettings) -> Tensor:
    """Return which pixels are visible in the other frame, (B, H, W) bool, using the test `settings.occlusion`.

    `backward` may be None only if that test is `none`.
    """
    if settings.occlusion == "none":
        return in_frame(flow)
    assert backward is not None
    if settings.occlusion == "forward_backward":
        return ~forward_backward_occluded(flow, backward, pixels=settings.occlusion_pixels)
    return ~ddflow_occluded(flow, backward, slope=settings.occlusion_slope, offset=settings.occlusion_offset)


def in_frame(flow: Tensor, *, margin: float = 0.0) -> Tensor:
    """Return which pixels' targets lie within the frame, (B, H, W) bool; False where flow is unknown.

    Args:
        margin: Minimum distance in pixels from the edge of the frame. 0.5 ends at the centres of the outermost pixels.
    """
    height, width = flow.shape[-2:]
    x, y = (places(flow) + flow).unbind(1)
    lower = margin - 0.5
    return (x >= lower) & (x <= width - 1 - lower) & (y >= lower) & (y <= height - 1 - lower)


def forward_backward_error(flow: Tensor, backward: Tensor) -> Tensor:
    """Return the forward-backward error |f + b| in pixels, (B, H, W) float32; NaN where either flow is unknown."""
    forward, warped_backward, known = _warp_backward_flow(flow, backward)
    return torch.where(known, lengths(forward + warped_backward), torch.nan)


def forward_backward_occluded(flow: Tensor, backward: Tensor, *, pixels: float = FLOWE_PIXELS) -> Tensor:
    """FlowE's occlusion test (Xiong et al. 2021): |f + b| > pixels.

    Returns:
        (B, H, W) bool. Also True where either flow is unknown or the target is outside the frame.
    """
    return ~(forward_backward_error(flow, backward) <= pixels) | ~in_frame(flow)


def ddflow_occluded(
    flow: Tensor, backward: Tensor, *, slope: float = DDFLOW_SLOPE, offset: float = DDFLOW_OFFSET
) -> Tensor:
    """DDFlow's occlusion test (Liu et al. 2019): |f + b|^2 > slope (|f|^2 + |b|^2) + offset.

    Returns:
        (B, H, W) bool. Also True where either flow is unknown or the target is outside the frame.
    """
    forward, _, known = _warp_backward_flow(flow, backward)
    return occluded(forward, backward.nan_to_num(0.0), slope=slope, offset=offset) | ~known


def _warp_backward_flow(flow: Tensor, backward: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Sample the backward flow at the targets of the forward flow.

    Returns:
        f and b, both (B, 2, H, W) with unknown flow replaced by 0, and where both are known, (B, H, W) bool.
    """
    forward_known = flow.isfinite().all(dim=1, keepdim=True)
    backward_known = backward.isfinite().all(dim=1, keepdim=True)
    forward = torch.where(forward_known, flow.float(), 0.0)

    # Warp the mask as a third channel, to find the samples that an unknown pixel contributed to
    planes = torch.cat([torch.where(backward_known, backward.float(), 0.0), backward_known.float()], dim=1)
    warped = warp(planes, forward, outside="border")
    return forward, warped[:, :2], forward_known[:, 0] & (warped[:, 2] >= MIN_KNOWN_WEIGHT)
