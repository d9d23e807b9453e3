"""Segmentation of frames, each by itself."""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import repeat
from typing import TYPE_CHECKING, Literal, NamedTuple, cast

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.scales import rescaled_size
from midway_hub.batching import HostRows, check_batch
from midway_hub.batching.workers import interruptible
from midway_hub.inference.core.sizes import Size, short_side
from midway_hub.inference.masks.drawing import Classes
from midway_hub.media.clip import size_of
from midway_hub.models.heads.class_sets import (
    ClassSelection,
    ClassSet,
    ListedClasses,
    ListWithCoarseProbabilities,
    ListWithProbabilities,
    as_keyword,
    checked_selection,
)

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork
    from midway_hub.models.outputs import SegmentationOutput
    from midway_hub.models.processing import Geometry, MidwayImageProcessor

UNLABELLED = 255  # the label of pixels that the processor cropped away
MAX_DEFAULT_SIDE = 432  # pixels; logits have the size of the input, and take 1.3 GB for a photo of 12 megapixels
PANORAMA_RATIO = 2.5  # of the sides, above which a frame is not scaled down to fit the head; cinema has 2.4
WINDOW_STEP = 0.75  # of the side of the windows that it is segmented in instead
SCORE_STRIDE = 4  # pixels between the probabilities that only scores need; about the resolution of the heads

Slide = tuple[int, int] | Literal["default"] | None


@dataclass(frozen=True)
class SegmentOptions:
    """How frames are segmented; `midway_hub.segment` describes the fields."""

    size: Size = None
    slide: Slide = "default"
    keyframes: int | None = None
    confidence: bool = False
    batch: int | None = None
    classes: ClassSelection = None

    def __post_init__(self) -> None:
        check_batch(self.batch)
        short_side(self.size)
        object.__setattr__(self, "classes", checked_selection(self.classes))


class Labelling(NamedTuple):
    """The classes of a frame at its original size."""

    labels: np.ndarray  # (H, W) uint8
    uncertainty: np.ndarray  # (H, W) uint8; see `soft_edges`
    confidence: np.ndarray | None  # (H, W) float32, the probability of each pixel's class, if it was asked for


def segmentation_sizes(net: MidwayNetwork, frame: tuple[int, int], size: Size) -> list[tuple[int, int]]:
    """Return the (height, width) of a frame, and that of its model input."""
    return [frame, _processor_for(net, frame, size).resized(frame)]


def _processor_for(net: MidwayNetwork, frame: tuple[int, int], size: Size) -> MidwayImageProcessor:
    """Return a processor that only resizes a frame, by default to the size that the head was trained at."""
    own = net.image_processor
    scale = net.segmentation_head.config.scale
    side = short_side(size, default=None)
    if size is None and own.scale is not None:
        side = min(own.resized(frame))
    elif size is None and scale is not None:
        side = min(rescaled_size(*frame, scale))
    elif size is None and caps_size(net) and min(frame) > MAX_DEFAULT_SIDE:
        side = MAX_DEFAULT_SIDE

    processor = own.with_short_side(side, multiple=1)  # the network pads
    if size is None and own.fit == "resize":
        processor.size = dict(zip(("height", "width"), own.resized(frame), strict=True))  # type: ignore[assignment]
    return processor


@torch.inference_mode()
def segment_batch(
    net: MidwayNetwork, frames: Tensor, options: SegmentOptions
) -> tuple[Iterator[Labelling], SegmentationOutput, Geometry]:
    """Segment frames (B, 3, H, W) on the network's device, uint8 or in [0, 1].

    Returns:
        The classes of each; and the network's output at the size of its input, with the frames' place in that.
    """
    inputs = _processor_for(net, size_of(frames), options.size)(frames)
    slide = slide_for(net, size_of(inputs["pixel_values"]), options)
    classes: ClassSelection | ClassSet = options.classes
    if isinstance(listed := net.segmentation_head.config.class_set(classes), ListedClasses):
        # Listed classes can be cut out, which takes their probabilities.
        classes = (ListWithProbabilities if options.confidence else ListWithCoarseProbabilities)(**vars(listed))
    with interruptible():
        output = net.segment(inputs["pixel_values"], slide=slide, **as_keyword(classes))

    if output.probabilities is not None:
        confidence = output.probabilities.gather(1, output.labels[:, None])
    elif options.confidence or Classes(output.classes, output.palette).background is not None:  # for soft edges
        confidence = output.logits.float().softmax(1).amax(1, keepdim=True)
    else:
        sampled = output.logits[..., ::SCORE_STRIDE, ::SCORE_STRIDE].float().softmax(1).amax(1, keepdim=True)
        confidence = F.interpolate(sampled, size_of(output.logits), mode="bilinear")
    return restore_labellings(output.labels, confidence[:, 0], net, inputs.geometry, options), output, inputs.geometry


def slide_for(net: MidwayNetwork, size: tuple[int, int], options: SegmentOptions) -> Slide:
    """Choose windows where the head would scale down a panorama, or an input of a size that the user asked for."""
    head = net.segmentation_head
    if options.slide != "default" or head.config.slide is not None or head.max_patches is None:
        return options.slide
    patch = net.config.patch_size
    fits = math.prod(math.ceil(side / patch) for side in size) <= head.max_patches
    if fits or (options.size is None and max(size) <= PANORAMA_RATIO * min(size)):
        return options.slide
    side = patch * max(math.isqrt(head.max_patches), head.max_patches // math.ceil(min(size) / patch))
    return side, round(WINDOW_STEP * side)


def caps_size(net: MidwayNetwork) -> bool:
    """Return whether the default size of a network's input may differ from the original size."""
    head = net.segmentation_head
    return any(limit is not None for limit in (head.max_patches, head.config.scale, net.image_processor.scale))


def restore_labellings(
    labels: Tensor, confidence: Tensor, net: MidwayNetwork, geometry: Geometry, options: SegmentOptions
) -> Iterator[Labelling]:
    """Bring the labels and their confidence, each (B, h, w), of a model input back to the original size."""
    uncertainty = 255 - (255 * confidence.float()).round()
    restored = restore_labels(torch.stack([labels.byte(), uncertainty.byte()], 1), net.image_processor, geometry)
    exact: Iterable[np.ndarray | None] = repeat(None)
    if options.confidence:
        exact = HostRows(cast(Tensor, net.image_processor.undo(confidence, geometry, mode="nearest", fill=0)).float())
    return (Labelling(planes[0], planes[1], values) for planes, values in zip(restored, exact, strict=False))


def restore_labels(labels: Tensor, processor: MidwayImageProcessor, geometry: Geometry) -> HostRows:
    """Bring the labels (B, ..., h, w) of frames of one size back to that size, each (..., H, W) uint8."""
    return HostRows(cast(Tensor, processor.undo(labels.to(torch.uint8), geometry, mode="nearest", fill=UNLABELLED)))
