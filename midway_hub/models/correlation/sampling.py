"""Places of a frame, warping along flow, and bringing flow to a finer grid."""

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.tiling import pad_to, round_up


def places(like: Tensor) -> Tensor:
    """Return the centres of the cells of maps (B, C, h, w): (1, 2, h, w), x then y, the first one's 0."""
    height, width = like.shape[-2:]
    y = torch.arange(height, device=like.device, dtype=torch.float32)
    x = torch.arange(width, device=like.device, dtype=torch.float32)
    return torch.stack([x.expand(height, width), y[:, None].expand(height, width)])[None]


def warp(maps: Tensor, flow: Tensor, *, outside: str = "zeros") -> Tensor:
    """Fetch what flow (B, 2, h, w) in cells, x then y, points at: maps (B, C, h, w) of the target, seen from the
    source.

    What lies beyond the frame is `zeros`, or its `border`. The result is bilinear and in fp32.
    """
    height, width = maps.shape[-2:]
    x = (2 * torch.arange(width, device=maps.device, dtype=torch.float32) + 1) / width - 1
    y = (2 * torch.arange(height, device=maps.device, dtype=torch.float32) + 1) / height - 1
    across, down = flow.float().unbind(1)
    where = torch.stack([x + across * (2 / width), y[:, None] + down * (2 / height)], 1).permute(0, 2, 3, 1)
    return F.grid_sample(maps.float(), where, align_corners=False, padding_mode=outside)


def upsample_convex(flow: Tensor, weights: Tensor, factor: int) -> Tensor:
    """Bring flow (B, C, h, w) to a finer grid, every fine cell a convex combination of nine coarse ones (RAFT, section
    3.3).

    Weights are (B, 9 * factor^2, h, w) before the softmax; the result is in fine cells and fp32.
    """
    height, width = flow.shape[-2:]
    shares = weights.float().contiguous().unflatten(1, (9, 1, factor**2)).softmax(1)
    padded = F.pad(factor * flow.float().contiguous(), (1, 1, 1, 1), mode="replicate")[:, :, None]
    fine = padded.new_zeros(())
    for place, share in enumerate(shares.unbind(1)):  # one by one: all nine at once are too much for a CPU's cache
        y, x = divmod(place, 3)
        fine = torch.addcmul(fine, share, padded[..., y : y + height, x : x + width])
    return F.pixel_shuffle(fine.flatten(1, 2), factor)


def resize_flow(flow: Tensor, size: tuple[int, int]) -> Tensor:
    """Resize flow (B, 2, h, w) bilinearly to another grid of the same frame, vectors in cells of the new one."""
    if flow.shape[-2:] == size:
        return flow
    scale = flow.new_tensor([size[1] / flow.shape[-1], size[0] / flow.shape[-2]]).view(1, 2, 1, 1)
    return F.interpolate(flow, size=size, mode="bilinear", align_corners=False, antialias=True) * scale


SLOPE, OFFSET = 0.01, 0.5


def occluded(flow: Tensor, backward: Tensor, *, slope: float = SLOPE, offset: float = OFFSET) -> Tensor:
    """Tell which pixels of the source the target hides or does not hold, (B, H, W) bool, by flow (B, 2, H, W) there
    and back.

    Going along the flow and back leads elsewhere: |f(x) + b(x + f(x))|^2 is above 0.01 (|f|^2 + |b|^2) + 0.5
    (Sundaram, Brox and Keutzer 2010, section 3), or the flow leaves the frame. DDFlow takes a slope of 0.1 (Liu et al.
    2019).
    """
    height, width = flow.shape[-2:]
    flow = flow.float()
    back = warp(backward, flow, outside="border")
    squares = ((flow + back) ** 2).sum(1), (flow**2).sum(1), (back**2).sum(1)
    x, y = (places(flow) + flow).unbind(1)
    outside = (x < -0.5) | (x > width - 0.5) | (y < -0.5) | (y > height - 0.5)
    return (squares[0] > slope * (squares[1] + squares[2]) + offset) | outside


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


def doubled(cells: Tensor) -> Tensor:
    """Resize maps (B, C, h, w) bilinearly to twice their size."""
    return F.interpolate(cells, scale_factor=2, mode="bilinear", align_corners=False)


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


def halved(maps: Tensor) -> Tensor:
    """Return the means of cells of 2x2 pixels."""
    rows = maps[..., ::2, :] + maps[..., 1::2, :]
    return (rows[..., ::2] + rows[..., 1::2]) / 4


def _sums(maps: Tensor, axis: int, reach: int) -> Tensor:
    """Add up each place and `reach` to both sides along an axis, by sums of 2, 4, ... places, as they are shared."""
    left = maps.shape[axis] - 2 * reach
    total, width = maps, 1
    while 2 * width < 2 * reach + 1:
        total = total.narrow(axis, 0, total.shape[axis] - width) + total.narrow(axis, width, total.shape[axis] - width)
        width *= 2
    return total.narrow(axis, 0, left) + maps.narrow(axis, width, left)
