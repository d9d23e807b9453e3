"""Averaging the masks of keyframes along the optical flow, so that their separate errors do not flicker."""

from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.transfer import to_device
from midway_hub.batching import Batcher, mark_first
from midway_hub.inference.masks.flow_steps import flow_steps, flows_of
from midway_hub.media.clip import size_of
from midway_hub.media.inputs import open_clip
from midway_hub.models.layers.flow import inverted, resize_flow, resized, warp
from midway_hub.registry import FIRST_RELEASE, Release

# The weights of the average
SMOOTHING_DECAY = 0.8  # from one keyframe to the next
SMOOTHING_TOLERANCE = 0.6  # difference of normalised pixels at which they fall by a further factor of e
SPREAD_TOLERANCE = 16.0  # the same for the range of the flow in pixels, which is large and unreliable at fast limbs
SPREAD_CELL = 4  # pixels; that range is taken over 3×3 such cells
MIN_KEPT = 0.6  # share of a keyframe's mask that the average must have, or else the mask stays as it is


def smooth_along_flow(
    batcher: Batcher,
    images: Sequence[Tensor],
    keyframes: Iterable[int],
    compute: Callable[[Sequence[int]], Sequence[Tensor]],
    auxiliary: Release = FIRST_RELEASE,
) -> list[Tensor]:
    """Return a soft mask for every frame, which averages those of the nearby keyframes along the flow.

    Unlike `carry_between`, this changes the masks of keyframes too, so that their separate errors do not flicker.

    Args:
        batcher: Estimates the flow.
        images: Consecutive frames (3, H, W) in [0, 1].
        keyframes: Their positions, with the first and the last. Both frames of a pair without flow are added.
        compute: Maps positions to their masks (1, 1, h, w), from 0 to 1.
        auxiliary: Names the flow head.
    """
    steps = [*flow_steps(batcher, auxiliary, mark_first(open_clip(images)))]
    breaks = [position for position, step in enumerate(steps) if position and step.flow is None]
    positions = sorted({*keyframes, *breaks, *(position - 1 for position in breaks)})
    maps = compute(positions)

    # The last channel is the weight, which frames between keyframes lack
    weighted = to_device(F.pad(torch.cat([*maps]), (0, 0, 0, 0, 0, 1), value=1.0), batcher.device)
    by_position = dict(zip(positions, weighted.split(1), strict=True))
    nothing = torch.zeros_like(weighted[:1])

    decay = SMOOTHING_DECAY ** (len(positions) / len(steps))
    means = []
    for start, end in pairwise([0, *breaks, len(steps)]):
        terms = [by_position.get(position, nothing) for position in range(start, end)]
        sums = torch.cat(terms)
        if len(terms) > 1:
            pixels = torch.cat([step.pixels for step in steps[start:end]])
            flows = flows_of(steps[start:end])
            sums[1:] += _sums_of_earlier(terms, pixels, inverted(flows), decay)
            sums[:-1] += _sums_of_earlier(terms[::-1], pixels.flip(0), flows.flip(0), decay).flip(0)
        means += (sums[:, :-1] / sums[:, -1:]).to(maps[0].device).split(1)

    # The flow can miss a small, fast object altogether
    for position, own in zip(positions, maps, strict=True):
        if (means[position].minimum(own) > 0.5).sum() < MIN_KEPT * (own > 0.5).sum():
            means[position] = own
    return means


def _sums_of_earlier(terms: Sequence[Tensor], pixels: Tensor, flows: Tensor, decay: float) -> Tensor:
    """Carry the maps (1, K, h, w) of L + 1 frames to all later ones, with weights that fall on the way.

    Args:
        terms: The maps.
        pixels: (L + 1, 3, H, W), normalised.
        flows: (L, 2, H, W) from each frame but the first to the one before.
        decay: Of the weights per frame, where the flow is exact.

    Returns:
        (L, K, h, w), the sum of what arrives in each frame but the first.
    """
    size = size_of(terms[0])
    errors = (warp(pixels[:-1], flows, outside="border") - pixels[1:]).abs().mean(1, keepdim=True)
    coarse = F.avg_pool2d(flows, SPREAD_CELL, ceil_mode=True)
    ranges = F.max_pool2d(coarse, 3, stride=1, padding=1) + F.max_pool2d(-coarse, 3, stride=1, padding=1)
    spreads = resized(ranges.norm(dim=1, keepdim=True), size_of(flows))
    doubts = (errors / SMOOTHING_TOLERANCE).square() + (spreads / SPREAD_TOLERANCE).square()
    weights = decay * (-doubts).clamp(min=-8).exp()  # never zero

    sums = [torch.zeros_like(terms[0])]
    for term, flow, weight in zip(terms[:-1], flows.split(1), weights.split(1), strict=True):
        sums.append(resized(weight, size) * warp(sums[-1] + term, resize_flow(flow, size), outside="border"))
    return torch.cat(sums[1:])
