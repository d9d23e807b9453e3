"""Segmentation and propagation with the encoder on keyframes: optical flow carries their scores to the other frames.

A frame between two keyframes blends the scores of both, weighted by how near they are and how well their pixels match.
The flow of consecutive frames is chained first, so scores are resampled only once and stay sharp. Where the flow does
not explain a pair, as at a cut, both of its frames become keyframes. `benchmarks/quality/keyframes.py` measures it.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, pairwise
from typing import Any, TypeVar

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._iterators import with_keys
from midway_hub._memory import release_free_memory
from midway_hub._parallel import parallel_map
from midway_hub.inference.labels import Labelling, SegmentOptions, restore_labelling, segment_frame
from midway_hub.inference.reliability import is_unreliable
from midway_hub.inference.sizes import of_one_size
from midway_hub.media.clip import Clip, VideoClip, check_integer
from midway_hub.models.flow_inference import FlowEstimator
from midway_hub.models.frames import EncodedFrame
from midway_hub.models.layers.conv import channels_last
from midway_hub.models.layers.flow import inverted, resize_flow, resized, warp
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.pixel_flow import pixel_flow
from midway_hub.processing import IMAGENET, Geometry, load_frame
from midway_hub.tracking.propagation import Encoder, SoftLabels, propagate_labels, propagate_soft_labels
from midway_hub.tracking.propagation_protocols import PropagationProtocol

DEFAULT_INTERVAL = 5  # frames from one keyframe to the next
PROPAGATION_INTERVAL = 4  # the same for propagation, at most
MIN_ENCODER_WIDTH = 384  # ViT-S; a smaller encoder costs no more than the flow
FLOW_SIDE = 128  # short side in pixels at which flow is estimated
SCORE_SIDE = 192  # short side in pixels at which scores are carried, at most; about twice that of the heads
MATCH_TOLERANCE = 0.2  # difference of normalised pixels at which a keyframe's weight falls by a factor of e
MAX_OBJECT_ERROR = 0.45  # mean difference of normalised pixels along the flow from which it has lost an object

Blend = Callable[[Tensor, Tensor], Tensor]
"""Maps the scores (1, K, h, w) of two keyframes to those of a frame between them."""

K = TypeVar("K")
T = TypeVar("T")


def keyframe_interval(
    net: MidwayNetwork, keyframes: int | None = None, *, every: int = 1, default: int = DEFAULT_INTERVAL
) -> int:
    """Choose how many frames lie from one keyframe to the next.

    Args:
        net: The network whose encoder runs on the keyframes.
        keyframes: The user's choice; None: `default` frames of the video, or 1 for a tiny encoder.
        every: The stride at which the video is read.

    Returns:
        The interval in frames that are read; 1 runs the encoder on every frame.

    Raises:
        ValueError: `keyframes` is not a positive integer.
    """
    if keyframes is None:
        return max(1, default // max(every, 1)) if net.config.embed_dim >= MIN_ENCODER_WIDTH else 1
    check_integer("keyframes", keyframes, minimum=1)
    return int(keyframes)


def clip_keyframes(net: MidwayNetwork, clip: Clip, keyframes: int | None, default: int = DEFAULT_INTERVAL) -> int:
    """Do as `keyframe_interval` for a clip. Separate images may be unrelated, so by default each is a keyframe."""
    if keyframes is None and not isinstance(clip, VideoClip):
        return 1
    return keyframe_interval(net, keyframes, every=clip.every, default=default)


def segment_frames(net: MidwayNetwork, frames: Iterable[Any], options: SegmentOptions) -> Iterator[Labelling]:
    """Segment consecutive frames at constant memory. Labels are yielded when the next keyframe has been read.

    Args:
        net: A network with a segmentation head. The flow comes from the bundled fast head, whatever the network.
        frames: Each anything that `load_frame` takes; of one size, unless every frame is a keyframe.
        options: The encoder runs on every `keyframes`-th frame, on the last one, and on both sides of a cut or of
            unreliable flow. Default: `keyframe_interval`'s choice.

    Raises:
        ValueError: At once, `keyframes` is invalid. While iterating, frames differ in size.
        MissingHeadError: The network has no segmentation head.
    """
    net.require_segmentation_head()
    interval = keyframe_interval(net, options.keyframes)
    if interval == 1:
        return parallel_map(lambda frame: segment_frame(net, frame, options)[0], map(load_frame, frames))
    segmenter = _Segmenter(net, options)
    results = _interpolated(frames, interval, net.device, partial(parallel_map, segmenter.keyframe), segmenter.between)
    return (result.labelling if isinstance(result, _Keyframe) else result for result in results)


@dataclass(frozen=True)
class _Step:
    """A frame at the size of the flow, and how it was reached."""

    pixels: Tensor  # (1, 3, h, w), normalised
    flow: Tensor | None  # (1, 2, h, w) from the previous frame; None if there is none, or if it is unreliable


@dataclass(frozen=True)
class _Keyframe:
    """What the network says about a frame."""

    labelling: Labelling
    scores: Tensor  # (1, K, h, w) probabilities
    present: Tensor  # (K,) bool, the classes that win anywhere
    geometry: Geometry


class _Segmenter:
    """Runs the network on keyframes, and turns carried scores into labels of the same kind."""

    def __init__(self, net: MidwayNetwork, options: SegmentOptions) -> None:
        self._net = net
        self._options = options

    @torch.inference_mode()
    def keyframe(self, frame: Tensor) -> _Keyframe:
        release_free_memory()  # memory peaks in the encoder
        labelling, output, geometry = segment_frame(self._net, frame, self._options)
        size = _reduced(geometry.model_size, SCORE_SIDE)
        return _Keyframe(
            labelling=labelling,
            scores=F.interpolate(output.logits, size, mode="bilinear").softmax(1),  # smooth, so no antialiasing
            present=output.labels.flatten().bincount(minlength=len(output.classes)) > 0,
            geometry=geometry,
        )

    @torch.inference_mode()
    def between(self, start: _Keyframe, end: _Keyframe, blend: Blend) -> Labelling:
        """Return the labels of a frame between two keyframes."""
        classes = (start.present | end.present).nonzero()[:, 0]
        scores = blend(start.scores[:, classes], end.scores[:, classes])
        scores = F.interpolate(channels_last(scores), start.geometry.model_size, mode="bilinear")
        probabilities = scores if self._options.confidence else None
        return restore_labelling(classes[scores.max(1).indices], probabilities, self._net, start.geometry)


def propagate_by_keyframes(
    encode: Encoder,
    frames: Iterable[Any],
    first_labels: np.ndarray,
    protocol: PropagationProtocol,
    *,
    interval: int,
    device: torch.device | str = "cpu",
) -> Iterator[np.ndarray]:
    """Do as `propagate_labels` on keyframes, at most `interval` apart; an interval of 1 is the protocol itself.

    Keyframes are closer together at cuts, and while the flow loses an object, as when a body turns quickly.
    """
    if interval == 1:
        return propagate_labels(encode, frames, first_labels, protocol, device=device)

    def between(start: SoftLabels, end: SoftLabels, blend: Blend) -> SoftLabels:
        size = _reduced(start.size, SCORE_SIDE)
        return replace(end, maps=blend(start.scores(size), end.scores(size))[0], normalise=False)

    propagate = partial(propagate_soft_labels, encode, first_labels=first_labels, protocol=protocol, device=device)
    results = _interpolated(frames, interval, torch.device(device), propagate, between, _follows_objects)
    return (soft.labels() for soft in results)


def _follows_objects(start: SoftLabels, span: Sequence[_Step]) -> bool:
    """Return whether the flow leads every object of a keyframe to pixels like its own at the end of a span."""
    source = span[0].pixels
    flow = _chained([step.flow for step in span[1:] if step.flow is not None])
    errors = (warp(span[-1].pixels, flow, outside="border") - source).abs().mean(1).flatten()
    objects = start.scores((source.shape[-2], source.shape[-1])).argmax(1).flatten()
    return bool((objects.bincount(errors) <= MAX_OBJECT_ERROR * objects.bincount()).all())


def _interpolated(
    frames: Iterable[Any],
    interval: int,
    device: torch.device,
    compute: Callable[[Iterator[Tensor]], Iterable[K]],
    between: Callable[[K, K, Blend], T],
    can_bridge: Callable[[K, Sequence[_Step]], bool] = lambda start, span: True,
) -> Iterator[K | T]:
    """Yield a result per frame.

    Args:
        compute: Maps the keyframes to their results. With `can_bridge`, it must not read ahead.
        between: Makes the result of another frame from those of the keyframes around it.
        can_bridge: Given a keyframe's result and steps from it, whether the frames inside that span can be made so.
    """
    start: Any = None
    images = of_one_size(map(load_frame, frames))
    steps = with_keys(((image, image) for image in images), partial(_steps, device=device))
    spans = _spans(steps, interval, lambda span: can_bridge(start, span))

    for span, end in with_keys(((span, keyframe) for keyframe, span in spans), compute):
        for position in range(1, len(span) - 1):
            yield between(start, end, partial(_blend, steps=span, position=position))
        yield end
        start = end


def _spans(
    steps: Iterable[tuple[Tensor, _Step]], interval: int, can_bridge: Callable[[Sequence[_Step]], bool]
) -> Iterator[tuple[Tensor, list[_Step]]]:
    """Yield every keyframe with the steps from the previous keyframe to it; after a cut, with its own step alone."""
    span: list[_Step] = []
    latest = torch.empty(0)  # the frame of the span's last step
    for frame, step in steps:
        if len(span) > 1 and (step.flow is None or not can_bridge([*span, step])):
            yield latest, span
            span = span[-1:]
        span = [step] if step.flow is None else [*span, step]
        latest = frame.clone()  # the caller may reuse its buffer
        if step.flow is None or len(span) > interval:
            yield latest, span
            span = [step]
    if len(span) > 1:
        yield latest, span


# -- flow --------------------------------------------------------------------------------------------------------------


def _steps(frames: Iterable[Tensor], device: torch.device) -> Iterator[_Step]:
    """Yield the step that leads to every frame (3, H, W)."""
    estimator = FlowEstimator(pixel_flow(device))

    @torch.inference_mode()
    def prepare(frame: Tensor) -> EncodedFrame:
        return estimator.frame(IMAGENET(resized(frame[None].to(device), _reduced(frame.shape[-2:], FLOW_SIDE))))

    @torch.inference_mode()
    def step(pair: tuple[Any, Any]) -> _Step:
        source, target = pair
        flow = None if source is None else estimator.flow(source, target)
        is_linked = flow is not None and not is_unreliable(source.pixels, target.pixels, flow)
        return _Step(target.pixels, flow if is_linked else None)

    return parallel_map(step, pairwise(chain([None], map(prepare, frames))), ahead=1)


def carry_between(frames: Iterable[Tensor], start: Tensor, end: Tensor, device: torch.device) -> list[Tensor] | None:
    """Carry maps (1, K, h, w) from the first and the last of some frames (3, H, W) to those between them.

    Returns:
        One map per inner frame; None if the flow does not link all frames.
    """
    steps = list(_steps(frames, device))
    if any(step.flow is None for step in steps[1:]):
        return None
    inner = range(1, len(steps) - 1)
    return [_blend(start.to(device), end.to(device), steps, position).to(start.device) for position in inner]


def _blend(start: Tensor, end: Tensor, steps: Sequence[_Step], position: int) -> Tensor:
    """Carry the scores (1, K, h, w) of the first and the last step to the one at `position`, and blend them."""
    flows = [step.flow for step in steps[1:] if step.flow is not None]
    to_start = _chained([inverted(flow) for flow in reversed(flows[:position])])
    to_end = _chained(flows[position:])

    # The nearer keyframe counts more, unless its pixels differ, as where they are occluded.
    pixels = steps[position].pixels
    start_error = (warp(steps[0].pixels, to_start, outside="border") - pixels).abs().mean(1, keepdim=True)
    end_error = (warp(steps[-1].pixels, to_end, outside="border") - pixels).abs().mean(1, keepdim=True)
    nearness = math.log(position / (len(flows) - position))
    end_weight = (nearness + (start_error - end_error) / MATCH_TOLERANCE).sigmoid()

    size = (start.shape[-2], start.shape[-1])
    from_start = warp(start, resize_flow(to_start, size), outside="border")
    from_end = warp(end, resize_flow(to_end, size), outside="border")
    return from_start.lerp(from_end, resized(end_weight, size))


def _chained(flows: Sequence[Tensor]) -> Tensor:
    """Follow flows (1, 2, h, w) one after the other; return the flow from the first frame to the last."""
    total = flows[0]
    for flow in flows[1:]:
        total = total + warp(flow, total, outside="border")
    return total


def _reduced(size: Sequence[int], short_side: int) -> tuple[int, int]:
    """Return a height and width whose shorter one is at most `short_side`."""
    scale = min(1.0, short_side / min(size))
    return round(size[0] * scale), round(size[1] * scale)
