"""Unsupervised losses of optical flow (UFlow, Jonschkowski et al. 2020; on every estimate, as in SMURF).

All flows are in pixels of their own grid, x then y; masks weigh pixels from 0 to 1 and pass no gradient. The flags of
UFlow's released code: `weight_census` is of `photometric`, `weight_smooth1` and `weight_smooth2` of `smoothness` of
order 1 and 2, `occlusion_estimation` of `visibility`, `weight_selfsup` of `self_supervision`.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Literal

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd import Function
from torch.autograd.function import once_differentiable

from midway_hub.models.layers.flow import constant, occluded, places, resize_flow, splat, warp
from midway_hub.training.engine.whole_batch import batch_share

Occlusion = Literal["none", "brox", "wang"]
RADIUS = 3  # of the census transform: 7x7 neighbours
LUMA = (0.2989, 0.587, 0.114)  # weights of red, green and blue
SOFTNESS = 0.81  # of the census transform's sign, in squared grey levels
DISAGREEMENT = 0.1  # softness of the Hamming distance
EDGE = 150.0  # how quickly an image edge switches the smoothness loss off
TEACHER_SIGMA = 0.003  # tolerated forward-backward error, as a share of the frame's diagonal
STUDENT_SIGMA = 0.03  # the same for the student
REDUCTION = 4  # smoothness and self-supervision are measured at a quarter of the size: UFlow's level 2


def estimate_losses(
    source: Tensor,
    target: Tensor,
    flows: Sequence[Tensor],
    visible: Tensor,
    *,
    gamma: float,
    order: int = 2,
    scales: int = 1,
) -> tuple[Tensor, Tensor]:
    """Return the photometric (at some scales) and smoothness losses of successive estimates of flow.

    `gamma` is the weight of an estimate relative to the next one; other arguments are as below.
    """
    errors = changes = source.new_zeros(())
    small = F.avg_pool2d(source, REDUCTION)
    counts = [_without_border(F.avg_pool2d(visible.float(), 2**scale)).sum() for scale in range(scales)]
    shares = batch_share(torch.stack(counts))
    for flow in flows:
        errors = gamma * errors + photometric_at_scales(source, target, flow, visible, scales, shares)
        changes = gamma * changes + smoothness(small, _quarter(flow), order=order)
    return errors, changes


def length(values: Tensor) -> Tensor:
    """Return the Charbonnier norm (x^2 + 0.001^2)^0.5."""
    return (values.square() + 0.001**2).sqrt()


def census_distance(one: Tensor, other: Tensor) -> Tensor:
    """Return the soft census distance (B, 1, H, W) of frames (B, 3, H, W) in [0, 1], over 7x7 neighbours.

    It is nearly invariant to global changes of brightness and contrast.
    """
    luma = constant(LUMA, one).view(1, 3, 1, 1) * 255
    greys = (F.pad((frames * luma).sum(1, keepdim=True), (RADIUS,) * 4) for frames in (one, other))
    found: Tensor = _CensusDistance.apply(*greys)
    return found[..., RADIUS:-RADIUS, RADIUS:-RADIUS]


class _CensusDistance(Function):
    """Loops over neighbours, in the backward pass too: 49 maps at once would be many times slower."""

    @staticmethod
    def forward(ctx: Any, one: Tensor, other: Tensor) -> Tensor:
        ctx.save_for_backward(one, other)
        total = torch.zeros_like(one)
        for here, there in _neighbours(one):
            squared = (_signed(one[there] - one[here]) - _signed(other[there] - other[here])).square()
            distance = squared / (DISAGREEMENT + squared)
            total[here] += distance
            total[there] += distance
        return total

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        found = [torch.zeros_like(gradient) if needed else None for needed in ctx.needs_input_grad]
        for here, there in _neighbours(gradient):
            differences = [luma[there] - luma[here] for luma in ctx.saved_tensors]
            apart = _signed(differences[0]) - _signed(differences[1])
            slope = 2 * DISAGREEMENT * apart / (DISAGREEMENT + apart.square()).square()
            slope *= SOFTNESS * (gradient[here] + gradient[there])
            for sign, difference, sums in zip((1, -1), differences, found, strict=True):
                if sums is not None:
                    softness = (SOFTNESS + difference * difference).rsqrt()
                    change = sign * slope * softness * softness * softness
                    sums[there] += change
                    sums[here] -= change
        return tuple(found)


def _neighbours(luma: Tensor) -> Iterator[tuple[Any, Any]]:
    """Yield the indices of both pixels for every offset between neighbours, each pair once."""
    height, width = luma.shape[-2:]
    for down in range(RADIUS + 1):
        for right in range(-RADIUS if down else 1, RADIUS + 1):
            columns = slice(max(0, -right), width - max(0, right)), slice(max(0, right), width - max(0, -right))
            yield (..., slice(0, height - down), columns[0]), (..., slice(down, height), columns[1])


def _signed(difference: Tensor) -> Tensor:
    return difference * (SOFTNESS + difference * difference).rsqrt()


def photometric(source: Tensor, target: Tensor, flow: Tensor, visible: Tensor) -> Tensor:
    """Return the mean robust census distance of the source and the warped target over visible pixels, a scalar.

    Args:
        source, target: (B, 3, H, W) in [0, 1].
        flow: (B, 2, H, W) in pixels, source to target.
        visible: (B, H, W), bool or weights from 0 to 1; a border of 3 pixels never counts.
    """
    distance = (census_distance(source, warp(target, flow, outside="border"))[:, 0] + 0.01).pow(0.4)
    counted = torch.zeros_like(distance)
    _without_border(counted).copy_(_without_border(visible))
    return (counted * distance).sum() / counted.sum().clamp(min=1)


def _without_border(maps: Tensor) -> Tensor:
    return maps[:, RADIUS:-RADIUS, RADIUS:-RADIUS]


def photometric_at_scales(
    source: Tensor, target: Tensor, flow: Tensor, visible: Tensor, scales: int, weights: Tensor | float = 1.0
) -> Tensor:
    """Return the mean of `photometric` over several scales, each half the one before, times their `weights`."""
    found = [photometric(source, target, flow, visible)]
    for scale in range(1, scales):
        source, target, visible = (F.avg_pool2d(each, 2) for each in (source, target, visible))
        found.append(photometric(source, target, F.avg_pool2d(flow, 2**scale) / 2**scale, visible))
    return (weights * torch.stack(found)).mean()


def smoothness(source: Tensor, flow: Tensor, *, order: int = 2) -> Tensor:
    """Return the edge-aware smoothness loss of flow (B, 2, H, W) in pixels, by the source (B, 3, H, W) in [0, 1].

    The first order penalises all flow but translations; the second lets affine flow pass.
    """
    if order not in (1, 2):
        raise ValueError(f"the order of the smoothness loss must be 1 or 2, got {order}")
    total = flow.new_zeros(())
    for axis in (-1, -2):
        rest = source.shape[axis] - order
        edge = source.narrow(axis, order, rest) - source.narrow(axis, 0, rest)
        weight = (-(EDGE * edge).abs().mean(1, keepdim=True)).exp()
        total = total + (weight * length(flow.diff(n=order, dim=axis))).mean() / 2
    return total


def range_map(flow: Tensor) -> Tensor:
    """Return how often flow (B, 2, H, W) points at each pixel, (B, H, W) float32 (Wang et al. 2018, section 3.2)."""
    return splat(torch.ones_like(flow[:, :1]), flow)[:, 0]


@torch.no_grad()
def visibility(flow: Tensor, backward: Tensor, occlusion: Occlusion, *, ignore_large: bool = False) -> Tensor:
    """Return weights from 0 to 1 of the source's pixels, (B, H, W) float32: 0 where they are occluded in the target.

    Args:
        flow, backward: (B, 2, H, W) from source to target and back.
        occlusion: `brox`, forward-backward consistency; `wang`, range map of the backward flow; `none`, only pixels
            that leave the frame.
        ignore_large: Use `none` for frames where more than half of the rest would count as occluded.
    """
    inside = _inside(flow).float()
    if occlusion == "none":
        return inside
    found = (~occluded(flow, backward)).float() if occlusion == "brox" else inside * range_map(backward).clamp(max=1)
    if not ignore_large:
        return found
    return torch.where(found.sum((1, 2), keepdim=True) < inside.sum((1, 2), keepdim=True) / 2, inside, found)


def cut_border(frames: Tensor, share: float) -> tuple[Tensor, int]:
    """Crop a share of the shorter side off each side and resize back, (B, C, H, W); return also how many pixels."""
    size = frames.shape[-2:]
    pixels = max(1, round(share * min(size)))
    inner = frames[..., pixels:-pixels, pixels:-pixels]
    return F.interpolate(inner, size=size, mode="bilinear", align_corners=False), pixels


def self_supervision(
    student: tuple[Tensor, Tensor], teacher: tuple[Tensor, Tensor], cut: int, *, over_all: bool = False
) -> Tensor:
    """Return the self-supervision loss between flow of cropped frames and flow of whole frames, in quarter-size pixels.

    Pixels count where the teacher's flow is forward-backward consistent and the student's is not.

    Args:
        student: Flow and backward flow (B, 2, H, W) between frames cropped by `cut_border`.
        teacher: The same between the whole frames, without gradient.
        over_all: Average over all pixels, as UFlow's code does, instead of those that count.
    """
    size = student[0].shape[-2:]
    with torch.no_grad():
        truth = _quarter(resize_flow(teacher[0][..., cut:-cut, cut:-cut], (size[0], size[1])))
        sure = _consistency(*teacher, TEACHER_SIGMA)[..., cut:-cut, cut:-cut]
        sure = F.interpolate(sure, size=truth.shape[-2:], mode="bilinear")
        unsure = 1 - F.avg_pool2d(_consistency(*student, STUDENT_SIGMA), REDUCTION)
        counted = sure * unsure
    error = length(_quarter(student[0]) - truth).sum(1, keepdim=True)
    if over_all:
        return (counted * error).mean()
    return (counted * error).sum() / counted.sum().clamp(min=1) * batch_share(counted.sum())


def _quarter(flow: Tensor) -> Tensor:
    return F.avg_pool2d(flow.float(), REDUCTION) / REDUCTION


def _inside(flow: Tensor) -> Tensor:
    x, y = (places(flow) + flow).unbind(1)
    return (x > -0.5) & (x < flow.shape[-1] - 0.5) & (y > -0.5) & (y < flow.shape[-2] - 0.5)


def _consistency(flow: Tensor, backward: Tensor, sigma: float) -> Tensor:
    """Return the forward-backward consistency, (B, 1, H, W) from 0 to 1; 0 for pixels that leave the frame."""
    height, width = flow.shape[-2:]
    squares = ((flow + warp(backward, flow, outside="border")) ** 2).sum(1)
    return ((-squares / (sigma**2 * (height**2 + width**2))).exp() * _inside(flow))[:, None]
