"""The motion probe: how well a linear layer reads the optical flow of a pair of crops from a frozen network.

It has no settings, and its target does not depend on the network, so all scores on the same pairs are comparable.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.evaluation.probes.recognition import resize_by_area
from midway_hub.training.evaluation.probes.solvers import LeastSquares, fit_linear, r_squared
from midway_hub.training.evaluation.probes.tokens import concatenated, normalisation_of

MATCHING = "motion_matching"
LATENTS = "motion_latents"

GRID = 8  # patches along the side of a crop, whatever their size
WINDOW = 5  # patches along the side of the neighbourhood in which a patch is matched
TEMPERATURE = 0.1  # of the matching
PENALTIES = (0.3, 3, 30, 300)  # beside the sum of squared errors, for inputs with a total variance of 1
VALIDATION_SHARE = 0.25  # of the training crops, on which the penalty is chosen
BATCH_SIZE = 32  # pairs


@dataclass(frozen=True)
class CropPair:
    """The same square of two frames."""

    source: np.ndarray  # (S, S, 3) uint8
    target: np.ndarray
    flow: np.ndarray  # (2, 2, 2): x and y of the mean flow of each quarter, as a share of S

    @property
    def motion(self) -> float:
        """The length of the longest of these flows."""
        return float(np.hypot(*self.flow).max())


@dataclass(frozen=True)
class MotionPairs:
    """The crops that the probe is fitted to, and those that it is scored on."""

    train: Sequence[CropPair]
    test: Sequence[CropPair]
    description: str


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

    def __call__(self, networks: Sequence[Any]) -> list[dict[str, float]]:
        """Score networks in eval mode that have the same `encoder_outputs`, with one pass of their encoder.

        Returns:
            For each network, the R² of each description that it has.

        Raises:
            ValueError: Their outputs are not finite.
        """
        side = GRID * networks[0].config.patch_size
        if self._pixels.shape[-1] != side:
            images = [resize_by_area(image, side, side) for crop in self._crops for image in (crop.source, crop.target)]
            self._pixels = torch.stack(images).unflatten(0, (-1, 2))

        has_one_encoder = len(encoder_outputs(networks[0])) == 1
        batches = (describe_pairs(networks, batch, has_one_encoder) for batch in self._pixels.split(BATCH_SIZE))
        scores = {key: self._score(inputs.double()) for key, inputs in concatenated(batches).items()}
        return [
            {MATCHING: scores[MATCHING]} | ({LATENTS: scores[index]} if index in scores else {})
            for index in range(len(networks))
        ]

    def _score(self, inputs: Tensor) -> float:
        """Fit the flow to descriptions (N, C) of the training crops, and return the R² of the others."""
        if not inputs.isfinite().all():
            raise ValueError("the network's outputs contain NaN or infinity; use an earlier checkpoint")
        count = len(self.pairs.train)
        held_out = torch.arange(count) < round(VALIDATION_SHARE * count)
        penalties = [penalty / count for penalty in PENALTIES]
        loss = LeastSquares(has_bias=False)  # the mean flow earns nothing
        linear = fit_linear(loss, inputs[:count], self._flow[:count], penalties, held_out=held_out, shared_std=True)
        return r_squared(linear(inputs[count:]), self._flow[count:])


@torch.no_grad()
def encoder_outputs(network: Any) -> tuple[bytes, ...]:
    """Identify encoders by their features of a fixed image: the teacher's, and the student's if they differ.

    Unlike a hash of the weights, this also covers the architecture and the normalisation.
    """
    side = GRID * network.config.patch_size
    noise = torch.randint(256, (1, 3, side, side), generator=torch.Generator().manual_seed(0), dtype=torch.uint8)
    frames = normalise(noise.to(network.device), normalisation_of(network))
    outputs = [network.encode(frames)]
    if _has_dynamics(network):
        outputs.append(network.encode(frames, network="student"))
    return tuple(dict.fromkeys(each.last.cpu().numpy().tobytes() for each in outputs))


@torch.no_grad()
def describe_pairs(networks: Sequence[Any], pixels: Tensor, has_one_encoder: bool) -> dict[str | int, Tensor]:
    """Describe pairs (B, 2, 3, S, S) uint8 by networks that have the same encoders.

    Args:
        has_one_encoder: Whether the student equals the teacher, as it does before training.

    Returns:
        Descriptions (B, C) on the CPU: `MATCHING`, and the latents of each network with dynamics by its index.
    """
    dynamics = {index: network for index, network in enumerate(networks) if _has_dynamics(network)}
    encoder = next(iter(dynamics.values()), networks[0])
    source, target = normalise(pixels.to(encoder.device), normalisation_of(encoder)).unbind(1)

    descriptions: dict[str | int, Tensor] = {}
    if dynamics:
        blocks = sorted({block for each in dynamics.values() for block in each.config.feature_info.dynamics_layers})
        source, target = (encoder.encode_frame(each, heads=["features"], layers=blocks) for each in (source, target))
        student = "teacher" if has_one_encoder else "student"
    for index, network in dynamics.items():
        layers = network.config.feature_info.dynamics_layers
        forward, backward = (
            network.dynamics(first.tokens(student, layers), second.tokens("teacher", layers), first.grid).latents[-1]
            for first, second in ((source, target), (target, source))
        )
        descriptions[index] = (forward - backward).flatten(1).cpu()
    return descriptions | {MATCHING: match_patches(encoder.encode(source).last, encoder.encode(target).last).cpu()}


def _has_dynamics(network: Any) -> bool:
    return getattr(network.config, "dynamics", False)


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
