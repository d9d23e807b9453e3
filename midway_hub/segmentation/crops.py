"""Training a head on crops of feature maps, so that a frozen encoder runs only once per image."""

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor

from midway_hub.media.labels import IGNORE
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.running.segmentation import segmentation_features

CELLS = 4  # labels per patch side
CROP = 6  # patches per side of a crop
CLASS_BALANCE = 0.3  # a class is weighted by its frequency to the power of minus this
RARE = 1e-3  # added to that frequency


@dataclass(frozen=True)
class LabelledFeatures:
    """An encoded image.

    Attributes:
        features: (h, w, D) float16, the encoder blocks that the head reads, concatenated.
        labels: (4h, 4w) uint8; 255 is unlabelled.
    """

    features: np.ndarray
    labels: np.ndarray

    def crop(self, generator: np.random.Generator, *, by_class: bool = False) -> LabelledFeatures:
        """Return `CROP` x `CROP` patches around a random labelled cell, so that sparse labels are found too.

        With `by_class`, every class of the image is equally likely to be that cell's, however small it is.
        """
        labelled = np.flatnonzero(self.labels != IGNORE)
        if by_class and len(labelled):
            labelled = np.flatnonzero(self.labels == generator.choice(np.unique(self.labels.flat[labelled])))
        cell = generator.choice(labelled) if len(labelled) else 0
        patch = np.array(np.unravel_index(cell, self.labels.shape)) // CELLS
        top, left = (patch - generator.integers(CROP, size=2)).clip(0, np.array(self.features.shape[:2]) - CROP)
        return LabelledFeatures(
            features=self.features[top : top + CROP, left : left + CROP],
            labels=self.labels[CELLS * top : CELLS * (top + CROP), CELLS * left : CELLS * (left + CROP)],
        )


@torch.no_grad()
def encode_labelled(
    net: MidwayNetwork, image: np.ndarray, labels: np.ndarray, *, grid: tuple[int, int], flip: bool
) -> LabelledFeatures:
    """Encode an image, and resize its labels to match.

    Args:
        net: A network with a segmentation head, which says what features to read.
        image: (H, W, 3) uint8.
        labels: (H, W) uint8.
        grid: Height and width in patches that the image is resized to; at least one crop is made of it.
        flip: Whether to mirror the image.

    Returns:
        Features and labels, on the CPU.
    """
    if flip:
        image = image[:, ::-1]
        labels = labels[:, ::-1]
    rows, columns = (max(side, CROP) for side in grid)

    resized = Image.fromarray(image).resize((columns * net.patch_size, rows * net.patch_size), Image.Resampling.BICUBIC)
    pixels = net.image_processor.normalisation(torch.from_numpy(np.array(resized)).permute(2, 0, 1)[None] / 255)
    features = torch.cat(segmentation_features(net, pixels.to(net.device)), dim=1)
    return LabelledFeatures(
        features=features[0].permute(1, 2, 0).half().contiguous().cpu().numpy(),
        labels=np.array(Image.fromarray(labels).resize((CELLS * columns, CELLS * rows), Image.Resampling.NEAREST)),
    )


def reduce_labels(labels: np.ndarray, grid: tuple[int, int]) -> np.ndarray:
    """Reduce a label map to the cells of a patch grid, without losing strokes that are thinner than a cell.

    A cell takes the label at its centre. If that is unlabelled, it takes the most frequent of its labelled pixels. A
    class that would be lost altogether takes the cells in which it has most pixels.

    Args:
        labels: (H, W) uint8; 255 is unlabelled.
        grid: Height and width in patches, as for `encode_labelled`.

    Returns:
        (4h, 4w) uint8.
    """
    rows, columns = (CELLS * max(side, CROP) for side in grid)
    cells = np.array(Image.fromarray(labels).resize((columns, rows), Image.Resampling.NEAREST))

    # Count the pixels of every class in every cell
    height, width = labels.shape
    row_of = (2 * np.arange(height) + 1) * rows // (2 * height)
    column_of = (2 * np.arange(width) + 1) * columns // (2 * width)
    counts = np.zeros((rows, columns, IGNORE + 1), dtype=np.int32)
    for row in range(rows):
        bins = column_of * (IGNORE + 1) + labels[row_of == row]
        counts[row] = np.bincount(bins.ravel(), minlength=counts[row].size).reshape(columns, -1)
    counts = counts[..., :IGNORE]

    missed = (cells == IGNORE) & counts.any(2)
    cells[missed] = counts[missed].argmax(1)
    for label in np.setdiff1d(np.flatnonzero(counts.any((0, 1))), cells):
        cells[2 * counts[..., label] > counts[..., label].max()] = label
    return cells


def label_weights(labels: Iterable[np.ndarray]) -> Tensor:
    """Return the loss weight (256,) of every value of some label maps: higher for rare ones, 0 for unlabelled."""
    counts = torch.from_numpy(np.sum([np.bincount(each.ravel(), minlength=IGNORE + 1) for each in labels], axis=0))
    counts[IGNORE] = 0
    weights = (counts / counts.sum() + RARE) ** -CLASS_BALANCE
    return torch.where(counts > 0, weights, 0.0)


def crop_loss(logits: Tensor, labels: Tensor, weights: Tensor, first_unlisted: int | None = None) -> Tensor:
    """Weighted cross-entropy of upsampled logits, which also teaches where boundaries lie within a patch.

    Args:
        logits: (B, K, h, w).
        labels: (B, H, W). With `first_unlisted`, the value K stands for any class from that one on.
        weights: (B, H, W), from `label_weights`.
        first_unlisted: The first class that partly labelled images do not distinguish.

    Returns:
        The weighted mean over the labelled cells.
    """
    scores = F.interpolate(logits.float(), labels.shape[-2:], mode="bilinear").permute(0, 2, 3, 1).log_softmax(3)
    if first_unlisted is not None:
        scores = torch.cat([scores, scores[..., first_unlisted:].logsumexp(3, keepdim=True)], dim=3)
    losses = -scores.gather(3, labels.long().clamp(max=scores.shape[3] - 1)[..., None])[..., 0]
    return (weights * losses).sum() / weights.sum().clamp(min=1e-6)
