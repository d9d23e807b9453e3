"""What collages are made of: photographs, objects cut out along their labels, and masks of thin structures."""

import math
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageDraw
from scipy import ndimage

from midway_hub.media.finding import files_in
from midway_hub.media.picture_files import opened_picture, read_picture
from midway_hub.training.data.sources.videos import hash_files

BACKGROUND = 255  # the label of pixels that belong to no object
LARGEST_SIDE = 512  # pixels; larger photographs are reduced
LEAST_AREA = 1500  # pixels of an object
LARGEST_FILL = 0.93  # share of its bounding box; fuller regions are parts of the frame, not outlines
CACHED = 1500  # decoded photographs, and images' objects, that a process keeps


class Materials:
    """Draws photographs and objects at random. A file is decoded, and found damaged, when it is first drawn.

    Args:
        photographs: Folder of photographs.
        things: Folder with `images/` and `labels/`. Its images also serve as photographs.
        thing_classes: Labels below this number are objects.

    Raises:
        FileNotFoundError: A folder has no images, or an image has no labels.
    """

    def __init__(self, photographs: Path, things: Path, thing_classes: int = BACKGROUND) -> None:
        self._thing_classes = thing_classes
        self._labelled = labelled_images(things)
        self._photographs = (*_images_in(photographs), *(image for image, _ in self._labelled))

    def photograph(self, generator: np.random.Generator) -> np.ndarray:
        """Draw a photograph (H, W, 3) uint8."""
        return _read_photograph(self._photographs[generator.integers(len(self._photographs))])

    def cutout(self, generator: np.random.Generator) -> np.ndarray:
        """Draw an object (H, W, 4) uint8, whose last channel is its mask.

        Raises:
            ValueError: No image has an object that is large enough.
        """
        first = generator.integers(len(self._labelled))
        for offset in range(len(self._labelled)):
            image, labels = self._labelled[(first + offset) % len(self._labelled)]
            if cutouts := _read_cutouts(image, labels, self._thing_classes):
                return cutouts[generator.integers(len(cutouts))]
        raise ValueError(
            f"the labels in {self._labelled[0][1].parent} outline no object of at least {LEAST_AREA} pixels; objects "
            f"must have a label below {self._thing_classes}"
        )

    @property
    def files(self) -> dict[str, tuple[Path, ...]]:
        """The files of the `photographs` and of the `labels`."""
        return {"photographs": self._photographs, "labels": tuple(file for _, file in self._labelled)}

    def fingerprint(self) -> dict[str, Any]:
        """Identify the files, wherever they are."""
        return {
            name: {"count": len(files), "files": hash_files((file.name, str(file)) for file in files)}
            for name, files in self.files.items()
        }


def labelled_images(folder: Path) -> list[tuple[Path, Path]]:
    """Return each file of a folder's `images/` with its label map in `labels/`.

    Raises:
        FileNotFoundError: There are no images, or an image has no labels.
    """
    pairs = [(image, folder / "labels" / f"{image.stem}.png") for image in _images_in(folder / "images")]
    for image, labels in pairs:
        if not labels.is_file():
            raise FileNotFoundError(f"{image} has no labels; expected {labels}")
    return pairs


def _images_in(folder: Path) -> tuple[Path, ...]:
    images = files_in(folder)
    if not images:
        raise FileNotFoundError(f"expected images in {folder}, but there are none")
    return images


@lru_cache(CACHED)
def _read_photograph(file: Path) -> np.ndarray:
    image = Image.fromarray(read_picture(file))
    image.thumbnail((LARGEST_SIDE, LARGEST_SIDE))
    return np.array(image)


@lru_cache(CACHED)
def _read_cutouts(image_file: Path, label_file: Path, thing_classes: int) -> list[np.ndarray]:
    photograph = _read_photograph(image_file)
    with opened_picture(label_file, "label map") as (image, _):
        labels = np.array(image.resize((photograph.shape[1], photograph.shape[0]), Image.Resampling.NEAREST))
    if labels.ndim != 2:
        raise ValueError(f"{label_file} has {labels.shape[2]} channels; expected one label per pixel")

    cutouts = []
    for label in np.unique(labels[labels < thing_classes]):
        regions, _ = ndimage.label(labels == label)
        for number, box in enumerate(ndimage.find_objects(regions), 1):
            mask = regions[box] == number
            if mask.sum() >= LEAST_AREA and mask.mean() <= LARGEST_FILL:
                cutouts.append(np.dstack([photograph[box], 255 * mask.astype(np.uint8)]))
    return cutouts


def draw_structure(height: int, width: int, generator: np.random.Generator) -> np.ndarray:
    """Draw the mask (H, W) uint8 of branches, a fence or a polygon: outlines that labelled objects seldom have."""
    image = Image.new("L", (width, height))
    draw = ImageDraw.Draw(image)
    thickness = max(2, round(max(height, width) * 0.1 * 0.15 ** generator.random()))

    match generator.choice(["branches", "fence", "polygon"]):
        case "branches":
            for _ in range(generator.integers(1, 7)):
                corners = generator.uniform(0, (width, height), (generator.integers(2, 4), 2))
                draw.line(corners.flatten().tolist(), 255, thickness)
        case "fence":
            for x in np.arange(thickness, width, thickness * generator.uniform(2.5, 7)).tolist():
                draw.line([x, 0, x, height], 255, thickness)
            for y in generator.uniform(0, height, generator.integers(4)).tolist():
                draw.line([0, y, width, y], 255, thickness)
        case "polygon":
            angles = np.sort(generator.uniform(0, 2 * math.pi, generator.integers(3, 8)))
            draw.polygon([(width * (1 + math.cos(a)) / 2, height * (1 + math.sin(a)) / 2) for a in angles], 255)
    return np.array(image)


def draw_strand(height: int, width: int, thickness: int, generator: np.random.Generator) -> np.ndarray:
    """Draw the mask (H, W) uint8 of a bent line, which runs from the middle of the left side to the right side."""
    image = Image.new("L", (width, height))
    rows = [height / 2, *generator.uniform(0.15 * height, 0.85 * height, generator.integers(1, 4)).tolist()]
    columns = np.linspace(0, width, len(rows)).tolist()
    ImageDraw.Draw(image).line(list(zip(columns, rows, strict=True)), 255, thickness, joint="curve")
    return np.array(image)
