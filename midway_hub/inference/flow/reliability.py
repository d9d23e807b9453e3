"""Whether optical flow explains a pair of frames, judged by the photometric residual and nothing else.

The test needs only the frames and the flow, so it works for every estimator. It fails at scene cuts, at black frames
and where the motion is larger than the estimator can find. `benchmarks/quality/flow_warning.py` measures it.
"""

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.layers.flow import places, warp
from midway_hub.models.layers.neighbours import cell_means

SHORT_SIDE = 64  # pixels that frames are reduced to, which averages out noise and small errors
BLOCK = 8  # side, in reduced pixels, of the blocks that are compared
MIN_CONTRAST = 0.2  # of a block relative to the whole frame; flatter blocks say nothing about the flow
MAX_RESIDUAL = 0.5  # variance of a block's residual relative to that of unrelated blocks
MIN_INSIDE = 0.95  # share of a block that must stay inside the frame for it to be compared
MIN_OVERLAP = 0.2  # share of the blocks that must be comparable
MAX_UNEXPLAINED = 0.2  # share of the blocks that reliable flow may leave unexplained, as at occlusions
EPSILON = 1e-12


def unexplained_share(source: Tensor, target: Tensor, flow: Tensor) -> Tensor:
    """Measure how much of the source frame differs from the target frame warped back along the flow.

    Blocks are compared after removing their means, so changes of brightness hardly count.

    Args:
        source: (B, C, H, W), in any range of values, normalised or not.
        target: (B, C, H, W), in the same range.
        flow: (B, 2, H, W) from source to target in pixels, x then y.

    Returns:
        (B,) the share of the textured blocks that do not match, from 0 to 1. It is 0 for frames without any texture,
        and 1 if the flow moves nearly everything out of the frame.
    """
    # Reduce the frames to grey and the flow with them. Warping comes first, because fine patterns alias when reduced.
    factor = max(1, round(min(flow.shape[-2:]) / SHORT_SIDE))
    height, width = (side // factor for side in flow.shape[-2:])

    def reduced(maps: Tensor) -> Tensor:
        return cell_means(maps[..., : height * factor, : width * factor].float(), factor)

    source, target = (frame.float().mean(1, keepdim=True) for frame in (source, target))
    warped = warp(target, flow.float(), outside="border")
    source, target, warped = map(reduced, (source, target, warped))
    flow = reduced(flow) / factor
    block = (min(BLOCK, height), min(BLOCK, width))

    def variance(values: Tensor) -> Tensor:
        centred = values - values.mean((-2, -1), keepdim=True)  # keeps the precision of frames of a narrow range
        return F.avg_pool2d(centred**2, block) - F.avg_pool2d(centred, block) ** 2

    # Only blocks that mostly stay inside the frame can be compared.
    x, y = (places(flow) + flow).split(1, dim=1)
    inside = (x >= -1) & (x <= width) & (y >= -1) & (y <= height)
    visible = F.avg_pool2d(inside.float(), block) > MIN_INSIDE

    # The residual of two unrelated blocks has the sum of their variances.
    unrelated = variance(source) + variance(warped)
    frame_variance = torch.maximum(*(frame.var((-2, -1), correction=0, keepdim=True) for frame in (source, target)))
    textured = visible & (unrelated > MIN_CONTRAST**2 * frame_variance + EPSILON)
    unexplained = textured & (variance(source - warped) > MAX_RESIDUAL * unrelated)

    share = unexplained.flatten(1).sum(1) / textured.flatten(1).sum(1).clamp_min(1)
    return torch.where(visible.flatten(1).float().mean(1) < MIN_OVERLAP, 1.0, share)


def unreliable_pairs(source: Tensor, target: Tensor, flow: Tensor) -> Tensor:
    """Return whether the flow of each pair is probably wrong, (B,) bool; see `unexplained_share`."""
    return unexplained_share(source, target, flow) > MAX_UNEXPLAINED
