"""Moving objects from frozen features: flow says roughly what moves in a few frames, and features say where exactly.

Flow alone misses the parts of an object that rest, and spills over its outline. So it only supplies the targets of two
linear models, which are fitted to a few seconds: a regression from patch features, and a weight per semantic class.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Self

import numpy as np
import torch
import torch.nn.functional as F
from scipy import ndimage
from torch import Tensor

from midway_hub.models.heads.guided import smooth_along_edges
from midway_hub.models.layers.correlation import unit
from midway_hub.models.layers.flow import places, resized, warp
from midway_hub.models.network import MidwayNetwork
from midway_hub.tracking.moving.background import match_exposure, reweighted_fit
from midway_hub.tracking.points.descriptors import outline_block

CELL = 4  # pixels per cell of saliency
BARRIER_ROUNDS = 2  # of four raster scans each
FLOW_NOISE = 0.3  # pixels
PARALLAX = 2.0  # times the frame's median deviation from the camera's motion are added to that
FULL_SALIENCY = 2.5  # times that noise, from which motion is fully salient, however fast other things are
CAMERA_STEPS = 6  # of the robust fit of the camera's motion
MIN_ERROR_RATIO = 1.5  # of the photometric errors along the camera's motion and along flow that they confirm
MIN_ERROR_GAIN = 0.005  # added to that, of 1
MIN_CONFIRMED_CELLS = 4  # of a moving region
MIN_CONFIRMED_SHARE = 0.1
TARGET_CELLS = 4  # per side of a patch, at which saliency is regressed
RIDGE = 2e-3  # per patch; features have unit length
CLASS_PRIOR = 2e-3  # share of the pixels that every class is assumed to cover without moving
MIN_SALIENCY = 0.15  # mean over the masks of the fitted frames; with less, they show something that does not move
DILATIONS = (4, 2, 1)  # see `smooth_along_edges`
OTSU_BINS = 256


@dataclass(frozen=True)
class MotionCues:
    """What moves in a frame according to its flow, on cells of `CELL` pixels."""

    flows: Tensor  # (P, 2, h, w) in pixels
    confirmed: Tensor  # (h, w) bool, where the flow explains the pixels much better than the camera's motion does
    saliency: Tensor  # (h, w) from 0 to 1, how clearly a cell moves against its surroundings
    errors: Tensor  # (P, h, w), photometric, along the flows
    speed: Tensor  # (h, w) in pixels, against its surroundings

    @classmethod
    def of(cls, frame: Tensor, neighbours: Tensor, flows: Tensor) -> Self:
        """Rate the flows (P, 2, H, W) from a frame (3, H, W) to others (P, 3, H, W) in [0, 1]; NaN is no motion."""
        flows = flows.nan_to_num(0, 0, 0)
        cells = F.avg_pool2d(flows, CELL, ceil_mode=True)
        camera = torch.stack([*map(_camera_motion, cells)])
        errors = photometric_errors(frame, neighbours, flows)
        confirmed = confirmed_cells(errors, photometric_errors(frame, neighbours, camera))

        # Take the least over the flows, since each is wrong where it is occluded.
        distance = torch.from_numpy(barrier_distance(cells.numpy())).amin(0)
        deviation = (cells - camera).square().sum(1).sqrt().amin(0)
        noise = FLOW_NOISE + PARALLAX * float(deviation.median())
        return cls(
            flows=cells,
            confirmed=confirmed,
            saliency=confirmed_saliency(distance / noise, confirmed),
            errors=errors,
            speed=distance,
        )


def photometric_errors(frame: Tensor, neighbours: Tensor, flows: Tensor) -> Tensor:
    """Return by cell (P, h, w) how a frame differs from its neighbours along flows in pixels, of any resolution."""
    warped = warp(neighbours, F.interpolate(flows, frame.shape[1:], mode="bilinear"), outside="border")
    differences = torch.cat([match_exposure(each, frame[None]) for each in warped.split(1)]) - frame
    return F.avg_pool2d(F.avg_pool2d(differences.abs().mean(1), CELL, ceil_mode=True), 3, stride=1, padding=1)


def confirmed_cells(errors: Tensor, still_errors: Tensor) -> Tensor:
    """Return where flow explains the pixels much better than a still scene; it is arbitrary on plain surfaces."""
    return (still_errors - MIN_ERROR_RATIO * errors).amax(0) > MIN_ERROR_GAIN


def confirmed_saliency(motion: Tensor, confirmed: Tensor) -> Tensor:
    """Map motion (h, w), in units of its noise, to saliency. Regions with too few confirmed cells get none."""
    saliency = torch.zeros_like(motion)
    for region in connected_regions(motion > 1):
        if confirmed[region].sum() >= max(MIN_CONFIRMED_CELLS, MIN_CONFIRMED_SHARE * int(region.sum())):
            saliency[region] = (motion[region] / FULL_SALIENCY).clamp(max=1)
    return saliency


def connected_regions(mask: Tensor) -> Iterator[Tensor]:
    """Yield the connected components of a mask (h, w), each as a mask."""
    regions, count = ndimage.label(mask)
    return (torch.from_numpy(regions == number) for number in range(1, count + 1))


def _camera_motion(flow: Tensor) -> Tensor:
    """Return the affine flow that fits most of a flow (2, h, w)."""
    terms = F.pad(places(flow[None])[0].flatten(1).T / max(flow.shape[1:]) - 0.5, (0, 1), value=1.0)
    vectors = flow.flatten(1).T
    fitted = vectors.median(0).values
    for _ in range(CAMERA_STEPS):
        fitted = terms @ reweighted_fit(terms, vectors, (vectors - fitted).square().sum(1).sqrt())
    return fitted.T.reshape(flow.shape)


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
    classes: Tensor  # (K, 4h, 4w) probabilities; one class if the network has no segmentation head
    pixels: Tensor  # (1, 3, 8h, 8w), normalised

    @classmethod
    @torch.no_grad()
    def of_batch(cls, net: MidwayNetwork, pixels: Tensor) -> list[Self]:
        """Encode normalised frames (B, 3, H, W), whose sides are multiples of the patch size."""
        heads = ("features", "segmentation") if net.has_segmentation_head else ("features",)
        blocks = sorted({outline_block(net), net.config.depth - 1})
        frames = net.encode_frame(pixels, heads=heads, layers=blocks)
        layers = torch.cat(net.encode(frames, layers=blocks).layers).float()
        centred = unit(layers - layers.mean((2, 3), keepdim=True))
        features = unit(centred.unflatten(0, (len(blocks), -1)).transpose(0, 1).flatten(1, 2))
        features = torch.cat([features, torch.ones_like(features[:, :1])], 1)

        size = (TARGET_CELLS * features.shape[2], TARGET_CELLS * features.shape[3])
        classes = torch.ones(len(pixels), 1, *size, dtype=torch.float32, device="cpu")
        if net.has_segmentation_head:
            classes = resized(net.segment(frames).logits, size).softmax(1)
        colours = resized(pixels.float(), (2 * size[0], 2 * size[1]))
        return [*map(cls, features.cpu(), classes.cpu(), colours.cpu().split(1), strict=True)]


@dataclass(frozen=True)
class MovingObjectModel:
    """Tells the moving objects of one video by their appearance."""

    feature_weights: Tensor  # (D + 1, TARGET_CELLS²)
    class_weights: Tensor  # (K,), the mean saliency of each class
    threshold: float = 0.0  # of the scores
    ceiling: float = math.inf  # of the regression's predictions

    @classmethod
    def fit(cls, frames: Sequence[Appearance], saliencies: Sequence[Tensor]) -> Self:
        """Fit to some frames of a video and their `MotionCues.saliency`."""
        saliency = F.interpolate(torch.stack(list(saliencies))[:, None], frames[0].classes.shape[1:], mode="bilinear")

        # Ridge regression from the features of a patch to the saliency inside it
        features = torch.cat([frame.features.flatten(1) for frame in frames], dim=1)
        targets = F.pixel_unshuffle(saliency, TARGET_CELLS).permute(0, 2, 3, 1).flatten(0, 2)
        gram = features @ features.T + RIDGE * len(targets) * torch.eye(
            len(features), dtype=torch.float32, device="cpu"
        )
        feature_weights = torch.linalg.solve(gram, features @ targets)

        # The classes have sharper outlines than patches, but do not tell a moving car from a parked one.
        classes = torch.stack([frame.classes for frame in frames])
        area = classes.sum((0, 2, 3))
        salient_area = (classes * saliency).sum((0, 2, 3))
        class_weights = salient_area / (area + CLASS_PRIOR * area.sum())

        model = cls(feature_weights, class_weights)
        scores = torch.stack([*map(model.scores, frames)])
        threshold = otsu_threshold(scores.numpy())
        is_moving = scores > threshold
        if not (threshold > 0 and saliency[:, 0][is_moving].mean() > MIN_SALIENCY):
            return replace(model, threshold=math.inf)

        # The fastest parts of a body would raise the threshold above its slower parts, so they count as typical ones.
        typical = torch.stack([*map(model._regression, frames)])[is_moving].median()
        model = replace(model, ceiling=float(typical))
        return replace(model, threshold=otsu_threshold(torch.stack([*map(model.scores, frames)]).numpy()))

    def scores(self, frame: Appearance) -> Tensor:
        """Return the product (4h, 4w) of both models' predictions."""
        return torch.tensordot(self.class_weights, frame.classes, dims=1) * self._regression(frame)

    def _regression(self, frame: Appearance) -> Tensor:
        by_patch = torch.tensordot(self.feature_weights.T, frame.features, dims=1)
        return F.pixel_shuffle(by_patch, TARGET_CELLS)[0].clamp(0, self.ceiling)

    def rough_mask(self, frame: Appearance) -> Tensor:
        """Return a map (1, 1, 4h, 4w) that is above one half on the moving objects."""
        return (self.scores(frame) / (2 * self.threshold)).clamp(max=1)[None, None]

    def soft_mask(self, frame: Appearance) -> Tensor:
        """Return the rough mask, smoothed along the edges of the image: (1, 1, 8h, 8w)."""
        mask = F.interpolate(self.rough_mask(frame), scale_factor=2, mode="bilinear")
        return smooth_along_edges(mask, frame.pixels, DILATIONS)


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
