"""Writing the names of classes on their large regions."""

from collections import Counter
from collections.abc import Iterator, Sequence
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


class RegionNamer:
    """Names the regions of consecutive frames. A name stays in its place while its region does."""

    def __init__(self) -> None:
        self._previous: list[Anchor] = []

    def draw(
        self, image: Image.Image, labels: np.ndarray, names: Sequence[str], *, font_size: int, avoid: Sequence[Box] = ()
    ) -> None:
        """Write names into an image, the widest regions first, and leave out those that overlap or stick out.

        Args:
            image: An overlay of W×H pixels, which is changed.
            labels: (H, W). Values without a name are not named.
            names: By label.
            font_size: In pixels.
            avoid: Parts of the image to keep free.
        """
        font = font_for(names, font_size)
        draw = ImageDraw.Draw(image)
        cell = max(1, round(font_size / CELLS_PER_FONT_SIZE))
        stroke = max(1, font_size // 8)
        taken = [*avoid]
        counts: Counter[int] = Counter()
        drawn = []

        for anchor in self._anchors(labels[cell // 2 :: cell, cell // 2 :: cell]):
            if anchor.label >= len(names) or counts[anchor.label] == NAMES_PER_CLASS:
                continue
            name = names[anchor.label]
            half_width = font.getlength(name) / 2 + stroke
            x = min(max((anchor.column + 0.5) * cell, half_width), image.width - half_width)
            y = (anchor.row + 0.5) * cell
            box = (x - half_width, y - 0.6 * font_size, x + half_width, y + 0.6 * font_size)
            if box[0] < 0 or any(_overlap(box, other) for other in taken):
                continue
            below = labels[int(y), int(box[0]) : int(box[2])]
            if anchor not in self._previous and np.mean(below == anchor.label) < MIN_COVER:
                continue
            draw.text((x, y), name, TEXT_COLOUR, font, anchor="mm", stroke_width=stroke, stroke_fill=STROKE_COLOUR)
            taken.append(box)
            counts[anchor.label] += 1
            drawn.append(anchor)
        self._previous = drawn

    def _anchors(self, cells: np.ndarray) -> Iterator[Anchor]:
        """Yield an anchor for each region that is wide enough, the widest first."""
        from scipy import ndimage

        # The depth of a cell is its distance from the nearest border, including that of the image.
        is_inner = np.zeros(cells.shape, dtype=bool)
        centre = cells[1:-1, 1:-1]
        neighbours = (cells[:-2, 1:-1], cells[2:, 1:-1], cells[1:-1, :-2], cells[1:-1, 2:])
        is_inner[1:-1, 1:-1] = np.logical_and.reduce([centre == neighbour for neighbour in neighbours])
        if not is_inner.any():
            return
        depth = ndimage.distance_transform_edt(is_inner)

        regions, _ = ndimage.label(is_inner)
        masks = [regions == region for region in np.unique(regions[depth >= MIN_DEPTH])]
        for mask in sorted(masks, key=lambda mask: -depth[mask].max()):
            depths = depth * mask
            row, column = map(int, np.unravel_index(depths.argmax(), depths.shape))
            deepest = Anchor(int(cells[row, column]), row, column)
            yield next((each for each in self._previous if _still_fits(each, deepest, depths)), deepest)


def _still_fits(previous: Anchor, deepest: Anchor, depths: np.ndarray) -> bool:
    if previous.label != deepest.label or previous.row >= depths.shape[0] or previous.column >= depths.shape[1]:
        return False
    return bool(depths[previous.row, previous.column] >= KEPT_DEPTH * depths[deepest.row, deepest.column])


def _overlap(first: Box, second: Box) -> bool:
    return first[0] < second[2] and second[0] < first[2] and first[1] < second[3] and second[1] < first[3]
