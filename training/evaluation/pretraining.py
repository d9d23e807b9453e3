"""Probes that monitor a network during pretraining, on held-out synthetic scenes.

A probe is called with a network in eval mode, which needs an `encode` method and a `config` with `patch_size` and
`dynamics`. It returns a flat dict of metrics, with the same keys `probe/variant/metric` at every call. Metrics that
need dynamics are omitted for networks without them.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image, ImageOps
from pydantic import Field, model_validator
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.analysis.coarse_flow import coarse_flow, flow_scores, matching_heatmaps
from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.media.finding import files_below, kind_of
from midway_hub.media.labels import read_label_map
from midway_hub.media.picture_files import read_picture
from midway_hub.models.heads import IGNORE
from midway_hub.outputs import TensorRecord
from midway_hub.processing import IMAGENET, Normalisation
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.synthetic import WorldPairs
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.evaluation.linear_probe import class_shares

Probe = Callable[[Any], dict[str, float]]

MAX_RANK_PATCHES = 8192  # patch features are subsampled to at most this many for the effective rank
MAX_TRAINING_PATCHES = 20_000  # likewise, for training the classifiers of the dense probe
KNN_CHUNK_SIZE = 4096  # test features that are compared with the training set at once


class ProbeSettings(Settings):
    """Probes during training, on held-out synthetic scenes and images."""

    every_steps: int = Field(default=0, ge=0)
    """Run the probes every this many optimizer steps; 0 disables them."""

    worlds: int = Field(default=32, ge=2)
    """Number of held-out synthetic scenes, like those in synthetic training data."""

    size: int = Field(default=224, ge=32)
    """Longest side of their centre crops in pixels, rounded down to a multiple of the patch size."""

    batch_size: int = Field(default=16, ge=1)
    """Batch size in frame pairs."""

    coarse_flow: bool = True
    """End-point error of coarse flow: zero motion, feature matching, perturbation peaks of every level."""

    perturbation_worlds: int = Field(default=8, ge=0)
    """Number of scenes for perturbation peaks, the most expensive probe."""

    perturbation_draws: int = Field(default=4, ge=1)
    """Random directions per patch."""

    prediction: bool = True
    """Error of the dense prediction per level, compared with predicting no change."""

    dense: bool = True
    """k-NN and linear segmentation probes on frozen patch features."""

    neighbors: int = Field(default=10, ge=1)
    """Number of neighbours of the k-NN probe."""

    images: Path | None = None
    """Folder of labelled images for the dense probes; default: the held-out scenes. Prefer `validation.labels`."""

    labels: Path | None = None
    """Folder of their label maps: single-channel PNGs with the same names, 255 for unlabelled pixels."""

    rank: bool = True
    """Effective rank of CLS and patch features: falls towards 1 when features collapse."""

    @model_validator(mode="after")
    def _both_folders_or_none(self) -> ProbeSettings:
        if (self.images is None) != (self.labels is None):
            raise ValueError(
                f"set both images and labels, or neither; got images={self.images} and labels={self.labels}"
            )
        return self


def make_probes(
    settings: ProbeSettings, pairs: HeldOutPairs, *, patch_size: int = 16, normalisation: Normalisation = IMAGENET
) -> dict[str, Probe]:
    """Build the enabled probes.

    Args:
        pairs: Held-out data, of which the first `settings.worlds` pairs are used.
        patch_size: Of the network; needed to crop the images of `settings.images`.
        normalisation: Of the network; applied to those images.

    Returns:
        The probes by name.
    """
    pairs = pairs.first(settings.worlds)
    batch_size = settings.batch_size

    probes: dict[str, Probe] = {}
    if settings.coarse_flow:
        probes["coarse_flow"] = CoarseFlowProbe(
            pairs,
            perturbation_pairs=settings.perturbation_worlds,
            draws=settings.perturbation_draws,
            batch_size=batch_size,
        )
    if settings.prediction:
        probes["prediction"] = PredictionProbe(pairs, batch_size)
    if settings.rank:
        probes["rank"] = RankProbe(pairs, batch_size)
    if settings.dense:
        labelled = LabelledFrames(frames=pairs.source, labels=pairs.labels)
        if settings.images is not None and settings.labels is not None:
            labelled = read_labelled_folder(
                settings.images, settings.labels, size=settings.size, patch_size=patch_size, normalisation=normalisation
            )
        probes["dense"] = DenseProbe(labelled, neighbors=settings.neighbors, batch_size=batch_size)
    return probes


def run_probes(probes: Mapping[str, Probe], network: Any) -> dict[str, float]:
    """Run the probes and return all their metrics, plus the duration of each probe as `NAME/seconds`."""
    metrics: dict[str, float] = {}
    for name, probe in probes.items():
        started = time.perf_counter()
        metrics.update(probe(network))
        metrics[f"{name}/seconds"] = time.perf_counter() - started
    return metrics


# -- held-out data -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class HeldOutPairs(TensorRecord):
    """Preprocessed frame pairs with their ground truth. H and W are multiples of the patch size."""

    source: Tensor  # (B, 3, H, W) float32, normalised
    target: Tensor  # (B, 3, H, W), the later frame
    flow: Tensor  # (B, 2, H, W) from source to target, in pixels; x to the right, then y down
    visible: Tensor  # (B, H, W) bool, the source pixels that are visible in the cropped target
    labels: Tensor  # (B, H, W) int64, the class of every source pixel

    def __len__(self) -> int:
        return len(self.source)

    def first(self, count: int) -> HeldOutPairs:
        """Return the first `count` pairs."""
        return self.map(lambda tensor: tensor[:count])

    def batches(self, size: int, device: torch.device) -> Iterator[HeldOutPairs]:
        """Yield batches of at most `size` pairs, moved to the device."""
        for start in range(0, len(self), size):
            yield self.map(lambda tensor: tensor[start : start + size].to(device))  # noqa: B023 called immediately


def held_out_pairs(
    rendered: WorldPairs, *, size: int = 224, patch_size: int = 16, normalisation: Normalisation = IMAGENET
) -> HeldOutPairs:
    """Centre-crop rendered pairs to whole patches, at most `size` pixels per side, and normalise them.

    Raises:
        ValueError: The crop would be smaller than one patch.
    """
    frame_size = tuple(rendered.first.shape[-2:])
    height, width = (min(side, size) // patch_size * patch_size for side in frame_size)
    if not height or not width:
        raise ValueError(
            f"held-out frames of {frame_size} are smaller than one patch of {patch_size} pixels; raise probes.size"
        )
    top = (frame_size[0] - height) // 2
    left = (frame_size[1] - width) // 2

    def crop(tensor: Tensor) -> Tensor:
        return tensor[..., top : top + height, left : left + width]

    # Pixels that move out of the crop are no longer visible in the target.
    flow = crop(rendered.flow).float()
    x = torch.arange(width, device=flow.device) + flow[:, 0]
    y = torch.arange(height, device=flow.device)[:, None] + flow[:, 1]
    inside = (x >= 0) & (x <= width - 1) & (y >= 0) & (y <= height - 1)

    return HeldOutPairs(
        source=normalise(crop(rendered.first), normalisation),
        target=normalise(crop(rendered.second), normalisation),
        flow=flow,
        visible=~crop(rendered.occluded) & inside,
        labels=crop(rendered.labels).long(),
    )


# -- probes of motion, prediction and collapse -------------------------------------------------------------------------


@dataclass
class CoarseFlowProbe:
    """End-point error and hit rates of coarse flow, at the patch centres that are visible in both frames.

    The methods are `zero` (zero flow), `matching` (nearest neighbours of the teacher's last-layer features) and
    `level_L` (perturbation peaks at level L). Each reports, under `coarse_flow/METHOD/`:

    - `epe`: the end-point error in pixels.
    - `hit_0.5`, `hit_1`, `hit_2`: the fraction of patches with an error of at most that many patches.
    - `epe_over_zero`: the error relative to zero flow, which the method beats if this is below 1.

    These are all computed on the first `perturbation_pairs` pairs, so that they are comparable. The scores of `zero`
    and `matching` on all pairs are under `coarse_flow/all/`.
    """

    pairs: HeldOutPairs
    perturbation_pairs: int = 8  # number of pairs for the perturbation peaks; 0 skips them
    draws: int = 4  # random directions per patch
    batch_size: int = 16  # in pairs

    @torch.no_grad()
    def __call__(self, network: Any) -> dict[str, float]:
        # Feature matching, on all pairs
        batches = self.pairs.batches(self.batch_size, network.device)
        matching = torch.cat([_matching_flow(network, batch) for batch in batches])
        metrics = self._score_flows({"all/zero": torch.zeros_like(matching), "all/matching": matching}, network)

        # Perturbation peaks and both baselines, on the first pairs
        if network.config.dynamics and self.perturbation_pairs:
            subset = matching[: self.perturbation_pairs]
            flows = {"zero": torch.zeros_like(subset), "matching": subset, **self._perturbation_flows(network)}
            metrics.update(self._score_flows(flows, network))
        return metrics

    def _perturbation_flows(self, network: MidwayNetwork) -> dict[str, Tensor]:
        """Return the coarse flow (B, 2, h, w) of every level."""
        batches = self.pairs.first(self.perturbation_pairs).batches(1, network.device)
        motions = [network.infer_motion(pair.source, pair.target) for pair in batches]
        flows = {}
        for level in network.config.levels:
            heatmaps = [perturbation_heatmaps(network, motion, level=level, draws=self.draws) for motion in motions]
            flows[f"level_{level}"] = coarse_flow(torch.stack(heatmaps), patch_size=network.config.patch_size)
        return flows

    def _score_flows(self, flows: dict[str, Tensor], network: Any) -> dict[str, float]:
        """Score the flow of every method. The first method must be the zero-flow baseline."""
        metrics: dict[str, float] = {}
        baseline = next(iter(flows))
        for method, flow in flows.items():
            truth = self.pairs.first(len(flow))
            patch_size = network.config.patch_size
            scores = flow_scores(flow.cpu(), truth.flow.cpu(), valid=truth.visible.cpu(), patch_size=patch_size)
            metrics.update(scores.as_dict(f"coarse_flow/{method}/"))
            if method != baseline:
                ratio = scores.epe / max(metrics[f"coarse_flow/{baseline}/epe"], 1e-12)
                metrics[f"coarse_flow/{method}/epe_over_zero"] = ratio
        return metrics


def _matching_flow(network: Any, pairs: HeldOutPairs) -> Tensor:
    source, target = (network.encode(frames).last for frames in (pairs.source, pairs.target))
    return coarse_flow(matching_heatmaps(source, target), patch_size=network.config.patch_size)


@dataclass
class PredictionProbe:
    """Dense prediction error 2 - 2·cos of every level L, averaged over patches, with three controls.

    It reports, under `prediction/level_L/`:

    - `error`: the error of the network's prediction.
    - `trivial`: the error of predicting no change, that is, the teacher's features of the source frame.
    - `other_motion`: the error with the motion latents of another pair, which shows how much the latents contribute.
    - `other_source`: the error with the right latents but the source frame of another pair. If this still beats
      `trivial`, the latents carry the content of the target, and not only the motion of the source.
    - `error_over_trivial`: the ratio of the first two. It is below 1 if the dynamics beat predicting no change.
    """

    pairs: HeldOutPairs  # at least 2
    batch_size: int = 16  # in pairs

    @torch.no_grad()
    def __call__(self, network: MidwayNetwork) -> dict[str, float]:
        if not network.config.dynamics:
            return {}

        # The controls of each pair use the pair before it.
        sums: dict[str, float] = defaultdict(float)
        others = self.pairs.map(lambda tensor: tensor.roll(1, dims=0))
        batches = (pairs.batches(self.batch_size, network.device) for pairs in (self.pairs, others))
        for batch, other in zip(*batches, strict=True):
            for name, errors in self._errors(network, batch, other).items():
                sums[name] += errors.cpu().double().sum().item()

        means = {name: total / len(self.pairs) for name, total in sums.items()}
        for level in network.config.levels:
            prefix = f"prediction/level_{level}"
            means[f"{prefix}/error_over_trivial"] = means[f"{prefix}/error"] / max(means[f"{prefix}/trivial"], 1e-12)
        return means

    def _errors(self, network: MidwayNetwork, pairs: HeldOutPairs, others: HeldOutPairs) -> dict[str, Tensor]:
        """Return the errors (B,) by metric name. `others` provide the wrong latents and the wrong source frames."""
        levels = network.config.levels
        motion = network.infer_motion(pairs.source, pairs.target)
        source, target = (
            network.prediction_targets(network.dynamics_tokens(frames, "teacher"), motion.grid)
            for frames in (pairs.source, pairs.target)
        )
        predictions = {
            "error": motion.predicted,
            "trivial": tuple(source[level] for level in levels),
            "other_motion": network.predict(pairs.source, network.infer_motion(others.source, others.target)),
            "other_source": network.predict(others.source, motion),
        }
        return {
            f"prediction/level_{level}/{name}": prediction_error(prediction[index], target[level])
            for index, level in enumerate(levels)
            for name, prediction in predictions.items()
        }


def prediction_error(predicted: Tensor, target: Tensor) -> Tensor:
    """Return 2 - 2·cos, the squared distance of the L2-normalised features, averaged over patches.

    Args:
        predicted: Tokens (B, 1+N, D). The first one, the CLS token, is ignored.
        target: Tokens of the same shape.

    Returns:
        (B,), from 0 to 4.
    """
    return (2 - 2 * F.cosine_similarity(predicted[:, 1:], target[:, 1:], dim=-1)).mean(dim=1)


@dataclass
class RankProbe:
    """Effective rank of the teacher's last-layer features: `rank/cls` over frames, and `rank/patches` over patches.

    The rank is bounded by the feature dimension and by the number of frames or patches, respectively.
    """

    pairs: HeldOutPairs  # both frames of every pair are used
    batch_size: int = 16  # in pairs

    @torch.no_grad()
    def __call__(self, network: Any) -> dict[str, float]:
        batches = self.pairs.batches(self.batch_size, network.device)
        outputs = [network.encode(torch.cat([batch.source, batch.target])) for batch in batches]
        patches = torch.cat([output.last.permute(0, 2, 3, 1).flatten(0, 2) for output in outputs])
        stride = len(patches) // MAX_RANK_PATCHES + 1
        return {
            "rank/cls": effective_rank(torch.cat([output.cls for output in outputs])),
            "rank/patches": effective_rank(patches[::stride]),
        }


def effective_rank(features: Tensor) -> float:
    """Return exp of the entropy of the normalised singular values (Roy & Vetterli 2007; RankMe, Garrido et al. 2023).

    The features are not centred, so that collapsed features have rank 1 even if there is slight noise on them.

    Args:
        features: (samples, D), finite.

    Returns:
        A value from 1 (all features are collinear or zero) to min(samples, D).
    """
    singular_values = torch.linalg.svdvals(features.cpu().double())
    distribution = singular_values / singular_values.sum().clamp_min(torch.finfo(singular_values.dtype).tiny)
    return torch.special.entr(distribution).sum().exp().item()


# -- classifiers on frozen features ------------------------------------------------------------------------------------


def knn_predict(train: Tensor, labels: Tensor, test: Tensor, *, k: int = 10, classes: int) -> Tensor:
    """Classify by a weighted vote of the k most similar training features, as in DINO's protocol.

    Args:
        train: Training features (n, D).
        labels: Training labels (n,), int64 from 0.
        test: Test features (m, D).
        k: Number of neighbours, capped at n. Each votes with the weight exp(cosine / 0.07).
        classes: Number of classes.

    Returns:
        Predicted labels (m,), int64.
    """
    bank = F.normalize(train, dim=1)
    predictions = []
    for queries in F.normalize(test, dim=1).split(KNN_CHUNK_SIZE):
        similarity, neighbours = (queries @ bank.T).topk(min(k, len(bank)), dim=1)
        weight = ((similarity - 1) / 0.07).exp()  # subtracting 1 scales all votes equally, to at most 1
        votes = weight.new_zeros(len(queries), classes).scatter_add_(1, labels[neighbours], weight)
        predictions.append(votes.argmax(dim=1))
    return torch.cat(predictions)


def linear_predict(train: Tensor, labels: Tensor, test: Tensor, *, ridge: float = 1e-3, classes: int) -> Tensor:
    """Classify by ridge regression on one-hot labels. The other arguments and the result are those of `knn_predict`.

    Args:
        ridge: Weight of the squared coefficients, relative to the mean squared error.
    """
    # Solve on the CPU, because MPS has no float64.
    device = test.device
    train, labels, test = (tensor.cpu() for tensor in (train, labels, test))

    # Standardise with the statistics of the training set.
    mean = train.double().mean(dim=0)
    std = train.double().std(dim=0, correction=0).clamp_min(1e-8)
    inputs = (train.double() - mean) / std
    queries = (test.double() - mean) / std

    # Solve the normal equations. The inputs are centred, so the bias is the mean of the targets.
    targets = F.one_hot(labels, classes).double()
    bias = targets.mean(dim=0)
    gram = inputs.T @ inputs / len(inputs) + ridge * torch.eye(inputs.shape[1], dtype=torch.double)
    weight = torch.linalg.solve(gram, inputs.T @ (targets - bias) / len(inputs))
    return (queries @ weight + bias).argmax(dim=1).to(device)


def classification_scores(predicted: Tensor, labels: Tensor, *, classes: int) -> dict[str, float]:
    """Score predictions (m,) against labels (m,), both int64.

    Returns:
        `accuracy`, and `miou` over the classes that occur in either input; both from 0 to 1.
    """
    cells = labels.cpu() * classes + predicted.cpu()
    confusion = torch.bincount(cells, minlength=classes**2).reshape(classes, classes).double()
    intersection = confusion.diagonal()
    union = confusion.sum(dim=0) + confusion.sum(dim=1) - intersection
    occurs = union > 0
    return {
        "accuracy": (intersection.sum() / confusion.sum()).item(),
        "miou": (intersection[occurs] / union[occurs]).mean().item(),
    }


@dataclass(frozen=True)
class LabelledFrames(TensorRecord):
    """Preprocessed frames with per-pixel class labels. H and W are multiples of the patch size."""

    frames: Tensor  # (B, 3, H, W) float32, normalised
    labels: Tensor  # (B, H, W) int64 from 0; 255 for unlabelled pixels

    def __len__(self) -> int:
        return len(self.frames)


class DenseProbe:
    """Patch classification on the teacher's last-layer features.

    The first half of the frames is the training set, and the rest is the test set. A patch's label is the most frequent
    class among its labelled pixels. The probe reports `dense/METHOD/accuracy` and `dense/METHOD/miou` for `knn`,
    `linear` and `majority`, a baseline that always predicts the most frequent training class.

    Raises:
        ValueError: There are fewer than 2 frames.
    """

    def __init__(self, data: LabelledFrames, *, neighbors: int = 10, batch_size: int = 16) -> None:
        if len(data) < 2:
            raise ValueError(f"a dense probe needs at least 2 labelled frames, to train and test, got {len(data)}")
        self.data = data
        self.neighbors = neighbors
        self.batch_size = batch_size

    @torch.no_grad()
    def __call__(self, network: Any) -> dict[str, float]:
        # Encode both halves, and subsample the training patches.
        half = len(self.data) // 2
        train, train_labels = self._encode_patches(network, slice(0, half))
        test, test_labels = self._encode_patches(network, slice(half, None))
        stride = len(train) // MAX_TRAINING_PATCHES + 1
        train = train[::stride]
        train_labels = train_labels[::stride]

        # Fit and score the classifiers.
        num_classes = int(torch.cat([train_labels, test_labels]).max()) + 1
        predictions = {
            "knn": knn_predict(train, train_labels, test, k=self.neighbors, classes=num_classes),
            "linear": linear_predict(train, train_labels, test, classes=num_classes),
            "majority": train_labels.cpu().mode().values.expand(len(test_labels)),
        }
        return {
            f"dense/{method}/{metric}": value
            for method, predicted in predictions.items()
            for metric, value in classification_scores(predicted, test_labels, classes=num_classes).items()
        }

    def _encode_patches(self, network: Any, subset: slice) -> tuple[Tensor, Tensor]:
        """Return the features (n, D) and labels (n,) of the labelled patches in a subset of the frames."""
        batches = self.data.frames[subset].split(self.batch_size)
        feature_maps = torch.cat([network.encode(batch.to(network.device)).last for batch in batches])
        labels = patch_labels(self.data.labels[subset], network.config.patch_size).flatten().to(network.device)
        features = feature_maps.permute(0, 2, 3, 1).flatten(0, 2).float()
        return features[labels != IGNORE], labels[labels != IGNORE]


def patch_labels(labels: Tensor, patch_size: int) -> Tensor:
    """Return the most frequent class among the labelled pixels of every patch. A tie goes to the lowest class.

    Args:
        labels: (B, H, W) int64; 255 for unlabelled pixels.

    Returns:
        (B, H / patch_size, W / patch_size) int64; 255 for patches without a labelled pixel.

    Raises:
        ValueError: No pixel is labelled.
    """
    labelled = labels[labels != IGNORE]
    if not labelled.numel():
        raise ValueError("every label is 255 (unlabelled); use 0 to 254 for classes")
    rows, columns = (side // patch_size for side in labels.shape[1:])
    cropped = labels[:, : rows * patch_size, : columns * patch_size]
    max_fraction, majority = class_shares(cropped, int(labelled.max()) + 1, (rows, columns)).max(dim=3)
    return majority.masked_fill(max_fraction == 0, IGNORE)


def read_labelled_folder(
    images: Path, labels: Path, *, size: int = 224, patch_size: int = 16, normalisation: Normalisation = IMAGENET
) -> LabelledFrames:
    """Read images and their label maps in order of their names, centre-cropped and resized to a square.

    Args:
        labels: Folder of PNGs with one class per pixel, at the same relative paths as the images. Images without a
            label map are skipped.
        size: Side of the square in pixels, rounded down to whole patches.

    Raises:
        FileNotFoundError: One of the folders does not exist.
        ValueError: No image has a label map, or a label map does not have the size of its image.
    """
    for folder in (images, labels):
        if not folder.is_dir():
            raise FileNotFoundError(f"folder {folder} not found; check probes.images and probes.labels")

    image_files = sorted(path for path in files_below(images, links_last=True) if kind_of(path) == "image")
    file_pairs = [(path, (labels / path.relative_to(images)).with_suffix(".png")) for path in image_files]
    samples = [
        _read_square(image_file, label_file, size // patch_size * patch_size)
        for image_file, label_file in file_pairs
        if label_file.is_file()
    ]
    if not samples:
        raise ValueError(
            f"none of the {len(image_files)} images in {images} has a label map in {labels}; expected PNGs with the "
            "same names"
        )

    frames, label_maps = (torch.from_numpy(np.stack(arrays)) for arrays in zip(*samples, strict=True))
    return LabelledFrames(frames=normalise(frames.permute(0, 3, 1, 2), normalisation), labels=label_maps.long())


def _read_square(image_file: Path, label_file: Path, side: int) -> tuple[np.ndarray, np.ndarray]:
    """Read an image and its label map, both centre-cropped and resized to `side` × `side` pixels."""
    image = Image.fromarray(read_picture(image_file))
    label_map = Image.fromarray(read_label_map(label_file, deep=True))
    if label_map.size != image.size:
        raise ValueError(
            f"{label_file} is {label_map.size} pixels, but its image is {image.size}; resize the label map to match"
        )
    square = ImageOps.fit(image, (side, side), Image.Resampling.BICUBIC)
    return np.array(square), np.array(ImageOps.fit(label_map, (side, side), Image.Resampling.NEAREST))
