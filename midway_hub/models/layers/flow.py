"""Operations on optical flow: sampling, warping, resizing and the occlusion test."""

import math
from collections.abc import Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.transfer import to_device

INVERSION_STEPS = 2  # fixed-point iterations that turn forward flow into backward flow
SLOPE = 0.01  # of the forward-backward test: tolerated squared error per squared length of the flow
OFFSET = 0.5  # squared pixels that the test always tolerates


def constant(values: Sequence[Any], like: Tensor) -> Tensor:
    """Return `like.new_tensor(values)` without waiting for a GPU."""
    if not like.is_cuda or torch.compiler.is_compiling():  # a graph keeps its constants on the device
        return like.new_tensor(values)
    return to_device(torch.tensor(values, dtype=like.dtype, device="cpu"), like.device)


def sample(maps: Tensor, grid: Tensor, outside: str = "zeros") -> Tensor:
    """Sample maps bilinearly: `F.grid_sample` with `align_corners=False`.

    Args:
        maps: (B, C, h, w).
        grid: (B, h', w', 2), x then y, from -1 to 1.
        outside: `zeros`, or `border` to repeat the edge.

    Returns:
        (B, C, h', w').
    """
    return F.grid_sample(maps, grid, align_corners=False, padding_mode=outside)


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
    x = torch.linspace(1 / width - 1, 1 - 1 / width, width, device=maps.device, dtype=torch.float32)
    y = torch.linspace(1 / height - 1, 1 - 1 / height, height, device=maps.device, dtype=torch.float32)
    across, down = flow.float().unbind(1)
    x = x.add(across, alpha=2 / width)
    y = y[:, None].add(down, alpha=2 / height)
    where = torch.stack([x, y], 1).permute(0, 2, 3, 1)
    return sample(maps.float(), where, outside)


def splat(maps: Tensor, flow: Tensor) -> Tensor:
    """Move maps (B, C, h, w) along flow (B, 2, h, w) in cells, and sum them bilinearly where they land.

    This is the transpose of `warp`. What leaves the frame, or has NaN as its flow, is dropped. The result is in fp32.
    """
    batch, channels, height, width = maps.shape
    x, y = (places(flow) + flow.float()).nan_to_num(-1.0).flatten(2).split(1, 1)

    # A margin of one cell before the frame and two behind it takes what leaves
    x = x.clamp(-1, width) + 1
    y = y.clamp(-1, height) + 1
    left = x.floor()
    top = y.floor()
    stride = width + 3
    corner = top.long() * stride + left.long()

    values = maps.float().flatten(2)
    total = values.new_zeros(batch, channels, (height + 3) * stride)
    for row, row_share in ((0, top + 1 - y), (stride, y - top)):
        for column, column_share in ((0, left + 1 - x), (1, x - left)):
            index = (corner + row + column).expand_as(values)
            total = total.scatter_add(2, index, values * (row_share * column_share))
    return total.unflatten(2, (height + 3, stride))[..., 1:-2, 1:-2]


def upsample_convex(flow: Tensor, weights: Tensor, factor: int) -> Tensor:
    """Bring flow (B, C, h, w) to a finer grid, every fine cell a convex combination of nine coarse ones (RAFT, section
    3.3).

    Weights are (B, 9 * factor^2, h, w) before the softmax; the result is in fine cells and fp32.
    """
    height, width = flow.shape[-2:]
    shares = weights.float().contiguous().unflatten(1, (9, 1, factor**2)).softmax(1)
    padded = F.pad(factor * flow.float().contiguous(), (1, 1, 1, 1), mode="replicate")[:, :, None]
    fine = padded.new_zeros(())
    for index, share in enumerate(shares.unbind(1)):  # one by one: all nine at once are too much for a CPU's cache
        y, x = divmod(index, 3)
        fine = torch.addcmul(fine, share, padded[..., y : y + height, x : x + width])
    return F.pixel_shuffle(fine.flatten(1, 2), factor)


def resize_flow(flow: Tensor, size: tuple[int, int]) -> Tensor:
    """Resize flow (B, 2, h, w) bilinearly to another grid of the same frame, vectors in cells of the new one."""
    if flow.shape[-2:] == size:
        return flow
    scale = constant([size[1] / flow.shape[-1], size[0] / flow.shape[-2]], flow).view(1, 2, 1, 1)
    return F.interpolate(flow, size=size, mode="bilinear", align_corners=False, antialias=True) * scale


def latent_flow(latents: Tensor, grid: tuple[int, int], size: tuple[int, int]) -> Tensor:
    """Convert the motion latents of warping dynamics to flow.

    Args:
        latents: (B, M, 4), on a square lattice over the frame; each begins with a displacement in patches.
        grid: The frame's height and width in patches.
        size: Its height and width in the cells or pixels of the result.

    Returns:
        (B, 2, *size) in fp32.
    """
    side = math.isqrt(latents.shape[1])
    displacements = latents[..., :2].float().mT.unflatten(2, (side, side))
    scale = constant([size[1] / grid[1], size[0] / grid[0]], displacements).view(1, 2, 1, 1)
    return F.interpolate(displacements, size, mode="bilinear") * scale


def occluded(flow: Tensor, backward: Tensor, *, slope: float = SLOPE, offset: float = OFFSET) -> Tensor:
    """Tell which pixels of the source the target hides or does not contain, (B, H, W) bool, by flow (B, 2, H, W) there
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


def doubled(cells: Tensor) -> Tensor:
    """Resize maps (B, C, h, w) bilinearly to twice their size."""
    return F.interpolate(cells, scale_factor=2, mode="bilinear", align_corners=False)


def halved(maps: Tensor) -> Tensor:
    """Return the means of cells of 2x2 pixels."""
    rows = maps[..., ::2, :] + maps[..., 1::2, :]
    return (rows[..., ::2] + rows[..., 1::2]) / 4


def halved_antialiased(maps: Tensor) -> Tensor:
    """Halve maps with the filter (1, 3, 3, 1) / 8. `halved` turns fine periodic textures into false coarse ones."""
    padded = F.pad(maps, (1, 1, 1, 1), mode="replicate")
    rows = padded[..., :-3:2, :] + 3 * (padded[..., 1:-2:2, :] + padded[..., 2:-1:2, :]) + padded[..., 3::2, :]
    return (rows[..., :-3:2] + 3 * (rows[..., 1:-2:2] + rows[..., 2:-1:2]) + rows[..., 3::2]) / 64


def resized(frames: Tensor, size: tuple[int, int]) -> Tensor:
    """Resize frames (B, 3, H, W) with antialiasing, in fp32: torch has no such resizing of bfloat16 on CPUs."""
    if frames.shape[-2:] == size:
        return frames
    small = F.interpolate(frames.float(), size=size, mode="bilinear", align_corners=False, antialias=True)
    return small.to(frames.dtype)


def inverted(flow: Tensor) -> Tensor:
    """Approximate the backward flow (B, 2, h, w), which is far cheaper than estimating it."""
    backward = -flow
    for _ in range(INVERSION_STEPS):
        backward = -warp(flow, backward, outside="border")
    return backward


def carried_on(flow: Tensor) -> Tensor:
    """Guess the next flow of a clip, (B, 2, H, W): what is at a place now came along the flow, and keeps moving so."""
    return warp(flow, -flow, outside="border")


def best_explained(source: Tensor, target: Tensor, flow: Tensor, cell: int = 8) -> Tensor:
    """Keep flow (B, 2, H, W) in the square cells where it explains the frames (B, 3, H, W) better than no motion
    does; 0 in the other cells."""
    at_rest, along_flow = (
        F.avg_pool2d((moved - source).abs().mean(1, keepdim=True), cell)
        for moved in (target, warp(target, flow, outside="border"))
    )
    return flow * F.interpolate((along_flow < at_rest).to(flow.dtype), scale_factor=cell)
