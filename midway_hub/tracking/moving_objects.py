"""Moving objects from frozen features: flow says roughly what moves in a few frames, and features say where exactly.

Flow alone misses the parts of an object that rest, and spills over its outline. So it only supplies the targets of two
linear models, which are fitted to one video: a regression from patch features, and a weight per semantic class.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.layers.flow import resized
from midway_hub.models.network import MidwayNetwork

CELL = 4  # pixels per cell of saliency and scores
BARRIER_ROUNDS = 2  # of four raster scans each
FULL_SALIENCY = 0.995  # quantile of a frame's barrier distances that counts as fully salient
FLOW_NOISE = 0.5  # pixels; added to that quantile, so that a frame in which nothing moves has little saliency
RIDGE = 1e-3  # per patch; features have unit length
CLASS_PRIOR = 2e-3  # share of the pixels that every class is assumed to cover without moving
OTSU_BINS = 256


def motion_saliency(flows: Tensor) -> Tensor:
    """Rate how differently each part of a frame moves from its surroundings.

    Args:
        flows: (P, 2, H, W) in pixels, from one frame to its neighbours; NaN counts as no motion.

    Returns:
        (H / CELL, W / CELL) from 0 to 1. It is the least over the flows, since each is wrong where it is occluded.
    """
    cells = F.avg_pool2d(flows.nan_to_num(0, 0, 0), CELL, ceil_mode=True)
    distance = torch.from_numpy(barrier_distance(cells.numpy(force=True))).amin(0)
    return (distance / (distance.quantile(FULL_SALIENCY) + FLOW_NOISE)).clamp(max=1)


def barrier_distance(values: np.ndarray) -> np.ndarray:
    """Return the minimum barrier distance (B, h, w) of maps (B, C, h, w) from their border (Zhang et al., ICCV 2015).

    That is the smallest range of values on any path to the border. Unlike the residual of a camera model, it is small
    on a near foreground with parallax, which reaches the border.
    """
    highest = values.copy()
    lowest = values.copy()
    distance = np.zeros_like(values[:, :1])
    distance[..., 1:-1, 1:-1] = np.inf

    # Each scan extends the best paths row by row; views of the arrays give the four directions.
    arrays = (values, highest, lowest, distance)
    transposed = tuple(array.swapaxes(2, 3) for array in arrays)
    scans = [[array[:, :, ::step] for array in views] for views in (arrays, transposed) for step in (1, -1)]
    for own, high, low, best in scans * BARRIER_ROUNDS:
        for row in range(1, own.shape[2]):
            path_high = np.maximum(high[:, :, row - 1], own[:, :, row])
            path_low = np.minimum(low[:, :, row - 1], own[:, :, row])
            barrier = np.linalg.norm(path_high - path_low, axis=1, keepdims=True)
            is_better = barrier < best[:, :, row]
            for array, update in ((high, path_high), (low, path_low), (best, barrier)):
                np.copyto(array[:, :, row], update, where=is_better)
    return distance[:, 0]


@dataclass(frozen=True)
class Appearance:
    """What a network sees in a frame, on the CPU."""

    features: Tensor  # (D + 1, h, w): centred patch features of unit length, and a constant 1
    classes: Tensor  # (K, H / CELL, W / CELL) probabilities; one class if the network has no segmentation head

    @classmethod
    @torch.no_grad()
    def of(cls, net: MidwayNetwork, pixels: Tensor) -> Self:
        """Encode a normalised frame (1, 3, H, W), whose sides are multiples of the patch size."""
        heads = ("features", "segmentation") if net.has_segmentation_head else ("features",)
        frame = net.encode_frame(pixels, heads=heads)
        features = net.encode(frame).last[0].float().cpu()
        features = F.normalize(features - features.mean((1, 2), keepdim=True), dim=0)

        size = (max(1, pixels.shape[-2] // CELL), max(1, pixels.shape[-1] // CELL))
        classes = torch.ones(1, *size)
        if net.has_segmentation_head:
            classes = resized(net.segment(frame).logits, size)[0].softmax(0).cpu()
        return cls(torch.cat([features, torch.ones_like(features[:1])]), classes)


@dataclass(frozen=True)
class MovingObjectModel:
    """Tells the moving objects of one video by their appearance."""

    feature_weights: Tensor  # (D + 1,)
    class_weights: Tensor  # (K,), the mean saliency of each class
    threshold: float = 0.0  # of the scores

    @classmethod
    def fit(cls, frames: Sequence[Appearance], saliencies: Sequence[Tensor]) -> Self:
        """Fit to some frames of a video and their `motion_saliency`."""
        saliency = torch.stack(list(saliencies))[:, None]

        # Ridge regression from features to saliency
        features = torch.cat([frame.features.flatten(1) for frame in frames], dim=1)
        targets = F.adaptive_avg_pool2d(saliency, frames[0].features.shape[1:]).flatten()
        gram = features @ features.T + RIDGE * len(targets) * torch.eye(len(features))
        feature_weights = torch.linalg.solve(gram, features @ targets)

        # The classes have sharper outlines than patches, but do not tell a moving car from a parked one.
        classes = torch.stack([frame.classes for frame in frames])
        area = classes.sum((0, 2, 3))
        salient_area = (classes * resized(saliency, (classes.shape[2], classes.shape[3]))).sum((0, 2, 3))
        class_weights = salient_area / (area + CLASS_PRIOR * area.sum())

        scores = torch.stack([cls(feature_weights, class_weights).scores(frame) for frame in frames])
        return cls(feature_weights, class_weights, otsu_threshold(scores.numpy()))

    def scores(self, frame: Appearance) -> Tensor:
        """Return the product (H / CELL, W / CELL) of both models' predictions."""
        by_class = torch.tensordot(self.class_weights, frame.classes, dims=1)
        by_features = torch.tensordot(self.feature_weights, frame.features, dims=1)
        return by_class * F.interpolate(by_features[None, None], by_class.shape, mode="bilinear")[0, 0].clamp(min=0)

    def mask(self, frame: Appearance, size: tuple[int, int]) -> Tensor:
        """Return the moving pixels (H, W) bool at a height and width."""
        return F.interpolate(self.scores(frame)[None, None], size, mode="bilinear")[0, 0] > self.threshold


def otsu_threshold(values: np.ndarray) -> float:
    """Return the threshold that maximises the between-class variance of the values (Otsu, 1979)."""
    counts, edges = np.histogram(values, OTSU_BINS)
    centres = (edges[1:] + edges[:-1]) / 2
    total_count = counts.sum()
    total_sum = (counts * centres).sum()

    # The candidates are the inner bin edges, so that there are bins on both sides.
    count_below = np.cumsum(counts)[:-1]
    sum_below = np.cumsum(counts * centres)[:-1]

    # Between-class variance of every candidate, up to a constant factor
    deviation = total_sum * count_below / total_count - sum_below
    variance = deviation**2 / np.maximum(count_below * (total_count - count_below), 1)
    return float(edges[1:-1][variance.argmax()])
