"""mmsegmentation's standard pipeline: resizing, cropping and photometric distortion, within a grey level of OpenCV."""

from __future__ import annotations

import numpy as np
import torch
from pydantic import Field, model_validator

from midway_hub.models.heads import IGNORE
from midway_hub.processing import IMAGENET, Normalisation
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.flow.augment import Axis, interpolate
from midway_hub.training.data.segmentation.datasets import LabelledImage
from midway_hub.training.data.views.transforms import turn_hue

Colour = tuple[int, ...]


def padding_for(normalisation: Normalisation) -> Colour:
    """Return the colour nearest to 0 after normalisation; mmsegmentation pads with 0 after it."""
    return tuple(min(max(round(255 * mean), 0), 255) for mean in normalisation.mean)


PADDING = padding_for(IMAGENET)  # what images are padded with under ImageNet's normalisation: within 0.01 of 0


class SegmentationPipeline(Settings):
    """Sizes and probabilities of the pipeline (mmsegmentation's)."""

    scale: tuple[int, int] = (2048, 1024)
    """Maximum long and short side of a resized image: (2048, 512) for ADE20K, (2048, 1024) for driving datasets."""

    ratio_range: tuple[float, float] = (0.5, 2.0)
    """For training, `scale` is multiplied by a number drawn from this range."""

    crop: tuple[int, int] = (512, 512)
    """Height and width of a training crop."""

    cat_max_ratio: float = Field(default=0.75, gt=0, le=1)
    """Retry a crop if one class covers more than this fraction of its labelled pixels; 1 disables this."""

    flip: float = Field(default=0.5, ge=0, le=1)
    """Probability of a horizontal flip."""

    photometric: bool = True
    """Whether brightness, contrast, saturation and hue are distorted."""

    @model_validator(mode="after")
    def _valid(self) -> SegmentationPipeline:
        low, high = self.ratio_range
        if not 0 < low <= high:
            raise ValueError(f"ratio_range must be (min, max), both above 0, got {self.ratio_range}")
        if min(*self.scale, *self.crop) < 1:
            raise ValueError(f"scale and crop must be at least 1, got {self.scale} and {self.crop}")
        return self


def augment_segmentation(
    sample: LabelledImage,
    settings: SegmentationPipeline,
    generator: np.random.Generator,
    *,
    padding: Colour = PADDING,
) -> LabelledImage:
    """Make a training crop: resize at random, crop, mirror, distort colours, pad.

    Only the crop is resized, so that large scales cost no more than small ones. A smaller image is padded on the right
    and below, with label 255 and the colour `padding` (see `padding_for`).
    """
    ratio = generator.uniform(*settings.ratio_range)
    scale = int(settings.scale[0] * ratio), int(settings.scale[1] * ratio)
    height, width = sample.labels.shape
    size = rescaled_size(height, width, scale)
    labels = resize_nearest(sample.labels, size)
    rows, columns = choose_crop(labels, settings.crop, settings.cat_max_ratio, generator)
    image, labels = resize_bilinear(sample.image, size, rows=rows, columns=columns), labels[rows, columns]
    if generator.random() < settings.flip:
        image, labels = image[:, ::-1], labels[:, ::-1]
    if settings.photometric:
        image = distort(image, generator)
    height, width = labels.shape
    padded = np.full((*settings.crop, 3), padding, dtype=np.uint8), np.full(settings.crop, IGNORE, dtype=np.uint8)
    padded[0][:height, :width], padded[1][:height, :width] = image, labels
    return LabelledImage(*padded, sample.name)


def resize_for_test(image: np.ndarray, settings: SegmentationPipeline) -> np.ndarray:
    """Resize an image (H, W, 3) to `settings.scale`, its proportions kept: BDD100K's 1280x720 becomes 1820x1024.

    Labels keep their size: logits are resized to it before they are compared.
    """
    height, width = image.shape[:2]
    return resize_bilinear(image, rescaled_size(height, width, settings.scale))


# -- resizing ----------------------------------------------------------------------------------------------------------


def rescaled_size(height: int, width: int, scale: tuple[int, int]) -> tuple[int, int]:
    """Return the height and width of an image resized to fit a largest long and short side, by mmcv's rule."""
    factor = min(max(scale) / max(height, width), min(scale) / min(height, width))
    return max(1, int(height * factor + 0.5)), max(1, int(width * factor + 0.5))


def resize_bilinear(
    image: np.ndarray, size: tuple[int, int], *, rows: slice = slice(None), columns: slice = slice(None)
) -> np.ndarray:
    """Resize an image (H, W, 3) uint8 as OpenCV's INTER_LINEAR, or compute some rows and columns of the result."""
    axes = []
    for old, new, part in zip(image.shape[:2], size, (rows, columns), strict=True):
        start, stop, _ = part.indices(new)
        axes.append(Axis(old, new, False, start, stop - start))
    return np.rint(interpolate([image], *axes)).astype(np.uint8)


def resize_nearest(labels: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    """Resize labels (H, W) as OpenCV's INTER_NEAREST, which rounds places down."""
    if tuple(size) == labels.shape:
        return labels
    rows, columns = (
        np.minimum((np.arange(new) * (1 / (new / old))).astype(np.int64), old - 1)  # rounded as OpenCV rounds
        for old, new in zip(labels.shape, size, strict=True)
    )
    return labels[rows[:, None], columns]


# -- cropping ----------------------------------------------------------------------------------------------------------

RETRIES = 10


def choose_crop(
    labels: np.ndarray, crop: tuple[int, int], cat_max_ratio: float, generator: np.random.Generator
) -> tuple[slice, slice]:
    """Draw the rows and columns of a crop, again up to ten times while one class fills too much of it.

    As mmsegmentation's `RandomCrop`: each class has to stay below `cat_max_ratio` of the labelled pixels, and 1 takes
    the first crop. Where an image is smaller than the crop, it is taken whole along that axis.
    """
    for _ in range(RETRIES + 1):
        rows, columns = (
            slice(start := int(generator.integers(max(size - wanted, 0) + 1)), start + min(wanted, size))
            for size, wanted in zip(labels.shape, crop, strict=True)
        )
        if cat_max_ratio >= 1:
            break
        counts = np.bincount(labels[rows, columns].ravel(), minlength=IGNORE + 1)[:IGNORE]
        if counts.any() and counts.max() / counts.sum() < cat_max_ratio:
            break
    return rows, columns


# -- photometric distortion --------------------------------------------------------------------------------------------

BRIGHTNESS, CONTRAST, SATURATION, HUE = 32, (0.5, 1.5), (0.5, 1.5), 18
HUES = 180  # OpenCV's hue is degrees / 2, so that it fits into 8 bits


def distort(image: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Change brightness, contrast, saturation and hue of (H, W, 3) uint8 RGB, each with probability 0.5.

    Contrast changes before or after saturation and hue, with probability 0.5. Results are clipped and truncated after
    each step, as in mmsegmentation's `PhotoMetricDistortion`.
    """

    def happens() -> bool:
        return bool(generator.integers(2))

    if happens():
        image = _affine(image, 1, generator.uniform(-BRIGHTNESS, BRIGHTNESS))
    contrast_first = happens()
    if contrast_first and happens():
        image = _affine(image, generator.uniform(*CONTRAST), 0)
    saturation = generator.uniform(*SATURATION) if happens() else None
    turn = int(generator.integers(-HUE, HUE)) if happens() else None
    image = change_colours(image, saturation, turn)
    if not contrast_first and happens():
        image = _affine(image, generator.uniform(*CONTRAST), 0)
    return image


def change_colours(image: np.ndarray, saturation: float | None, turn: int | None) -> np.ndarray:
    """Multiply the saturation, then turn the hue by units of 2 degrees; None leaves either.

    mmsegmentation goes by way of 8-bit hues and saturations, which adds some rounding.
    """
    if saturation is not None:
        value = image.max(axis=2, keepdims=True).astype(np.float32)
        missing = value - image
        most = value / np.maximum(missing.max(axis=2, keepdims=True), 1)  # to a saturation of 1
        image = (value - missing * np.minimum(np.float32(saturation), most)).astype(np.uint8)
    if turn is not None:
        levels = torch.from_numpy(np.ascontiguousarray(image)).permute(2, 0, 1)[None].to(torch.float32)
        image = turn_hue(levels, np.array([turn / HUES]))[0].permute(1, 2, 0).to(torch.uint8).numpy()
    return image


def _affine(values: np.ndarray, factor: float, offset: float) -> np.ndarray:
    return np.clip(values.astype(np.float32) * np.float32(factor) + np.float32(offset), 0, 255).astype(np.uint8)
