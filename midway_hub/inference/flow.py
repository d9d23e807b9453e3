"""Optical flow by a Midway checkpoint or another estimator."""

import math
from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import chain, pairwise
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from midway_hub._parallel import ahead, parallel_map, with_workers
from midway_hub.inference.loading import Estimator, FlowNetwork, is_network, model_name
from midway_hub.inference.reliability import is_unreliable
from midway_hub.inference.results import FlowResult
from midway_hub.inference.sizes import Size, of_one_clip, of_one_size, short_side
from midway_hub.media.clip import Clip, Frame, as_pixels, check_integer, size_of, with_frames
from midway_hub.models.flow_inference import FlowEstimator, FlowStream, check_options
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.frames import EncodedFrame
from midway_hub.models.heads.flow import Tile
from midway_hub.models.layers.flow import occluded
from midway_hub.models.pixel_flow import PixelFlow
from midway_hub.processing import IMAGENET, load_frame
from midway_hub.processing.geometry import Placement, from_model, place, to_model

MIN_HALF_SIDE = 64  # pixels

FlowSize = Size | Literal["half"]


@dataclass(frozen=True)
class FlowOptions:
    """How flow is estimated; `midway_hub.flow` describes the fields."""

    size: FlowSize = None
    iterations: int | None = None
    bidirectional: bool = False
    tile: Tile = "default"
    overlap: float | None = None

    def __post_init__(self) -> None:
        if self.size != "half":
            short_side(self.size)
        if self.iterations is not None:
            check_integer("iterations", self.iterations, minimum=1)

    @property
    def given(self) -> list[str]:
        """The names of the options that are set to something that baselines cannot do."""
        return [name for name in CHECKPOINT_OPTIONS if getattr(self, name) not in (None, "default", "original")]

    def check(self, net: Estimator) -> None:
        """Raise a ValueError if an option does not apply to an estimator, and a MissingHeadError without a head."""
        if is_network(net):
            net.require_flow_head()
            check_options(net.flow_head, tile=self.tile, overlap=self.overlap, updates=self.iterations)
        elif self.given:
            names = " or ".join(self.given)
            raise ValueError(f"{net.name} does not support {names}: it uses whole frames of the original size")


DEFAULT_OPTIONS = FlowOptions()
CHECKPOINT_OPTIONS = {"size": "size", "tile": "tile", "overlap": "overlap", "iterations": "updates"}
"""The options that baselines lack, and their names in the flow heads and in the records of folders."""


@dataclass(frozen=True)
class FlowEstimate:
    """The flow from one frame to another.

    Attributes:
        flow: (H, W, 2) float32 in pixels of the frames, x to the right, then y downwards.
        reach: The maximum displacement, in pixels of the frames, that the network finds at this size; None: unknown.
        out_of_reach: Whether the flow fails to explain the frames and is probably wrong, as at a scene cut or where
            the motion is too large.
        backward: (H, W, 2) float32, the flow from the second frame to the first, if it was asked for.
        occluded: (H, W) bool, pixels that are occluded in the second frame; comes with `backward`.
    """

    flow: np.ndarray
    reach: float | None
    out_of_reach: bool
    backward: np.ndarray | None = None
    occluded: np.ndarray | None = None


def predict(net: Estimator, frames: Iterable[Frame], options: FlowOptions = DEFAULT_OPTIONS) -> Generator[FlowResult]:
    """Yield the flow of every pair of consecutive frames; the errors are those of `estimate_flow`."""
    name = model_name(net)
    results = (
        FlowResult(
            flow=estimate.flow,
            reliable=np.array(not estimate.out_of_reach),
            backward=estimate.backward,
            occluded=estimate.occluded,
            max_displacement=estimate.reach,
            model=name,
            _source=frame,
            _has_time_axis=False,
        )
        for frame, estimate in with_frames(of_one_clip(frames), lambda pixels: estimate_flow(net, pixels, options))
    )
    if isinstance(frames, Clip) and _suits_workers(net, options):
        return with_workers(results, frames, torch.device("cpu"), [net])
    return results


def predict_ahead(net: Estimator, clip: Clip, options: FlowOptions = DEFAULT_OPTIONS) -> Generator[FlowResult]:
    """Do as `predict`, and compute the next pairs while the caller writes one, with any estimator on any device."""
    results = predict(net, clip, options)
    return results if _suits_workers(net, options) else ahead(results)


def _suits_workers(net: Estimator, options: FlowOptions) -> bool:
    return is_network(net) and net.device.type == "cpu" and net.flow_head.pairs_are_independent(options.tile)


def estimate_flow(
    net: Estimator, frames: Iterable[Any], options: FlowOptions = DEFAULT_OPTIONS
) -> Iterator[FlowEstimate]:
    """Estimate the flow between consecutive frames as they arrive; only one pair is in memory.

    Heads with a warm start begin from the previous pair's flow. Baselines take frames at their original size.

    Args:
        net: A network with a flow head, or another estimator such as `make_peer("dis")`.
        frames: Frames of one size, each anything that `load_frame` takes.
        options: How flow is estimated.

    Returns:
        One estimate per pair, at the frames' original size.

    Raises:
        ValueError: At once, an option does not apply to `net`. While iterating, frames differ in size.
        MissingHeadError: The network has no flow head.
    """
    options.check(net)
    if is_network(net):
        return _network_flow(net, frames, options)
    return _peer_flow(net, frames, options.bidirectional)


def _network_flow(net: FlowNetwork, frames: Iterable[Any], options: FlowOptions) -> Iterator[FlowEstimate]:
    images = of_one_size(map(load_frame, frames))
    first = next(images, None)
    if first is None:
        return
    model_input = FlowInput(net, size_of(first), options.size, options.tile)
    estimator = FlowEstimator(
        net, tile=options.tile, overlap=options.overlap, updates=options.iterations, both=options.bidirectional
    )

    # Inference mode must not span a `yield`, or a suspended generator raises when the interpreter exits.
    @torch.inference_mode()
    def prepare(image: Tensor) -> EncodedFrame:
        return estimator.frame(model_input(image))

    def finish(source: EncodedFrame, target: EncodedFrame, flow: Tensor, backward: Tensor | None) -> FlowEstimate:
        estimate = FlowEstimate(
            restore_flow(flow, model_input.placement),
            model_input.reach,
            is_unreliable(source.pixels, target.pixels, flow),
        )
        return estimate if backward is None else with_backward(estimate, restore_flow(backward, model_input.placement))

    @torch.inference_mode()
    def estimate_pair(pair: tuple[EncodedFrame, EncodedFrame]) -> FlowEstimate:
        source, target = pair
        backward = estimator.flow(target, source) if options.bidirectional else None
        return finish(source, target, estimator.flow(source, target), backward)

    prepared = parallel_map(prepare, chain([first], images), ahead=1)
    if net.flow_head.pairs_are_independent(options.tile):
        yield from parallel_map(estimate_pair, pairwise(prepared))
        return

    push = torch.inference_mode()(FlowStream(estimator, warm_start=True).push)
    source = next(prepared)
    push(source)
    for target in prepared:
        output = push(target)
        assert output is not None
        yield finish(source, target, output.flow, output.backward)
        source = target


def _peer_flow(peer: FlowPeer, frames: Iterable[Any], both: bool) -> Iterator[FlowEstimate]:
    # A copy, since the caller may reuse its buffer for the next frame.
    loaded = of_one_size(load_frame(frame).to("cpu", copy=True) for frame in frames)
    for (source, first), (target, second) in pairwise((frame, as_pixels(frame)) for frame in loaded):
        flow = peer(first, second)
        unreliable = is_unreliable(source[None], target[None], torch.from_numpy(flow)[None])
        estimate = FlowEstimate(flow=np.moveaxis(flow, 0, -1), reach=None, out_of_reach=unreliable)
        yield with_backward(estimate, np.moveaxis(peer(second, first), 0, -1)) if both else estimate


def with_backward(estimate: FlowEstimate, backward: np.ndarray) -> FlowEstimate:
    """Add the backward flow (H, W, 2) to an estimate, and the occlusions that follow from both."""
    forward, back = (torch.from_numpy(flow).movedim(-1, 0)[None] for flow in (estimate.flow, backward))
    return replace(estimate, backward=backward, occluded=occluded(forward, back)[0].numpy())


# Sizes


class FlowInput:
    """Resizes frames of a (height, width) for a flow head. Padding is left to the network.

    Attributes:
        placement: Of a frame in the model input.
        reach: The maximum displacement in pixels of the frames.
    """

    def __init__(self, net: FlowNetwork, frame: tuple[int, int], size: FlowSize = None, tile: Tile = "default") -> None:
        side = flow_size(net, frame, size, tile)
        self.placement, self._model_size = place(frame, "shortest", (side, side), multiple=1)
        self._normalise = IMAGENET if isinstance(net, PixelFlow) else net.image_processor.normalisation
        self._resample = "bicubic" if isinstance(net, PixelFlow) else net.image_processor.resample
        self.reach = max_displacement(net, tile, side) * min(frame) / side

    def __call__(self, image: Tensor) -> Tensor:
        """Map a frame (3, H, W) in [0, 1] to (1, 3, h, w), normalised."""
        return self._normalise(to_model(image, self.placement, self._model_size, self._resample)[None])


def restore_flow(flow: Tensor, placement: Placement) -> np.ndarray:
    """Bring the flow (1, 2, h, w) of a model input back to the frame's original size, (H, W, 2) float32."""
    down, across = np.divide(placement.source, placement.resized).tolist()
    x, y = from_model(flow[0], placement, size_of(flow), "bilinear", math.nan)
    return torch.stack([across * x, down * y], -1).cpu().numpy()


def flow_size(net: FlowNetwork, frame: tuple[int, int], size: FlowSize = None, tile: Tile = "default") -> int:
    """Return the short side in pixels of the network's input for the flow of frames of a (height, width)."""
    if size is None:
        return net.flow_head.default_short_side(frame, tile)
    if size == "half":
        return min(max(MIN_HALF_SIDE, min(frame) // 2), min(frame))
    return short_side(size) or min(frame)


def max_displacement(net: FlowNetwork, tile: Tile = "default", side: int | None = None) -> float:
    """Return the maximum displacement that the flow head finds, in pixels of an input of this short `side`."""
    return net.flow_head.max_displacement(side, tile)
