"""Segmentation of single frames."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from midway_hub._parallel import interruptible
from midway_hub.inference.sizes import Size, short_side
from midway_hub.media.clip import size_of

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork
    from midway_hub.outputs import SegmentationOutput
    from midway_hub.processing import Geometry, MidwayImageProcessor

UNLABELLED = 255  # the label of pixels that the processor cropped away
MAX_DEFAULT_SIDE = 432  # pixels; logits have the size of the input, and take 1.3 GB for a photo of 12 megapixels

Slide = tuple[int, int] | Literal["default"] | None


@dataclass(frozen=True)
class SegmentOptions:
    """How frames are segmented; `midway_hub.segment` describes the fields."""

    size: Size = None
    slide: Slide = "default"
    keyframes: int | None = None
    confidence: bool = False

    def __post_init__(self) -> None:
        short_side(self.size)


class Labelling(NamedTuple):
    """The classes of a frame at its original size."""

    labels: np.ndarray  # (H, W) uint8
    confidence: np.ndarray | None  # (H, W) float32, the probability of each pixel's class, if it was asked for


@torch.inference_mode()
def segment_frame(
    net: MidwayNetwork, frame: Tensor, options: SegmentOptions
) -> tuple[Labelling, SegmentationOutput, Geometry]:
    """Segment a frame (3, H, W) in [0, 1].

    Returns:
        Its classes; and the network's output at the size of its input, with the frame's place in that.
    """
    side = short_side(options.size, default=None)
    if options.size is None and caps_size(net) and min(size_of(frame)) > MAX_DEFAULT_SIDE:
        side = MAX_DEFAULT_SIDE
    inputs = net.image_processor.with_short_side(side, multiple=1)([frame])  # the network pads
    with interruptible():
        output = net.segment(inputs["pixel_values"].to(net.device), slide=options.slide)

    probabilities = output.logits.float().softmax(1) if options.confidence else None
    return restore_labelling(output.labels, probabilities, net, inputs.geometry), output, inputs.geometry


def caps_size(net: MidwayNetwork) -> bool:
    """Return whether the default size of a network's input may be below the original size."""
    return net.segmentation_head.max_patches is not None


def restore_labelling(
    labels: Tensor, probabilities: Tensor | None, net: MidwayNetwork, geometry: Geometry
) -> Labelling:
    """Bring the labels (1, h, w) and class probabilities (1, K, h, w) of a model input back to the original size."""
    processor = net.image_processor
    confidence = None
    if probabilities is not None:
        confidence = processor.undo(probabilities.amax(1), geometry, mode="nearest", fill=0)[0].float().cpu().numpy()
    return Labelling(restore_labels(labels, processor, geometry), confidence)


def restore_labels(labels: Tensor, processor: MidwayImageProcessor, geometry: Geometry) -> np.ndarray:
    """Bring the labels (1, h, w) of a model input back to the frame's original size, (H, W) uint8."""
    return processor.undo(labels.to(torch.uint8), geometry, mode="nearest", fill=UNLABELLED)[0].cpu().numpy()
