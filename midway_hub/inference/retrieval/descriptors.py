"""Describe short windows of a video by their motion and their appearance."""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from midway_hub.batching import Batcher, mark_first
from midway_hub.inference.actions.descriptor import FrameDescriptor, describe, frame_features
from midway_hub.inference.core.sizes import Size
from midway_hub.inference.core.stored_models import StoredModel
from midway_hub.inference.features.stages import feature_processor
from midway_hub.media.video import open_video
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.processing.validation import need_finite

CAMERA_EMPHASIS = 3.0  # a pan or a zoom distracts from an action's class, but is something that people search for
TOO_SHORT = "too short: motion needs two frames {:g} s apart; index with a smaller --frame-interval to include it"


class Described(NamedTuple):
    """Descriptor of a window."""

    motion: Tensor  # (2, K), the mean motion of its first and second half
    looks: Tensor  # (D,), the mean CLS token
    strength: float  # mean norm of `motion`: 0 where nothing changes
    clip: Tensor | None = None  # (1, C), the motion vector of `embed_clip`; None without dynamics

    def indexed_motion(self, uses_clip: bool) -> Tensor:
        """Return the motion as an index stores it; indexes of earlier releases do not use `clip`."""
        return self.clip if uses_clip and self.clip is not None else self.motion


@dataclass(frozen=True)
class WindowSettings:
    """How videos are cut into windows."""

    length: float = 2.0  # length of a window in seconds
    step: float = 1.0  # seconds from the start of one to the next
    apart: float = 0.5  # seconds between sampled frames

    def __post_init__(self) -> None:
        for name in ("length", "step", "apart"):
            value = getattr(self, name)
            if not (math.isfinite(value) and 0 < value <= 24 * 3600):
                raise ValueError(f"{name} must be a positive number of seconds (at most 24 hours), got {value:g}")
        if self.apart > min(self.length, self.step):
            raise ValueError(
                f"the frame interval of {self.apart:g} s is too long for windows of {self.length:g} s with a step of "
                f"{self.step:g} s; use a smaller --frame-interval, or a longer window and step"
            )

    @property
    def pairs(self) -> int:
        """Pairs of neighbouring frames in a window."""
        return max(1, round(self.length / self.apart))

    def spans(self, frames: int) -> list[tuple[int, int]]:
        """Return the first and last of so many sampled frames for every window; a short video is one window."""
        last = frames - 1
        stride = max(1, round(self.step / self.apart))
        starts = list(range(0, max(1, last - self.pairs + 1), stride))
        if starts[-1] + self.pairs < last:
            starts.append(last - self.pairs)
        return [(start, min(start + self.pairs, last)) for start in starts]


def _encode_clip(net: MidwayNetwork, batches: Iterable[Tensor]) -> list[FrameDescriptor]:
    """Encode the frames of one clip, given as normalised batches (n, 3, H, W)."""
    images = mark_first(image for batch in batches for image in batch)
    return [*frame_features(net, Batcher(net.device), images, with_latents=True)]


def describe_window(net: MidwayNetwork, frames: Sequence[FrameDescriptor]) -> Described:
    """Describe the consecutive frames of one window."""
    window = pooled(*_appearance_and_motion(frames))
    if not net.config.dynamics:
        return window
    _, motion = describe(frames, with_latents=not net.config.has_warp_dynamics, camera_emphasis=CAMERA_EMPHASIS)
    return window._replace(clip=motion[None])


def _appearance_and_motion(frames: Sequence[FrameDescriptor]) -> tuple[Tensor, Tensor]:
    """Return the arguments of `pooled`: the CLS tokens (T, D), and the flattened latents (T-1, K).

    Latents are zero between equal frames, and negated for reversed ones. Without dynamics, K is 1 and they are zero.
    """
    latents = [frame.latents.flatten() for frame in frames[1:] if frame.latents is not None]
    moves = torch.stack(latents) if latents else torch.zeros(len(frames) - 1, 1)
    return torch.stack([frame.cls for frame in frames]), moves


def pooled(looks: Sequence[Tensor] | Tensor, moves: Sequence[Tensor] | Tensor) -> Described:
    """Pool the appearance of a window's frames and the motion between them."""
    half = (len(moves) + 1) // 2
    halves = torch.stack([torch.stack([*part]).mean(dim=0) for part in (moves[:half], moves[-half:])])
    return Described(halves, torch.stack([*looks]).mean(dim=0), float(torch.linalg.vector_norm(halves, dim=1).mean()))


def describe_moment(
    net: MidwayNetwork,
    video: Path,
    at: float | None = None,
    *,
    windows: WindowSettings,
    processor: MidwayImageProcessor,
    reader: str = "auto",
    stretch: bool = False,
) -> tuple[Described, float, float]:
    """Describe one window of a video, as an index does, and return also its start and end in seconds.

    `at` is its middle in seconds; default: the middle of the video.
    """
    with open_video(video, reader=reader, stretch=stretch) as opened:
        step = max(1, round(windows.apart * opened.fps))
        pairs = min(windows.pairs, (len(opened) - 1) // step)
        if pairs < 1:
            raise ValueError(f"{video}: {TOO_SHORT.format(windows.apart)}")
        middle = opened.index_at(opened.duration / 2 if at is None else at)
        first = min(max(0, middle - pairs * step // 2), len(opened) - 1 - pairs * step)
        numbers = range(first, first + pairs * step + 1, step)
        frames = torch.from_numpy(opened.get_frames(numbers, full_depth=True)).movedim(-1, 1)
        start, end = opened.timestamps[[numbers[0], numbers[-1]]].tolist()
    parts = (processor(part)["pixel_values"].to(net.device) for part in frames.split(8))
    descriptor = describe_window(net, _encode_clip(net, parts))
    need_finite(descriptor.looks, "the embedding of the query")
    return descriptor, start, end


def index_processor(net: MidwayNetwork, size: Size = None, stored: StoredModel | None = None) -> MidwayImageProcessor:
    """Do as `feature_processor`, with a default of 16 patches along the short side: fast, and accurate enough."""
    return feature_processor(net, size, stored, default=16 * net.config.patch_size)
