"""Writing the names of classes on their large regions."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from PIL import Image, ImageDraw

from midway_hub.media.drawing import font_for

CELLS_PER_FONT_SIZE = 3  # regions are found on a grid of this resolution
MIN_DEPTH = 3.0  # cells from a name's centre to the border of its region
NAMES_PER_CLASS = 2
KEPT_DEPTH = 0.5  # share of a region's largest depth down to which a name stays where it was in the previous frame
MIN_COVER = 0.85  # share of a new name's width that has to lie on its class
TEXT_COLOUR = (255, 255, 255)
STROKE_COLOUR = (0, 0, 0)

Box = tuple[float, float, float, float]  # left, top, right and bottom in pixels


@dataclass(frozen=True)
class Anchor:
    """The cell of a region on which its name is centred."""

    label: int
    row: int
    column: int


@dataclass(frozen=True)
class Region:
    """A connected part of one class."""

    deepest: Anchor
    depths: np.ndarray  # on the grid: the distance of its cells from the nearest border, and 0 outside it

    def keeps(self, anchor: Anchor) -> bool:
        """Return whether a name of the previous frame can stay in its place."""
        rows, columns = self.depths.shape
        if anchor.label != self.deepest.label or anchor.row >= rows or anchor.column >= columns:
            return False
        return bool(
            self.depths[anchor.row, anchor.column] >= KEPT_DEPTH * self.depths[self.deepest.row, self.deepest.column]
        )


type PlacedName = tuple[str, tuple[float, float]]
"""A name, and x and y of its centre in pixels."""


def find_regions(labels: np.ndarray, font_size: int) -> list[Region]:
    """Return the regions of labels (H, W) that are wide enough for a name, the widest first."""
    from scipy import ndimage

    cell = _cell_size(font_size)
    cells = labels[cell // 2 :: cell, cell // 2 :: cell]

    # The border of the image counts as one too.
    is_inner = np.zeros(cells.shape, dtype=bool)
    centre = cells[1:-1, 1:-1]
    neighbours = (cells[:-2, 1:-1], cells[2:, 1:-1], cells[1:-1, :-2], cells[1:-1, 2:])
    is_inner[1:-1, 1:-1] = np.logical_and.reduce([centre == neighbour for neighbour in neighbours])
    if not is_inner.any():
        return []
    depth = ndimage.distance_transform_edt(is_inner)

    numbers, _ = ndimage.label(is_inner)
    masks = [numbers == number for number in np.unique(numbers[depth >= MIN_DEPTH])]
    regions = []
    for mask in sorted(masks, key=lambda mask: -depth[mask].max()):
        depths = depth * mask
        row, column = map(int, np.unravel_index(depths.argmax(), depths.shape))
        regions.append(Region(Anchor(int(cells[row, column]), row, column), depths))
    return regions


class RegionNamer:
    """Names the regions of consecutive frames. A name stays in its place while its region does."""

    def __init__(self) -> None:
        self._previous: list[Anchor] = []

    def place(
        self, regions: Sequence[Region], labels: np.ndarray, names: Sequence[str], *, font_size: int, avoid: Box
    ) -> list[PlacedName]:
        """Place the names of the next frame, and leave out those that overlap or stick out.

        Args:
            regions: From `find_regions`.
            labels: (H, W). Values without a name are not named.
            names: By label.
            font_size: In pixels.
            avoid: A part of the image to keep free.
        """
        font = font_for(names, font_size)
        cell = _cell_size(font_size)
        taken = [avoid]
        counts: Counter[int] = Counter()
        placed: dict[Anchor, PlacedName] = {}

        for region in regions:
            anchor = next(filter(region.keeps, self._previous), region.deepest)
            if anchor.label >= len(names) or counts[anchor.label] == NAMES_PER_CLASS:
                continue
            name = names[anchor.label]
            half_width = font.getlength(name) / 2 + _stroke_width(font_size)
            x = min(max((anchor.column + 0.5) * cell, half_width), labels.shape[1] - half_width)
            y = (anchor.row + 0.5) * cell
            box = (x - half_width, y - 0.6 * font_size, x + half_width, y + 0.6 * font_size)
            if box[0] < 0 or any(_overlap(box, other) for other in taken):
                continue
            below = labels[int(y), int(box[0]) : int(box[2])]
            if anchor not in self._previous and np.mean(below == anchor.label) < MIN_COVER:
                continue
            taken.append(box)
            counts[anchor.label] += 1
            placed[anchor] = name, (x, y)
        self._previous = [*placed]
        return [*placed.values()]


def write_names(image: Image.Image, placed: Sequence[PlacedName], names: Sequence[str], font_size: int) -> None:
    """Write names into an image, in the font that suits all `names`."""
    font = font_for(names, font_size)
    draw = ImageDraw.Draw(image)
    stroke = _stroke_width(font_size)
    for name, centre in placed:
        draw.text(centre, name, TEXT_COLOUR, font, anchor="mm", stroke_width=stroke, stroke_fill=STROKE_COLOUR)


def _cell_size(font_size: int) -> int:
    return max(1, round(font_size / CELLS_PER_FONT_SIZE))


def _stroke_width(font_size: int) -> int:
    return max(1, font_size // 8)


def _overlap(first: Box, second: Box) -> bool:
    return first[0] < second[2] and second[0] < first[2] and first[1] < second[3] and second[1] < first[3]
