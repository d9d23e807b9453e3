"""What an object looks like: kernel ridge regression from the features of a patch to the mask inside it.

Regression gives fine outlines, and learns what sets the object apart from look-alikes. But it takes unfamiliar parts
for background, and learns from that mistake. A model of the prompts alone, and nearest neighbours, bring them back.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Self

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.transfer import to_device
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import IMAGENET
from midway_hub.models.processing.validation import need_finite
from midway_hub.models.running.encoded_frame import EncodedFrame
from midway_hub.tracking.points.descriptors import feature_blocks, outline_block
from midway_hub.tracking.regions import Window

CELLS = 8  # per side of a patch, at which masks are kept
TARGET_CELLS = 4  # the same for the targets of the regression
COLOUR_BINS = 12  # per channel
FAR_WEIGHT = 0.1  # of the background's colours, beside 1 for those next to the object
PROMPT_RIDGE = 0.03
TRACKED_RIDGE = 0.1  # larger, since the tracker's own masks may be wrong
SAMPLE_PATCHES = 160  # that are kept of a tracked frame
LOOK_ALIKE_PATCHES = 32  # the same of a look-alike
PROMPT_WEIGHT = 0.4  # of the regression on the prompts alone, which cannot drift
NEIGHBOUR_WEIGHT = 0.25  # of the vote of the nearest neighbours
NEIGHBOURS = 5
TEMPERATURE = 0.05  # of their similarities
MAX_GAIN = 2.5  # by which weak responses are amplified


def encode_images(net: MidwayNetwork, images: Tensor) -> Tensor:
    """Return the features (B, N, blocks, D) of images (B, 3, H, W) in [0, 1], of unit length and on the device.

    An early block gives outlines, and later ones tell things apart.
    """
    blocks = sorted({outline_block(net), *feature_blocks(net)})
    inputs = to_device(net.image_processor.normalisation(images), net.device).to(net.dtype)
    layers = net.encode(EncodedFrame(net, inputs), layers=blocks).layers  # checking a tensor would wait for a GPU
    return F.normalize(torch.stack([layer.flatten(2).mT for layer in layers], 2).float(), dim=3).contiguous()


@dataclass(frozen=True)
class View:
    """An encoded window of a frame, on the CPU."""

    window: Window
    grid: tuple[int, int]  # rows and columns of patches
    features: Tensor  # (N, blocks, D), each of unit length
    pixels: Tensor  # (1, 3, CELLS * rows, CELLS * columns) in [0, 1]

    @classmethod
    def encode(cls, net: MidwayNetwork, frame: Tensor, window: Window, num_patches: float) -> Self:
        """Encode a window of a frame (3, H, W)."""
        image = window.crop(frame, window.grid(num_patches, net.config.patch_size))
        features = encode_images(net, image)[0].cpu()
        need_finite(features, "a frame's feature map")
        pixels = F.interpolate(image, window.grid(num_patches, CELLS), mode="bilinear", antialias=True)
        return cls(window, window.grid(num_patches), features, pixels)

    @property
    def size(self) -> tuple[int, int]:
        """Rows and columns of cells."""
        return self.pixels.shape[2], self.pixels.shape[3]

    def features_in(self, mask: Tensor) -> Tensor:
        """Return the features of the patches that a mask (1, 1, *size) covers most; at least one."""
        shares = F.avg_pool2d(mask.float(), CELLS).flatten()
        return self.features[shares >= shares.max() / 2]

    @cached_property
    def normalised(self) -> Tensor:
        return IMAGENET(self.pixels)

    @cached_property
    def colour_bins(self) -> Tensor:
        """The histogram bin of every cell, row by row."""
        red, green, blue = (self.pixels[0].flatten(1) * COLOUR_BINS).long().clamp(0, COLOUR_BINS - 1)
        return (red * COLOUR_BINS + green) * COLOUR_BINS + blue


@dataclass(frozen=True)
class Sample:
    """Labelled patches of one view."""

    features: Tensor  # (N, blocks, D)
    targets: Tensor  # (N, TARGET_CELLS²)
    ridge: Tensor  # (N,)
    histograms: Tensor  # (2, COLOUR_BINS³) of the object and of the background

    @classmethod
    def of(cls, view: View, mask: Tensor, *, is_prompt: bool = False, unknown: Tensor | None = None) -> Self:
        """Label a view with a soft mask (1, 1, *view.size), except where a map `unknown` of that shape is 1."""
        targets = F.pixel_unshuffle(F.avg_pool2d(mask, CELLS // TARGET_CELLS), TARGET_CELLS)[0].flatten(1).T
        shares = F.avg_pool2d(mask, CELLS)
        nearness = F.max_pool2d(shares, 3, stride=1, padding=1)
        background = (1 - mask) * (F.interpolate(nearness, view.size, mode="bilinear") + FAR_WEIGHT)
        kept = torch.arange(len(targets), device="cpu")
        if unknown is not None:
            background = background * (1 - unknown)
            kept = kept[((F.avg_pool2d(unknown, CELLS) < 0.5) | (shares > 0)).flatten()]

        # Of a tracked frame, keep the outline, and the background that is most like the object
        if not is_prompt and len(kept) > SAMPLE_PATCHES:
            similarity = view.features[:, -1] @ F.normalize(shares.flatten() @ view.features[:, -1], dim=0)
            outline = nearness + F.max_pool2d(-shares, 3, stride=1, padding=1)
            priority = outline.flatten() + similarity.lerp(similarity.median(), shares.flatten())
            kept = kept[priority[kept].topk(SAMPLE_PATCHES).indices]

        histograms = [view.colour_bins.bincount(weights.flatten(), COLOUR_BINS**3) for weights in (mask, background)]
        ridge = torch.full(
            (len(kept),), PROMPT_RIDGE if is_prompt else TRACKED_RIDGE, dtype=torch.float32, device="cpu"
        )
        return cls(view.features[kept], targets[kept], ridge, torch.stack(histograms))

    @classmethod
    def of_background(cls, features: Tensor) -> Self:
        """Label some patches (N, blocks, D) as background."""
        features = features[:: 1 + len(features) // LOOK_ALIKE_PATCHES].clone()
        targets = torch.zeros(len(features), TARGET_CELLS**2, dtype=torch.float32, device="cpu")
        return cls(
            features,
            targets,
            torch.full((len(features),), TRACKED_RIDGE, dtype=torch.float32, device="cpu"),
            torch.zeros(2, COLOUR_BINS**3, dtype=torch.float32, device="cpu"),
        )


@dataclass(frozen=True)
class Template:
    """An object as a whole. Unlike the scores of the regression, comparing these shows that parts are missing."""

    features: Tensor  # (N, blocks, D) of its patches
    colours: Tensor  # the square root of its normalised histogram

    @classmethod
    def of(cls, view: View, mask: Tensor) -> Self:
        histogram = view.colour_bins.bincount(mask.flatten(), COLOUR_BINS**3).view(1, *[COLOUR_BINS] * 3)
        coarse = F.avg_pool3d(histogram, 2, stride=1, padding=1)  # tolerates a change of light
        return cls(view.features_in(mask), F.normalize(coarse.flatten().sqrt(), dim=0))

    def similarities(self, features: Tensor) -> Tensor:
        """Return the cosines (M, N) between other patches and its own."""
        return features.flatten(1) @ self.features.flatten(1).T / features.shape[1]

    def likeness(self, other: Self) -> float:
        """Return how much of its patches and colours another one shows, from 0 to 1."""
        return float(self.similarities(other.features).amax(0).mean() * (self.colours @ other.colours))


@dataclass(frozen=True)
class Response:
    """How much the cells of a view look like an object: maps (1, 1, *view.size), from about 0 to 1."""

    scores: Tensor  # of the regression; low if the object is absent
    mask: Tensor  # from the features, if the object is present
    colour: Tensor  # the probability that a cell of its colour is on the object


class Memory:
    """The samples that stay for many frames, and the part of the regression that depends only on them.

    Attributes:
        samples: Those of the prompts, and then those of earlier frames.
        num_prompt_patches: How many of their patches are those of the prompts.
        factor: The Cholesky factor of their kernel matrix.
    """

    def __init__(self, prompts: Sequence[Sample], earlier: Sequence[Sample]) -> None:
        self.samples = (*prompts, *earlier)
        self.num_prompt_patches = sum(len(sample.targets) for sample in prompts)
        self.factor = torch.linalg.cholesky(_gram(self.samples))

    def is_of(self, samples: Sequence[Sample]) -> bool:
        """Return whether it was made of exactly these samples."""
        return [*map(id, samples)] == [*map(id, self.samples)]


class AppearanceModel:
    """Predicts an object's mask from the samples of its memory, and from those that change in every frame."""

    def __init__(self, memory: Memory, recent: Sequence[Sample]) -> None:
        samples = [*memory.samples, *recent]
        self._features = torch.cat([sample.features for sample in samples])
        targets = torch.cat([sample.targets for sample in samples])
        self._shares = targets.mean(1)

        # Extend the memory's Cholesky factor by the rows of the recent samples
        known = len(memory.factor)
        factor = F.pad(memory.factor, (0, len(targets) - known) * 2)
        if recent:
            cross = _kernel(self._features[:known], self._features[known:])
            rows = torch.linalg.solve_triangular(memory.factor, cross, upper=False).T
            factor[known:, :known] = rows
            factor[known:, known:] = torch.linalg.cholesky(_gram(recent) - rows @ rows.T)

        # Its leading block is that of the prompts alone
        count = memory.num_prompt_patches
        prompt_weights = torch.zeros_like(targets)
        prompt_weights[:count] = torch.cholesky_solve(targets[:count], factor[:count, :count])
        self._weights = torch.cat([torch.cholesky_solve(targets, factor), prompt_weights], 1)

        histograms = torch.stack([sample.histograms for sample in samples]).sum(0) + 1
        self._colour_shares = histograms[0] / histograms.sum(0)

    def __call__(self, view: View, area: float) -> Response:
        """Look for the object in a view; `area` is its expected number of pixels."""
        targets = (_kernel(view.features, self._features) @ self._weights).T.reshape(2, -1, *view.grid)
        scores = F.interpolate(F.pixel_shuffle(targets, TARGET_CELLS), view.size, mode="bilinear")

        # Scores fall as the object changes, so scale its better half to 1
        cells = F.avg_pool2d(scores, CELLS // 2).flatten(1)
        count = max(1, int(min(area / view.window.area, 1) * cells.shape[1] / 2))
        scaled = scores / cells.topk(count).values.mean(1).clamp(1 / MAX_GAIN, 1)[:, None, None, None]

        similarity, nearest = (view.features[:, -1] @ self._features[:, -1].T).topk(min(NEIGHBOURS, len(self._shares)))
        votes = ((similarity / TEMPERATURE).softmax(1) * self._shares[nearest]).sum(1)
        votes = F.interpolate(votes.view(1, 1, *view.grid), view.size, mode="bilinear")
        return Response(
            scores=scores[:1],
            mask=scaled[:1].lerp(scaled[1:], PROMPT_WEIGHT).lerp(votes, NEIGHBOUR_WEIGHT),
            colour=self._colour_shares[view.colour_bins].view(1, 1, *view.size),
        )


def _kernel(features: Tensor, others: Tensor) -> Tensor:
    """Return the Gaussian kernel (N, M) between features (N, blocks, D) and others (M, blocks, D)."""
    return (features.flatten(1) @ others.flatten(1).T).div_(features.shape[1]).sub_(1).exp_()


def _gram(samples: Sequence[Sample]) -> Tensor:
    """Return the kernel between all patches of some samples, with their ridge on its diagonal."""
    features = torch.cat([sample.features for sample in samples])
    gram = _kernel(features, features)
    gram.diagonal().add_(torch.cat([sample.ridge for sample in samples]))
    return gram
