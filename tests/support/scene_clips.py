"""Clips of synthetic scenes with dense ground truth, against which tests check tracks and textures."""

from dataclasses import dataclass
from itertools import pairwise

import torch
from torch import Tensor

from midway_hub.training.data.synthetic import WorldSettings
from midway_hub.training.data.synthetic.rendering import correspondence
from midway_hub.training.data.synthetic.scenes import Worlds


@dataclass(frozen=True)
class WorldClip:
    """T consecutive frames of one scene, with ground truth between neighbouring frames.

    Attributes:
        frames: (T, 3, H, W) uint8 RGB.
        flow: (T - 1, 2, H, W) float32 in pixels, from frame t to frame t + 1.
        backward_flow: (T - 1, 2, H, W), from frame t + 1 to frame t.
        occluded: (T - 1, H, W) bool, pixels of frame t that are not visible in frame t + 1.
        backward_occluded: (T - 1, H, W) bool, pixels of frame t + 1 that are not visible in frame t.
        labels: (T, H, W) uint8, indices into `CLASSES`.
    """

    frames: Tensor
    flow: Tensor
    backward_flow: Tensor
    occluded: Tensor
    backward_occluded: Tensor
    labels: Tensor


def render_clip(settings: WorldSettings, seed: int, frames: int, *, device: torch.device | str = "cpu") -> WorldClip:
    """Render consecutive frames of one scene; the first two are those of `render_pairs`."""
    moments, images = Worlds(settings, [seed], torch.device(device)).clip(frames)
    forward = [correspondence(current, following) for current, following in pairwise(moments)]
    backward = [correspondence(following, current) for current, following in pairwise(moments)]
    flow, occluded = zip(*forward, strict=True)
    backward_flow, backward_occluded = zip(*backward, strict=True)
    labels = [moment.labels() for moment in moments]
    return WorldClip(
        frames=images[0],
        flow=torch.cat(flow),
        backward_flow=torch.cat(backward_flow),
        occluded=torch.cat(occluded),
        backward_occluded=torch.cat(backward_occluded),
        labels=torch.cat(labels),
    )
