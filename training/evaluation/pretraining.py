"""Probes of a network during pretraining, on held-out synthetic scenes.

A probe is called with a network in eval mode that has `encode` and a `config` with `patch_size` and `dynamics`. It
gives flat numbers, `probe/what/number`, the same ones every time; without dynamics, what needs them is missing.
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

Probe = Callable[[Any], dict[str, float]]
MAX_PATCHES = 8192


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
    """Folder of labelled images for the dense probes; default: the held-out scenes."""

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
    """Return the probes that are switched on, by name; of the pairs, the first `settings.worlds` serve."""
    pairs, batch_size = pairs.first(settings.worlds), settings.batch_size
    probes: dict[str, Probe] = {}
    if settings.coarse_flow:
        perturbed = settings.perturbation_worlds, settings.perturbation_draws
        probes["coarse_flow"] = CoarseFlowProbe(pairs, *perturbed, batch_size)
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
    """Return what the probes found, and `NAME/seconds` that each took."""
    found: dict[str, float] = {}
    for name, probe in probes.items():
        started = time.perf_counter()
        found.update(probe(network))
        found[f"{name}/seconds"] = time.perf_counter() - started
    return found


# -- held-out data -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class HeldOutPairs(TensorRecord):
    """Frame pairs as the network takes them, with their truth; H and W are whole patches."""

    source: Tensor  # (B, 3, H, W) float32, normalised
    target: Tensor  # (B, 3, H, W), the later frame
    flow: Tensor  # (B, 2, H, W) pixels from source to target, x to the right, then y downwards
    visible: Tensor  # (B, H, W) bool: source pixels that are seen in the target, inside its crop
    labels: Tensor  # (B, H, W) int64, class of every source pixel

    def __len__(self) -> int:
        return len(self.source)

    def first(self, count: int) -> HeldOutPairs:
        return self.map(lambda tensor: tensor[:count])

    def batches(self, size: int, device: torch.device) -> Iterator[HeldOutPairs]:
        for start in range(0, len(self), size):
            yield self.map(lambda tensor: tensor[start : start + size].to(device))  # noqa: B023 called at once


def held_out_pairs(
    rendered: WorldPairs, *, size: int = 224, patch_size: int = 16, normalisation: Normalisation = IMAGENET
) -> HeldOutPairs:
    """Crop rendered pairs to whole patches around their centre, at most `size` pixels a side, and normalise them."""
    sides = tuple(rendered.first.shape[-2:])
    height, width = (min(side, size) // patch_size * patch_size for side in sides)
    if not height or not width:
        raise ValueError(
            f"held-out frames of {sides} are smaller than one patch of {patch_size} pixels; raise probes.size"
        )
    top, left = (sides[0] - height) // 2, (sides[1] - width) // 2

    def crop(tensor: Tensor) -> Tensor:
        return tensor[..., top : top + height, left : left + width]

    flow = crop(rendered.flow).float()
    x = torch.arange(width, device=flow.device) + flow[:, 0]
    y = torch.arange(height, device=flow.device)[:, None] + flow[:, 1]
    stays = (x >= 0) & (x <= width - 1) & (y >= 0) & (y <= height - 1)
    return HeldOutPairs(
        source=normalise(crop(rendered.first), normalisation),
        target=normalise(crop(rendered.second), normalisation),
        flow=flow,
        visible=~crop(rendered.occluded) & stays,
        labels=crop(rendered.labels).long(),
    )


# -- probes ------------------------------------------------------------------------------------------------------------


@dataclass
class CoarseFlowProbe:
    """End-point error and hit rates at patch centres that are visible in both frames.

    For every way w of reading motion (`zero`, `matching` of the teacher's last features, `level_l` for perturbation
    peaks at level l) it gives `coarse_flow/w/epe` in pixels, `/hit_0.5`, `/hit_1`, `/hit_2` (share of patches at most
    so many patches off) and `/epe_over_zero`, below 1 where it beats standing still. All ways are scored on the same
    pairs, the first `perturbation_pairs`; matching and zero motion on all pairs are under `coarse_flow/all/`.
    """

    pairs: HeldOutPairs
    perturbation_pairs: int = 8  # that perturbation peaks are measured on; 0 skips them
    draws: int = 4  # random directions per patch
    batch_size: int = 16  # pairs through the encoder at once

    @torch.no_grad()
    def __call__(self, network: Any) -> dict[str, float]:
        batches = self.pairs.batches(self.batch_size, network.device)
        matched = torch.cat([_matching_flow(network, batch) for batch in batches])
        scores = self._scores({"all/zero": torch.zeros_like(matched), "all/matching": matched}, network)
        if network.config.dynamics and self.perturbation_pairs:
            some = matched[: self.perturbation_pairs]
            ways = {"zero": torch.zeros_like(some), "matching": some, **self._perturbation_flows(network)}
            scores.update(self._scores(ways, network))
        return scores

    def _perturbation_flows(self, network: MidwayNetwork) -> dict[str, Tensor]:
        batches = self.pairs.first(self.perturbation_pairs).batches(1, network.device)
        motions = [network.infer_motion(pair.source, pair.target) for pair in batches]
        flows = {}
        for level in network.config.levels:
            heatmaps = [perturbation_heatmaps(network, motion, level=level, draws=self.draws) for motion in motions]
            flows[f"level_{level}"] = coarse_flow(torch.stack(heatmaps), patch_size=network.config.patch_size)
        return flows

    def _scores(self, flows: dict[str, Tensor], network: Any) -> dict[str, float]:
        """Score flows, of which the first is that nothing moves."""
        found: dict[str, float] = {}
        still = next(iter(flows))
        for way, flow in flows.items():
            truth, patch_size = self.pairs.first(len(flow)), network.config.patch_size
            measured = flow_scores(flow.cpu(), truth.flow.cpu(), valid=truth.visible.cpu(), patch_size=patch_size)
            found.update(measured.as_dict(f"coarse_flow/{way}/"))
            if way != still:
                ratio = measured.epe / max(found[f"coarse_flow/{still}/epe"], 1e-12)
                found[f"coarse_flow/{way}/epe_over_zero"] = ratio
        return found


def _matching_flow(network: Any, pairs: HeldOutPairs) -> Tensor:
    source, target = (network.encode(frames).last for frames in (pairs.source, pairs.target))
    return coarse_flow(matching_heatmaps(source, target), patch_size=network.config.patch_size)


@dataclass
class PredictionProbe:
    """Dense prediction error 2 - 2·cos, mean over patches, per level l.

    `prediction/level_l/error` is the network's; `/trivial` that of the teacher's features of the *source* frame taken
    as prediction; `/other_motion` the network's when it is given the motion latents of another pair, which tells what
    the latents are worth; `/other_source` with its own latents on the source frame of another pair: where that is
    still better than standing still, latents carry the target's contents beside how the source moves;
    `/error_over_trivial` the ratio, below 1 where the dynamics know more than standing still.
    """

    pairs: HeldOutPairs  # at least 2
    batch_size: int = 16  # pairs through the network at once

    @torch.no_grad()
    def __call__(self, network: MidwayNetwork) -> dict[str, float]:
        if not network.config.dynamics:
            return {}
        sums: dict[str, float] = defaultdict(float)
        others = self.pairs.map(lambda tensor: tensor.roll(1, dims=0))
        batches = (pairs.batches(self.batch_size, network.device) for pairs in (self.pairs, others))
        for batch, other in zip(*batches, strict=True):
            for name, errors in self._errors(network, batch, other).items():
                sums[name] += errors.cpu().double().sum().item()
        means = {name: total / len(self.pairs) for name, total in sums.items()}
        for name in (f"prediction/level_{level}" for level in network.config.levels):
            means[f"{name}/error_over_trivial"] = means[f"{name}/error"] / max(means[f"{name}/trivial"], 1e-12)
        return means

    def _errors(self, network: MidwayNetwork, pairs: HeldOutPairs, others: HeldOutPairs) -> dict[str, Tensor]:
        """Errors per pair, (B,); `others` lend their motion."""
        levels = network.config.levels
        motion = network.infer_motion(pairs.source, pairs.target)
        source, target = (
            network.encode(frames, layers=levels, output_format="tokens").layers
            for frames in (pairs.source, pairs.target)
        )
        guesses = {
            "error": motion.predicted,
            "trivial": source,
            "other_motion": network.predict(pairs.source, network.infer_motion(others.source, others.target)),
            "other_source": network.predict(others.source, motion),
        }
        return {
            f"prediction/level_{level}/{name}": prediction_error(guess[index], target[index])
            for index, level in enumerate(levels)
            for name, guess in guesses.items()
        }


def prediction_error(predicted: Tensor, target: Tensor) -> Tensor:
    """Squared distance of unit vectors, 2 - 2·cos, mean over patches: (B,), between 0 and 4.

    Both are (B, 1+N, D); the CLS token, first, does not count.
    """
    return (2 - 2 * F.cosine_similarity(predicted[:, 1:], target[:, 1:], dim=-1)).mean(dim=1)


@dataclass
class RankProbe:
    """Effective rank of the teacher's last features: `rank/cls` over frames, `rank/patches` over patches.

    Neither exceeds the feature width, nor the number of frames (for CLS) or patches.
    """

    pairs: HeldOutPairs  # both frames count
    batch_size: int = 16  # pairs through the encoder at once

    @torch.no_grad()
    def __call__(self, network: Any) -> dict[str, float]:
        batches = self.pairs.batches(self.batch_size, network.device)
        features = [network.encode(torch.cat([batch.source, batch.target])) for batch in batches]
        patches = torch.cat([each.last.permute(0, 2, 3, 1).flatten(0, 2) for each in features])
        return {
            "rank/cls": effective_rank(torch.cat([each.cls for each in features])),
            "rank/patches": effective_rank(patches[:: len(patches) // MAX_PATCHES + 1]),
        }


def effective_rank(features: Tensor) -> float:
    """Return exp of the entropy of the normalised singular values (Roy & Vetterli 2007; RankMe, Garrido et al. 2023).

    The features are not centred: identical features have rank 1 however small the noise on them.

    Args:
        features: (samples, D), finite.

    Returns:
        From 1 (all on one line, or all zero) to min(samples, D).
    """
    values = torch.linalg.svdvals(features.cpu().double())
    share = values / values.sum().clamp_min(torch.finfo(values.dtype).tiny)
    return torch.special.entr(share).sum().exp().item()


# -- classes read out of frozen features -------------------------------------------------------------------------------


CHUNK = 4096
MAX_TRAINING_PATCHES = 20_000


def knn_predict(train: Tensor, labels: Tensor, test: Tensor, *, k: int = 10, classes: int) -> Tensor:
    """Classify by a vote of the k most similar training features, as in DINO's protocol.

    Args:
        train: (n, D).
        labels: (n,) int64 from 0.
        test: (m, D).
        k: Neighbours that vote, each with the weight exp(cosine / 0.07); at most n.

    Returns:
        (m,) int64.
    """
    bank = F.normalize(train, dim=1)
    found = []
    for some in F.normalize(test, dim=1).split(CHUNK):
        similarity, neighbours = (some @ bank.T).topk(min(k, len(bank)), dim=1)
        weight = ((similarity - 1) / 0.07).exp()
        votes = weight.new_zeros(len(some), classes).scatter_add_(1, labels[neighbours], weight)
        found.append(votes.argmax(dim=1))
    return torch.cat(found)


def linear_predict(train: Tensor, labels: Tensor, test: Tensor, *, ridge: float = 1e-3, classes: int) -> Tensor:
    """Classify by ridge regression on one-hot labels, over features standardised by the training set.

    Shapes are those of `knn_predict`; `ridge` weighs the squared coefficients against the mean squared error. The
    regression is solved on the CPU in float64, which MPS lacks.
    """
    device = test.device
    train, labels, test = (tensor.cpu() for tensor in (train, labels, test))
    mean, std = train.double().mean(dim=0), train.double().std(dim=0, correction=0).clamp_min(1e-8)
    inputs, queries = (train.double() - mean) / std, (test.double() - mean) / std
    wanted = F.one_hot(labels, classes).double()
    offset = wanted.mean(dim=0)
    gram = inputs.T @ inputs / len(inputs) + ridge * torch.eye(inputs.shape[1], dtype=torch.double)
    weight = torch.linalg.solve(gram, inputs.T @ (wanted - offset) / len(inputs))
    return (queries @ weight + offset).argmax(dim=1).to(device)


def classification_scores(predicted: Tensor, labels: Tensor, *, classes: int) -> dict[str, float]:
    """Return `accuracy` and `miou`, the mean over classes that occur of intersection over union, of (m,) int64."""
    pairs = labels.cpu() * classes + predicted.cpu()
    confusion = torch.bincount(pairs, minlength=classes**2).reshape(classes, classes).double()
    hit = confusion.diagonal()
    union = confusion.sum(dim=0) + confusion.sum(dim=1) - hit
    occurs = union > 0
    return {"accuracy": (hit.sum() / confusion.sum()).item(), "miou": (hit[occurs] / union[occurs]).mean().item()}


@dataclass(frozen=True)
class LabelledFrames(TensorRecord):
    """Frames with a class for every pixel."""

    frames: Tensor  # (B, 3, H, W) float32, normalised; H and W whole patches
    labels: Tensor  # (B, H, W) int64 from 0; 255 where nothing is labelled

    def __len__(self) -> int:
        return len(self.frames)


class DenseProbe:
    """Patch classification from the teacher's last features; the first half of the frames trains, the rest tests.

    `dense/knn/accuracy`, `dense/knn/miou`, `dense/linear/...`, and `dense/majority/...` for always guessing the most
    frequent class of the training half. A patch's class is the most frequent one of its labelled pixels.
    """

    def __init__(self, data: LabelledFrames, *, neighbors: int = 10, batch_size: int = 16) -> None:
        if len(data) < 2:
            raise ValueError(f"a dense probe needs at least 2 labelled frames, to train and test, got {len(data)}")
        self.data, self.neighbors, self.batch_size = data, neighbors, batch_size

    @torch.no_grad()
    def __call__(self, network: Any) -> dict[str, float]:
        half = len(self.data) // 2
        train, train_labels = self._patches(network, slice(0, half))
        test, labels = self._patches(network, slice(half, None))
        step = len(train) // MAX_TRAINING_PATCHES + 1
        train, train_labels = train[::step], train_labels[::step]
        classes = int(torch.cat([train_labels, labels]).max()) + 1
        predictions = {
            "knn": knn_predict(train, train_labels, test, k=self.neighbors, classes=classes),
            "linear": linear_predict(train, train_labels, test, classes=classes),
            "majority": train_labels.cpu().mode().values.expand(len(labels)),
        }
        return {
            f"dense/{way}/{number}": value
            for way, predicted in predictions.items()
            for number, value in classification_scores(predicted, labels, classes=classes).items()
        }

    def _patches(self, network: Any, part: slice) -> tuple[Tensor, Tensor]:
        """Features (n, D) and classes (n,) of the labelled patches of some frames."""
        frames = self.data.frames[part].split(self.batch_size)
        grids = torch.cat([network.encode(some.to(network.device)).last for some in frames])
        labels = patch_labels(self.data.labels[part], network.config.patch_size).flatten().to(network.device)
        return grids.permute(0, 2, 3, 1).flatten(0, 2).float()[labels != IGNORE], labels[labels != IGNORE]


def patch_labels(labels: Tensor, patch_size: int) -> Tensor:
    """Return the most frequent class of every patch's labelled pixels; of equally frequent ones, the lowest.

    Args:
        labels: (B, H, W) int64, 255 where nothing is labelled.

    Returns:
        (B, H / patch_size, W / patch_size) int64; 255 where no pixel of the patch is labelled.
    """
    known = labels[labels != IGNORE]
    if not known.numel():
        raise ValueError("every label is 255 (unlabelled); use 0 to 254 for classes")
    shares = [F.avg_pool2d((labels == label).float(), patch_size) for label in range(int(known.max()) + 1)]
    share, most = torch.stack(shares, dim=1).max(dim=1)
    return most.masked_fill(share == 0, IGNORE)


def read_labelled_folder(
    images: Path, labels: Path, *, size: int = 224, patch_size: int = 16, normalisation: Normalisation = IMAGENET
) -> LabelledFrames:
    """Read images and their label maps, cropped to the same centred square, in the order of their names.

    Args:
        labels: Folder of PNGs with one class per pixel, at the same relative paths; images without one are skipped.
        size: Side of the square in pixels, rounded down to whole patches.
    """
    for folder in (images, labels):
        if not folder.is_dir():
            raise FileNotFoundError(f"folder {folder} not found; check probes.images and probes.labels")
    pictures = sorted(path for path in files_below(images, links_last=True) if kind_of(path) == "image")
    pairs = [(path, (labels / path.relative_to(images)).with_suffix(".png")) for path in pictures]
    read = [_squares(picture, label, size // patch_size * patch_size) for picture, label in pairs if label.is_file()]
    if not read:
        raise ValueError(
            f"none of the {len(pictures)} images in {images} has a label map in {labels}; expected PNGs with the same "
            "names"
        )
    frames, classes = (torch.from_numpy(np.stack(each)) for each in zip(*read, strict=True))
    return LabelledFrames(frames=normalise(frames.permute(0, 3, 1, 2), normalisation), labels=classes.long())


def _squares(picture: Path, label: Path, side: int) -> tuple[np.ndarray, np.ndarray]:
    frame, classes = Image.fromarray(read_picture(picture)), Image.fromarray(read_label_map(label, deep=True))
    if classes.size != frame.size:
        raise ValueError(
            f"{label} is {classes.size} pixels, but its image is {frame.size}; resize the label map to match"
        )
    square = ImageOps.fit(frame, (side, side), Image.Resampling.BICUBIC)
    return np.array(square), np.array(ImageOps.fit(classes, (side, side), Image.Resampling.NEAREST))
