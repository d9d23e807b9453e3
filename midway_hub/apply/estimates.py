"""Features, motion, flow and classes of frames in memory: of pairs, of clips, and of streams as a camera gives them."""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import chain, islice, pairwise, tee
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from midway_hub.apply.frames import ahead, as_pixels
from midway_hub.models.correlation.head import STRIDE
from midway_hub.models.correlation.sampling import occluded, places, warp
from midway_hub.models.flow import Tile, flow_window
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.heads import RecurrentHeadConfig
from midway_hub.models.network import MidwayNetwork
from midway_hub.outputs import Features, Motion
from midway_hub.processing import Geometry, MidwayImageProcessor, load_frame
from midway_hub.processing.validation import lengths

FlowSize = int | Literal["default", "half"] | None
"""Short side in pixels that a network sees frames at, `"default"` for what suits its flow head, `"half"` for half of
theirs but no less than 64, None for their own."""

# -- flow --------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class FlowEstimate:
    """The flow from one frame to another."""

    flow: np.ndarray  # (H, W, 2) float32 in pixels of the frames, x to the right, then y downwards
    # largest displacement in pixels of the frames that this network can find at this size; None: not known
    reach: float | None
    out_of_reach: bool  # whether motion was probably larger, see `motion_too_large`
    backward: np.ndarray | None = None  # (H, W, 2) float32, the flow back, where both were asked for
    # (H, W) bool, pixels that are occluded in the other frame, by the disagreement of both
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
    """Estimate the flow from one frame to another, (H, W, 2) float32 in pixels of the frames; see `clip_flow`."""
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
    """Estimate the flow between consecutive frames of one size, as they come, in one pass; memory is that of a pair.

    A correlation head starts from the flow before, carried on. Estimators by others see frames at their own size.

    Args:
        size: Short side in pixels that the network sees the frames at; default: as `flow_size` says; None: their own.
        tile: As for `MidwayNetwork.flow`; so are `overlap` and `updates`.
        both: Also estimate the flow back, and from both what is occluded.

    Raises:
        ValueError: At once: an option that makes no sense, or is one of another kind of estimator. Later: frames of
            different sizes.
        MissingHeadError: The network has no flow head.
    """
    check_flow_options(net, size=size, tile=tile, overlap=overlap, updates=updates)
    if isinstance(net, MidwayNetwork):
        return _network_flow(net, frames, size, tile, {"overlap": overlap, "updates": updates, "both": both})
    return _peer_flow(net, frames, both)


def flow_ahead(
    net: MidwayNetwork | FlowPeer, frames: Iterable[np.ndarray], **options: Any
) -> Generator[tuple[np.ndarray, FlowEstimate]]:
    """Yield frames with their `clip_flow`, which other threads compute ahead.

    Where pairs do not depend on each other, two halves of a CPU take a few each: small maps are hard to share.
    """
    (shown, seen), threads = tee(frames), torch.get_num_threads()
    on_cpu = isinstance(net, MidwayNetwork) and net.device.type == "cpu" and threads > 1
    if not on_cpu or getattr(getattr(net, "flow_head", None), "warm_starts", True):
        yield from ahead(zip(shown, clip_flow(net, seen, **options), strict=False))
        return
    alike = _of_one_size(seen, lambda frame: frame.shape[:2])
    pool, waiting, some = ThreadPoolExecutor(2), deque[Future](), [*islice(alike, 1)]
    torch.set_num_threads(threads // 2)  # new threads inherit it
    try:
        while len(some := [*some[-1:], *islice(alike, 4)]) > 1 or waiting:
            if len(some) > 1:
                waiting.append(pool.submit(lambda flows: [*flows], clip_flow(net, some, **options)))
            if len(some) == 1 or len(waiting) > 2:
                yield from ((next(shown), estimate) for estimate in waiting.popleft().result())
    finally:
        pool.shutdown(cancel_futures=True)
        torch.set_num_threads(threads)


def check_flow_options(net: MidwayNetwork | FlowPeer, *, both: bool = False, **options: Any) -> None:
    """Refuse options that `clip_flow` refuses, before any frame is read."""
    if isinstance(net, MidwayNetwork):
        net.check_flow_options(**{name: value for name, value in options.items() if name != "size"})
    elif given := [name for name, value in options.items() if value not in ("default", None)]:
        raise ValueError(f"{net.name} has no {' and no '.join(given)}: it sees whole frames at their own size")


@torch.inference_mode()
def _network_flow(
    net: MidwayNetwork, frames: Iterable[Any], size: FlowSize, tile: Tile, options: dict[str, Any]
) -> Iterator[FlowEstimate]:
    coming = iter(frames)
    first = next(coming, None)
    if first is None:
        return
    processor = net.image_processor.with_short_side(None, multiple=1)  # the network pads frames itself
    inputs = processor([first])
    short_side = flow_size(net, inputs.geometry.sizes[0], size, tile)
    if short_side != min(inputs.geometry.sizes[0]):
        processor = processor.with_short_side(short_side)
        inputs = processor([first])
    geometry = inputs.geometry
    alike = _of_one_size(chain([inputs], (processor([frame]) for frame in coming)), lambda each: each.geometry.sizes[0])
    seen, shown = tee(each["pixel_values"].to(net.device) for each in alike)
    placement, reach = geometry.placements[0], max_displacement(net, tile, short_side)
    outputs = net.flow_of_clip(seen, tile=tile, **options)
    for (source, target), output in zip(pairwise(shown), outputs, strict=True):
        flow, *backward = (
            processor.undo_flow(each, geometry)[0].movedim(0, -1).float().cpu().numpy()
            for each in (output.flow, output.backward)
            if each is not None
        )
        beyond = motion_too_large(source, target, output.flow, reach)
        estimate = FlowEstimate(flow, reach * min(placement.source) / min(placement.resized), beyond)
        yield with_backward(estimate, *backward) if backward else estimate


def _peer_flow(peer: FlowPeer, frames: Iterable[Any], both: bool) -> Iterator[FlowEstimate]:
    for first, second in pairwise(as_pixels(load_frame(frame)) for frame in frames):
        if first.shape != second.shape:
            raise ValueError(f"the frames must be of one size (height×width): {first.shape[:2]} and {second.shape[:2]}")
        estimate = FlowEstimate(np.moveaxis(peer(first, second), 0, -1), None, False)
        yield with_backward(estimate, np.moveaxis(peer(second, first), 0, -1)) if both else estimate


def with_backward(estimate: FlowEstimate, backward: np.ndarray) -> FlowEstimate:
    forward, back = (torch.from_numpy(flow).movedim(-1, 0)[None] for flow in (estimate.flow, backward))
    return replace(estimate, backward=backward, occluded=occluded(forward, back)[0].numpy())


def _of_one_size(frames: Iterable[Any], size: Callable[[Any], Sequence[int]]) -> Iterator[Any]:
    first: Sequence[int] = ()
    for number, frame in enumerate(frames):
        _check_size(number, size(frame), first := first or size(frame))
        yield frame


def _check_size(number: int, size: Sequence[int], first: Sequence[int]) -> None:
    if size != first:
        now, before = (f"{height}×{width}" for height, width in (size, first))
        raise ValueError(f"the frames must be of one size (height×width): frame {number} is {now}, the first {before}")


# -- the size that a flow head sees best, and the largest displacement that it finds there -----------------------------

WINDOWS = 2
"""Of a head that looks through windows, along the short side."""
LARGEST = 384
"""Short side in pixels of the frames that flow heads are trained on, or a little more (paper, App. B.4: 320)."""
LEAST_HALF = 64
REACH = 1 / 8  # share of a window's side that motion is found up to; beyond it, estimates fall behind and then get lost
NEAR, MUCH, UNEXPLAINED = 0.8, 0.1, 0.6


def flow_size(net: MidwayNetwork, frame: tuple[int, int], size: FlowSize = "default", tile: Tile = "default") -> int:
    """Return the short side in pixels at which a network sees frames of a height and width to estimate flow.

    By default, their own for a correlation head. Of the other kind, two windows of a head that looks through windows,
    and 384 pixels for one that sees whole frames; never more than 384, and never more than the frames have.
    """
    if size == "half":
        return min(max(LEAST_HALF, min(frame) // 2), min(frame))
    if size != "default":
        return min(frame) if size is None else size
    if isinstance(net.flow_head.config, RecurrentHeadConfig):
        return min(frame)
    window = flow_window(tile, net.flow_head.config, net.config.patch_size)
    return min(LARGEST if window is None else WINDOWS * min(window), LARGEST, *frame)


def max_displacement(net: MidwayNetwork, tile: Tile = "default", side: int | None = None) -> float:
    """Return the largest displacement that can be found, in pixels of what the network sees.

    Heads that see whole frames learnt from crops, which serve as their windows here; a correlation head finds motion of
    up to half a crop, if it looks as far. A pyramid head finds a share of the frames' short `side`.
    """
    head = net.flow_head.config
    if head.kind == "pyramid":
        return (side or min(head.tile)) / 4
    if isinstance(head, RecurrentHeadConfig):
        return min(head.radius * STRIDE * 2 ** (head.levels - 1), min(head.tile) // 2)
    return REACH * min(flow_window(tile, head, net.config.patch_size) or head.tile)


def motion_too_large(source: Tensor, target: Tensor, flow: Tensor, reach: float) -> bool:
    """Tell whether motion was probably too large for an estimate to be right.

    That is so where a tenth of the frame moves about as far as can be found (`reach`, from `max_displacement`), and
    warping the target back along the flow leaves most of what differs between the frames. Both are (1, 3, H, W) as the
    network saw them, and the flow (1, 2, H, W) is in its pixels.
    """
    source, target, flow = source.float(), target.float(), flow.float()
    if (lengths(flow) > NEAR * reach).float().mean() < MUCH:
        return False
    height, width = flow.shape[-2:]
    columns, rows = (places(flow) + flow)[0]
    inside = (rows >= 0) & (rows <= height - 1) & (columns >= 0) & (columns <= width - 1)
    moved = warp(target, flow, outside="border")
    left, before = (((other - source).abs().mean(1)[0] * inside).sum() for other in (moved, target))
    return bool(left > UNEXPLAINED * before)


# -- classes -----------------------------------------------------------------------------------------------------------


@torch.inference_mode()
def labels_of(
    net: MidwayNetwork,
    frame: Any,
    *,
    size: int | None = None,
    slide: tuple[int, int] | Literal["default"] | None = "default",
) -> np.ndarray:
    """Return the class of every pixel of a frame, (H, W) uint8; the frame is as for `MidwayImageProcessor`.

    `size` is the short side in pixels that the network sees it at, by default its own. `slide` and errors are those of
    `MidwayNetwork.segment`.
    """
    processor = net.image_processor.with_short_side(size, multiple=1)
    inputs = processor([frame])
    labels = net.segment(inputs["pixel_values"].to(net.device), slide=slide).labels
    return processor.undo(labels.to(torch.uint8), inputs.geometry, mode="nearest", fill=255)[0].cpu().numpy()


# -- streams -----------------------------------------------------------------------------------------------------------


class FramePairs:
    """Infers the motion between frames that come in batches; every frame is encoded once by each network.

    Args:
        net: A network with dynamics, in eval mode.
        gap: Frames from the first of a pair to its second.
        both_ways: Also infer the motion of every pair reversed.
    """

    def __init__(self, net: MidwayNetwork, gap: int = 1, *, both_ways: bool = False) -> None:
        self.net, self.gap, self.both_ways = net, gap, both_ways
        self._before: tuple[dict[int, Tensor], ...] = ()

    def push(self, frames: Tensor) -> tuple[Features, Motion | None]:
        """Take the next frames, (n, 3, H, W), normalised.

        Returns:
            The teacher's features of them; and the motion of the pairs that end in them, in order, then of as many
            reversed if that is asked for: None where there are none yet.
        """
        net, patch = self.net, self.net.config.patch_size
        grid = (frames.shape[-2] // patch, frames.shape[-1] // patch)
        target = net.dynamics_tokens(frames, "teacher")
        source = target if net.config.has_one_encoder else net.dynamics_tokens(frames, "student")
        last = target[net.config.depth - 1]
        if self._before:
            source, target = (
                {level: torch.cat([before[level], tokens]) for level, tokens in now.items()}
                for before, now in zip(self._before, (source, target), strict=True)
            )
        pairs = max(0, len(source[net.config.depth - 1]) - self.gap)
        motion = None
        if pairs:
            first, second = slice(pairs), slice(self.gap, None)
            ways = [(first, second), (second, first)] if self.both_ways else [(first, second)]
            sources, targets = (
                {level: torch.cat([tokens[part] for part in parts]) for level, tokens in side.items()}
                for side, parts in zip((source, target), zip(*ways, strict=True), strict=True)
            )
            motion = net.dynamics(sources, targets, grid)
        self._before = tuple(
            {level: tokens[-self.gap :] for level, tokens in side.items()} for side in (source, target)
        )
        patches = last[:, 1:].transpose(1, 2).unflatten(2, grid)
        return Features(last=patches, cls=last[:, 0], layers=(), grid=grid), motion


@dataclass(frozen=True)
class Seen:
    """What a stream tells of a frame."""

    number: int  # of the frame, from 0
    features: Features  # the teacher's, (1, D, h, w) as a grid
    # from the frame before to this one; None for the first frame, and for networks without dynamics
    motion: Motion | None
    # (H, W, 2) float32 in pixels of the frames, from the frame before to this one; None for the first frame, and where
    # flow is not asked for
    flow: np.ndarray | None


class MotionStream:
    """Looks at frames as they come; every frame is encoded once by each network, and memory is that of two frames.

    The network is in eval mode. Its input is made by `processor`, by default of frames at their own size. With `flow`,
    the flow from the frame before is estimated, too, at the size that the flow head sees best.

    Examples:
        >>> stream = MotionStream(net, net.image_processor.with_short_side(224), flow=True)
        >>> for frame in camera:
        ...     seen = stream.push(frame)
    """

    def __init__(
        self, net: MidwayNetwork, processor: MidwayImageProcessor | None = None, *, flow: bool = False
    ) -> None:
        if net.training:
            raise ValueError("the network is in training mode, where results are random; call net.eval() first")
        self.net, self.flow = net, flow
        self.processor = processor or net.image_processor.with_short_side(None)
        self.reset()

    def reset(self) -> None:
        """Forget the frames so far, as at a cut: the next one is the first again."""
        self.number = 0
        self._geometry: Geometry | None = None
        self._pairs = FramePairs(self.net)
        self._frames: deque[Any] = deque()
        self._flows: Iterator[Any] = clip_flow(self.net, drained(self._frames)) if self.flow else iter(())

    @torch.inference_mode()
    def push(self, frame: Any) -> Seen:
        """Take the next frame, as for `load_frame`, and return its features, and motion and flow from the frame before.

        A ValueError refuses one of another size than those before; `reset` starts from scratch.
        """
        inputs = self.processor([frame])
        self._geometry = self._geometry or inputs.geometry
        _check_size(self.number, inputs.geometry.sizes[0], self._geometry.sizes[0])
        pixels = inputs["pixel_values"].to(self.net.device)
        features, motion = self._pairs.push(pixels) if self.net.config.dynamics else (self.net.encode(pixels), None)
        self._frames.append(frame)
        flow = next(self._flows).flow if self.flow and self.number else None
        self.number += 1
        return Seen(self.number - 1, features, motion, flow)


def drained(waiting: deque[Any]) -> Iterator[Any]:
    """Hand on frames as they are put into a queue: a flow is asked for when its two frames are there."""
    while waiting:
        yield waiting.popleft()
