"""Lucas-Kanade steps on the frames themselves, which make an estimate of flow precise to a fraction of a pixel."""

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.layers.flow import doubled, halved, warp
from midway_hub.models.layers.windows import pad_to, round_up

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
    even = round_up((height, width), 2)
    first = pad_to(source.float().mean(1, keepdim=True), even)
    second = pad_to(target.float().mean(1, keepdim=True), even)
    flow = pad_to(flow, even)

    warped = warp(second, flow, outside="border")
    residual = warped - first
    error = _error(residual)
    trust: Tensor | float = 1.0
    for _ in range(steps):
        # Try a step
        change = doubled(lucas_kanade(warped, residual))
        warped = warp(second, flow + change, outside="border")
        residual = warped - first

        # Take it as far as it, and all steps before, reduced the error
        previous_error = error
        error = _error(residual)
        trust = trust * ((previous_error - error) / (WORTH * previous_error + TINY)).clamp(0, 1)
        flow = flow + doubled(trust) * change
    return flow[..., :height, :width]


def _error(residual: Tensor) -> Tensor:
    """Return the variance of the frames' difference over the window around each cell, (B, 1, H/2, W/2)."""
    mean, square = _means(residual, residual * residual)
    return square - mean * mean


def lucas_kanade(
    warped: Tensor, residual: Tensor, reach: int = REACH, ridge: float = RIDGE, most: float = MOST, cell: int = 2
) -> Tensor:
    """Solve each window's normal equations for the change of flow.

    Args:
        warped: Intensities (B, 1, H, W) whose gradients are used.
        residual: The warped target minus the source, (B, 1, H, W).
        reach: Radius of a window in cells; a power of 2.
        ridge: Added to the diagonal of the structure tensor.
        most: Upper limit of a step's length in pixels.
        cell: Side of a cell in pixels; a power of 2.

    Returns:
        (B, 2, H / cell, W / cell) in pixels.
    """
    # Central differences
    padded = F.pad(warped, (1, 1, 1, 1), mode="replicate")
    dx = (padded[..., 1:-1, 2:] - padded[..., 1:-1, :-2]) / 2
    dy = (padded[..., 2:, 1:-1] - padded[..., :-2, 1:-1]) / 2

    # Covariances over each window of the gradients x and y, and the residual e
    products = (dx * dx, dx * dy, dy * dy, dx * residual, dy * residual)
    x, y, e, xx, xy, yy, xe, ye = _means(dx, dy, residual, *products, reach=reach, cell=cell)
    xx = xx - x * x + ridge
    xy = xy - x * y
    yy = yy - y * y + ridge
    xe = xe - x * e
    ye = ye - y * e

    # Cramer's rule, and the limit on the length. The root comes last, since it has no derivative at 0.
    change = torch.cat([xy * ye - yy * xe, xy * xe - xx * ye], 1) / (xx * yy - xy * xy)
    length = (change * change).sum(1, keepdim=True).clamp_min(most**2).sqrt()
    return change * (most / length)


def _means(*maps: Tensor, reach: int = REACH, cell: int = 2) -> tuple[Tensor, ...]:
    """Return the means of maps (B, 1, H, W) over the window of each cell, borders repeated; torch's own pooling takes
    ten times as long on a CPU."""
    cells = torch.cat([halved(each) for each in maps], 1)
    for _ in range(cell.bit_length() - 2):
        cells = halved(cells)
    cells = F.pad(cells, (reach,) * 4, mode="replicate")
    return (_sums(_sums(cells, -1, reach), -2, reach) / (2 * reach + 1) ** 2).split(1, 1)


def _sums(maps: Tensor, axis: int, reach: int) -> Tensor:
    """Add up each place and `reach` to both sides along an axis, by sums of 2, 4, ... places, as they are shared."""
    left = maps.shape[axis] - 2 * reach
    total = maps
    width = 1
    while 2 * width < 2 * reach + 1:
        total = total.narrow(axis, 0, total.shape[axis] - width) + total.narrow(axis, width, total.shape[axis] - width)
        width *= 2
    return total.narrow(axis, 0, left) + maps.narrow(axis, width, left)
