"""Augmentation of flow samples (CroCo v2's): resize, flip, crop, then change colours."""

import math
from dataclasses import dataclass, replace
from typing import Annotated

import numpy as np
import torch
from pydantic import Field

from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.flow.files import FlowSample
from midway_hub.training.data.needs import Range, within
from midway_hub.training.data.views.draw import ColourDraw, unchanged
from midway_hub.training.data.views.transforms import change_colours

Size = tuple[int, int]
ALL_KNOWN = 1 - 1e-4  # weight of known pixels that only float rounding keeps from 1


class FlowAugment(Settings):
    """Ranges that each sample's augmentation is drawn from; the defaults are CroCo v2's."""

    spatial_probability: float = Field(default=0.8, ge=0, le=1)
    """Probability of resizing; frames smaller than the crop are always enlarged until it fits."""

    scale: Annotated[Range, within(-4, 4)] = (-0.2, 0.5)
    """Range of the resizing factor, as powers of 2."""

    stretch_probability: float = Field(default=0.8, ge=0, le=1)
    """Probability that width and height are scaled by different factors."""

    stretch: float = Field(default=0.2, ge=0, le=2)
    """Maximum additional scale factor per axis, as a power of 2."""

    margin: int = Field(default=8, ge=0)
    """Minimum number of pixels by which resized frames exceed the crop."""

    horizontal_flip: float = Field(default=0.5, ge=0, le=1)
    """Probability of a horizontal flip."""

    vertical_flip: float = Field(default=0.1, ge=0, le=1)
    """Probability of a vertical flip."""

    brightness: float = Field(default=0.4, ge=0)
    """Maximum relative change of brightness."""

    contrast: float = Field(default=0.4, ge=0)
    """Maximum relative change of contrast."""

    saturation: float = Field(default=0.4, ge=0)
    """Maximum relative change of saturation."""

    hue: float = Field(default=0.5 / 3.14, ge=0, le=0.5)
    """Maximum hue shift, as a fraction of the colour wheel."""

    asymmetric_probability: float = Field(default=0.2, ge=0, le=1)
    """Probability of jittering the colours of the two frames independently."""

    last_crop_position: bool = True
    """Allow crops that touch the right or bottom edge; CroCo v2 does not."""


def augment_flow(sample: FlowSample, settings: FlowAugment, crop: Size, generator: np.random.Generator) -> FlowSample:
    """Resize, flip, crop and recolour a sample; returns one of the crop's size (height, width), without occlusions.

    Flow on a finer grid than the frames (Spring) is first taken at every pixel's first cell. The generator is the only
    randomness, and as many numbers are drawn whatever the settings say.
    """
    if min(crop) < 1:
        raise ValueError(f"the crop must be at least 1 x 1 pixels, got {crop[0]} x {crop[1]}")
    geometry = draw_geometry(settings, sample.first.shape[:2], crop, generator)
    asymmetric = generator.random() < settings.asymmetric_probability
    strengths = (settings.brightness, settings.contrast, settings.saturation, settings.hue)
    jitter = draw_jitter(strengths, generator, frames=2)

    moved = change_geometry(sample, geometry, crop)
    first, second = change_pair(moved.first, moved.second, jitter if asymmetric else jitter[:1])
    return replace(moved, first=first, second=second)


# -- geometry ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class FlowGeometry:
    """What happens to the pixels of a sample, in this order."""

    size: Size  # height and width that it is resized to
    flip: tuple[bool, bool]  # whether top and bottom, and left and right, are swapped
    corner: tuple[int, int]  # row and column where the crop begins


def draw_geometry(settings: FlowAugment, size: Size, crop: Size, generator: np.random.Generator) -> FlowGeometry:
    """Draw the geometry of a sample whose frames have a size."""
    resized, stretched = generator.random(2) < (settings.spatial_probability, settings.stretch_probability)
    scale = generator.uniform(*settings.scale)
    stretch = generator.uniform(-settings.stretch, settings.stretch, size=2)
    flip = generator.random(2) < (settings.vertical_flip, settings.horizontal_flip)
    place = generator.random(2)

    if resized:
        least = max((crop[axis] + settings.margin) / size[axis] for axis in (0, 1))
        factors = np.maximum(2 ** (scale + stretched * stretch), least)
    else:
        factors = np.full(2, max(1.0, *(crop[axis] / size[axis] for axis in (0, 1))))
    new = [max(crop[axis], round(size[axis] * float(factors[axis]))) for axis in (0, 1)]
    spare = [new[axis] - crop[axis] + settings.last_crop_position for axis in (0, 1)]
    return FlowGeometry(
        size=(new[0], new[1]),
        flip=(bool(flip[0]), bool(flip[1])),
        corner=(math.floor(place[0] * spare[0]), math.floor(place[1] * spare[1])),
    )


def change_geometry(sample: FlowSample, geometry: FlowGeometry, crop: Size) -> FlowSample:
    """Resize, flip and crop a sample in one go, so that only the crop is computed; occlusions are dropped.

    Dense flow is interpolated, and valid where all it is made of is. Pixels of sparse flow move to the nearest one of
    the crop; where two meet, the later one stays.
    """
    axes = [
        Axis(sample.first.shape[axis], geometry.size[axis], geometry.flip[axis], geometry.corner[axis], crop[axis])
        for axis in (0, 1)
    ]
    factors = np.array([axes[1].factor, axes[0].factor], dtype=np.float32)
    step = sample.flow_scale
    flow, valid = sample.flow[::step, ::step], sample.valid[::step, ::step]
    layers = [sample.first, sample.second] if sample.sparse else [sample.first, sample.second, flow, valid[..., None]]
    made = interpolate(layers, *axes)
    if sample.sparse:
        old = np.nonzero(valid)
        new = [axis.targets(number) for axis, number in zip(axes, old, strict=True)]
        inside = np.logical_and.reduce([(at >= 0) & (at < axis.count) for axis, at in zip(axes, new, strict=True)])
        place = new[0][inside], new[1][inside]
        moved, known = np.zeros((*crop, 2), dtype=np.float32), np.zeros(crop, dtype=bool)
        moved[place], known[place] = flow[old][inside] * factors, True
    else:
        known = made[..., 8] > ALL_KNOWN
        moved = np.where(known[..., None], made[..., 6:8] * factors, np.float32(0))
    frames = np.rint(made[..., :6]).astype(np.uint8)
    first, second = np.ascontiguousarray(frames[..., :3]), np.ascontiguousarray(frames[..., 3:])
    return replace(sample, first=first, second=second, flow=moved, valid=known, occluded=None, flow_scale=1)


@dataclass(frozen=True)
class Axis:
    """Rows or columns: `old` pixels are resized to `new`, perhaps flipped, and `count` are cut out from `start` on."""

    old: int
    new: int
    flipped: bool
    start: int
    count: int

    @property
    def factor(self) -> float:
        """What displacements along the axis are multiplied by."""
        return (-1 if self.flipped else 1) * self.new / self.old

    def sources(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the two old pixels (count,) that each pixel of the crop is between, and the second one's weight."""
        number = np.arange(self.start, self.start + self.count)
        resized = self.new - 1 - number if self.flipped else number
        place = np.clip((resized + 0.5) * self.old / self.new - 0.5, 0, self.old - 1)
        low = place.astype(np.int64)
        return low, np.minimum(low + 1, self.old - 1), (place - low).astype(np.float32)

    def targets(self, number: np.ndarray) -> np.ndarray:
        """Return the pixels of the crop nearest to old pixels; those out of it are below 0 or not below `count`."""
        resized = np.clip(np.rint((number + 0.5) * self.new / self.old - 0.5).astype(np.int64), 0, self.new - 1)
        return (self.new - 1 - resized if self.flipped else resized) - self.start


def interpolate(pictures: list[np.ndarray], rows: Axis, columns: Axis) -> np.ndarray:
    """Return the bilinear crop of images (H, W, C) laid on each other, (h, w, all C) float32."""
    (top, low, down), (left, right, across) = rows.sources(), columns.sources()
    part = slice(top.min(), low.max() + 1), slice(left.min(), right.max() + 1)
    layers = np.concatenate([picture[part] for picture in pictures], axis=2, dtype=np.float32)
    layers = _blend(layers, top - part[0].start, low - part[0].start, down[:, None, None], 0)
    return _blend(layers, left - part[1].start, right - part[1].start, across[:, None], 1)


def _blend(layers: np.ndarray, low: np.ndarray, high: np.ndarray, weight: np.ndarray, axis: int) -> np.ndarray:
    first = layers.take(low, axis=axis)
    if weight.any():
        second = layers.take(high, axis=axis)
        second -= first
        second *= weight
        first += second
    return first


# -- colours -----------------------------------------------------------------------------------------------------------


def draw_jitter(strengths: tuple[float, ...], generator: np.random.Generator, frames: int = 1) -> ColourDraw:
    """Draw as torchvision's `ColorJitter`: factors around 1, hue turns around 0, in any order."""
    orders, factors = [], []
    for _ in range(frames):
        orders.append(generator.permutation(4))
        signed = generator.uniform(-1, 1, size=4) * strengths
        factors.append([*np.maximum(0, 1 + signed[:3]), signed[3]])
    always = np.ones(frames, dtype=bool)
    return replace(unchanged(frames), jitter=always, order=np.array(orders), factors=np.array(factors))


def change_pair(first: np.ndarray, second: np.ndarray, jitter: ColourDraw) -> tuple[np.ndarray, np.ndarray]:
    """Change the colours of two frames (H, W, 3) uint8: of both at once by one jitter, or of each by its own of two."""
    frames = torch.from_numpy(np.stack([first, second])).permute(0, 3, 1, 2).to(torch.float32)
    if len(jitter) == 1:  # one above the other, so that contrast refers to the mean of both
        frames = torch.cat([*frames], dim=1)[None]
    changed = change_colours(frames, jitter).to(torch.uint8).permute(0, 2, 3, 1).reshape(2, *first.shape)
    new_first, new_second = changed.numpy().copy()
    return new_first, new_second
