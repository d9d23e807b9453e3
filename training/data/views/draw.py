"""The views of DINO and Midway: their settings, and all that is random about them, drawn once as plain numbers."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields
from typing import Annotated, Any

import numpy as np
from pydantic import Field, model_validator

from midway_hub.training.configuration.settings import as_known
from midway_hub.training.data.needs import (
    AspectRange,
    ColorRecipe,
    Crops,
    Frames,
    Needs,
    Palette,
    Probability,
    RadiusRange,
    ShareRange,
    Strength,
    Views,
    ViewSize,
)


class DinoViews(Views):
    """Views of one frame or two that are compared. Defaults are the paper's (appendix B; areas are shares)."""

    frames: Annotated[int, Field(ge=1, le=2)] = 2
    """Number of frames to crop views from: 2 as in Midway's comparison, 1 as in the original DINO."""

    global_size: ViewSize = 224
    """Side of a global view in pixels; there are two per frame."""

    local_size: ViewSize = 96
    """Side of a local view in pixels."""

    local_count: Annotated[int, Field(ge=1, le=64)] = 8
    """Number of local views per frame."""

    initial_area: ShareRange | None = (0.05, 0.2)
    """Area of the initial crop that global and local views are taken from, as a fraction of the frame; null uses the
    whole frame.
    """

    global_area: ShareRange = (0.4, 1.0)
    """Area of a global view as a fraction of the initial crop."""

    local_area: ShareRange = (0.05, 0.4)
    """Area of a local view as a fraction of the initial crop."""

    aspect: AspectRange = (3 / 4, 4 / 3)
    """Aspect ratio (width / height) of every crop."""

    jitter: tuple[Strength, Strength, Strength, Annotated[float, Field(ge=0, le=0.5)]] = (0.4, 0.4, 0.2, 0.1)
    """Colour jitter strength: brightness, contrast, saturation and hue, as in torchvision's ColorJitter."""

    jitter_probability: Probability = 0.8
    """Probability of colour jitter."""

    grayscale_probability: Probability = 0.2
    """Probability of converting a view to greyscale."""

    blur_radius: RadiusRange = (0.1, 2.0)
    """Standard deviation of the Gaussian blur in pixels of the view."""

    flip_probability: Probability = 0.5
    """Probability of horizontally flipping a global crop or a local view."""

    global_1: ColorRecipe = ColorRecipe(blur=1.0, solarize=0.0)
    """Augmentation of each frame's first global view, and of the earlier frame's dynamics view."""

    global_2: ColorRecipe = ColorRecipe(blur=0.1, solarize=0.2)
    """Augmentation of each frame's second global view, and of the later frame's dynamics view."""

    local: ColorRecipe = ColorRecipe(blur=0.5, solarize=0.0)
    """Augmentation of the local views."""

    @model_validator(mode="before")
    @classmethod
    def _without_dense(cls, values: Any) -> Any:
        """Leave out what only methods with dynamics read: recipes and runs of before named it for DINO, too."""
        if isinstance(values, dict):
            known = as_known(values, cls.model_fields).items()
            return {k: v for k, v in known if not k.startswith("dense_") or k in cls.model_fields}
        return values

    def palette(self) -> Palette:
        return Palette(self.jitter, self.jitter_probability, self.grayscale_probability, self.blur_radius)

    def needs(self) -> Needs:
        palette, within = self.palette(), None
        crops: dict[str, Crops] = {}
        if self.initial_area is not None:
            within = "initial"
            side = (self.global_size, self.global_size)
            crops["initial"] = Crops(side, area=self.initial_area, aspect=self.aspect, same_box=True, pixels=False)
        crops["globals"] = Crops(
            (self.global_size, self.global_size),
            2,
            area=self.global_area,
            aspect=self.aspect,
            within=within,
            same_box=True,
            flip=self.flip_probability,
            color=(self.global_1, self.global_2),
            palette=palette,
        )
        crops["locals"] = Crops(
            (self.local_size, self.local_size),
            self.local_count,
            area=self.local_area,
            aspect=self.aspect,
            within=within,
            flip=self.flip_probability,
            color=(self.local,),
            palette=palette,
        )
        return Needs(Frames("pair", 2) if self.frames == 2 else Frames("single", 1), crops)


class ViewSettings(DinoViews):
    """The views of Midway: those that are compared, and one crop that both frames share for the dynamics."""

    frames: Annotated[int, Field(ge=2, le=2)] = 2
    """Frames per sample; the dynamics need two."""

    dense_size: ViewSize = 224
    """Side of the dynamics loss's view in pixels; there is one per frame."""

    dense_area: ShareRange = (0.2, 0.4)
    """Area of the dynamics view as a fraction of the frame."""

    dense_color: bool = True
    """Apply colour augmentation to the dynamics views."""

    def needs(self) -> Needs:
        needs = super().needs()
        dense = Crops(
            (self.dense_size, self.dense_size),
            area=self.dense_area,
            aspect=self.aspect,
            same_box=True,
            color=(self.global_1, self.global_2) if self.dense_color else (),
            color_by_frame=True,
            palette=self.palette(),
        )
        return Needs(needs.frames, {**needs.crops, "dense": dense})


Box = tuple[int, int, int, int]
"""Top, left, height and width in pixels."""
TRIES = 10
JITTER_OPERATIONS = ("brightness", "contrast", "saturation", "hue")


def random_box(
    within: Box, area: tuple[float, float], aspect: tuple[float, float] | None, generator: np.random.Generator
) -> Box:
    """Draw a box inside another one, by the rule of torchvision's RandomResizedCrop.

    `area` bounds its share of the outer box's area, `aspect` its width over height (None: the outer box's own), drawn
    evenly in its logarithm. Returns the first of ten draws that fits, else the largest centred box of a permitted
    aspect.
    """
    top, left, height, width = within
    aspect = aspect or (width / height, width / height)
    logarithms = np.log(aspect)
    for _ in range(TRIES):
        pixels = height * width * generator.uniform(*area)
        ratio = math.exp(generator.uniform(*logarithms))
        w, h = round(math.sqrt(pixels * ratio)), round(math.sqrt(pixels / ratio))
        if 0 < w <= width and 0 < h <= height:
            i, j = generator.integers(height - h + 1), generator.integers(width - w + 1)
            return top + int(i), left + int(j), h, w
    h, w = min(height, round(width / aspect[0])), min(width, round(height * aspect[1]))
    return top + (height - h) // 2, left + (width - w) // 2, max(h, 1), max(w, 1)


@dataclass(frozen=True, eq=False)
class ColourDraw:
    """How the colours of V views change, in the order of the attributes."""

    jitter: np.ndarray  # (V,) bool, whether the four jitter operations are applied
    factors: np.ndarray  # (V, 4) float64 of brightness, contrast and saturation (1 changes nothing), and turns of hue
    order: np.ndarray  # (V, 4) int64 which of the four comes first, second, ...
    grayscale: np.ndarray  # (V,) bool
    blur: np.ndarray  # (V,) float64 standard deviation in pixels, 0 for none
    solarize: np.ndarray  # (V,) bool

    def __len__(self) -> int:
        return len(self.jitter)

    def __getitem__(self, index: slice | np.ndarray) -> ColourDraw:
        return ColourDraw(*(getattr(self, item.name)[index] for item in fields(self)))

    @classmethod
    def concatenate(cls, draws: Sequence[ColourDraw]) -> ColourDraw:
        return cls(*(np.concatenate([getattr(draw, item.name) for draw in draws]) for item in fields(cls)))


@dataclass(frozen=True, eq=False)
class CropDraw:
    """One group of views: all crops of the first of its frames, then of the next one, ..."""

    size: tuple[int, int]  # height and width of the views in pixels
    frames: np.ndarray  # (V,) int64, which frame of the clip each view is of
    boxes: np.ndarray  # (V, 4) int64 top, left, height and width in pixels of the frame
    flips: np.ndarray  # (V,) bool, whether the view is mirrored
    colour: ColourDraw
    affine: np.ndarray | None = None  # (V, 2, 3) float32, for the method to apply: `Crops.rotate`
    geometry: bool = False  # whether `to_frame` is handed on

    def __len__(self) -> int:
        return len(self.boxes)

    def to_frame(self) -> np.ndarray:
        """Return (V, 2, 3) float32 maps from pixels of the views to pixels of their frames."""
        (height, width), (top, left, h, w) = self.size, self.boxes.T.astype(float)
        maps = np.zeros((len(self), 2, 3), np.float32)
        maps[:, 0, 0], maps[:, 1, 1] = np.where(self.flips, -w, w) / width, h / height
        maps[:, 0, 2], maps[:, 1, 2] = np.where(self.flips, left + w, left), top
        return maps


@dataclass(frozen=True, eq=False)
class ViewDraw:
    """The views of one clip."""

    size: tuple[int, int]  # height and width of the frames
    outer: dict[str, Box]  # by name, boxes that are not shown and that views are cut from
    groups: dict[str, CropDraw]  # by name, the groups of views
    canvas: CropDraw | None = None  # what frames are shrunk to first; boxes of the groups then lie in it

    def in_frame(self, box: Box) -> Box:
        """Return where a box of a group lies in the frame."""
        if self.canvas is None:
            return box
        (rows, columns), (top, left, height, width) = self.canvas.size, self.canvas.boxes[0].tolist()
        down, across = height / rows, width / columns
        return top + round(box[0] * down), left + round(box[1] * across), round(box[2] * down), round(box[3] * across)


STREAMS = ("initial", "globals", "locals", "dense")
"""Groups whose randomness comes first, so that they stay as they were drawn since the first release."""


def draw_views(needs: Needs, size: tuple[int, int], generator: np.random.Generator) -> ViewDraw:
    """Draw boxes, flips and colours of one clip's views.

    Every group has randomness of its own: what is drawn for one does not depend on which others are asked for, and the
    generator moves on by the same amount whatever is drawn. Frames of less than 2 pixels in a direction are a
    ValueError.
    """
    height, width = size
    if min(height, width) < 2:
        raise ValueError(f"frames are {height}×{width} pixels, but at least 2×2 is needed; remove this file")
    keys = generator.integers(2**63, size=len(STREAMS))
    known = dict(zip(STREAMS, keys.tolist(), strict=True))
    firsts: dict[str, Box] = {}
    outer, groups, canvas = {}, {}, None
    for name, crops in needs.crops.items():
        stream = np.random.default_rng(known.get(name, [int(keys[0]), *name.encode()]))
        drawn = _draw_group(crops, needs.frames, firsts.get(crops.within or "", (0, 0, height, width)), stream)
        top, left, h, w = drawn.boxes[0].tolist()
        firsts[name] = (top, left, h, w)
        if crops.pixels:
            groups[name] = drawn
        else:
            outer[name] = firsts[name]
        if crops.canvas:
            canvas, firsts[name] = drawn, (0, 0, *crops.size)
    return ViewDraw((height, width), outer, groups, canvas)


def _draw_group(crops: Crops, frames: Frames, within: Box, generator: np.random.Generator) -> CropDraw:
    which = crops.of(frames)
    repeats = len(which) if crops.same_box else 1
    drawn = crops.count * len(which) // repeats
    boxes = [random_box(within, crops.area, crops.aspect, generator) for _ in range(drawn)]
    flips = np.zeros(drawn, bool) if crops.flip is None else generator.random(drawn) < crops.flip
    recipes = [
        crops.color[(place if crops.color_by_frame else view) % len(crops.color)]
        for place in range(len(which))
        for view in range(crops.count)
        if crops.color
    ]
    count = crops.count * len(which)
    return CropDraw(
        size=crops.size,
        frames=np.repeat(which, crops.count),
        boxes=np.array(boxes * repeats),
        flips=np.tile(flips, repeats),
        colour=_colour(crops.palette, recipes, generator) if recipes else unchanged(count),
        affine=_affine(crops, count, generator) if crops.has_affine else None,
        geometry=crops.geometry,
    )


def _affine(crops: Crops, count: int, generator: np.random.Generator) -> np.ndarray:
    """Draw affines (count, 2, 3) around the middle, in `torch.nn.functional.affine_grid`'s coordinates."""
    angle = np.deg2rad(generator.uniform(-crops.rotate, crops.rotate, count))
    factor = generator.uniform(*crops.scale, count)
    mirrored = np.where(generator.random(count) < crops.affine_flip, -1.0, 1.0)
    height, width = crops.size
    cos, sin = np.cos(angle) / factor, np.sin(angle) / factor
    maps = np.zeros((count, 2, 3))
    maps[:, 0, 0], maps[:, 0, 1] = cos * mirrored, -sin * height / width
    maps[:, 1, 0], maps[:, 1, 1] = sin * width / height * mirrored, cos
    return maps.astype(np.float32)


def _colour(palette: Palette, recipes: Sequence[ColorRecipe], generator: np.random.Generator) -> ColourDraw:
    """Draw colour changes, one view per recipe."""
    count = len(recipes)
    brightness, contrast, saturation, hue = palette.jitter
    low = (1 - brightness, 1 - contrast, 1 - saturation, -hue)
    high = (1 + brightness, 1 + contrast, 1 + saturation, hue)
    jitter = generator.random(count) < palette.jitter_probability
    factors = generator.uniform(low, high, size=(count, 4))
    order = generator.permuted(np.tile(np.arange(4), (count, 1)), axis=1)
    grayscale = generator.random(count) < palette.grayscale_probability
    blurred = generator.random(count) < [recipe.blur for recipe in recipes]
    least, most = palette.blur_radius
    radius = generator.uniform(least, most, size=count)
    solarize = generator.random(count) < [recipe.solarize for recipe in recipes]
    return ColourDraw(jitter, factors, order, grayscale, np.where(blurred, radius, 0.0), solarize)


def unchanged(count: int) -> ColourDraw:
    """Return what changes no colour of so many views."""
    no = np.zeros(count, dtype=bool)
    factors = np.tile([1.0, 1.0, 1.0, 0.0], (count, 1))
    return ColourDraw(no, factors, np.tile(np.arange(4), (count, 1)), no, np.zeros(count), no)
