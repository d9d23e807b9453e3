"""Optical flow of frames in memory, by a Midway checkpoint or another estimator."""

from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import islice, pairwise, tee
from typing import Any, Literal, TypeVar

import numpy as np
import torch
from torch import Tensor

from midway_hub.apply.frames import ahead, as_pixels
from midway_hub.apply.reliability import is_unreliable
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.heads.flow import Tile
from midway_hub.models.layers.flow import occluded
from midway_hub.models.network import MidwayNetwork
from midway_hub.processing import Geometry, MidwayImageProcessor, load_frame

FlowSize = int | Literal["default", "half"] | None
"""Short side of the network's input in pixels; `"default"`: what suits the flow head; `"half"`: half the original size,
but at least `MIN_HALF_SIDE`; None: the original size."""

Frame = TypeVar("Frame", Tensor, np.ndarray)

MIN_HALF_SIDE = 64  # pixels
CHUNK_PAIRS = 4  # consecutive pairs that a worker takes at a time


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


def flow_between(
    net: MidwayNetwork | FlowPeer,
    frames: Sequence[Any],
    *,
    size: FlowSize = "default",
    tile: Tile = "default",
    overlap: float | None = None,
    updates: int | None = None,
) -> np.ndarray:
    """Estimate the flow from one frame to another.

    Args:
        net: A network with a flow head, or another estimator such as `make_peer("dis")`.
        frames: Two frames of one size, each anything that `load_frame` takes.
        size: As for `clip_flow`.
        tile: As for `MidwayNetwork.flow`.
        overlap: As for `MidwayNetwork.flow`.
        updates: As for `MidwayNetwork.flow`.

    Returns:
        (H, W, 2) float32 in pixels of the frames, x to the right, then y downwards.

    Raises:
        ValueError: There are not two frames, their sizes differ, or an option does not apply to `net`.
        MissingHeadError: The network has no flow head.
    """
    if len(frames) != 2:
        raise ValueError(f"flow is between two frames, got {len(frames)}")
    (estimate,) = clip_flow(net, frames, size=size, tile=tile, overlap=overlap, updates=updates)
    return estimate.flow


def clip_flow(
    net: MidwayNetwork | FlowPeer,
    frames: Iterable[Any],
    *,
    size: FlowSize = "default",
    tile: Tile = "default",
    overlap: float | None = None,
    updates: int | None = None,
    both: bool = False,
) -> Iterator[FlowEstimate]:
    """Estimate the flow between consecutive frames as they arrive; only one pair is in memory.

    Heads with a warm start begin from the previous pair's flow. Other estimators take frames at their original size.

    Args:
        net: A network with a flow head, or another estimator such as `make_peer("dis")`.
        frames: Frames of one size, each anything that `load_frame` takes.
        size: Short side of the network's input in pixels, `"half"`, or None for the original size. Default: what suits
            the flow head.
        tile: As for `MidwayNetwork.flow`.
        overlap: As for `MidwayNetwork.flow`.
        updates: As for `MidwayNetwork.flow`.
        both: Also estimate the backward flow and occlusions.

    Returns:
        One estimate per pair, at the frames' original size.

    Raises:
        ValueError: At once, an option is invalid or does not apply to `net`. While iterating, frames differ in size.
        MissingHeadError: The network has no flow head.
    """
    check_flow_options(net, size=size, tile=tile, overlap=overlap, updates=updates)
    if isinstance(net, MidwayNetwork):
        return _network_flow(net, frames, size, tile=tile, overlap=overlap, updates=updates, both=both)
    return _peer_flow(net, frames, both)


def check_flow_options(net: MidwayNetwork | FlowPeer, *, both: bool = False, **options: Any) -> None:
    """Refuse options that `clip_flow` refuses, before any frame is read."""
    if isinstance(net, MidwayNetwork):
        net.check_flow_options(**{name: value for name, value in options.items() if name != "size"})
    elif given := [name for name, value in options.items() if value not in ("default", None)]:
        names = " or ".join(given).replace("updates", "updates (--iterations)")
        raise ValueError(f"{net.name} does not support {names}: it uses whole frames of the original size")


def _network_flow(
    net: MidwayNetwork, frames: Iterable[Any], size: FlowSize, *, tile: Tile, **options: Any
) -> Iterator[FlowEstimate]:
    stream = net.flow_stream(tile=tile, **options)
    processor: MidwayImageProcessor | None = None
    source: Tensor | None = None
    for frame in of_one_size(map(load_frame, frames)):
        processor = processor or flow_processor(net, (frame.shape[-2], frame.shape[-1]), size, tile)

        # Inference mode must not span a `yield`, or a suspended generator raises when the interpreter exits.
        with torch.inference_mode():
            inputs = processor([frame])
            target = inputs["pixel_values"].to(net.device)
            output = stream.push(target)
            estimate = None
            if source is not None and output is not None:
                placement = inputs.geometry.placements[0]
                short_side = min(placement.resized)
                estimate = FlowEstimate(
                    flow=restore_flow(output.flow, processor, inputs.geometry),
                    reach=max_displacement(net, tile, short_side) * min(placement.source) / short_side,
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


def drained(waiting: deque[Any]) -> Iterator[Any]:
    """Yield frames from a queue, for callers that push: ask for a flow only once its two frames are queued."""
    while waiting:
        yield waiting.popleft()


# -- sizes -------------------------------------------------------------------------------------------------------------


def flow_processor(
    net: MidwayNetwork, frame: tuple[int, int], size: FlowSize = "default", tile: Tile = "default"
) -> MidwayImageProcessor:
    """Return the processor for the flow of frames of a (height, width); it leaves padding to the network."""
    short_side = flow_size(net, frame, size, tile)
    return net.image_processor.with_short_side(None if short_side == min(frame) else short_side, multiple=1)


def flow_size(net: MidwayNetwork, frame: tuple[int, int], size: FlowSize = "default", tile: Tile = "default") -> int:
    """Return the short side in pixels of the network's input for the flow of frames of a (height, width)."""
    if size == "default":
        return net.flow_head.default_short_side(frame, tile)
    if size == "half":
        return min(max(MIN_HALF_SIDE, min(frame) // 2), min(frame))
    return min(frame) if size is None else size


def max_displacement(net: MidwayNetwork, tile: Tile = "default", side: int | None = None) -> float:
    """Return the maximum displacement that the flow head finds, in pixels of an input of this short `side`."""
    return net.flow_head.max_displacement(side, tile)


def check_size(number: int, size: Sequence[int], first: Sequence[int]) -> None:
    """Raise a ValueError unless frame `number` has the (height, width) of the first frame."""
    if tuple(size) != tuple(first):
        now, before = (f"{height}×{width}" for height, width in (size, first))
        raise ValueError(
            f"the frames must be of one size (height×width): frame {number} is {now}, the first {before}; resize them"
        )


def of_one_size(frames: Iterable[Frame]) -> Iterator[Frame]:
    """Pass on tensors (3, H, W) or arrays (H, W, 3), checking that their size stays the same."""
    first: Sequence[int] = ()
    for number, frame in enumerate(frames):
        size = frame.shape[-2:] if isinstance(frame, Tensor) else frame.shape[:2]
        first = first or size
        check_size(number, size, first)
        yield frame


# -- in the background -------------------------------------------------------------------------------------------------


def pairs_are_independent(net: MidwayNetwork | FlowPeer) -> bool:
    """Return whether several threads may estimate different pairs of one clip."""
    return isinstance(net, MidwayNetwork) and net.has_flow_head and not net.flow_head.warm_starts


def flow_ahead(
    net: MidwayNetwork | FlowPeer, frames: Iterable[np.ndarray], *, workers: int = 1, **options: Any
) -> Generator[tuple[np.ndarray, FlowEstimate]]:
    """Yield the first frame of every pair with its `clip_flow`, which background threads compute ahead.

    More than one of `workers` is used only if `pairs_are_independent`. The threads end when the generator is closed.
    """
    if workers == 1 or not pairs_are_independent(net):
        shown, estimated = tee(frames)
        yield from ahead(zip(shown, clip_flow(net, estimated, **options), strict=False))
        return

    def estimate(chunk: list[np.ndarray]) -> list[tuple[np.ndarray, FlowEstimate]]:
        return list(zip(chunk[:-1], clip_flow(net, chunk, **options), strict=True))

    pool = ThreadPoolExecutor(workers, thread_name_prefix="flow")
    pending: deque[Future[list[tuple[np.ndarray, FlowEstimate]]]] = deque()
    try:
        for chunk in _overlapping_chunks(of_one_size(frames)):
            pending.append(pool.submit(estimate, chunk))
            if len(pending) > workers:
                yield from pending.popleft().result()
        while pending:
            yield from pending.popleft().result()
    finally:
        pool.shutdown(cancel_futures=True)


def _overlapping_chunks(frames: Iterator[np.ndarray]) -> Iterator[list[np.ndarray]]:
    """Split frames into chunks of `CHUNK_PAIRS` pairs; each begins with the last frame of the one before."""
    chunk = list(islice(frames, 1))
    while following := list(islice(frames, CHUNK_PAIRS)):
        chunk = [chunk[-1], *following]
        yield chunk
