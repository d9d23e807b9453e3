"""Train segmentation on crops of cached feature maps, so that a frozen encoder runs once per view, not per step."""

import hashlib
import json
import logging
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import Field
from safetensors.numpy import load_file, save_file

from midway_hub._utils.files.atomic import whole_file
from midway_hub._utils.progress import told
from midway_hub.media.labels import IGNORE
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.storage.heads.parts import Trunk
from midway_hub.segmentation.crops import LabelledFeatures, encode_labelled, label_weights, reduce_labels
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.segmentation.datasets import ExportedFolder, SegmentationDataset

logger = logging.getLogger("midway_hub")


class CacheSettings(Settings):
    """Which views of the images are encoded. They are kept in memory, and in the run directory for resuming."""

    short_sides: tuple[int, ...] = Field((336, 252), min_length=1)
    """Each image is encoded once per entry, at that short side in pixels; every second view is mirrored."""

    sets_scale: bool = True
    """Whether the trained head resizes its images to the largest of these short sides. The bundled heads do not."""

    limit: int = Field(2000, ge=1)
    """Images to use at most of each dataset, evenly spaced. A view of ViT-S features takes about 1 MB."""

    partial: Path | None = None
    """A further folder of `images/` and `labels/` in which only the classes before `first_unlisted` are labelled, such
    as COCO's things. Their other pixels are trained to be any of the remaining classes."""

    first_unlisted: int = Field(1, ge=1)
    """The first class that is not labelled in `partial`."""

    partial_short_side: int = Field(280, ge=1)
    """Short side in pixels at which the images of `partial` are encoded, once each."""

    unlisted_weight: float = Field(0.5, ge=0)
    """Factor of the loss weight of those other pixels."""

    by_class: float = Field(0.0, ge=0, le=1)
    """Share of the crops that lie around a random class of their image, instead of around a random pixel. Small objects
    are then seen more often."""


@dataclass(frozen=True)
class _View:
    """One image at one scale, possibly flipped."""

    dataset: SegmentationDataset
    index: int
    short_side: int
    flip: bool


class CachedExamples:
    """Training `Examples` that are random crops of precomputed features. Call `encode` before reading any.

    Args:
        dataset: The main dataset, which defines the classes.
        partial: An additional dataset in which only some classes are labelled; see `CacheSettings.partial`.
    """

    def __init__(
        self, dataset: SegmentationDataset, partial: SegmentationDataset | None, settings: CacheSettings
    ) -> None:
        self.dataset = dataset
        self.partial = partial
        self._settings = settings
        self._encoded: list[LabelledFeatures] = []
        self._weights = np.zeros(IGNORE + 1, dtype=np.float32)  # loss weight of each label value

        self._views = [
            _View(dataset, index, side, flip=number % 2 == 1)
            for number, side in enumerate(settings.short_sides)
            for index in self._select_indices(dataset)
        ]
        if partial is not None:
            side = settings.partial_short_side
            self._views += [_View(partial, index, side, flip=False) for index in self._select_indices(partial)]

    def __len__(self) -> int:
        return len(self._views)

    def encode(self, net: MidwayNetwork, folder: Path) -> None:
        """Encode every view, or load it from `folder` if it is already cached there, and compute the loss weights."""
        head = net.segmentation_head.config
        trunk_hashes = Trunk.of_network(net).signature("segmentation", head.requires)
        encoder_key = json.dumps([trunk_hashes, head.features, head.layers])
        folder.mkdir(parents=True, exist_ok=True)

        self._encoded = []
        with told(logger.info) as progress:
            for view in self._views:
                self._encoded.append(self._encode_view(net, view, folder, encoder_key))
                progress.update("encoding images", len(self._encoded), len(self))

        # Rare classes get higher weights. The label after the last class marks the unlabelled pixels of `partial`.
        self._weights = label_weights(encoded.labels for encoded in self._encoded).numpy()
        self._weights[len(self.dataset.classes)] *= self._settings.unlisted_weight

    def example(self, index: int, generator: np.random.Generator) -> dict[str, np.ndarray]:
        """Return a random crop of a view: `features` (D, h, w), and `labels` and loss `weights`, both (4h, 4w)."""
        by_class = self._settings.by_class > 0 and generator.random() < self._settings.by_class
        crop = self._encoded[index].crop(generator, by_class=by_class)
        return {
            "features": crop.features.transpose(2, 0, 1),
            "labels": crop.labels,
            "weights": self._weights[crop.labels],
        }

    def fingerprint(self) -> dict[str, Any]:
        partial = {} if self.partial is None else {"partial": dict(self.partial.fingerprint())}
        return {**self.dataset.fingerprint(), **partial}

    def _select_indices(self, dataset: SegmentationDataset) -> list[int]:
        """Return the indices of at most `limit` evenly spaced images."""
        count = min(len(dataset), self._settings.limit)
        return [number * len(dataset) // count for number in range(count)]

    def _encode_view(self, net: MidwayNetwork, view: _View, folder: Path, encoder_key: str) -> LabelledFeatures:
        sample = view.dataset[view.index]
        labels = sample.labels
        if view.dataset is self.partial:  # its unlabelled pixels get an extra label: any of the unlisted classes
            labels = np.where(labels == IGNORE, np.uint8(len(view.dataset.classes)), labels)

        # The patch grid of the resized image
        scale = view.short_side / min(labels.shape) / net.patch_size
        grid = (round(scale * labels.shape[0]), round(scale * labels.shape[1]))
        if isinstance(view.dataset, ExportedFolder):  # these may be scribbles; published datasets are dense
            labels = reduce_labels(labels, grid)

        # The file name is a hash of everything that the content depends on, so a cached file is never stale
        key = hashlib.sha256(f"{encoder_key} {labels.shape} {grid} {view.flip}".encode())
        key.update(sample.image.tobytes())
        key.update(labels.tobytes())
        path = folder / f"{key.hexdigest()}.safetensors"
        if path.is_file():
            return LabelledFeatures(**load_file(path))

        encoded = encode_labelled(net, sample.image, labels, grid=grid, flip=view.flip)
        with whole_file(path) as temporary:
            save_file(vars(encoded), temporary)
        return encoded
