"""Training examples of the mask refiner: a mask of a stored window, and a rough version with a task's usual errors."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.training.data.supervised import Example
from midway_hub.training.refiner.windows import ROWS, StoredWindow

TRACKED_SHARE = 0.5  # of the examples, which imitate the object tracker; the others imitate `segment_motion`
FIRST_THING_SHARE = 0.7  # whose mask is that of the thing around which the window was placed
GROUP_SHARE = 0.5  # of those from motion, whose mask includes what the thing carries
MAX_GROUP_AREA = 3.0  # relative to the thing's own
PART_SHARE = 0.1  # of the tracker's, whose mask is only a part of a thing
TRACKED_STRENGTHS = (0.05, 0.8)  # range of the errors
MOTION_STRENGTHS = (0.25, 1.2)
MIN_OVERLAP = 0.4  # of a rough mask with the true one
ATTEMPTS = 6  # to reach that, each with weaker errors


class RefinerExamples:
    """Stored windows as `Examples`. Every read draws another mask and other errors.

    Args:
        files: The windows.
        fingerprint: Identifies the images that they were made from.
    """

    def __init__(self, files: Sequence[Path], fingerprint: Mapping[str, Any]) -> None:
        self._files = files
        self._fingerprint = fingerprint

    def __len__(self) -> int:
        return len(self._files)

    def fingerprint(self) -> Mapping[str, Any]:
        return self._fingerprint

    def example(self, index: int, generator: np.random.Generator) -> Example:
        """Return the arguments of `RefinerNetwork` for one window, and the `truth` (1, S, S)."""
        window = StoredWindow.load(self._files[index])
        features = window.features.float()
        pixels = window.pixels / 255
        is_tracked = generator.random() < TRACKED_SHARE

        # Choose the mask
        is_first = generator.random() < FIRST_THING_SHARE
        truth = window.things[0 if is_first else generator.integers(len(window.things))] / 255
        if is_tracked and generator.random() < PART_SHARE:
            truth = _draw_part(truth, generator)
            is_first = False
        elif is_first and not is_tracked and generator.random() < GROUP_SHARE:
            group = window.group / 255
            truth = group if group.sum() < MAX_GROUP_AREA * truth.sum() else truth

        strength = generator.uniform(*(TRACKED_STRENGTHS if is_tracked else MOTION_STRENGTHS))
        rough = Roughener(features, pixels, window.things.amax(0) / 255, generator)(truth, strength)

        # Thin lines belong to a tracked object if its mask has them
        if is_tracked and is_first and generator.random() < 0.7:
            lines = window.lines / 255
            truth = truth.maximum(lines)
            rough = rough.maximum((generator.uniform(1, 2) * _blurred(lines, generator.uniform(0.3, 1))).clamp(max=1))

        # Mirror the maps, and vary the colours that the pixel stage sees
        maps = [features.unflatten(0, (ROWS, ROWS)).transpose(1, 3), pixels, rough[None], truth[None]]
        features, pixels, rough, truth = [each.flip(-1) for each in maps] if generator.random() < 0.5 else maps
        return {
            "features": features.transpose(1, 3).flatten(0, 1).numpy(),
            "pixels": pixels.numpy()[generator.permutation(3)],
            "masks": rough.numpy(),
            "is_tracked": np.array(is_tracked, np.float32),
            "truth": truth.numpy(),
        }


class Roughener:
    """Makes the errors of the tasks in the masks (S, S) of one window.

    These errors follow what the image shows: a shirt is missing, or a shadow or a neighbour is included. So their noise
    is partly a random function of the features and of the pixels.

    Args:
        features: (N, blocks, D).
        pixels: (3, S, S) in [0, 1].
        things: (S, S), where any thing is.
    """

    def __init__(self, features: Tensor, pixels: Tensor, things: Tensor, generator: np.random.Generator) -> None:
        self._features = features.flatten(1)
        self._pixels = pixels
        self._things = things
        self._generator = generator

    def __call__(self, truth: Tensor, strength: float) -> Tensor:
        """Return a soft mask that is rounder than the true one, and has lost and gained some regions."""
        uniform = self._generator.uniform
        scale = float(truth.sum().sqrt())
        for _ in range(ATTEMPTS):
            # Round the outline, and push it in and out
            rounded = _blurred(truth, scale * uniform(0.04, 0.2) * strength**0.5)
            offset = 0.28 * self._noise(scale / 2) + uniform(-0.3, 0.15)
            rounded = (rounded + strength**0.5 * offset * (4 * rounded).clamp(max=1)).clamp(0, 1)

            # Weaken some regions of the object, and mark some near it, above all on other things
            lost = (3 * (self._noise(scale) - 1.8 + 2 * strength * uniform(0.3, 1))).sigmoid()
            nearby = (5 * _blurred(truth, scale * uniform(0.1, 0.5))).clamp(max=1)
            attraction = self._noise(scale) + uniform(0, 2) * _blurred(self._things, 2) + nearby
            gained = nearby * (2 * (attraction - 4 + 2.5 * strength * uniform(0.3, 1))).sigmoid()
            scores = rounded * (1 - lost) + (1 - rounded) * gained

            rough = (uniform(1, 2) * (_blurred((scores > 0.5).float(), uniform(0.5, 2)) - 0.5) + 0.5).clamp(0, 1)
            if overlap(rough, truth) > MIN_OVERLAP:
                return rough
            strength *= 0.7
        return truth

    def _noise(self, scale: float) -> Tensor:
        """Return noise of unit variance, whose smooth part varies over about half of `scale` cells."""
        side = len(self._things)
        knots = int(side / max(scale * self._generator.uniform(0.25, 0.7), 2)) + 2
        smooth = F.interpolate(self._normal(1, 1, knots, knots), side, mode="bicubic")[0, 0]
        by_patch = (self._features @ self._normal(self._features.shape[1])).view(1, 1, ROWS, ROWS)
        by_features = F.interpolate(by_patch, side, mode="bilinear")[0, 0]
        by_colour = _blurred(torch.tensordot(self._normal(3), self._pixels, 1), 1.0)
        weights = np.sqrt(self._generator.dirichlet([2.0, 2.0, 0.7])).tolist()
        return weights[0] * smooth + weights[1] * _standardised(by_features) + weights[2] * _standardised(by_colour)

    def _normal(self, *shape: int) -> Tensor:
        return torch.from_numpy(self._generator.standard_normal(shape, np.float32))


def overlap(first: Tensor, second: Tensor) -> Tensor:
    """Return the intersection over union of soft masks (..., H, W) above one half."""
    first = first > 0.5
    second = second > 0.5
    return (first & second).sum((-2, -1)) / (first | second).sum((-2, -1)).clamp(min=1)


def _draw_part(mask: Tensor, generator: np.random.Generator) -> Tensor:
    """Return what a random ellipse covers of a mask (S, S)."""
    inside = (mask >= mask.max() / 2).nonzero()
    centre = inside[generator.integers(len(inside))]
    radii = max(len(inside) ** 0.5, len(mask) / 3) * generator.uniform(0.3, 0.8, 2)
    rows, columns = ((torch.arange(len(mask)) - middle) / radius for middle, radius in zip(centre, radii, strict=True))
    distances = rows[:, None].square() + columns.square() + generator.uniform(-0.8, 0.8) * rows[:, None] * columns
    return mask * (distances < 1)


def _blurred(mask: Tensor, deviation: float) -> Tensor:
    """Blur a square map with a Gaussian."""
    cells = torch.arange(len(mask), dtype=torch.float32)
    logits = -((cells[:, None] - cells) / max(deviation, 0.3)).square() / 2
    kernel = logits.clamp(min=-20).softmax(1)  # smaller weights would be denormal numbers, which are slow
    return kernel @ mask @ kernel.T


def _standardised(values: Tensor) -> Tensor:
    return (values - values.mean()) / (values.std() + 1e-4)
