"""How far the flow of each region is from one quadratic motion (Guess What Moves, section 3.1, with a robust fit)."""

import torch
from torch import Tensor

from midway_hub.tracking.moving.explained_flow import fitted_motions

RIDGE = 1e-7  # per cell; it keeps the motion of an empty region small
FLOW_NOISE = 0.1  # pixels; smaller distances are not told apart
MIN_DISTANCE = 0.4  # pixels by which the flow of a cell differs from the dominant motion, if the cell moves by itself
OUTLIER_RATIO = 3.0  # and this many times as much as that of the median cell
DOMINANT_REFITS = 4  # of the dominant motion, which has to ignore large objects too


def motion_distances(flow: Tensor, regions: Tensor, *, refits: int) -> Tensor:
    """Fit a quadratic motion to each region, and return every cell's distance from each of these motions.

    Args:
        flow: (B, C, H, W) in pixels: x and y of one or more flows out of a frame.
        regions: (B, K, H, W), each region's share of each cell.
        refits: Further least-squares fits, in each of which the outliers of the previous one count less.

    Returns:
        (B, K, H, W) in pixels: the root mean square over the channels, and at least `FLOW_NOISE`.
    """
    distances = torch.ones_like(regions)
    for _ in range(1 + refits):
        motions = fitted_motions(flow, regions / distances, ridge=RIDGE).to(flow.dtype)
        distances = ((motions - flow[:, None]).square().mean(dim=2) + FLOW_NOISE**2).sqrt()
    return distances


def motion_loss(flow: Tensor, regions: Tensor) -> Tensor:
    """Return the mean distance of the cells from their regions' motions, relative to that from a single motion.

    Frames with fast and with slow motion thus count alike. The arguments are those of `motion_distances`.
    """
    with torch.no_grad():
        distances = motion_distances(flow, regions, refits=1)
        from_single = motion_distances(flow, torch.ones_like(regions[:, :1]), refits=0).mean(dim=(2, 3), keepdim=True)
    return (regions * distances / from_single).sum(dim=1).mean()


def moving_cells(flow: Tensor) -> Tensor:
    """Mark the cells (B, H, W) whose flow (B, C, H, W) departs from the frame's dominant motion, that of the camera."""
    distances = motion_distances(flow, torch.ones_like(flow[:, :1]), refits=DOMINANT_REFITS)[:, 0]
    usual = distances.flatten(1).median(dim=1).values
    return distances > (OUTLIER_RATIO * usual).clamp(min=MIN_DISTANCE)[:, None, None]
