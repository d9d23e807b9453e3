"""Segmentation of single frames in memory."""

from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from midway_hub.models.network import MidwayNetwork
from midway_hub.processing import Geometry, MidwayImageProcessor, load_frame

UNLABELLED = 255  # the label of pixels that the processor cropped away
MAX_DEFAULT_SIDE = 432  # pixels; logits have the size of the input, and take 1.3 GB for a photo of 12 megapixels

LabelSize = int | Literal["original"] | None
Slide = tuple[int, int] | Literal["default"] | None


@torch.inference_mode()
def labels_of(
    net: MidwayNetwork,
    frame: Any,
    *,
    size: LabelSize = None,
    slide: Slide = "default",
) -> np.ndarray:
    """Segment one frame.

    Args:
        net: A network with a segmentation head.
        frame: Anything that `load_frame` takes.
        size: Short side of the network's input in pixels, or `"original"`. Default: the original size, but at most
            `MAX_DEFAULT_SIDE` for a head that reduces large frames for the encoder anyway.
        slide: Side and stride of the sliding window, as for `MidwayNetwork.segment`.

    Returns:
        (H, W) uint8, the class of every pixel at the frame's original size.

    Raises:
        MissingHeadError: The network has no segmentation head.
    """
    net.require_segmentation_head()
    image = load_frame(frame)
    processor = label_processor(net, (image.shape[-2], image.shape[-1]), size)
    inputs = processor([image])
    labels = net.segment(inputs["pixel_values"].to(net.device), slide=slide).labels
    return restore_labels(labels, processor, inputs.geometry)


def label_processor(net: MidwayNetwork, frame: tuple[int, int], size: LabelSize = None) -> MidwayImageProcessor:
    """Return the processor for segmenting frames of a (height, width); it leaves padding to the network."""
    if size is None and caps_size(net) and min(frame) > MAX_DEFAULT_SIDE:
        size = MAX_DEFAULT_SIDE
    return net.image_processor.with_short_side(None if size == "original" else size, multiple=1)


def caps_size(net: MidwayNetwork) -> bool:
    """Return whether the default size of a network's input may be below the original size."""
    return net.segmentation_head.max_patches is not None


def restore_labels(labels: Tensor, processor: MidwayImageProcessor, geometry: Geometry) -> np.ndarray:
    """Bring the labels (1, h, w) of a model input back to the frame's original size, (H, W) uint8."""
    return processor.undo(labels.to(torch.uint8), geometry, mode="nearest", fill=UNLABELLED)[0].cpu().numpy()
