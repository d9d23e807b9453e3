"""Lucas-Kanade steps on the frames themselves, which make an estimate of flow precise to a fraction of a pixel."""

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.layers.flow import doubled, halved, warp
from midway_hub.models.windows import pad_to, round_up

REACH = 2  # cells of 2x2 pixels to each side of a window that flow is taken to be constant in; a power of 2
RIDGE = 3e-3  # keeps flow where a window shows no texture; of squared differences of normalised frames
MOST = 0.25  # pixels that a step goes at most: flow that is farther off is for the network to fix
WORTH = 0.05  # share of the difference between the frames that a step has to take away to be taken in full
TINY = 1e-6  # keeps frames that do not differ at all from being divided by their difference


def polish(source: Tensor, target: Tensor, flow: Tensor, steps: int) -> Tensor:
    """Move flow (B, 2, H, W) to where the frames (B, 3, H, W) differ least, window by window.

    A step is taken in full where frames then differ clearly less, in part where hardly, and not where they differ more.
    Brightness that changes within a window alike does not count.
    """
    if not steps:
        return flow
    height, width = flow.shape[-2:]
    first, second, flow = (
        pad_to(maps, round_up((height, width), 2))
        for maps in (*(frames.float().mean(1, keepdim=True) for frames in (source, target)), flow)
    )
    warped = warp(second, flow, outside="border")
    left = warped - first
    error, helped = _error(left), 1.0
    for _ in range(steps):
        change = doubled(lucas_kanade(warped, left))
        warped = warp(second, flow + change, outside="border")
        left = warped - first
        before, error = error, _error(left)
        helped = helped * ((before - error) / (WORTH * before + TINY)).clamp(0, 1)
        flow = flow + doubled(helped) * change
    return flow[..., :height, :width]


def _error(left: Tensor) -> Tensor:
    """Return the variance of what is left between the frames, over the window around each cell, (B, 1, H/2, W/2)."""
    mean, square = _means(left, left * left)
    return square - mean * mean


def lucas_kanade(warped: Tensor, left: Tensor, reach: int = REACH, ridge: float = RIDGE, most: float = MOST) -> Tensor:
    """Solve the windows' normal equations for the change of flow, (B, 2, H/2, W/2) in pixels, at most `most` long."""
    padded = F.pad(warped, (1, 1, 1, 1), mode="replicate")
    right = (padded[..., 1:-1, 2:] - padded[..., 1:-1, :-2]) / 2
    down = (padded[..., 2:, 1:-1] - padded[..., :-2, 1:-1]) / 2
    x, y, e, xx, xy, yy, xe, ye = _means(
        right, down, left, right * right, right * down, down * down, right * left, down * left, reach=reach
    )
    xx, xy, yy, xe, ye = xx - x * x + ridge, xy - x * y, yy - y * y + ridge, xe - x * e, ye - y * e
    change = torch.cat([xy * ye - yy * xe, xy * xe - xx * ye], 1) / (xx * yy - xy * xy)
    length = (change * change).sum(1, keepdim=True).sqrt()
    return change * (most / length.clamp_min(most))


def _means(*maps: Tensor, reach: int = REACH) -> tuple[Tensor, ...]:
    """Return the means of maps (B, 1, H, W) over windows, each (B, 1, H/2, W/2), borders repeated; torch's own pooling
    takes ten times as long on a CPU."""
    cells = F.pad(torch.cat([halved(each) for each in maps], 1), (reach,) * 4, mode="replicate")
    return (_sums(_sums(cells, -1, reach), -2, reach) / (2 * reach + 1) ** 2).split(1, 1)


def _sums(maps: Tensor, axis: int, reach: int) -> Tensor:
    """Add up each place and `reach` to both sides along an axis, by sums of 2, 4, ... places, as they are shared."""
    left = maps.shape[axis] - 2 * reach
    total, width = maps, 1
    while 2 * width < 2 * reach + 1:
        total = total.narrow(axis, 0, total.shape[axis] - width) + total.narrow(axis, width, total.shape[axis] - width)
        width *= 2
    return total.narrow(axis, 0, left) + maps.narrow(axis, width, left)
