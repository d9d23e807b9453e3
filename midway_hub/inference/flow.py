"""Optical flow by a Midway checkpoint or another estimator."""

from collections import deque
from collections.abc import Generator, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import islice, pairwise
from typing import Any, Literal, TypeVar

import numpy as np
import torch
from torch import Tensor

from midway_hub.inference.loading import Estimator, model_name
from midway_hub.inference.reliability import is_unreliable
from midway_hub.inference.results import FlowResult
from midway_hub.inference.sizes import Size, of_one_clip, of_one_size, short_side
from midway_hub.media.clip import Frame, as_pixels, check_integer, size_of, with_frames
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.heads.flow import Tile
from midway_hub.models.layers.flow import occluded
from midway_hub.models.network import MidwayNetwork
from midway_hub.processing import Geometry, MidwayImageProcessor, load_frame

MIN_HALF_SIDE = 64  # pixels
CHUNK_PAIRS = 4  # consecutive pairs that a worker takes at a time

FlowSize = Size | Literal["half"]

T = TypeVar("T")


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
        if isinstance(net, MidwayNetwork):
            net.check_flow_options(tile=self.tile, overlap=self.overlap, updates=self.iterations)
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


def predict(net: Estimator, frames: Iterable[Frame], options: FlowOptions = DEFAULT_OPTIONS) -> Iterator[FlowResult]:
    """Yield the flow of every pair of consecutive frames; the errors are those of `estimate_flow`."""
    return (
        FlowResult(
            flow=estimate.flow,
            reliable=np.array(not estimate.out_of_reach),
            backward=estimate.backward,
            occluded=estimate.occluded,
            max_displacement=estimate.reach,
            model=model_name(net),
            _source=frame,
            _has_time_axis=False,
        )
        for frame, estimate in with_frames(of_one_clip(frames), lambda pixels: estimate_flow(net, pixels, options))
    )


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
    if isinstance(net, MidwayNetwork):
        return _network_flow(net, frames, options)
    return _peer_flow(net, frames, options.bidirectional)


def _network_flow(net: MidwayNetwork, frames: Iterable[Any], options: FlowOptions) -> Iterator[FlowEstimate]:
    tile = options.tile
    stream = net.flow_stream(tile=tile, overlap=options.overlap, updates=options.iterations, both=options.bidirectional)
    processor: MidwayImageProcessor | None = None
    source: Tensor | None = None
    for frame in of_one_size(map(load_frame, frames)):
        processor = processor or flow_processor(net, size_of(frame), options.size, tile)

        # Inference mode must not span a `yield`, or a suspended generator raises when the interpreter exits.
        with torch.inference_mode():
            inputs = processor([frame])
            target = inputs["pixel_values"].to(net.device)
            output = stream.push(target)
            estimate = None
            if source is not None and output is not None:
                placement = inputs.geometry.placements[0]
                side = min(placement.resized)
                estimate = FlowEstimate(
                    flow=restore_flow(output.flow, processor, inputs.geometry),
                    reach=max_displacement(net, tile, side) * min(placement.source) / side,
                    out_of_reach=is_unreliable(source, target, output.flow),
                )
                if output.backward is not None:
                    estimate = with_backward(estimate, restore_flow(output.backward, processor, inputs.geometry))
        source = target
        if estimate is not None:
            yield estimate


def restore_flow(flow: Tensor, processor: MidwayImageProcessor, geometry: Geometry) -> np.ndarray:
    """Bring the flow (1, 2, h, w) of a model input back to the frame's original size, (H, W, 2) float32."""
    return processor.undo_flow(flow, geometry)[0].movedim(0, -1).float().cpu().numpy()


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


def flow_processor(
    net: MidwayNetwork, frame: tuple[int, int], size: FlowSize = None, tile: Tile = "default"
) -> MidwayImageProcessor:
    """Return the processor for the flow of frames of a (height, width); it leaves padding to the network."""
    side = flow_size(net, frame, size, tile)
    return net.image_processor.with_short_side(None if side == min(frame) else side, multiple=1)


def flow_size(net: MidwayNetwork, frame: tuple[int, int], size: FlowSize = None, tile: Tile = "default") -> int:
    """Return the short side in pixels of the network's input for the flow of frames of a (height, width)."""
    if size is None:
        return net.flow_head.default_short_side(frame, tile)
    if size == "half":
        return min(max(MIN_HALF_SIDE, min(frame) // 2), min(frame))
    return short_side(size) or min(frame)


def max_displacement(net: MidwayNetwork, tile: Tile = "default", side: int | None = None) -> float:
    """Return the maximum displacement that the flow head finds, in pixels of an input of this short `side`."""
    return net.flow_head.max_displacement(side, tile)


# In background threads


def pairs_are_independent(net: Estimator) -> bool:
    """Return whether several threads may estimate different pairs of one clip."""
    return isinstance(net, MidwayNetwork) and net.has_flow_head and not net.flow_head.warm_starts


def predict_ahead(
    net: Estimator, frames: Iterable[Frame], options: FlowOptions = DEFAULT_OPTIONS, *, workers: int = 1
) -> Generator[FlowResult]:
    """Do as `predict` in background threads, which compute the next pairs while the caller writes one.

    More than one of `workers` is used only if `pairs_are_independent`. The threads end when the generator is closed.
    """
    if workers == 1 or not pairs_are_independent(net):
        yield from ahead(predict(net, frames, options))
        return

    pool = ThreadPoolExecutor(workers, thread_name_prefix="flow")
    pending: deque[Future[list[FlowResult]]] = deque()
    try:
        for chunk in _overlapping_chunks(of_one_clip(frames)):
            pending.append(pool.submit(list, predict(net, chunk, options)))
            if len(pending) > workers:
                yield from pending.popleft().result()
        while pending:
            yield from pending.popleft().result()
    finally:
        pool.shutdown(cancel_futures=True)


def _overlapping_chunks(frames: Iterator[Frame]) -> Iterator[list[Frame]]:
    """Split frames into chunks of `CHUNK_PAIRS` pairs; each begins with the last frame of the one before."""
    chunk = list(islice(frames, 1))
    while following := list(islice(frames, CHUNK_PAIRS)):
        chunk = [chunk[-1], *following]
        yield chunk


def ahead(items: Iterable[T], count: int = 2) -> Generator[T]:
    """Produce items in a background thread, up to `count` ahead; the thread ends when the generator is closed."""
    coming = iter(items)
    end = object()
    thread = ThreadPoolExecutor(1, thread_name_prefix="ahead")
    try:
        waiting = deque(thread.submit(next, coming, end) for _ in range(count))
        while (item := waiting.popleft().result()) is not end:
            waiting.append(thread.submit(next, coming, end))
            yield item  # type: ignore[misc]  # `end` is none of them
    finally:
        thread.shutdown(cancel_futures=True)
