"""One Gauss-Newton step on the energy of Horn and Schunck, with weights that a network predicts.

The unknown is a change of flow d for every cell. With the brightness residual e and its gradient g in each pixel, the
energy of a cell is

    data * sum over its pixels of (e + g . d)^2  +  prior * |d - proposal|^2  +  sum over its edges of w * |u - u'|^2,

where u and u' are the changed flows on both sides of an edge. Textured cells thus decide for the plain ones beside
them, but not across a motion boundary.
"""

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.layers.flow import warp
from midway_hub.models.layers.neighbours import ADJACENT, box_mean, cell_means, shifted

JACOBI_ITERATIONS = 8


def brightness_moments(source: Tensor, target: Tensor, flow: Tensor, cell: int) -> tuple[Tensor, Tensor]:
    """Linearise the difference between two frames around a flow.

    Args:
        source: Intensities (B, 1, cell * h, cell * w) in fp32.
        target: Those of the target frame.
        flow: (B, 2, h, w) in cells.
        cell: Side of a cell in pixels.

    Returns:
        Each cell's mean products xx, xy, yy, xe, ye, ee (B, 6, h, w) of the gradients x and y per pixel and the
        residual e; and the mean residual (B, 1, h, w). Means over 3x3 cells are subtracted from x, y and e first, so
        that a change of brightness does not count.
    """
    warped = warp(target, F.interpolate(cell * flow, scale_factor=cell, mode="bilinear"), outside="border")
    e = warped - source
    left, right, up, down = shifted((warped + source) / 4, ADJACENT)
    x = right - left
    y = down - up

    means = torch.cat([cell_means(each, cell) for each in (x, y, e)], 1)
    products = torch.cat([cell_means(each, cell) for each in _products(x, y, e)], 1)
    wide_means = box_mean(means)
    centred = torch.cat(_products(*(means - wide_means).split(1, 1)), 1) - torch.cat(_products(*means.split(1, 1)), 1)
    return products + centred, wide_means[:, 2:]


def _products(x: Tensor, y: Tensor, e: Tensor) -> list[Tensor]:
    return [x * x, x * y, y * y, x * e, y * e, e * e]


def solve_flow(flow: Tensor, data: Tensor, proposal: Tensor, prior: Tensor, edges: Tensor) -> Tensor:
    """Minimise the energy approximately, by Jacobi iterations from the proposal.

    Args:
        flow: (B, 2, h, w), at which the data term was linearised.
        data: The weighted moments xx, xy, yy, xe, ye (B, 5, h, w), in the units of the flow.
        proposal: A change of the flow (B, 2, h, w).
        prior: Its positive weight (B, 1, h, w).
        edges: Weights (B, 2, h, w) of the edges to the cell on the right and to the one below.

    Returns:
        The new flow (B, 2, h, w).
    """
    # Each cell's weights to the left, right, up and down; none crosses the border
    across = F.pad(edges[:, :1, :, :-1], (1, 1))
    along = F.pad(edges[:, 1:, :-1], (0, 0, 1, 1))
    weights = (across[..., :-1], across[..., 1:], along[..., :-1, :], along[..., 1:, :])

    # The columns of the inverse of each cell's 2x2 system
    xx, xy, yy, gradient = data.split([1, 1, 1, 2], 1)
    diagonal = prior + sum(weights)
    xx = xx + diagonal
    yy = yy + diagonal
    determinant = (xx * yy - xy * xy).maximum(diagonal * diagonal)  # which only rounding could fall below
    inverse_x = torch.cat([yy, -xy], 1) / determinant
    inverse_y = torch.cat([-xy, xx], 1) / determinant

    # The part of the right-hand side that stays
    known = prior * proposal - gradient
    for weight, neighbour in zip(weights, shifted(flow, ADJACENT), strict=True):
        known = torch.addcmul(known, weight, neighbour - flow)

    change = proposal
    for _ in range(JACOBI_ITERATIONS):
        total = known
        for weight, (shift, axis) in zip(weights, ((1, 3), (-1, 3), (1, 2), (-1, 2)), strict=True):
            total = torch.addcmul(total, weight, change.roll(shift, axis))
        total_x, total_y = total.split(1, 1)
        change = torch.addcmul(inverse_x * total_x, inverse_y, total_y)
    return flow + change
