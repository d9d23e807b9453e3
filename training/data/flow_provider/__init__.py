"""Optical flow for the methods that train with it: flow providers, validity masks, and cropping flow to the views.

Flow is (B, 2, H, W) in pixels, x then y. Pixel (0, 0) has its centre at (0, 0) and extends from -0.5 to 0.5. NaN marks
unknown flow, which never counts as valid.
"""

from midway_hub.training.data.flow_provider.batches import FlowAsked, crop_flow
from midway_hub.training.data.flow_provider.choice import FlowProviderSettings, open_flow_provider
from midway_hub.training.data.flow_provider.providers import WORLD, CachedFlow, FlowProvider, Names
from midway_hub.training.data.flow_provider.validity import (
    ddflow_occluded,
    forward_backward_error,
    forward_backward_occluded,
    in_frame,
    valid_pixels,
)

__all__ = [
    "WORLD",
    "CachedFlow",
    "FlowAsked",
    "FlowProvider",
    "FlowProviderSettings",
    "Names",
    "crop_flow",
    "ddflow_occluded",
    "forward_backward_error",
    "forward_backward_occluded",
    "in_frame",
    "open_flow_provider",
    "valid_pixels",
]
