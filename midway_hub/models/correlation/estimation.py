"""Flow by a correlation head on frames of any size: padding, encoding, both directions, clips."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Literal

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.correlation.head import STRIDE, FlowSequence, RecurrentHead, SeenFrame
from midway_hub.models.correlation.sampling import occluded, polish, resize_flow, warp
from midway_hub.models.flow import bounded_scale
from midway_hub.models.heads import MOST_UPDATES, RecurrentHeadConfig, between
from midway_hub.models.tiling import Size, pad_to, round_up
from midway_hub.outputs import FlowOutput, Motion
from midway_hub.processing.validation import need_finite

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork

Network = Literal["student", "teacher"]
Tokens = Mapping[int, Tensor]
Encode = Callable[[Tensor, Network], Tokens]

LEAST_HALVED = 128
"""Pixels that the shorter side of a halved frame has at least; larger frames are halved until one would have fewer."""
LEAST = 64  # pixels that the shorter side of a frame is padded to at least


@dataclass(frozen=True)
class EncodedFrame:
    """A frame as source and as target: what the encoder's blocks made of it, at a patch grid, and what the head saw."""

    tokens: Tokens
    grid: Size
    seen: SeenFrame

    def rolled(self, count: int) -> EncodedFrame:
        """Return the same with the last `count` frames of the batch in front."""
        tokens = {block: values.roll(count, 0) for block, values in self.tokens.items()}
        return EncodedFrame(tokens, self.grid, self.seen.rolled(count))


@dataclass(frozen=True)
class FrameOctaves:
    """A frame as flow is read off it: matched at the smallest of its sizes, `small` (B, 3, h, w), and refined at all
    others by `details`, from small to large."""

    small: Tensor
    smallest: EncodedFrame
    details: tuple[Tensor, ...]

    @property
    def size(self) -> Size:
        """Height and width of the frame itself."""
        whole = (self.smallest.seen.detail, *self.details)[-1]
        return 4 * whole.shape[-2], 4 * whole.shape[-1]

    def rolled(self, count: int) -> FrameOctaves:
        """Return the same with the last `count` frames of the batch in front."""
        details = tuple(detail.roll(count, 0) for detail in self.details)
        return FrameOctaves(self.small.roll(count, 0), self.smallest.rolled(count), details)


class CorrelationFlow:
    """Estimates flow between frames of any size with a network's recurrent head.

    `encode` maps frames of a multiple of the patch size to the tokens that the dynamics read.
    """

    def __init__(self, net: MidwayNetwork, encode: Encode) -> None:
        self.net, self._encode = net, encode
        self.head: RecurrentHead = net.flow_head  # type: ignore[assignment]
        self.shared = net.config.has_one_encoder

    def see(self, frames: Tensor, network: Network) -> EncodedFrame:
        """Encode frames (B, 3, H, W), normalised, sides multiples of 8; without tokens for a head that reads none."""
        if not self.head.reads_tokens:
            return EncodedFrame({}, (0, 0), self.head.see(frames, None))
        size = encoder_size(
            (frames.shape[-2], frames.shape[-1]), self.head.config.encoder_side, self.net.config.patch_size
        )
        tokens = self._encode(resized(frames, size), network)
        grid = (size[0] // self.net.config.patch_size, size[1] // self.net.config.patch_size)
        last = tokens[self.net.config.depth - 1][:, 1:].transpose(1, 2).unflatten(2, grid)
        return EncodedFrame(tokens, grid, self.head.see(frames, last))

    def look(self, frames: Tensor, network: Network, octaves: int = 0) -> FrameOctaves:
        """Encode frames (B, 3, H, W), halved `octaves` times, and read off the larger sizes what refinement needs."""
        height, width = frames.shape[-2:]
        if octaves and (height % (STRIDE << octaves) or width % (STRIDE << octaves)):
            raise ValueError(
                f"frames of {height}x{width} cannot be halved {octaves} times: sides must be multiples of "
                f"{STRIDE << octaves}"
            )
        details: list[Tensor] = []
        for _ in range(octaves):
            details.insert(0, self.head.details(frames))
            frames = resized(frames, (frames.shape[-2] // 2, frames.shape[-1] // 2))
        return FrameOctaves(frames, self.see(frames, network), tuple(details))

    def between(
        self,
        source: FrameOctaves,
        target: FrameOctaves,
        updates: int | None = None,
        initial: Tensor | None = None,
        *,
        last_alone: bool = False,
    ) -> tuple[FlowSequence, Motion | None]:
        """Match frames at their smallest size, then refine at every larger one.

        Returns:
            Every estimate, the last of them alone at the frames' own size; and the motion that was read.
        """
        ours, theirs, motion, proj = source.smallest, target.smallest, None, None
        if self.head.config.dynamics:
            motion = self.net.dynamics(ours.tokens, theirs.tokens, ours.grid)
            proj = self.net.dynamics.motion_proj
        count = checked_updates(self.head.config.updates if updates is None else updates)
        options = {"updates": count, "initial": initial, "last_alone": last_alone, "followed": bool(source.details)}
        sequence = self.head(ours.seen, theirs.seen, motion, proj, **options)
        for details in zip(source.details, target.details, strict=True):
            sequence = self.head.sharpen(sequence, *details)
        return sequence, motion

    def of_pair(
        self, source: Tensor, target: Tensor, *, updates: int | None, both: bool, initial: Tensor | None
    ) -> FlowOutput:
        """Estimate flow between frames (B, 3, H, W) of any size; see `MidwayNetwork.flow`."""
        checked_initial(initial, (len(source), 2, source.shape[-2], source.shape[-1]))
        keep_freed_memory()
        first, second = self._look_at(source, "student"), self._look_at(target, "teacher")
        back = None
        if both:
            back = second, first
            if not self.shared:
                back = self._look_at(target, "student"), self._look_at(source, "teacher")
        if initial is not None:
            initial = pad_to(initial.to(self.net.device), first.size)
        return self._output((first, second), back, (source, target), updates, initial)

    def of_clip(
        self, frames: Iterable[Tensor], *, updates: int | None, both: bool, warm_start: bool
    ) -> Iterator[FlowOutput]:
        """Estimate flow along a clip; see `MidwayNetwork.flow_of_clip`."""
        before: tuple[Tensor, FrameOctaves] | None = None
        flow: Tensor | None = None
        keep_freed_memory()
        for frame in frames:
            now = self._look_at(frame, "student")
            if before is not None:
                start = None if flow is None else next_start(before[1], now, flow)
                target = now if self.shared else self._look_at(frame, "teacher")
                back = None
                if both:
                    back = now, before[1] if self.shared else self._look_at(before[0], "teacher")
                output = self._output((before[1], target), back, (before[0], frame), updates, start)
                flow = output.flow if warm_start and self.head.warm_starts else None
                yield output
            before = (frame, now)

    def _look_at(self, frame: Tensor, network: Network) -> FrameOctaves:
        """Look at a frame of any size."""
        octaves = halvings(self.head.config, (frame.shape[-2], frame.shape[-1]))
        return self.look(padded(frame, STRIDE << octaves), network, octaves)

    def _output(
        self,
        pair: tuple[FrameOctaves, FrameOctaves],
        back: tuple[FrameOctaves, FrameOctaves] | None,
        frames: tuple[Tensor, Tensor],
        updates: int | None,
        initial: Tensor | None,
    ) -> FlowOutput:
        source, target = frames
        size, steps = (source.shape[-2], source.shape[-1]), self.head.config.polish
        estimate = self._last(pair, size, updates, initial)
        flow = polish(source, target, estimate[:, :2], steps)
        uncertainty = torch.log(bounded_scale(estimate[:, 2], self.head.config.scale_bounds))
        if back is None:
            return FlowOutput(flow=flow, uncertainty=uncertainty)
        backward = polish(target, source, self._last(back, size, updates, None)[:, :2], steps)
        return FlowOutput(flow, uncertainty, backward, occluded(flow, backward), occluded(backward, flow))

    def _last(
        self, pair: tuple[FrameOctaves, FrameOctaves], size: Size, updates: int | None, initial: Tensor | None
    ) -> Tensor:
        sequence, _ = self.between(*pair, updates, initial, last_alone=True)
        estimate = sequence.fine[-1][..., : size[0], : size[1]]
        need_finite(estimate, "the flow")
        return estimate


@cache
def keep_freed_memory() -> None:
    """Have the process keep the memory of maps that are freed, once for all.

    glibc hands large blocks back to the system and has them zeroed again for the next map, 12,000 pages a pair. It
    stops where a block just below 32 MiB, the most that it learns from, has been freed once; this one is never touched.
    Elsewhere this does nothing.
    """
    torch.empty(2**25 - 2**16, dtype=torch.uint8, device="cpu")


def encoder_size(frame: Size, side: int | None, patch: int) -> Size:
    """Return height and width, multiples of the patch size, at which the encoder sees a frame whose short side is to be
    at most `side`."""
    share = 1.0 if side is None else min(1.0, side / min(frame))
    height, width = (max(1, round(share * length / patch)) * patch for length in frame)
    return height, width


def halvings(config: RecurrentHeadConfig, size: Size) -> int:
    """Return how often a head has frames of a height and width halved before they are matched."""
    return max(1, min(size) // LEAST_HALVED).bit_length() - 1 if config.first == "coarse" else 0


def padded(frames: Tensor, multiple: int = STRIDE) -> Tensor:
    """Repeat the right and the bottom edge until sides are multiples of that, and the shorter one has 64 or more."""
    height, width = (max(side, LEAST) for side in frames.shape[-2:])
    return pad_to(frames, round_up((height, width), multiple))


def resized(frames: Tensor, size: Size) -> Tensor:
    """Resize frames (B, 3, H, W) with antialiasing, in fp32: torch has no such resizing of bfloat16 on CPUs."""
    if frames.shape[-2:] == size:
        return frames
    small = F.interpolate(frames.float(), size=size, mode="bilinear", align_corners=False, antialias=True)
    return small.to(frames.dtype)


def next_start(source: FrameOctaves, target: FrameOctaves, flow: Tensor) -> Tensor:
    """Guess the flow between frames of a clip, (B, 2, h, w) of their smallest size, from the flow (B, 2, H, W) that
    led to the first of them."""
    small = resize_flow(pad_to(flow, source.size), (source.small.shape[-2], source.small.shape[-1]))
    return best_explained(source.small, target.small, carried_on(small))


def carried_on(flow: Tensor) -> Tensor:
    """Guess the next flow of a clip, (B, 2, H, W): what is at a place now came along the flow, and keeps moving so."""
    return warp(flow, -flow, outside="border")


def best_explained(source: Tensor, target: Tensor, flow: Tensor) -> Tensor:
    """Keep flow (B, 2, H, W) in the cells of 8 pixels where it explains the frames (B, 3, H, W) better than no motion
    does; 0 in the other cells."""
    still, moved = (
        F.avg_pool2d((seen - source).abs().mean(1, keepdim=True), STRIDE)
        for seen in (target, warp(target, flow, outside="border"))
    )
    return flow * F.interpolate((moved < still).to(flow.dtype), scale_factor=STRIDE)


def checked_updates(updates: int) -> int:
    """Return a number of updates, or refuse it with a ValueError."""
    wanted, holds = between(1, MOST_UPDATES)
    if not holds(updates):
        raise ValueError(f"updates must be {wanted}, got {updates!r}")
    return updates


def checked_initial(initial: Tensor | None, shape: tuple[int, ...]) -> None:
    """Refuse an initial flow that is not of the frames with a ValueError."""
    if initial is None:
        return
    if not isinstance(initial, Tensor) or tuple(initial.shape) != shape or not initial.is_floating_point():
        what = tuple(initial.shape) if isinstance(initial, Tensor) else type(initial).__name__
        raise ValueError(f"initial must be flow of shape {shape}, floating point, in pixels of the frames; got {what}")
    need_finite(initial, "the initial flow")
