"""Segmentation and propagation with the encoder on keyframes: optical flow carries their scores to the other frames.

A frame between two keyframes blends the scores of both, weighted by how near they are and how well their pixels match.
The flow of consecutive frames is chained first, so scores are resampled only once and stay sharp. Where the flow does
not explain a pair, as at a cut, both of its frames become keyframes. `benchmarks/quality/keyframes.py` measures it.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, groupby
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.iterators import with_keys
from midway_hub._utils.memory import release_free_memory
from midway_hub._utils.transfer import to_device
from midway_hub.batching import Batcher, HostRows, Marked, mark_first, upload
from midway_hub.inference.core.sizes import of_one_clip
from midway_hub.inference.masks.flow_steps import FlowStep, flow_steps, flows_of, reduced_size
from midway_hub.inference.masks.per_frame import (
    Labelling,
    SegmentOptions,
    restore_labellings,
    segment_batch,
    segmentation_sizes,
)
from midway_hub.inference.masks.spacing import keyframe_interval
from midway_hub.media.clip import Frame, size_of
from midway_hub.media.edits import Opening
from midway_hub.media.inputs import open_clip
from midway_hub.models.heads.staleness import refuse_stale_head
from midway_hub.models.layers.conv import channels_last
from midway_hub.models.layers.flow import constant, inverted, resize_flow, resized, warp
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import Geometry, load_frame
from midway_hub.models.running.auxiliary import auxiliary_of
from midway_hub.registry import FIRST_RELEASE, Release
from midway_hub.tracking.objects.propagation import Encoder, SoftLabels, propagate_labels, propagate_soft_labels
from midway_hub.tracking.objects.protocols import PropagationProtocol

SCORE_SIDE = 192  # short side in pixels at which scores are carried, at most; about twice that of the heads
MATCH_TOLERANCE = 0.2  # difference of normalised pixels at which a keyframe's weight falls by a factor of e
MAX_OBJECT_ERROR = 0.45  # mean difference of normalised pixels along the flow from which it has lost an object


@dataclass(frozen=True)
class _Keyframe:
    """What the network says about a frame."""

    labelling: Labelling
    scores: Tensor  # (1, S, K, h, w), the softmax of the logits; then the probabilities, if these differ
    present: np.ndarray  # (K,) bool, the classes that win anywhere
    geometry: Geometry


@dataclass(frozen=True)
class _InnerFrame:
    """A frame between two keyframes, by its position in the steps from one to the other."""

    start: _Keyframe
    end: _Keyframe
    span: Sequence[FlowStep]
    position: int

    @property
    def geometry(self) -> Geometry:
        return self.start.geometry


class Segmenter:
    """The stages of segmentation, for `Batcher.map_clips`. Labels come once their batch of keyframes has been read.

    Args:
        net: A network with a segmentation head. The flow comes from the fast head of its `Release`.
        options: The encoder runs on every `keyframes`-th frame, on the last one, and on both sides of a cut or of
            unreliable flow. Default: `keyframe_interval`'s choice.

    Raises:
        ValueError: While iterating, frames differ in size, unless all are keyframes.
        MissingHeadError: The network has no segmentation head.
    """

    def __init__(self, net: MidwayNetwork, options: SegmentOptions, batcher: Batcher) -> None:
        net.require_head("segmentation")
        refuse_stale_head(net, "segmentation")
        self.classes = net.segmentation_head.config.class_set(options.classes)
        self._net = net
        self._options = options
        self._batcher = batcher
        self._interval = keyframe_interval(net, options.keyframes)

    def checked(self, frames: Iterable[Frame]) -> Iterable[Frame]:
        """Pass on the frames of a clip. Those that flow links must be of one size."""
        return frames if self._interval == 1 else of_one_clip(frames)

    def __call__(self, frames: Iterable[Marked[Frame]]) -> Iterator[Labelling]:
        """Yield the classes of every frame."""
        if self._interval == 1:
            return self._batcher.map(self._label, (frame for _, frame in frames), self._sizes)
        keyframes = partial(self._batcher.map, self._keyframes, sizes=self._sizes)
        steps = partial(flow_steps, self._batcher, auxiliary_of(self._net))
        results = _interpolated(_restarted_in_openings(frames), self._interval, steps, keyframes, _inner_frames)
        return self._batcher.map(
            self._label_span,
            results,
            sizes=lambda frame: [*frame.geometry.sizes, frame.geometry.model_size],
            is_last=lambda frame: isinstance(frame, _Keyframe),
        )

    def _sizes(self, frame: Frame) -> list[tuple[int, int]]:
        return segmentation_sizes(self._net, size_of(frame.pixels), self._options.size)

    def _upload(self, frames: list[Frame]) -> Tensor:
        return upload([frame.pixels for frame in frames], self._net.device)

    def _label(self, frames: list[Frame]) -> Iterator[Labelling]:
        return segment_batch(self._net, self._upload(frames), self._options)[0]

    @torch.inference_mode()
    def _keyframes(self, frames: list[Frame]) -> Iterator[_Keyframe]:
        if self._net.device.type == "cpu":
            release_free_memory()  # memory peaks in the encoder
        labellings, output, geometry = segment_batch(self._net, self._upload(frames), self._options)
        size = reduced_size(geometry.model_size, SCORE_SIDE)
        scores = F.interpolate(output.logits, size, mode="bilinear").softmax(1)  # smooth, so no antialiasing
        present = scores.new_zeros(scores.shape[:2], dtype=torch.bool).scatter_(1, output.labels.flatten(1), True)
        if output.probabilities is None:
            scores = scores[:, None]
        else:
            scores = torch.stack([scores, F.interpolate(output.probabilities, size, mode="bilinear")], 1)
        rows = zip(labellings, scores.split(1), HostRows(present), strict=True)
        return (_Keyframe(*row, geometry=geometry[:1]) for row in rows)

    def _label_span(self, frames: list[_Keyframe | _InnerFrame]) -> Iterator[Labelling]:
        """Label consecutive frames of one span, of which the last may be the keyframe that ends it."""
        inner = [frame for frame in frames if isinstance(frame, _InnerFrame)]
        last = [frame.labelling for frame in frames if isinstance(frame, _Keyframe)]
        return chain(self._carry(inner) if inner else (), last)

    @torch.inference_mode()
    def _carry(self, frames: list[_InnerFrame]) -> Iterator[Labelling]:
        start, end, geometry = frames[0].start, frames[0].end, frames[0].geometry
        classes = to_device(np.flatnonzero(start.present | end.present), self._net.device)
        first, last = (keyframe.scores[:, :, classes].flatten(1, 2) for keyframe in (start, end))
        scores = _blend(first, last, frames[0].span, [frame.position for frame in frames])
        scores = F.interpolate(channels_last(scores), geometry.model_size, mode="bilinear")
        winners = scores[:, : len(classes)].max(1, keepdim=True).indices
        confidence = scores[:, -len(classes) :].gather(1, winners)[:, 0]
        of_batch = replace(geometry, placements=geometry.placements * len(frames))
        return restore_labellings(classes[winners[:, 0]], confidence, self._net, of_batch, self._options)


def _inner_frames(start: _Keyframe, end: _Keyframe, span: Sequence[FlowStep]) -> list[_InnerFrame]:
    return [_InnerFrame(start, end, span, position) for position in range(1, len(span) - 1)]


def _restarted_in_openings(frames: Iterable[Marked[Frame]]) -> Iterator[Marked[Frame]]:
    """Make keyframes of the frames that fade in from a blank opening, so that the later ones are as without it."""
    opening = Opening()
    for is_first, frame in frames:
        opening = Opening() if is_first else opening
        yield (opening.includes(frame) and not opening.is_blank) or is_first, frame


def propagate_by_keyframes(
    encode: Encoder,
    frames: Iterable[Any],
    first_labels: np.ndarray,
    protocol: PropagationProtocol,
    *,
    interval: int,
    device: torch.device | str = "cpu",
    batcher: Batcher | None = None,
    auxiliary: Release = FIRST_RELEASE,
) -> Iterator[np.ndarray]:
    """Do as `propagate_labels` on keyframes, at most `interval` apart; an interval of 1 is the protocol itself.

    Keyframes are closer together at cuts, and while the flow loses an object, as when a body turns quickly.
    The `batcher` estimates the flow with the head of `auxiliary`; the default is that of `Batcher.for_frames`.
    """
    if interval == 1:
        return propagate_labels(encode, frames, first_labels, protocol, device=device)

    def propagate(keyframes: Iterable[Frame]) -> Iterable[SoftLabels]:
        images = (load_frame(frame.pixels) for frame in keyframes)
        return propagate_soft_labels(encode, images, first_labels=first_labels, protocol=protocol, device=device)

    def between(start: SoftLabels, end: SoftLabels, span: Sequence[FlowStep]) -> Iterator[SoftLabels]:
        size = reduced_size(start.size, SCORE_SIDE)
        for position in range(1, len(span) - 1):
            yield replace(end, maps=_blend(start.scores(size), end.scores(size), span, [position])[0], normalise=False)

    batcher = batcher or Batcher.for_frames(frames, torch.device(device))
    marked = mark_first(of_one_clip(open_clip(iter(frames), stream=True)))
    steps = partial(flow_steps, batcher, auxiliary)
    return (soft.labels() for soft in _interpolated(marked, interval, steps, propagate, between, _follows_objects))


def _follows_objects(start: SoftLabels, span: Sequence[FlowStep]) -> bool:
    """Return whether the flow leads every object of a keyframe to pixels like its own at the end of a span."""
    source = span[0].pixels
    flow = _chained(flows_of(span), 1)
    errors = (warp(span[-1].pixels, flow, outside="border") - source).abs().mean(1).flatten()
    objects = start.scores((source.shape[-2], source.shape[-1])).argmax(1).flatten()
    return bool((objects.bincount(errors) <= MAX_OBJECT_ERROR * objects.bincount()).all())


def _interpolated[K, T](
    frames: Iterable[Marked[Frame]],
    interval: int,
    steps_to: Callable[[Iterable[Marked[Frame]]], Iterator[FlowStep]],
    compute: Callable[[Iterator[Frame]], Iterable[K]],
    between: Callable[[K, K, Sequence[FlowStep]], Iterable[T]],
    can_bridge: Callable[[K, Sequence[FlowStep]], bool] = lambda start, span: True,
) -> Iterator[K | T]:
    """Yield a result per frame.

    Args:
        steps_to: Maps frames to the steps that lead to them.
        compute: Maps the keyframes to their results. With `can_bridge`, it must not read ahead.
        between: Given the results of two keyframes and the steps from one to the other, makes those between them.
        can_bridge: Given a keyframe's result and steps from it, whether the frames inside that span can be made so.
    """
    start: Any = None
    steps = with_keys(((marked[1], marked) for marked in frames), steps_to)
    spans = _spans(steps, interval, lambda span: can_bridge(start, span))

    for span, end in with_keys(((span, keyframe) for keyframe, span in spans), compute):
        if len(span) > 2:
            yield from between(start, end, span)
        yield end
        start = end


def _spans(
    steps: Iterable[tuple[Frame, FlowStep]], interval: int, can_bridge: Callable[[Sequence[FlowStep]], bool]
) -> Iterator[tuple[Frame, list[FlowStep]]]:
    """Yield every keyframe with the steps from the previous keyframe to it; after a cut, with its own step alone."""
    span: list[FlowStep] = []
    latest: Any = None  # the frame of the span's last step
    try:
        for frame, step in steps:
            if len(span) > 1 and (step.flow is None or not can_bridge([*span, step])):
                yield latest, span
                span = span[-1:]
            span = [step] if step.flow is None else [*span, step]
            latest = frame
            if step.flow is None or len(span) > interval:
                yield latest, span
                span = [step]
    except Exception:  # of a later frame, or of the next clip
        if len(span) > 1:
            yield latest, span
        raise
    if len(span) > 1:
        yield latest, span


def carry_between(
    batcher: Batcher, spans: Iterable[tuple[Sequence[Tensor], Tensor, Tensor]], auxiliary: Release = FIRST_RELEASE
) -> Iterator[list[Tensor] | None]:
    """Carry maps from the first and the last of some frames to those between them.

    Args:
        batcher: Estimates the flow, in batches of several spans.
        spans: At least three frames (3, H, W) in [0, 1], and the maps (1, K, h, w) of the first and of the last.
        auxiliary: Names the flow head.

    Yields:
        For every span, one map per inner frame; None if the flow does not link all frames.
    """
    frames = (
        ((number, start, end), marked)
        for number, (images, start, end) in enumerate(spans)
        for marked in mark_first(open_clip(images))
    )
    for _, group in groupby(with_keys(frames, partial(flow_steps, batcher, auxiliary)), lambda keyed: keyed[0][0]):
        keys, steps = zip(*group, strict=True)
        _, start, end = keys[0]
        if any(step.flow is None for step in steps[1:]):
            yield None
            continue
        maps = _blend(to_device(start, batcher.device), to_device(end, batcher.device), steps, range(1, len(steps) - 1))
        yield list(maps.to(start.device).split(1))


def _blend(start: Tensor, end: Tensor, steps: Sequence[FlowStep], positions: Sequence[int]) -> Tensor:
    """Carry the scores (1, K, h, w) of the first and the last step to n consecutive `positions`, and blend them.

    Returns:
        (n, K, h, w).
    """
    count = len(positions)
    flows = flows_of(steps)
    to_start = _chained(inverted(flows[: positions[-1]]).flip(0), count).flip(0)
    to_end = _chained(flows[positions[0] :], count)

    def fetch(maps: Tensor, flow: Tensor) -> Tensor:
        return warp(maps.expand(count, -1, -1, -1), resize_flow(flow, size_of(maps)), outside="border")

    # The nearer keyframe counts more, unless its pixels differ, as where they are occluded.
    pixels = torch.cat([steps[position].pixels for position in positions])
    start_error = (fetch(steps[0].pixels, to_start) - pixels).abs().mean(1, keepdim=True)
    end_error = (fetch(steps[-1].pixels, to_end) - pixels).abs().mean(1, keepdim=True)
    nearness = constant([math.log(position / (len(flows) - position)) for position in positions], pixels)
    end_weight = (nearness.view(-1, 1, 1, 1) + (start_error - end_error) / MATCH_TOLERANCE).sigmoid()

    return fetch(start, to_start).lerp(fetch(end, to_end), resized(end_weight, size_of(start)))


def _chained(flows: Tensor, count: int) -> Tensor:
    """Follow flows (L, 2, h, w) one after the other; return those from the first `count` frames to the last frame."""
    totals = flows[:count].clone()
    for offset in range(1, len(flows)):
        following = flows[offset : offset + count]
        unfinished = totals[: len(following)]
        unfinished += warp(following, unfinished, outside="border")
    return totals
