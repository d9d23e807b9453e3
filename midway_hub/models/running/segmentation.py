"""Running any segmentation head on frames of any size: whole, or in a sliding window (mmsegmentation's rule)."""

from numbers import Integral
from typing import Any

import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.heads.base import patch_map
from midway_hub.models.heads.class_sets import ClassSet, ListWithProbabilities
from midway_hub.models.layers.flow import resized
from midway_hub.models.layers.windows import predict_in_windows, stepped_windows
from midway_hub.models.outputs import Rollout, SegmentationOutput
from midway_hub.models.processing.validation import need_finite
from midway_hub.models.running.encoded_frame import EncodedFrame, Parts, as_frame

FRAMES_AT_ONCE = 8  # windows, over all frames of a batch, that go through the network together


def head_features(frame: EncodedFrame, head: Any) -> tuple[Tensor, ...]:
    """Return the maps (B, D, h, w) that a segmentation head reads: encoder blocks, or backward features."""
    net = frame.net
    if "dynamics" not in head.config.requires:
        tokens = frame.tokens("teacher", head.layers)
        return tuple(patch_map(tokens[layer], frame.grid) for layer in head.layers)
    backward = net.dynamics.backward_features(frame.pair_tokens("teacher", head.layers))
    levels = [net.config.levels[-1] if level == -1 else level for level in head.config.layers]
    return tuple(patch_map(backward[level], frame.grid) for level in levels)


def head_logits(net: Parts, frame: EncodedFrame, classes: ClassSet | None = None) -> Tensor:
    """Return logits (B, K, h', w') at the head's resolution, for a frame whose sides are multiples of the patch."""
    head = net.segmentation_head
    return _classify(head, head_features(frame, head), net.head_pixels("segmentation", frame.pixels), classes)


def _classify(head: Any, features: tuple[Tensor, ...], pixels: Tensor | None, classes: ClassSet | None) -> Tensor:
    if classes in (None, head.config.class_set()):
        return head(features, pixels)  # a plugin's own `forward` may take no classes
    return head(features, pixels, classes)


def segmentation_features(net: Parts, images: Tensor) -> tuple[Tensor, ...]:
    """Return `head_features` of normalised images (B, 3, H, W), whose sides are multiples of the patch size."""
    net.require_head("segmentation")
    return head_features(as_frame(net, images, "images"), net.segmentation_head)


def predict_classes(net: Parts, images: Tensor) -> Tensor:
    """Return `head_logits` of normalised images (B, 3, H, W), whose sides are multiples of the patch size."""
    net.require_head("segmentation")
    return head_logits(net, as_frame(net, images, "images"))


def segment_frame(
    net: Parts, frame: EncodedFrame, slide: tuple[int, int] | None, classes: ClassSet | None = None
) -> SegmentationOutput:
    """Segment a frame of any size; see `MidwayNetwork.segment`. Logits are fp32, and averaged where windows overlap."""
    classes = classes or net.segmentation_head.config.class_set()
    side, step = (max(frame.size), 1) if slide is None else _checked_slide(slide)
    if side >= max(frame.size):
        logits = _pixel_logits(net, frame, classes)
    else:
        window = (min(side, frame.size[0]), min(side, frame.size[1]))
        offsets = stepped_windows(frame.size, window, (min(step, window[0]), min(step, window[1])))

        def predict(pixels: Tensor) -> Tensor:
            return _pixel_logits(net, EncodedFrame(net, pixels), classes)

        logits = predict_in_windows(predict, [frame.pixels], offsets, window, at_once=FRAMES_AT_ONCE)
    return _output(logits, classes)


def segment_rollout(net: Parts, rollout: Rollout, classes: ClassSet) -> SegmentationOutput:
    """Segment predicted features. There are no pixels, so the edges are those of the patches, interpolated."""
    if rollout.last is None:
        raise ValueError("this rollout has no `last`, so it cannot be segmented; only warping dynamics predict that")
    head = net.segmentation_head
    maps = {
        level: patch_map(each.flatten(0, 1), rollout.grid)
        for level, each in zip(rollout.levels, rollout.predicted, strict=True)
    }
    maps[net.config.depth - 1] = rollout.last.flatten(0, 1)
    if not maps.keys() >= {*head.layers}:
        raise ValueError(f"the segmentation head reads the blocks {head.layers}, but the rollout has {tuple(maps)}")

    logits = _classify(head, tuple(maps[layer] for layer in head.layers), None, classes)
    size = [side * net.config.patch_size for side in rollout.grid]
    output = _output(F.interpolate(logits.float(), size=size, mode="bilinear"), classes)
    leading = rollout.last.shape[:2]
    return output.map(lambda values: values.unflatten(0, leading))


def _output(logits: Tensor, classes: ClassSet) -> SegmentationOutput:
    need_finite(logits, "the segmentation")  # argmax would hide it
    probabilities = None
    if isinstance(classes, ListWithProbabilities):
        logits, probabilities = classes.split(logits)
    return SegmentationOutput(
        logits=logits,
        labels=logits.max(dim=1).indices,
        classes=classes.names,
        palette=classes.palette,
        probabilities=probabilities,
    )


def _pixel_logits(net: Parts, frame: EncodedFrame, classes: ClassSet) -> Tensor:
    """Pad a frame or scale it down, as the head asks; classify it; and return logits (B, K, H, W) at its size."""
    height, width = frame.size
    rows, columns = net.segmentation_head.patch_grid(frame.size)
    size = (rows * net.config.patch_size, columns * net.config.patch_size)
    if size[0] >= height and size[1] >= width:
        logits = head_logits(net, frame.padded(size), classes)
        return F.interpolate(logits.float(), size=size, mode="bilinear")[..., :height, :width]

    logits = head_logits(net, frame.with_pixels(resized(frame.pixels, size)), classes)
    return F.interpolate(logits.float(), size=frame.size, mode="bilinear")


def _checked_slide(slide: object) -> tuple[int, int]:
    pair = tuple(slide) if isinstance(slide, tuple | list) else ()
    if len(pair) != 2 or not all(isinstance(number, Integral) and not isinstance(number, bool) for number in pair):
        raise ValueError(
            f"slide must be (window size, step) in pixels, such as (512, 341), or None for whole frames; got {slide!r}"
        )
    side, step = map(int, pair)
    if side < 1:
        raise ValueError(f"the window size in slide must be at least 1 pixel, got {side}")
    if not 1 <= step <= side:
        raise ValueError(f"the step in slide must be between 1 and the window size {side}, got {step}")
    return side, step
