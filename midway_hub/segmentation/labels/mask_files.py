"""Reading a mask of any colour mode and bit depth, and counting its values."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from importlib.util import find_spec
from itertools import combinations_with_replacement
from pathlib import Path

import numpy as np
from PIL import Image, UnidentifiedImageError

from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub.media.labels import check_lossless, read_label_map
from midway_hub.media.picture_files import opened_picture, upright
from midway_hub.media.tiff import TIFF_SUFFIXES
from midway_hub.segmentation.labels.class_files import Colour
from midway_hub.segmentation.labels.samples import Size

TRANSPARENT = -1  # the value of transparent pixels, and of negative ones
WHITE = 255
GREY_TO_COLOUR = 0x010101  # a grey level times this is its colour as 0xrrggbb
WHITE_16_BIT = 65535

MIN_PIXELS = 16  # rarer values are stray pixels
MIN_INTERIOR = 0.3  # share of a value's pixels that begin a uniform 2x2 block, if it fills regions
TOLERANCE = 16  # levels of 255 within which two colours look the same
MIN_TRANSITIONS = 2  # colours between regions that show soft edges; a single one may be a class of outlines
EDGE_WIDTHS = (1, 2, 4, 7)  # pixels from a soft edge at which the regions beside it are looked for
MAX_BAND_INTERIOR = 0.85  # as `MIN_INTERIOR`, in a band that is up to 6 pixels wide
MIN_INNER_STEPS = 0.3  # share of a soft mask's changes of value that do not touch the background
MAX_CANDIDATES = 1024  # most frequent values that are examined


@dataclass(frozen=True)
class Mask:
    """The pixels of a mask.

    Attributes:
        values: (H, W) integers: numbers, palette indices, or colours as 0xrrggbb.
        coloured: Whether the values are colours. An RGB file that is all grey contains numbers.
        palette: For an indexed or 1-bit file, the colour of each index as 0xrrggbb.
    """

    values: np.ndarray
    coloured: bool = False
    palette: tuple[int, ...] | None = None


@dataclass(frozen=True)
class Histogram:
    """Counts by value.

    Attributes:
        pixels: All pixels.
        interior: Those that begin a uniform 2x2 block.
        transitions: Those whose colour is a blend of two others on opposite sides of them.
    """

    pixels: Counter[int]
    interior: Counter[int]
    transitions: Counter[int]

    def is_transition(self, value: int) -> bool:
        """Return whether a value mostly lies between two others, both in the image and in colour."""
        return self.pixels[value] >= MIN_PIXELS and 2 * self.transitions[value] > self.pixels[value]

    def is_solid(self, value: int) -> bool:
        """Return whether a value fills regions, unlike the values of soft edges."""
        return self.pixels[value] >= MIN_PIXELS and self.interior[value] >= MIN_INTERIOR * self.pixels[value]

    def is_narrow(self, value: int) -> bool:
        """Return whether a value may be one of the bands into which quantising divides a soft edge."""
        return not self.is_solid(value) or self.interior[value] < MAX_BAND_INTERIOR * self.pixels[value]

    def is_soft(self) -> bool:
        """Return whether there are many values, and most are those of soft edges."""
        return len(self.pixels) > TOLERANCE and 2 * sum(map(self.is_solid, self.pixels)) < len(self.pixels)

    def has_blends(self) -> bool:
        """Return whether several colours are those of soft edges, however few quantising has left."""
        return sum(map(self.is_transition, self.pixels)) >= MIN_TRANSITIONS

    def painted(self, *, coloured: bool) -> list[int]:
        """Return the values that were painted on purpose, in order: not stray pixels, nor blends of two others."""
        candidates = [value for value, count in self.pixels.most_common(MAX_CANDIDATES) if count >= MIN_PIXELS]
        candidates.sort(key=lambda value: not self.is_solid(value))
        soft = self.is_soft()
        quantised = coloured and not soft and self.has_blends()

        painted: dict[int, np.ndarray] = {}
        for value in candidates:
            if value == TRANSPARENT or len(painted) > WHITE:
                continue
            point = np.array(unpack(value) if coloured else [value], dtype=float)
            if quantised and self.is_transition(value):
                is_edge = True
            elif not self.is_solid(value) or (quantised and self.is_narrow(value)):
                is_edge = _is_blend(point, list(painted.values()))
            else:  # a wide blur ends in flat bands of almost the region's colour
                is_near = any(np.abs(point - other).max() < TOLERANCE for other in painted.values())
                is_edge = is_near and (soft or quantised)
            if not is_edge:
                painted[value] = point
        return sorted(painted)


@dataclass(frozen=True)
class MaskSummary:
    """What is needed of a mask to decide how the masks of its folder are read."""

    path: Path
    size: Size
    coloured: bool
    palette: dict[int, int] | None  # of the indices that occur
    histogram: Histogram

    def colour(self, value: int) -> int:
        """Return how a value looks, as 0xrrggbb."""
        if self.palette is not None:
            return self.palette[value]
        return value if self.coloured or value == TRANSPARENT else min(value, WHITE) * GREY_TO_COLOUR


def read_mask(path: Path) -> Mask:
    """Read a mask, turned upright.

    Args:
        path: A lossless image file, or a `.npy` array (H, W).

    Returns:
        Its pixels.

    Raises:
        ValueError: The file is damaged, lossy, or contains values that are neither whole numbers nor grey levels.
    """
    if path.suffix.lower() == ".npy":
        return mask_of_array(read_array(path), path)
    if path.suffix.lower() in TIFF_SUFFIXES and not _pillow_opens(path):
        if find_spec("tifffile") is None:
            raise ValueError(f"Pillow cannot read {path}. If it has 64 bits per pixel, run `pip install tifffile`.")
        import tifffile

        return mask_of_array(_decode(tifffile.imread, path), path)  # such as napari's int64 labels
    return _from_image(path)


def read_array(path: Path) -> np.ndarray:
    """Read a `.npy` file without unpickling anything; raises a ValueError if that fails."""
    return _decode(partial(np.load, allow_pickle=False), path)


def summarise_mask(path: Path) -> MaskSummary:
    """Read a mask as `read_mask` does, and count its values."""
    mask = read_mask(path)
    values = mask.values
    histogram = histogram_of(mask)
    return MaskSummary(
        path=path,
        size=(values.shape[1], values.shape[0]),
        coloured=mask.coloured,
        palette=None if mask.palette is None else {index: mask.palette[index] for index in histogram.pixels},
        histogram=histogram,
    )


def histogram_of(mask: Mask) -> Histogram:
    """Count the values of a mask."""
    values = mask.values
    corner = values[:-1, :-1]
    uniform = (corner == values[1:, :-1]) & (corner == values[:-1, 1:]) & (corner == values[1:, 1:])
    histogram = Histogram(pixels=_count(values), interior=_count(corner[uniform]), transitions=Counter())

    if (mask.coloured or mask.palette is not None) and len(histogram.pixels) <= MAX_CANDIDATES:
        narrow = np.isin(values, [*filter(histogram.is_narrow, histogram.pixels)])
        colours = values if mask.palette is None else np.array(mask.palette, np.int32)[values]
        histogram.transitions.update(_count(values[narrow][_are_transitions(colours, *np.nonzero(narrow))]))
    return histogram


def _are_transitions(colours: np.ndarray, rows: np.ndarray, columns: np.ndarray) -> np.ndarray:
    """Return for some pixels of colours (H, W) whether they blend two other colours on opposite sides of them."""
    margin = max(EDGE_WIDTHS)
    padded = np.pad(colours.clip(min=0), margin, mode="edge")

    def points(down: int, right: int) -> np.ndarray:
        packed = padded[rows + margin + down, columns + margin + right]
        return np.stack([packed >> 16, packed >> 8 & 255, packed & 255], axis=1).astype(np.float32)

    own = points(0, 0)
    is_transition = np.zeros(len(rows), bool)
    for width in EDGE_WIDTHS:
        for down, right in ((width, 0), (0, width)):
            start = points(-down, -right)
            end = points(down, right)
            is_distinct = (own != start).any(1) & (own != end).any(1) & (np.abs(end - start).max(1) >= TOLERANCE)
            is_transition |= is_distinct & _lies_between(own, start, end)
    return is_transition


def has_adjacent_bands(values: np.ndarray) -> bool:
    """Return whether values (H, W) often change from one to another, not to 0. Thin objects touch only background."""
    neighbours = ((values[1:], values[:-1]), (values[:, 1:], values[:, :-1]))
    lower = np.concatenate([np.minimum(first, second)[first != second] for first, second in neighbours])
    return int(np.count_nonzero(lower)) > MIN_INNER_STEPS * len(lower)


def merge_histograms(masks: list[MaskSummary], key: Callable[[MaskSummary, int], int]) -> Histogram:
    """Add up the histograms of some masks, after passing each mask's values through `key`."""
    total = Histogram(pixels=Counter(), interior=Counter(), transitions=Counter())
    for mask in masks:
        for value, count in mask.histogram.pixels.items():
            total.pixels[key(mask, value)] += count
            total.interior[key(mask, value)] += mask.histogram.interior[value]
            total.transitions[key(mask, value)] += mask.histogram.transitions[value]
    return total


def pack(colour: Colour) -> int:
    """Return a colour as 0xrrggbb."""
    return colour[0] << 16 | colour[1] << 8 | colour[2]


def unpack(value: int) -> Colour:
    """Return red, green and blue of 0xrrggbb."""
    return value >> 16, value >> 8 & 255, value & 255


def _from_image(path: Path) -> Mask:
    with opened_picture(path, "mask") as (image, title):
        check_lossless(image, path)
        if image.mode == "1":
            return Mask(read_label_map(path), palette=(0, WHITE * GREY_TO_COLOUR))
        if image.mode == "P":
            return replace(mask_of_image(image, title), values=read_label_map(path))
        if image.mode == "L" or (image.mode[0] == "I" and image.format != "TIFF"):  # Pillow rescales some bit depths
            return mask_of_array(read_label_map(path, deep=True), path)
        return mask_of_image(image, title)


def mask_of_image(image: Image.Image, name: str) -> Mask:
    """Return the mask of an open image, turned upright; `name` is for errors."""
    image = upright(image, name)
    if image.mode == "P":
        swatches = image.crop((0, 0, 256, 1))
        swatches.putdata(range(256))
        return Mask(np.array(image), palette=tuple(_colours(swatches)[0].tolist()))
    if image.mode in ("1", "L", "F") or image.mode[0] == "I":
        return mask_of_array(np.array(image), name)
    return mask_of_colours(_colours(image))


def mask_of_colours(colours: np.ndarray) -> Mask:
    """Return the mask of colours (H, W) as 0xrrggbb or `TRANSPARENT`; if all are grey, it contains numbers."""
    grey = np.where(colours == TRANSPARENT, TRANSPARENT, colours & 255)
    if ((colours == grey * GREY_TO_COLOUR) | (colours == TRANSPARENT)).all():
        return Mask(grey)
    return Mask(colours, coloured=True)


def _colours(image: Image.Image) -> np.ndarray:
    """Return the colours (H, W) of an image as 0xrrggbb, or `TRANSPARENT`."""
    red, green, blue, alpha = np.moveaxis(np.array(image.convert("RGBA")), 2, 0)
    colours = red.astype(np.int32) << 16 | green.astype(np.int32) << 8 | blue
    if alpha.any():
        colours[alpha <= alpha.max() // 2] = TRANSPARENT  # relative, because a whole layer may be translucent
    elif colours.min() == colours.max():
        colours[:] = TRANSPARENT
    return colours


def mask_of_array(values: np.ndarray, path: Path | str) -> Mask:
    """Return the mask of ids or grey levels (H, W); `path` names it in errors."""
    if values.ndim != 2 or not values.size or values.dtype.kind not in "biuf":
        raise ValueError(f"{path} contains {values.dtype} of shape {values.shape}; expected one number per pixel.")
    if values.dtype == np.uint8:
        return Mask(values)
    if not np.abs(values.astype(float)).max() < 2**31:
        raise ValueError(f"{path} contains values up to {values.max()}; expected class ids.")
    if values.dtype.kind == "f" and (values != np.rint(values)).any():
        if values.min() < 0 or values.max() > 1:
            raise ValueError(f"{path} contains fractions up to {values.max()}; expected class ids, or grey in [0, 1].")
        values = np.rint(values * WHITE)

    values = values.astype(np.int32).clip(min=TRANSPARENT)
    if values.max() == WHITE_16_BIT:
        has_greys = ((values > WHITE) & (values < WHITE_16_BIT)).any()
        values = values >> 8 if has_greys else values.clip(max=WHITE)
    return Mask(values)


def _pillow_opens(path: Path) -> bool:
    refuse_irregular(path)
    try:
        Image.open(path).close()
    except UnidentifiedImageError:
        return False
    except Exception:  # `opened_picture` explains any other failure
        return True
    return True


def _decode(read: Callable[[Path], np.ndarray], path: Path) -> np.ndarray:
    refuse_irregular(path)
    try:
        return np.asarray(read(path))
    except Exception as error:  # decoders of damaged files raise anything
        raise ValueError(f"{path} cannot be read as a mask ({error}). Save it as PNG.") from error


def _count(values: np.ndarray) -> Counter[int]:
    distinct, counts = np.unique(values.astype(np.int32), return_counts=True)  # int32 sorts fastest
    return Counter(dict(zip(distinct.tolist(), counts.tolist(), strict=True)))


def _is_blend(point: np.ndarray, colours: list[np.ndarray]) -> bool:
    """Return whether a colour is close to one of some others, or to the line between two of them."""
    if not colours:
        return False
    start, end = np.array(list(combinations_with_replacement(colours, 2))).transpose(1, 0, 2)
    return bool(_lies_between(point, start, end).any())


def _lies_between(point: np.ndarray, start: np.ndarray, end: np.ndarray) -> np.ndarray:
    """Return (N,) whether colours (N, C) or one colour (C,) are close to the lines from `start` to `end` (N, C)."""
    direction = end - start
    position = ((point - start) * direction).sum(1) / (direction**2).sum(1).clip(min=1)
    nearest = start + position.clip(0, 1)[:, None] * direction
    return np.abs(point - nearest).max(1) < TOLERANCE
