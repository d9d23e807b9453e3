"""Labelled patches: what a head is fitted to when the encoder runs only once per image."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor

from midway_hub.models.network import MidwayNetwork

CLASS_BALANCE = 0.3  # patches are drawn by their class's frequency to the power of minus this
IMAGE_BALANCE = 0.5  # and by their class's area in their image, likewise, so that small objects count
SMALL_AREA = 4  # patches; added to that area, so that specks do not count as objects
RARE = 1e-3  # added to that frequency


@dataclass(frozen=True)
class Patches:
    """Patch features with their labels.

    Attributes:
        features: (N, D) float16.
        shares: (N, K), the share of each class among a patch's labelled pixels.
        weights: (N,), how much each patch counts.
    """

    features: Tensor
    shares: Tensor
    weights: Tensor

    @classmethod
    def concatenate(cls, parts: Sequence[Patches]) -> Patches:
        return cls(
            features=torch.cat([part.features for part in parts]),
            shares=torch.cat([part.shares for part in parts]),
            weights=torch.cat([part.weights for part in parts]),
        )

    def sampling_weights(self) -> Tensor:
        """Return how often to draw each patch, (N,): those of rare classes more often."""
        frequencies = self.weights @ self.shares / self.weights.sum()
        return self.weights * (self.shares @ (frequencies + RARE) ** -CLASS_BALANCE)


@torch.no_grad()
def labelled_patches(
    net: MidwayNetwork, image: np.ndarray, labels: np.ndarray, *, classes: int, grid: tuple[int, int], flip: bool
) -> Patches:
    """Encode an image, and pair its patches with their labels.

    Args:
        net: A network with a segmentation head, which says what features to read.
        image: (H, W, 3) uint8.
        labels: (H, W) uint8. Values from `classes` up are unlabelled.
        classes: The number of classes.
        grid: Height and width in patches that the image is resized to.
        flip: Whether to mirror the image.

    Returns:
        The patches that have labelled pixels, on the CPU.
    """
    if flip:
        image = image[:, ::-1]
        labels = labels[:, ::-1]

    resized = Image.fromarray(image).resize(
        (grid[1] * net.patch_size, grid[0] * net.patch_size), Image.Resampling.BICUBIC
    )
    pixels = net.image_processor.normalisation(torch.from_numpy(np.array(resized)).permute(2, 0, 1)[None] / 255)
    features = torch.cat(net.segmentation_features(pixels.to(net.device)), dim=1)[0].flatten(1).T

    areas = _class_areas(labels, classes, grid)
    labelled = areas.sum(1) > 0
    return Patches(
        features=features.half().cpu()[labelled],
        shares=F.normalize(areas[labelled], p=1),
        weights=areas[labelled] @ (areas.sum(0) + SMALL_AREA) ** -IMAGE_BALANCE,
    )


def _class_areas(labels: np.ndarray, classes: int, grid: tuple[int, int]) -> Tensor:
    """Return the share (h * w, K) of each patch that each class covers."""
    rows = np.arange(labels.shape[0]) * grid[0] // labels.shape[0]
    columns = np.arange(labels.shape[1]) * grid[1] // labels.shape[1]
    patches = rows[:, None] * grid[1] + columns
    bins = patches * (classes + 1) + np.minimum(labels, classes)
    counts = np.bincount(bins.ravel(), minlength=grid[0] * grid[1] * (classes + 1)).reshape(-1, classes + 1)
    return F.normalize(torch.from_numpy(counts).float(), p=1)[:, :classes]
