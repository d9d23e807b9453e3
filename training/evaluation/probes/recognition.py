"""The linear probe that scores every encoder: semantic segmentation from frozen patch features.

It has no settings, so that all scores on the same labels are comparable. An encoder needs `encode`, `device`, and a
`config` with `patch_size`.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.evaluation.probes.labels import ProbeLabels, ReadExample
from midway_hub.training.evaluation.probes.solvers import CrossEntropy, fit_linear
from midway_hub.training.evaluation.probes.tokens import normalisation_of
from midway_hub.training.evaluation.segmentation import SegmentationMeter, SegmentationResult

ROWS = 13  # patches along the short side of an image, whatever their size
MAX_COLUMNS = 3 * ROWS  # along the long side; a panorama is squeezed
PENALTY = 1e-4  # on the squared weights
ITERATIONS = 100  # of L-BFGS
BAND_VALUES = 2**20  # logits that are upsampled at once

Grid = tuple[int, int]  # rows and columns


@dataclass(frozen=True)
class ProbeResult:
    """The scores of one encoder, in percent."""

    miou: float  # over the classes that occur in the validation images
    accuracy: float
    logits: list[Tensor]  # (h, w, K) for each validation image


class _Example(NamedTuple):
    pixels: Tensor  # (3, H, W) uint8, at the encoder's size
    target: Tensor  # for training, class shares (h·w, K); for validation, the labels at their original size


class LinearProbe:
    """Logistic regression on the last layer's patch features and their position, scored at the labels' size.

    Every encoder is given the position, so encoding it is no advantage.
    """

    def __init__(self, labels: ProbeLabels) -> None:
        self.labels = labels
        self._patch_size = 0  # that the examples below are resized for
        self._train: list[_Example] = []
        self._val: list[_Example] = []

    def __call__(self, network: Any) -> ProbeResult:
        """Fit the probe to an encoder in eval mode, and score it. This draws no random numbers."""
        patch_size = network.config.patch_size
        if patch_size != self._patch_size:
            self._train = [self._prepare(read, patch_size, training=True) for read in self.labels.train]
            self._val = [self._prepare(read, patch_size, training=False) for read in self.labels.val]
            self._patch_size = patch_size

        # Fit. The target of a patch is each class's share of its pixels.
        features = torch.cat([_inputs(network, example.pixels).flatten(0, 1) for example in self._train])
        shares = torch.cat([example.target for example in self._train])
        shares /= shares.sum(1).mean()  # otherwise the penalty would outweigh sparse labels
        linear = fit_linear(CrossEntropy(ITERATIONS), features, shares, [PENALTY])

        # Score
        logits = [linear(_inputs(network, example.pixels)) for example in self._val]
        truths = [example.target.numpy() for example in self._val]
        predictions = (upsampled_argmax(scores, *truth.shape) for scores, truth in zip(logits, truths, strict=True))
        result = score_labels(len(self.labels.classes), zip(predictions, truths, strict=True))
        miou = fmean(iou for name, iou in result.iou.items() if result.pixels[name])
        return ProbeResult(miou=miou, accuracy=result.accuracy, logits=logits)

    def _prepare(self, read: ReadExample, patch_size: int, *, training: bool) -> _Example:
        image, labels = read()
        rows, columns = (min(MAX_COLUMNS, round(ROWS * side / min(labels.shape))) for side in labels.shape)
        target = torch.tensor(labels)
        if training:
            target = class_shares(target[None], len(self.labels.classes), (rows, columns)).flatten(0, 2)
        return _Example(pixels=resize_by_area(image, rows * patch_size, columns * patch_size), target=target)


def score_labels(classes: int, pairs: Iterable[tuple[np.ndarray, np.ndarray]]) -> SegmentationResult:
    """Score pairs of predicted and true labels. Classes are named by their index, because their names may repeat."""
    meter = SegmentationMeter([str(index) for index in range(classes)])
    for predicted, truth in pairs:
        meter.update(predicted, truth)
    return meter.result()


def class_shares(labels: Tensor, classes: int, grid: Grid) -> Tensor:
    """Return each class's share (B, h, w, K) of the pixels of each cell. Labels (B, H, W) from K on count for none."""
    shares = torch.zeros(len(labels), *grid, classes, device=labels.device)
    for label in labels.flatten().bincount()[:classes].nonzero()[:, 0].tolist():
        shares[..., label] = F.adaptive_avg_pool2d((labels == label).float(), grid)
    return shares


def resize_by_area(image: np.ndarray, height: int, width: int) -> Tensor:
    """Resize an image (H, W, 3) uint8 to (3, height, width) uint8. A new pixel is the mean of the area it covers."""

    def weights(new: int, old: int) -> Tensor:
        covered = (torch.linspace(0, old, new + 1)[:, None] - torch.arange(old)).clamp(0, 1)
        return covered.diff(dim=0) * new / old

    rows = weights(height, image.shape[0]) @ torch.from_numpy(image.astype(np.float32)).flatten(1)
    return (rows.view(height, -1, 3).permute(2, 0, 1).contiguous() @ weights(width, image.shape[1]).T).round().byte()


@torch.no_grad()
def patch_features(network: Any, pixels: Tensor) -> Tensor:
    """Encode an image (3, H, W) uint8 into the last layer's features (h, w, D), in float32 on the CPU.

    Raises:
        ValueError: They are not finite.
    """
    inputs = normalise(pixels[None], normalisation_of(network))
    features = network.encode(inputs.to(network.device)).last[0].float().cpu()
    if not features.sum().isfinite():
        raise ValueError("the encoder's features contain NaN or infinity; use an earlier checkpoint")
    return features.permute(1, 2, 0)


def upsampled_argmax(scores: Tensor, height: int, width: int) -> np.ndarray:
    """Upsample scores (h, w, K) bilinearly, a band of rows at a time, and return the best class (height, width)."""

    def weights(new: int, old: int) -> Tensor:
        return F.interpolate(torch.eye(old)[None], new, mode="linear")[0].T

    wide = (weights(width, scores.shape[1]) @ scores).flatten(1)
    bands = weights(height, len(scores)).split(max(1, BAND_VALUES // wide.shape[1]))
    return np.vstack([(band @ wide).view(len(band), width, -1).numpy().argmax(2).astype(np.uint8) for band in bands])


def _inputs(network: Any, pixels: Tensor) -> Tensor:
    """Return the features of an image with the terms of a quadratic in their position, (h, w, D + 5)."""
    features = patch_features(network, pixels)
    y, x = torch.meshgrid(*(torch.linspace(-1, 1, side) for side in features.shape[:2]), indexing="ij")
    return torch.cat([features, torch.stack([y, x, y * y, x * x, y * x], dim=2)], dim=2)
