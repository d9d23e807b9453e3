"""Labels that are stored as named shapes, and drawing them into label maps with Pillow."""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageDraw

from midway_hub._utils.messages import shown, some_of
from midway_hub.media.labels import IGNORE
from midway_hub.media.picture_files import read_picture
from midway_hub.models.heads.class_sets import distinct_colour
from midway_hub.segmentation.labels.class_files import (
    BACKGROUND,
    CLASS_FILE,
    UNLABELLED,
    ClassFile,
    is_background,
    is_class,
)
from midway_hub.segmentation.labels.samples import LabelFolder, Sample, Size

ELLIPSE_VERTICES = 64
MAX_COORDINATE = 1e6  # pixels
ROUNDING = 0.01  # pixels; keeps a coordinate that was stored as a rounded fraction in its pixel

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True)
class Polygon:
    """A filled polygon. Its points (N, 2) are x and y in pixels, or with `relative` in fractions of the image."""

    name: str
    points: np.ndarray
    relative: bool = False

    @property
    def area(self) -> float:
        """The enclosed area, in the unit of the points."""
        x, y = self.points.T
        return abs(x @ np.roll(y, 1) - y @ np.roll(x, 1)) / 2

    def draw(self, canvas: Image.Image, value: int) -> None:
        points = self.points * canvas.size if self.relative else self.points
        vertices = np.floor(points + ROUNDING).ravel().tolist()
        ImageDraw.Draw(canvas).polygon(vertices + vertices[:2], fill=value, outline=value)


@dataclass(frozen=True)
class Stroke:
    """A line through points (N, 2), with its width; all in pixels."""

    name: str
    points: np.ndarray
    width: int

    def draw(self, canvas: Image.Image, value: int) -> None:
        ImageDraw.Draw(canvas).line(self.points.ravel().tolist(), fill=value, width=self.width)


@dataclass(frozen=True)
class Bitmap:
    """A mask whose top left corner is at `origin`. `decode` takes the size of the image and returns (h, w) bool."""

    name: str
    decode: Callable[[Size], np.ndarray]
    origin: tuple[int, int] = (0, 0)

    def draw(self, canvas: Image.Image, value: int) -> None:
        canvas.paste(value, self.origin, Image.fromarray(self.decode(canvas.size)))


Shape = Polygon | Stroke | Bitmap


@dataclass(frozen=True)
class Drawing:
    """The shapes of one image.

    Attributes:
        annotation: The file that contains them.
        reference: The path that this file gives for the image; None if the image is named like the file.
        shapes: Later ones cover earlier ones.
        size: The size of the image, if the file states it.
        embedded_image: Reads the image from the annotation file, if it is stored there.
    """

    annotation: Path
    reference: str | None
    shapes: Sequence[Shape]
    size: Size | None = None
    embedded_image: Callable[[], np.ndarray] | None = None


def open_drawings(
    pairs: Sequence[tuple[Path, Drawing]], declared: Sequence[str], listed: ClassFile, kind: str
) -> LabelFolder:
    """Number the classes of some drawings.

    Args:
        pairs: The path of each image, and its shapes.
        declared: Class names in the order of the annotation files, if their format has one.
        listed: The folder's class file, which selects and orders the classes.
        kind: The name of the format.

    Returns:
        The labelled images.

    Raises:
        ValueError: There are no outlines, or too many classes.
    """
    place = pairs[0][1].annotation
    drawn = sorted(filter(is_class, {shape.name for _, drawing in pairs for shape in drawing.shapes}))
    if not drawn:
        raise ValueError(f"{place} contains no polygons or masks. Export segmentation labels, not bounding boxes.")
    names = [*filter(is_class, dict.fromkeys([each.name for each in listed.classes] or [*declared, *drawn]))]
    if unlisted := [repr(name) for name in drawn if name not in names]:
        logger.warning("Treating shapes that are not in %s as unlabelled: %s", listed.source, some_of(unlisted))

    if listed.sparse:
        names = [name for name in names if name in drawn or not is_background(name)]
        blank = IGNORE
        description = f"{kind}; pixels outside all shapes are unlabelled"
    else:
        names = names if any(map(is_background, names)) else [BACKGROUND, *names]
        blank = next(index for index, name in enumerate(names) if is_background(name))
        description = (
            f"{kind}; pixels outside all shapes are background (to leave them unlabelled, write {UNLABELLED} as the "
            f"first line of {CLASS_FILE})"
        )
    if len(names) > IGNORE:
        raise ValueError(f"{place} has {len(names)} classes. List at most {IGNORE - 1} of them in {CLASS_FILE}.")

    ids = {name: index for index, name in enumerate(names)}
    colours = {each.name: each.colour for each in listed.classes}
    return LabelFolder(
        samples=tuple(_sample(image, drawing, ids, blank) for image, drawing in pairs),
        classes=tuple(names),
        palette=tuple(colours.get(name) or distinct_colour(index) for name, index in ids.items()),
        description=description,
    )


def as_points(coordinates: Any) -> np.ndarray:
    """Return coordinates x, y, x, y, ... or pairs of them as (N, 2), or raise a ValueError."""
    points = np.array(coordinates, dtype=float)
    if not points.size or points.size % 2 or not np.abs(points).max() < MAX_COORDINATE:
        raise ValueError(f"expected x and y of points in the image, got {shown(coordinates)}")
    return points.reshape(-1, 2)


def rectangle(width: float, height: float) -> np.ndarray:
    """Return the corners (4, 2) of a rectangle whose top left corner is the origin."""
    return as_points([0, 0, width, 0, width, height, 0, height])


def ellipse(radius_x: float, radius_y: float) -> np.ndarray:
    """Return the vertices (N, 2) of an ellipse around the origin."""
    angles = np.linspace(0, 2 * np.pi, ELLIPSE_VERTICES, endpoint=False)
    return as_points(np.stack([radius_x * np.cos(angles), radius_y * np.sin(angles)], axis=1))


def warn_of_boxes(count: int, path: Path) -> None:
    """Warn that some objects have only a bounding box, whose inside is neither object nor background."""
    if count:
        logger.warning("%s: %d objects have a bounding box but no outline; these boxes are unlabelled.", path, count)


@contextmanager
def parsing(path: Path) -> Iterator[None]:
    """Turn the errors of reading a malformed annotation into a ValueError that names its file."""
    try:
        yield
    except (ArithmeticError, AttributeError, LookupError, TypeError, ValueError) as error:
        reason = f"{error} is missing" if isinstance(error, KeyError) else error
        raise ValueError(f"{path} has an invalid annotation: {reason}. Correct it or export it again.") from error


def _sample(image: Path, drawing: Drawing, ids: Mapping[str, int], blank: int) -> Sample:
    embedded_image = drawing.embedded_image if image == drawing.annotation else None
    return Sample(
        image=image,
        annotation=drawing.annotation,
        read_image=embedded_image or partial(read_picture, image, "image"),
        read_labels=partial(_rasterise, drawing, ids, blank),
        size=drawing.size,
    )


def _rasterise(drawing: Drawing, ids: Mapping[str, int], blank: int, size: Size) -> np.ndarray:
    canvas = Image.new("L", size, blank)
    with parsing(drawing.annotation):
        for shape in drawing.shapes:
            shape.draw(canvas, ids.get(shape.name, IGNORE))
    return np.array(canvas)
