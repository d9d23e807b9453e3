"""The motion probe: how well a linear layer reads the optical flow of a pair of crops from a frozen network.

It has no settings, and its target does not depend on the network, so all scores on the same pairs are comparable.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.processing import IMAGENET
from midway_hub.training.comparison.motion_pairs import CropPair, MotionPairs
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.evaluation.linear_probe import resize_by_area

MATCHING = "motion_matching"
LATENTS = "motion_latents"

GRID = 8  # patches along the side of a crop, whatever their size
WINDOW = 5  # patches along the side of the neighbourhood in which a patch is matched
TEMPERATURE = 0.1  # of the matching
PENALTIES = (0.3, 3, 30, 300)  # of the ridge regression, for inputs with a total variance of 1
VALIDATION_SHARE = 0.25  # of the training crops, on which the penalty is chosen
BATCH_SIZE = 32  # pairs


class MotionProbe:
    """Ridge regression to the mean flow of a crop's four quarters. Its R² is 1 if it is exact, and 0 for zero flow.

    It is fitted to each of two descriptions of a pair:

    - `MATCHING`: where the features of the source's patches are found in the target. Every encoder has this.
    - `LATENTS`: the motion latents of the pair, minus those of the reversed pair. Only dynamics have these.
    """

    def __init__(self, pairs: MotionPairs) -> None:
        self.pairs = pairs
        self._crops = [*pairs.train, *pairs.test]
        self._flow = torch.from_numpy(np.stack([crop.flow for crop in self._crops])).flatten(1).double()
        self._pixels = torch.empty(0)  # (N, 2, 3, S, S) uint8, at the size of the latest network

    def __call__(self, network: Any) -> dict[str, float]:
        """Score a network in eval mode, and return the R² of each description that it has.

        Raises:
            ValueError: Its outputs are not finite.
        """
        side = GRID * network.config.patch_size
        if self._pixels.shape[-1] != side:
            self._pixels = _resize(self._crops, side)

        descriptions = [describe_pairs(network, batch) for batch in self._pixels.split(BATCH_SIZE)]
        scores = {}
        for key in descriptions[0]:
            inputs = torch.cat([each[key].cpu() for each in descriptions]).double()
            if not inputs.isfinite().all():
                raise ValueError("the network's outputs contain NaN or infinity; use an earlier checkpoint")
            scores[key] = r_squared(inputs, self._flow, num_train=len(self.pairs.train))
        return scores


@torch.no_grad()
def describe_pairs(network: Any, pixels: Tensor) -> dict[str, Tensor]:
    """Return the descriptions (B, C) that a network has of pairs (B, 2, 3, S, S) uint8."""
    processor = getattr(network, "image_processor", None)
    source, target = normalise(pixels.to(network.device), processor.normalisation if processor else IMAGENET).unbind(1)

    descriptions = {}
    if getattr(network.config, "dynamics", False):
        source, target = (network.encode_frame(each, heads=("features", "motion")) for each in (source, target))
        forward = network.infer_motion(source, target).latents[-1]
        backward = network.infer_motion(target, source).latents[-1]
        descriptions[LATENTS] = (forward - backward).flatten(1)
    descriptions[MATCHING] = match_patches(network.encode(source).last, network.encode(target).last)
    return descriptions


def match_patches(source: Tensor, target: Tensor) -> Tensor:
    """Match features (B, D, h, w), and return the mean probability of each displacement in each quarter, (B, 100)."""
    mean = (source + target).mean(dim=(2, 3), keepdim=True) / 2
    source, target = (F.normalize(features - mean, dim=1) for features in (source, target))

    # The cosine of each patch with its neighbours in the target, (B, WINDOW², h, w)
    height, width = source.shape[2:]
    padded = F.pad(target, (WINDOW // 2,) * 4)
    shifted = [padded[:, :, y : y + height, x : x + width] for y in range(WINDOW) for x in range(WINDOW)]
    similarity = torch.stack([(source * each).sum(dim=1) for each in shifted], dim=1)
    return F.adaptive_avg_pool2d((similarity / TEMPERATURE).softmax(dim=1), 2).flatten(1)


def r_squared(inputs: Tensor, flow: Tensor, *, num_train: int) -> float:
    """Fit flow (N, 8) to the first `num_train` inputs (N, C), and return the R² of the others, against zero flow."""
    inputs = inputs - inputs[:num_train].mean(dim=0)
    inputs = inputs / (inputs[:num_train].var(dim=0).sum().sqrt() + 1e-9)

    def squared_error(fitted: slice, scored: slice, penalty: float) -> float:
        x = inputs[fitted]
        weight = x.T @ torch.linalg.solve(x @ x.T + penalty * torch.eye(len(x)), flow[fitted])  # C may be far above N
        return (inputs[scored] @ weight - flow[scored]).square().sum().item()

    num_val = round(VALIDATION_SHARE * num_train)
    penalty = min(PENALTIES, key=lambda each: squared_error(slice(num_val, num_train), slice(num_val), each))
    return 1 - squared_error(slice(num_train), slice(num_train, None), penalty) / flow[num_train:].square().sum().item()


def _resize(crops: Sequence[CropPair], side: int) -> Tensor:
    images = [resize_by_area(image, side, side) for crop in crops for image in (crop.source, crop.target)]
    return torch.stack(images).unflatten(0, (-1, 2))
