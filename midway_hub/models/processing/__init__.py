"""Converts frames of any kind and size to model input, and dense outputs back to the original size.

A frame is a path, an http(s) URL, a PIL image, an array or a tensor. Files and PIL images are turned upright as their
EXIF orientation says.

Arrays: a numpy array is channels-last, (H, W), (H, W, C), (T, H, W, C) or (B, T, H, W, C); a torch tensor is
channels-first, (H, W), (C, H, W), (T, C, H, W) or (B, T, C, H, W). C is 1 (grey), 3 (RGB) or 4 (RGBA). If the
usual axis has another length and the other candidate has length 3, that one is used: a tensor
(480, 640, 3) is read as (H, W, C), an array (3, 480, 640) as (C, H, W).

Values: uint8 is 0..255, and floats are in [0, 1] already. uint16 is scaled to the bit depth that its values use, or
stretched if they use a narrow range; a list or a stack shares one scale.
Grey is repeated to RGB. An image with alpha is composited over mid-grey. A fourth channel that is constant, or has a
texture as near infrared does, is ignored.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from midway_hub.media.frames import load_clips, load_frame, load_frames
from midway_hub.models.processing.geometry import Geometry, Placement
from midway_hub.models.processing.normalisation import IMAGENET, Normalisation

if TYPE_CHECKING:
    from midway_hub.models.processing.processor import (
        MidwayImageProcessor,
        MidwayInputs,
        read_processor,
        register_image_processor,
    )

__all__ = [
    "IMAGENET",
    "Geometry",
    "MidwayImageProcessor",
    "MidwayInputs",
    "Normalisation",
    "Placement",
    "load_clips",
    "load_frame",
    "load_frames",
    "read_processor",
    "register_image_processor",
]


def __getattr__(name: str) -> Any:
    """Import the processor, and with it transformers, on first use."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.processor"), name)
