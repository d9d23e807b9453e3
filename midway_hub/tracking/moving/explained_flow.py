"""How much of the flow masks explain, each by a quadratic motion model (Guess What Moves, section 3.1)."""

from collections.abc import Callable, Iterable

import numpy as np
import torch
from torch import Tensor

RIDGE = 1e-10  # ridge term of the normal equations, per pixel, so that empty masks have a solution: zero motion
TERMS = 6


def _exact_dtype(device: torch.device | str) -> torch.dtype:
    return torch.float32 if torch.device(device).type == "mps" else torch.float64  # MPS has no float64


def quadratic_terms(height: int, width: int, *, device: torch.device | str = "cpu") -> Tensor:
    """Return x, y, x², y², xy and 1 at every pixel, (6, H·W) float64; x and y are column/W and row/H, from 0 to 1."""
    exact = _exact_dtype(device)
    rows, columns = (torch.arange(side, dtype=exact, device=device) / side for side in (height, width))
    y, x = torch.meshgrid(rows, columns, indexing="ij")
    return torch.stack([x, y, x * x, y * y, x * y, torch.ones_like(x)]).flatten(1)


def explained_flow(flow: Tensor, masks: Tensor, *, ridge: float = RIDGE) -> Tensor:
    """Reconstruct flow from one quadratic motion per mask: the sum over masks of mask times polynomial.

    Each polynomial is the least-squares fit of mask times flow by mask times terms. Everything is differentiable.

    Args:
        flow: (B, C, H, W) in pixels: x and y, of one flow out of the frame or of several; NaN where unknown.
        masks: (B, K, H, W) from 0 to 1.
    """
    known = flow.isfinite().all(dim=1)
    known_flow = torch.where(known[:, None], flow, 0.0)
    weights = (masks * known[:, None]).to(_exact_dtype(flow.device)) ** 2
    motions = fitted_motions(known_flow, weights, ridge=ridge)
    return (masks[:, :, None].to(motions) * motions).sum(dim=1).to(flow.dtype)


def fitted_motions(flow: Tensor, weights: Tensor, *, ridge: float = RIDGE) -> Tensor:
    """Fit a quadratic motion to flow (B, C, H, W) by least squares, once for each map of weights (B, K, H, W).

    Returns:
        The motions at every pixel, (B, K, C, H, W) float64.
    """
    terms = quadratic_terms(flow.shape[-2], flow.shape[-1], device=flow.device)
    weights = weights.flatten(2).to(terms) / terms.shape[1]
    left = (weights @ (terms[:, None] * terms).flatten(0, 1).mT).unflatten(-1, (TERMS, TERMS))
    right = weights @ (flow.flatten(2).to(terms)[:, :, None] * terms).flatten(1, 2).mT  # (B, K, C·6)
    right = right.unflatten(-1, (flow.shape[1], TERMS)).mT
    identity = torch.eye(TERMS, dtype=terms.dtype, device=terms.device)
    fitted = torch.linalg.solve_ex(left + ridge * identity, right).result  # `solve` would wait for the device
    return (fitted.mT @ terms).unflatten(-1, flow.shape[-2:])


def unexplained(flow: Tensor, masks: Tensor) -> Tensor:
    """Return the mean squared residual (B,) of `explained_flow` over channels and known pixels."""
    known = flow.isfinite().all(dim=1)
    difference = torch.where(known[:, None], explained_flow(flow, masks) - flow, 0.0)
    return difference.square().sum(dim=(1, 2, 3)) / (flow.shape[1] * known.sum(dim=(1, 2)).clamp(min=1))


FlowBetween = Callable[[int, int], np.ndarray]
"""Returns the flow (2, H, W) in pixels between two frames by their numbers, NaN where unknown."""


def shares_explained_by(frames: Iterable[tuple[Tensor, Tensor]]) -> dict[str, np.ndarray]:
    """Do as `explained_shares`, given the flows (P, 2, h, w) and the masks (K, h, w) of each frame."""
    shares: dict[str, list[float]] = {"masks": [], "one motion": []}
    for flow, frame_masks in frames:
        masks = frame_masks.expand(len(flow), -1, -1, -1)
        whole = torch.ones_like(masks[:, :1])
        length = unexplained(flow, torch.zeros_like(whole)).sum().clamp(min=1e-9)
        for name, each in (("masks", masks), ("one motion", whole)):
            shares[name].append(float(1 - unexplained(flow, each).sum() / length))
    return {name: np.array(values) for name, values in shares.items()}
