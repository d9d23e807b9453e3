"""Training windows of the mask refiner: crops around labelled things, stored with the encoder's features.

Label maps merge things of one class that touch. So that the refiner learns to tell such neighbours apart, half of the
windows get a pasted one, whose outline is known.
"""

import io
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import numpy as np
import torch
from PIL import Image, ImageChops, ImageDraw, ImageEnhance, ImageFilter, ImageOps
from safetensors.torch import load_file
from scipy import ndimage
from torch import Tensor

from midway_hub.media.picture_files import opened_picture, read_picture
from midway_hub.models.network import MidwayNetwork
from midway_hub.tracking.objects.appearance import CELLS, View
from midway_hub.tracking.regions import Window, box_centre, box_extent, box_of
from midway_hub.training.tasks.small_networks import save_tensors

ROWS = 16  # patches along each side of a window
SIDE = 224  # pixels of a window
THING_CLASSES = 80  # the first of COCO's panoptic classes
MOBILE_CLASSES = (*range(9), *range(14, 24))  # people, vehicles and animals
MOBILE_WEIGHT = 3.0  # at which these are drawn, beside 1 for other things
MIN_AREA = 900  # pixels of a thing in its image; the outlines of smaller ones are too coarse
MAX_SHARE = 0.6  # of its image that a thing may cover
MIN_VISIBLE = 0.025  # share of a window that a thing must cover to be a target in it
MAX_STRETCH = 1.4  # of a window's aspect ratio
NEIGHBOUR_SHARE = 0.5  # of the windows that get a pasted neighbour
LINE_SHARE = 0.2  # the same for thin lines


@dataclass(frozen=True)
class Thing:
    """A connected region of one class in a labelled image."""

    image: Path
    labels: Path
    label: int
    pixel: tuple[int, int]  # row and column of one of its pixels
    area: int

    def load(self) -> tuple[Image.Image, np.ndarray, np.ndarray]:
        """Return its image, the label map (H, W), and its own mask (H, W) bool."""
        labels = _read_labels(self.labels)
        mask = next(region for region in _regions(labels == self.label) if region[self.pixel])
        return Image.fromarray(read_picture(self.image)), labels, mask


class Things:
    """Draws the things of labelled images at random.

    Args:
        files: Each image with its label map, whose values are COCO's panoptic classes.

    Raises:
        ValueError: There is no thing that is large enough.
    """

    def __init__(self, files: Sequence[tuple[Path, Path]]) -> None:
        self._things: list[Thing] = []
        weights = []
        for image, label_file in files:
            labels = _read_labels(label_file)
            things = [
                Thing(image, label_file, label, divmod(int(mask.argmax()), mask.shape[1]), int(mask.sum()))
                for label, mask in _things_in(labels)
            ]
            self._things += things
            weights += [_weight(thing) / len(things) ** 0.5 for thing in things]
        if not self._things:
            raise ValueError(
                f"the {len(files)} label maps have no region of at least {MIN_AREA} pixels with a label below "
                f"{THING_CLASSES}"
            )
        self._weights = np.array(weights)
        self._by_label = defaultdict(list)
        for index, thing in enumerate(self._things):
            self._by_label[thing.label].append(index)

    def __len__(self) -> int:
        return len(self._things)

    def draw(self, generator: np.random.Generator, label: int | None = None) -> Thing:
        """Draw a thing of any class, or of one."""
        indices = np.arange(len(self)) if label is None else self._by_label[label]
        weights = self._weights[indices]
        return self._things[generator.choice(indices, p=weights / weights.sum())]


@dataclass(frozen=True)
class StoredWindow:
    """An encoded window. Its masks have `CELLS` cells per patch, and are uint8 with 255 for a full cell."""

    features: Tensor  # (ROWS², blocks, D) float16
    pixels: Tensor  # (3, S, S) uint8
    things: Tensor  # (K, S, S); the window was placed around the first
    group: Tensor  # (S, S), the first thing with the things of other classes that touch it, such as its rider
    lines: Tensor  # (S, S), thin lines that start on the first thing

    @classmethod
    def load(cls, file: Path) -> Self:
        return cls(**load_file(file))

    def save(self, file: Path) -> None:
        save_tensors(vars(self), file)


@torch.inference_mode()
def make_window(things: Things, encoder: MidwayNetwork, generator: np.random.Generator) -> StoredWindow:
    """Crop a window around a random thing, augment it and encode it."""
    thing = things.draw(generator)
    image, labels, mask = thing.load()
    box = _draw_box(mask, generator)

    def crop(source: Image.Image) -> Image.Image:
        return source.resize((SIDE, SIDE), Image.Resampling.BILINEAR, box)

    # Crop the image and the masks
    others = [other for _, other in _things_in(labels) if not other[thing.pixel]]
    group = next(region for region in _regions(labels < THING_CLASSES) if region[thing.pixel])
    window = crop(image)
    group_mask, *masks = (crop(_as_image(each)) for each in (group, mask, *others))

    # Paste a neighbour, in front of the thing or behind it
    if generator.random() < NEIGHBOUR_SHARE:
        kind = generator.choice(["twin", "same class", "any"], p=[0.3, 0.45, 0.25])
        neighbour = thing if kind == "twin" else things.draw(generator, thing.label if kind == "same class" else None)
        colours, alpha = _place(neighbour, masks[0], generator)
        covered = _area(ImageChops.darker(alpha, masks[0])) / _area(masks[0])
        if covered > 0.4 or generator.random() < 0.5:
            alpha = ImageChops.subtract(alpha, masks[0])
        window = Image.composite(colours, window, alpha)
        group_mask, *masks = (ImageChops.subtract(each, alpha) for each in (group_mask, *masks))
        masks.append(alpha)

    # Draw thin lines, such as a leash or the lines of a kite
    lines = Image.new("L", window.size)
    if generator.random() < LINE_SHARE:
        lines = ImageChops.subtract(_draw_lines(masks[0], generator), masks[0])
        colour = (generator.integers(256) + generator.normal(0, 30, 3)).clip(0, 255).astype(int)
        window = Image.composite(Image.new("RGB", window.size, tuple(colour.tolist())), window, lines)

    masks[1:] = [each for each in masks[1:] if _area(each) > MIN_VISIBLE * SIDE**2]
    window = _degrade(window, generator)
    if generator.random() < 0.5:
        window, group_mask, lines, *masks = map(ImageOps.mirror, (window, group_mask, lines, *masks))

    frame = torch.from_numpy(np.array(window)).permute(2, 0, 1)
    view = View.encode(encoder, frame, Window(0, 0, SIDE, SIDE), ROWS**2)
    return StoredWindow(
        features=view.features.half(),
        pixels=(255 * view.pixels[0]).round().to(torch.uint8),
        things=torch.stack([*map(_cells, masks)]),
        group=_cells(group_mask),
        lines=_cells(lines),
    )


def _read_labels(file: Path) -> np.ndarray:
    with opened_picture(file, "label map") as (image, _):
        labels = np.array(image)
    if labels.ndim != 2:
        raise ValueError(f"{file} has {labels.shape[2]} channels; expected one label per pixel")
    return labels


def _regions(mask: np.ndarray) -> Iterator[np.ndarray]:
    """Yield the connected regions of a mask. Narrow gaps, as behind a strap, do not divide them."""
    numbers, count = ndimage.label(ndimage.maximum_filter(mask, 7))
    return (mask & (numbers == number) for number in range(1, count + 1))


def _things_in(labels: np.ndarray) -> Iterator[tuple[int, np.ndarray]]:
    """Yield the label and the mask of every thing of a useful size."""
    for label in np.unique(labels[labels < THING_CLASSES]).tolist():
        for mask in _regions(labels == label):
            if MIN_AREA <= mask.sum() <= MAX_SHARE * mask.size:
                yield label, mask


def _weight(thing: Thing) -> float:
    """Return how often a thing is drawn. Larger ones have more exact outlines."""
    return (MOBILE_WEIGHT if thing.label in MOBILE_CLASSES else 1.0) * min(thing.area / MIN_AREA, 9.0) ** 0.5


def _as_image(mask: np.ndarray) -> Image.Image:
    return Image.fromarray(255 * mask.astype(np.uint8))


def _area(mask: Image.Image) -> float:
    return float(np.asarray(mask).sum() / 255)


def _cells(mask: Image.Image) -> Tensor:
    return torch.from_numpy(np.array(mask.resize((CELLS * ROWS, CELLS * ROWS), Image.Resampling.BOX)))


def _draw_box(mask: np.ndarray, generator: np.random.Generator) -> tuple[float, float, float, float]:
    """Draw a nearly square box inside the image, which usually contains all of a mask."""
    box = box_of(mask)
    assert box is not None
    limits = np.array(mask.shape[::-1], float)
    extent = box_extent(box)
    side = max(extent.max() * generator.uniform(1.0, 1.5), np.sqrt(extent.prod()) * generator.uniform(1.3, 2.0))
    sides = np.minimum(side * generator.uniform(0.9, 1.1, 2), limits)
    sides = np.minimum(sides, MAX_STRETCH * sides.min())
    centre = box_centre(box) + np.abs(sides - extent) * generator.uniform(-0.35, 0.35, 2)
    corner = (centre - sides / 2).clip(0, limits - sides)
    left, top = corner
    right, bottom = np.minimum(corner + sides, limits)
    return left, top, right, bottom


def _place(neighbour: Thing, mask: Image.Image, generator: np.random.Generator) -> tuple[Image.Image, Image.Image]:
    """Return the colours and the opacity of a window in which a thing of a similar size overlaps a mask."""
    image, _, outline = neighbour.load()
    image.putalpha(_as_image(outline).filter(ImageFilter.MinFilter(3)))  # without a seam of its own background
    cutout = image.crop(_as_image(outline).getbbox())
    if generator.random() < 0.5:
        cutout = ImageOps.mirror(cutout)
    scale = generator.uniform(0.6, 1.15) * np.sqrt(_area(mask) / neighbour.area)
    size = np.ceil(np.multiply(cutout.size, scale)).astype(int)
    cutout = cutout.resize(size.tolist(), Image.Resampling.BILINEAR)
    cutout = cutout.rotate(generator.uniform(-15, 15), Image.Resampling.BILINEAR, expand=True)

    box = np.array(mask.getbbox(), float)
    angle = generator.uniform(0, 2 * np.pi)
    offset = generator.uniform(0.25, 0.5) * (box_extent(box) + size) * [np.cos(angle), 0.7 * np.sin(angle)]
    layer = Image.new("RGBA", mask.size)
    layer.paste(cutout, np.rint(box_centre(box) + offset - np.divide(cutout.size, 2)).astype(int).tolist())
    return layer.convert("RGB"), layer.getchannel("A")


def _draw_lines(mask: Image.Image, generator: np.random.Generator) -> Image.Image:
    """Return the opacity of a few thin lines that start on a mask."""
    factor = 3  # for antialiasing
    lines = Image.new("L", (factor * SIDE, factor * SIDE))
    inside = np.argwhere(np.asarray(mask) >= np.asarray(mask).max() / 2)[:, ::-1]
    for _ in range(generator.integers(1, 4)):
        start = generator.choice(inside)
        step = generator.normal(0, SIDE / 4, 2)
        corners = np.cumsum([start, step, step + generator.normal(0, SIDE / 16, 2)], 0)
        width = int(generator.integers(factor, 5 * factor))
        ImageDraw.Draw(lines).line((factor * corners).flatten().tolist(), 255, width, joint="curve")
    return lines.reduce(factor)


def _degrade(window: Image.Image, generator: np.random.Generator) -> Image.Image:
    """Vary the colours, and blur and compress as video does. That also hides the seams of what was pasted."""
    for enhancer in (ImageEnhance.Brightness, ImageEnhance.Contrast, ImageEnhance.Color):
        window = enhancer(window).enhance(generator.uniform(0.7, 1.25))
    if generator.random() < 0.4:
        reduced = np.rint(SIDE * generator.uniform(0.3, 0.9, 2)).astype(int).tolist()
        window = window.resize(reduced, Image.Resampling.BILINEAR)
    file = io.BytesIO()
    window.save(file, "JPEG", quality=int(generator.integers(50, 96)))
    return Image.open(file).resize((SIDE, SIDE), Image.Resampling.BILINEAR)
