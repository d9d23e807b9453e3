"""Classes of frames in memory."""

from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from midway_hub.models.network import MidwayNetwork
from midway_hub.processing import Geometry, MidwayImageProcessor

UNLABELLED = 255  # of pixels that the processor cropped away


@torch.inference_mode()
def labels_of(
    net: MidwayNetwork,
    frame: Any,
    *,
    size: int | None = None,
    slide: tuple[int, int] | Literal["default"] | None = "default",
) -> np.ndarray:
    """Segment one frame.

    Args:
        net: A network with a segmentation head.
        frame: Anything that `load_frame` takes.
        size: Short side of the network's input in pixels; default: the original size.
        slide: Side and stride of the sliding window, as for `MidwayNetwork.segment`.

    Returns:
        (H, W) uint8, the class of every pixel at the frame's original size.

    Raises:
        MissingHeadError: The network has no segmentation head.
    """
    processor = net.image_processor.with_short_side(size, multiple=1)
    inputs = processor([frame])
    labels = net.segment(inputs["pixel_values"].to(net.device), slide=slide).labels
    return restore_labels(labels, processor, inputs.geometry)


def restore_labels(labels: Tensor, processor: MidwayImageProcessor, geometry: Geometry) -> np.ndarray:
    """Bring the labels (1, h, w) of a model input back to the frame's original size, (H, W) uint8."""
    return processor.undo(labels.to(torch.uint8), geometry, mode="nearest", fill=UNLABELLED)[0].cpu().numpy()
