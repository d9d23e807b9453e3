"""How far apart keyframes are: a fixed interval, or as far as the changes of the video allow.

`benchmarks/quality/keyframes.py` measures both.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.validation import check_integer
from midway_hub.media.clip import Clip, VideoClip
from midway_hub.models.layers.flow import warp
from midway_hub.models.network import MidwayNetwork

DEFAULT_INTERVAL = 5  # frames from one keyframe to the next
LONGEST_INTERVAL = 15  # the same where little changes; something that shows for fewer frames may be missed
PROPAGATION_INTERVAL = 4  # the same for propagation, at most
MIN_ENCODER_WIDTH = 384  # ViT-S; a smaller encoder costs no more than the flow

# `unexplained_change`
MAX_CHANGE = 3.5  # its sum from one keyframe to the next
CELL = 4  # pixels that are averaged, along each side
FLOW_NOISE = 0.25  # pixels
PIXEL_NOISE = 0.1  # difference of normalised pixels
PIXEL_WEIGHT = 8.0  # of such a difference, relative to one of the flow
MAX_TRAVEL = 0.5  # share of the frame that may leave it from one keyframe to the next
MIN_MOVING = 0.02  # share of the frame that always counts as moving
AREA_EXPONENT = 1.5  # of that share; above 1, because the same error in pixels takes more of a small object


class Spacing(NamedTuple):
    """The bounds of the number of frames from one keyframe to the next, except at cuts."""

    shortest: int
    longest: int

    @property
    def is_adaptive(self) -> bool:
        """Whether the interval depends on the video."""
        return self.shortest < self.longest

    @property
    def lookahead(self) -> int:
        """Frames that must follow before a change makes a keyframe.

        The end of a shot is a keyframe anyway, and replaces one that is at most half of `shortest` before it.
        """
        return self.shortest // 2 + 1 if self.is_adaptive else 0

    def next_interval(self, changes: Sequence[float]) -> int | None:
        """Return the frames from the last keyframe to the next one; None if that takes more frames to decide.

        Args:
            changes: The `unexplained_change` of every pair since the last keyframe.
        """
        count = len(changes) - self.lookahead
        if count >= self.shortest and sum(changes[:count]) > MAX_CHANGE:
            return count
        return self.longest if len(changes) >= self.longest else None


def unexplained_change(source: Tensor, target: Tensor, flow: Tensor) -> Tensor:
    """Measure how much of a frame is lost when it is carried to the next one.

    That is where neighbouring cells move differently, and so cover or reveal something, and where pixels differ along
    the flow. It is relative to the area that moves, so a small object before a fixed camera counts most.
    What leaves the frame, as in a pan, is added.

    Args:
        source: (B, 3, H, W), normalised.
        target: The same.
        flow: (B, 2, H, W) from source to target in pixels.

    Returns:
        (B,), which is 0 for a still picture.
    """
    height, width = flow.shape[-2:]
    shift = flow.abs().mean((2, 3))
    travel = shift[:, 0] / width + shift[:, 1] / height

    errors = (warp(target, flow, outside="border") - source).abs().mean(1, keepdim=True)
    errors, flow = (F.avg_pool2d(maps, CELL, ceil_mode=True) for maps in (errors, flow))
    across = flow.diff(dim=-1, prepend=flow[..., :1]).abs()
    down = flow.diff(dim=-2, prepend=flow[..., :1, :]).abs()
    lost = ((across + down).sum(1) - FLOW_NOISE).relu() + PIXEL_WEIGHT * (errors[:, 0] - PIXEL_NOISE).relu()
    moving = (flow.norm(dim=1) > FLOW_NOISE).float()
    return lost.mean((1, 2)) / (moving.mean((1, 2)) + MIN_MOVING) ** AREA_EXPONENT + MAX_CHANGE * travel / MAX_TRAVEL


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


def keyframe_spacing(net: MidwayNetwork, keyframes: int | None = None, *, every: int = 1) -> Spacing:
    """Do as `keyframe_interval`, but by default let the interval grow where little changes."""
    shortest = keyframe_interval(net, keyframes, every=every)
    return Spacing(shortest, LONGEST_INTERVAL // every if keyframes is None and shortest > 1 else shortest)


def keyframes_for(clip: Clip, keyframes: int | None) -> int | None:
    """Return the user's choice for a clip. Separate images may be unrelated, so by default each is a keyframe."""
    return 1 if keyframes is None and not isinstance(clip, VideoClip) else keyframes
