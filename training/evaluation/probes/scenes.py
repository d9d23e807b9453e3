"""The probes of a run's `probes` section, on held-out synthetic scenes. They share one pass of the encoder.

A network needs an `encode` method, and a `config` with `patch_size` and `dynamics`. Every call gives the same keys
`probe/variant/metric`; those that need dynamics are omitted for networks without them.
"""

from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image, ImageOps
from pydantic import Field, model_validator
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub._utils.files.listing import files_below
from midway_hub.analysis.coarse_flow import coarse_flow
from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.media.finding import kind_of
from midway_hub.media.labels import IGNORE, read_label_map
from midway_hub.media.picture_files import read_picture
from midway_hub.models.outputs import TensorRecord
from midway_hub.models.processing import IMAGENET, Normalisation
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.synthetic import WorldPairs
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.evaluation.patch_flow import flow_scores, matching_heatmaps
from midway_hub.training.evaluation.probes.recognition import class_shares, score_labels
from midway_hub.training.evaluation.probes.solvers import LeastSquares, fit_linear, knn_predict
from midway_hub.training.evaluation.probes.tokens import Tokens, concatenated

MAX_RANK_PATCHES = 8192  # patch features are subsampled to at most this many for the effective rank
MAX_TRAINING_PATCHES = 20_000  # likewise, for training the classifiers of the dense probe
DENSE_PENALTY = 1e-3  # of its ridge regression

PREDICTIONS = ("error", "trivial", "other_motion", "other_source")
"""The network's prediction, and three controls: no change, the latents of another pair, and the source frame of another
pair. If the last still beats no change, the latents carry the content of the target, and not only its motion."""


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


@dataclass(frozen=True)
class HeldOutPairs(TensorRecord):
    """Preprocessed frame pairs with their ground truth. H and W are multiples of the patch size."""

    source: Tensor  # (B, 3, H, W) float32, normalised
    target: Tensor  # (B, 3, H, W), the later frame
    flow: Tensor  # (B, 2, H, W) from source to target, in pixels; x to the right, then y down
    visible: Tensor  # (B, H, W) bool, the source pixels that are visible in the cropped target
    labels: Tensor  # (B, H, W) int64, the class of every source pixel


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


@torch.no_grad()
def measure_scenes(
    network: Any, pairs: HeldOutPairs, settings: ProbeSettings, images: tuple[Tensor, Tensor] | None = None
) -> dict[str, float]:
    """Run the enabled probes on a network in eval mode.

    Args:
        pairs: At least two.
        images: The result of `read_labelled_folder`, which replaces the pairs in the dense probe.
    """
    patch_size = network.config.patch_size
    predicts = settings.prediction and network.config.dynamics
    batches = torch.arange(len(pairs.source)).split(settings.batch_size)
    outputs = concatenated(_run_network(network, pairs, rows, predicts=predicts) for rows in batches)
    source, target = outputs["features"].unbind(1)

    metrics: dict[str, float] = {}
    if settings.coarse_flow:
        matching = coarse_flow(matching_heatmaps(source, target), patch_size=patch_size)
        metrics |= _score_flows({"matching": matching}, pairs, patch_size, prefix="coarse_flow/all")
        if network.config.dynamics and (count := settings.perturbation_worlds):
            peaks = _perturbation_flows(network, pairs.source[:count], pairs.target[:count], settings)
            metrics |= _score_flows({"matching": matching[:count], **peaks}, pairs, patch_size, prefix="coarse_flow")

    if predicts:
        for index, level in enumerate(network.config.levels):
            errors = {name: outputs[name][:, index].mean().item() for name in PREDICTIONS}
            errors["error_over_trivial"] = errors["error"] / max(errors["trivial"], 1e-12)
            metrics |= {f"prediction/level_{level}/{name}": error for name, error in errors.items()}

    if settings.rank:
        patches = torch.cat([source, target]).movedim(1, -1).flatten(0, 2)
        metrics["rank/cls"] = effective_rank(outputs["cls"])
        metrics["rank/patches"] = effective_rank(patches[:: len(patches) // MAX_RANK_PATCHES + 1])

    if settings.dense:
        features, labels = source, pairs.labels
        if images is not None:
            frames, labels = images
            image_batches = frames.split(len(batches[0]))
            features = torch.cat([network.encode(batch.to(network.device)).last for batch in image_batches])
        metrics |= _classify_patches(features, patch_labels(labels, patch_size), settings.neighbors)
    return metrics


def _run_network(network: Any, pairs: HeldOutPairs, rows: Tensor, *, predicts: bool) -> dict[str, Tensor]:
    """Return the `features` (B, 2, D, h, w) and `cls` (2B, D) of some pairs, and the errors of `PREDICTIONS`."""
    # The controls of a pair use the pair before it, so that one is encoded too; the first pair uses the last
    extended = torch.cat([rows[:1] - 1, rows]) if predicts else rows
    frames = torch.stack([pairs.source[extended], pairs.target[extended]], dim=1).flatten(0, 1).to(network.device)
    if predicts:
        frames = network.encode_frame(frames, heads=["features", "motion"])
    encoded = network.encode(frames)
    outputs = {"features": encoded.last.unflatten(0, (-1, 2))[-len(rows) :], "cls": encoded.cls[-2 * len(rows) :]}
    if not predicts:
        return outputs

    tokens = Tokens.encode(network, frames)
    source = tokens.map(lambda each: each[0::2])
    target = tokens.map(lambda each: each[1::2])
    motion = source.motion_to(target)
    predictions = {
        "error": motion.predicted,
        "trivial": source.features,
        "other_motion": source.predict([latents.roll(1, 0) for latents in motion.latents]),
        "other_source": source.map(lambda each: each.roll(1, 0)).predict(motion.latents),
    }
    return outputs | {name: target.errors(predictions[name])[1:] for name in PREDICTIONS}


def _perturbation_flows(
    net: MidwayNetwork, source: Tensor, target: Tensor, settings: ProbeSettings
) -> dict[str, Tensor]:
    """Return the coarse flow (B, 2, h, w) of the perturbation peaks of every level."""
    motions = [net.infer_motion(*pair.to(net.device).split(1)) for pair in torch.stack([source, target], dim=1)]
    flows = {}
    for level in net.config.levels:
        heatmaps = [
            perturbation_heatmaps(net, each, level=level, draws=settings.perturbation_draws) for each in motions
        ]
        flows[f"level_{level}"] = coarse_flow(torch.stack(heatmaps), patch_size=net.config.patch_size)
    return flows


def _score_flows(flows: dict[str, Tensor], pairs: HeldOutPairs, patch_size: int, *, prefix: str) -> dict[str, float]:
    """Score coarse flows of the first pairs beside zero flow, at the patch centres that both frames show.

    Returns:
        For each method, `epe` in pixels; `hit_0.5`, `hit_1` and `hit_2`, the fraction of patches with an error of at
        most that many patches; and `epe_over_zero`, which is below 1 if the method beats zero flow.
    """
    count = len(flows["matching"])
    score = partial(flow_scores, truth=pairs.flow[:count], valid=pairs.visible[:count], patch_size=patch_size)
    zero = score(torch.zeros(flows["matching"].shape))
    metrics = zero.as_dict(f"{prefix}/zero/")
    for method, flow in flows.items():
        scores = score(flow.cpu())
        metrics |= scores.as_dict(f"{prefix}/{method}/")
        metrics[f"{prefix}/{method}/epe_over_zero"] = scores.epe / max(zero.epe, 1e-12)
    return metrics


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


def _classify_patches(features: Tensor, labels: Tensor, neighbors: int) -> dict[str, float]:
    """Fit classifiers to the patches of the first half of the frames, and score them on the others.

    Args:
        features: (B, D, h, w).
        labels: (B, h, w), from `patch_labels`.

    Returns:
        `accuracy` and `miou` from 0 to 1, of `knn`, `linear`, and `majority`, which predicts the most frequent class.
    """
    patches = features.movedim(1, -1).float().cpu()
    is_train = (torch.arange(len(labels)) < len(labels) // 2)[:, None, None]
    train_rows = is_train & (labels != IGNORE)
    test_rows = ~is_train & (labels != IGNORE)
    stride = int(train_rows.sum()) // MAX_TRAINING_PATCHES + 1
    train = patches[train_rows][::stride]
    train_labels = labels[train_rows][::stride]
    test = patches[test_rows]

    classes = int(labels[labels != IGNORE].max()) + 1
    linear = fit_linear(LeastSquares(), train.double(), F.one_hot(train_labels, classes), [DENSE_PENALTY])
    predictions = {
        "knn": knn_predict(train, train_labels, test, k=neighbors, classes=classes),
        "linear": linear(test).argmax(1),
        "majority": train_labels.mode().values.expand(len(test)),
    }

    metrics: dict[str, float] = {}
    for method, predicted in predictions.items():
        scores = score_labels(classes, [(predicted.numpy(), labels[test_rows].numpy())])
        metrics |= {f"dense/{method}/accuracy": scores.accuracy / 100, f"dense/{method}/miou": scores.miou / 100}
    return metrics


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
) -> tuple[Tensor, Tensor]:
    """Read images and their label maps in order of their names, centre-cropped and resized to a square.

    Args:
        labels: Folder of PNGs with one class per pixel, at the same relative paths as the images. Images without a
            label map are skipped.
        size: Side of the square in pixels, rounded down to whole patches.

    Returns:
        Normalised frames (B, 3, H, W), and their labels (B, H, W) int64.

    Raises:
        FileNotFoundError: One of the folders does not exist.
        ValueError: Fewer than two images have a label map, or one does not have the size of its image, or the first
            half of them, on which the probe trains, is unlabelled.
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
    if len(samples) < 2:
        raise ValueError(
            f"{len(samples)} of the {len(image_files)} images in {images} have a label map in {labels}; expected PNGs "
            "with the same names, and at least 2, to train and test"
        )

    frames, label_maps = (torch.from_numpy(np.stack(arrays)) for arrays in zip(*samples, strict=True))
    if (label_maps[: len(label_maps) // 2] == IGNORE).all():
        raise ValueError(
            f"the probe trains on the first half of the label maps in {labels}, in the order of their names, but these "
            "have no labelled pixel in their central square; label them, or remove them"
        )
    return normalise(frames.permute(0, 3, 1, 2), normalisation), label_maps.long()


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
