"""Deciding what the values of masks mean. The decision is made once, from all masks of a folder."""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from pathlib import Path

import numpy as np

from midway_hub._utils.messages import some_of
from midway_hub.media.labels import IGNORE
from midway_hub.media.picture_files import read_picture
from midway_hub.models.heads.class_sets import distinct_colour
from midway_hub.segmentation.labels.class_files import (
    BACKGROUND,
    CLASS_FILE,
    IGNORED,
    UNLABELLED,
    ClassFile,
    LabelClass,
    is_background,
    is_class,
)
from midway_hub.segmentation.labels.mask_files import (
    GREY_TO_COLOUR,
    MIN_PIXELS,
    TOLERANCE,
    TRANSPARENT,
    WHITE,
    Histogram,
    MaskSummary,
    merge_histograms,
    pack,
    read_mask,
    summarise_mask,
    unpack,
)
from midway_hub.segmentation.labels.samples import LabelFolder, Sample, Size

MAX_UNNAMED = 64  # classes in masks without a class file; more mean instances or a photograph
MAX_EDGE_SHARE = 0.25  # of all pixels; more mean a photograph
SMALL_ID = 32  # values below this are class ids rather than visible greys
SCRIBBLE_SHARE = 0.9  # an unnamed 0 that covers more may be the unpainted part of scribbles

logger = logging.getLogger("midway_hub")

Key = Callable[[MaskSummary, int], int]  # turns a mask's value into one that all masks of the folder share


@dataclass(frozen=True)
class _Reading:
    description: str
    classes: Sequence[LabelClass]
    aliases: Mapping[int, int] = field(default_factory=dict)  # further values of a class, such as its soft edge


def open_masks(pairs: Sequence[tuple[Path, Path]], listed: ClassFile) -> LabelFolder:
    """Interpret the masks of a folder as label maps, grey levels or colours.

    Args:
        pairs: The path of each image and of its mask.
        listed: The folder's class file.

    Returns:
        The labelled images.

    Raises:
        ValueError: A mask is unreadable, or the masks contradict each other or the class file.
    """
    masks = [summarise_mask(mask) for _, mask in pairs]
    coloured = _is_coloured(masks, listed)
    key = MaskSummary.colour if coloured else _number_key(masks)
    histogram = merge_histograms(masks, key)
    painted = histogram.painted(coloured=coloured)
    place = masks[0].path.parent

    if TRANSPARENT in histogram.pixels and len(painted) == 1:
        reading = _read_layer(histogram, painted[0], listed, coloured=coloured)
    elif coloured:
        reading = _read_colours(histogram, painted, listed, place)
    elif levels := _grey_levels(histogram, painted, listed):
        listed.check_values(set(levels))
        reading = _read_greys(histogram, levels, listed, place)
    else:
        listed.check_values(set(histogram.pixels) - {IGNORE, TRANSPARENT})
        reading = _read_numbers(histogram, listed, place)
        _check_numbers(masks, histogram, listed)

    # Leave out what is marked as unlabelled, and number the rest
    classes = [each for each in reading.classes if is_class(each.name) and not (listed.sparse and each.value == 0)]
    ids = {each.value: index for index, each in enumerate(classes)}
    ids |= {value: ids[target] for value, target in reading.aliases.items() if target in ids}

    description = reading.description
    if listed.sparse:
        description += "; black is unlabelled" if coloured else "; 0 is unlabelled"
    if TRANSPARENT in histogram.pixels and TRANSPARENT not in ids:
        description += "; transparent pixels are unlabelled"
    return LabelFolder(
        samples=tuple(_sample(image, mask, key, ids) for (image, _), mask in zip(pairs, masks, strict=True)),
        classes=tuple(each.name for each in classes),
        palette=tuple(each.colour or distinct_colour(index) for index, each in enumerate(classes)),
        description=description,
    )


def _sample(image: Path, mask: MaskSummary, key: Key, ids: Mapping[int, int]) -> Sample:
    values = sorted(mask.histogram.pixels)
    labels = np.array([ids.get(key(mask, value), IGNORE) for value in values], dtype=np.uint8)
    return Sample(
        image=image,
        annotation=mask.path,
        read_image=partial(read_picture, image, "image"),
        read_labels=partial(_look_up, mask.path, np.array(values, dtype=np.int32), labels),
        size=mask.size,
    )


def _look_up(path: Path, values: np.ndarray, labels: np.ndarray, size: Size) -> np.ndarray:
    pixels = read_mask(path).values
    positions = np.searchsorted(values, pixels).clip(max=len(values) - 1)
    if pixels.shape[::-1] != size or (values[positions] != pixels).any():
        raise ValueError(f"{path} has changed since its folder was opened. Start again.")
    return labels[positions]


# -- colours or numbers ------------------------------------------------------------------------------------------------


def _is_coloured(masks: list[MaskSummary], listed: ClassFile) -> bool:
    """Return whether the masks are read by how they look, rather than by the numbers that they store."""
    if colour_mask := next((mask for mask in masks if mask.coloured), None):
        for mask in masks:
            ids = [value for value in mask.histogram.pixels if 0 < value < TOLERANCE and mask.histogram.is_solid(value)]
            if ids and not mask.coloured and mask.palette is None:
                raise ValueError(
                    f"{mask.path} contains class ids such as {ids[0]}, but {colour_mask.path.name} contains colours. "
                    "Save all masks in the same way."
                )
        return True

    indexed = [mask for mask in masks if mask.palette is not None]
    if _is_quantised(indexed, listed):
        return True

    colours = {pack(each.colour) for each in listed.classes if each.colour is not None}
    if colours:
        if _matches_colours(masks, listed, colours):
            return True
        _check_palettes(indexed, listed)
        return False

    if conflict := _palette_conflict(indexed):
        if listed.classes:
            raise ValueError(
                f"{conflict}, so it is unclear which class is which. Give each class in {listed.source} its colour, "
                "such as 'road #804080'."
            )
        return True
    return not listed.classes and any(mask.histogram.is_soft() for mask in indexed)


def _is_quantised(indexed: list[MaskSummary], listed: ClassFile) -> bool:
    """Return whether indexed masks have indices for the blends of soft edges, which no class file explains."""
    indices = {index for mask in indexed for index in mask.histogram.pixels}
    if indices <= {IGNORE, *(each.value for each in listed.classes)}:
        return False
    return merge_histograms(indexed, MaskSummary.colour).has_blends()


def _matches_colours(masks: list[MaskSummary], listed: ClassFile, colours: set[int]) -> bool:
    """Return whether grey or indexed masks show the listed colours. These may also be meant only for display."""
    regions = [(mask, value) for mask in masks for value in mask.histogram.pixels if mask.histogram.is_solid(value)]
    regions = regions or [(mask, value) for mask in masks for value in mask.histogram.pixels]
    shown = {mask.colour(value) for mask, value in regions}
    unlisted = [value for mask, value in regions if mask.colour(value) not in {*colours, TRANSPARENT}]

    values = {each.value for each in listed.classes}
    numbers_fit = all(value in values or value == IGNORE for _, value in regions)
    return len(shown & (colours | {TRANSPARENT})) >= 2 and not (numbers_fit and set(unlisted) - {IGNORE})


def _check_palettes(indexed: Sequence[MaskSummary], listed: ClassFile) -> None:
    """Refuse to read masks by index if the class file gives the colour of an index to another class."""
    by_colour = {pack(each.colour): each for each in listed.classes if each.colour is not None}
    by_value = {each.value: each for each in listed.classes}
    for mask in indexed:
        for index, colour in (mask.palette or {}).items():
            if colour and colour in by_colour and index in by_value and by_value[index].colour != unpack(colour):
                raise ValueError(
                    f"In {listed.source}, index {index} of {mask.path} is {by_value[index].name!r}, but its colour "
                    f"{_show(colour)} is {by_colour[colour].name!r}. List all colours of the masks, or none."
                )


def _palette_conflict(indexed: Sequence[MaskSummary]) -> str | None:
    """Describe two indexed masks whose palettes disagree about an index that they use."""
    by_index: dict[int, tuple[int, Path]] = {}
    by_colour: dict[int, tuple[int, Path]] = {}
    for mask in indexed:
        palette = mask.palette or {}
        if len(set(palette.values())) < len(palette):  # such a palette cannot be what tells the classes apart
            return None
        for index, colour in palette.items():
            other_colour, path = by_index.setdefault(index, (colour, mask.path))
            if other_colour != colour:
                return f"Index {index} is {_show(other_colour)} in {path} but {_show(colour)} in {mask.path.name}"
            other_index, path = by_colour.setdefault(colour, (index, mask.path))
            if other_index != index:
                return f"{_show(colour)} is index {other_index} in {path} but {index} in {mask.path.name}"
    return None


def _number_key(masks: list[MaskSummary]) -> Key:
    """Return the stored numbers, except that 1-bit files among black-and-white masks are black and white too."""
    greys = merge_histograms([mask for mask in masks if mask.palette is None], lambda _, value: value)
    colours = {colour for mask in masks for colour in (mask.palette or {}).values()}
    if WHITE in greys.pixels and not greys.is_solid(1) and colours <= {0, WHITE * GREY_TO_COLOUR}:
        return lambda mask, value: value if mask.palette is None else mask.palette[value] & 255
    return lambda _, value: value


# -- the four readings -------------------------------------------------------------------------------------------------


def _read_layer(histogram: Histogram, paint: int, listed: ClassFile, *, coloured: bool) -> _Reading:
    """Read one colour on a transparent layer as an object on its background."""
    colour = unpack(paint if coloured else min(paint, WHITE) * GREY_TO_COLOUR)
    names = [each.name for each in listed.classes if each.colour == colour] or [each.name for each in listed.classes]
    background = next((each.name for each in listed.classes if each.name != names[-1]), BACKGROUND)
    classes = [LabelClass(0, background), LabelClass(1, names[-1] if names else "object")]
    aliases = {value: int(value != TRANSPARENT) for value in histogram.pixels}
    return _Reading("transparent layers; what is painted is the object, and the rest is background", classes, aliases)


def _read_colours(histogram: Histogram, painted: Sequence[int], listed: ClassFile, place: Path) -> _Reading:
    if not listed.classes:
        _check_edges(histogram, painted, place)
        classes = [LabelClass(value, _show(value), unpack(value)) for value in painted]
        soft = "; soft edges are unlabelled" * bool(set(histogram.pixels) - {*painted, TRANSPARENT})
        return _Reading(f"colour masks with one class per colour{soft}", classes, _near_colours(histogram, painted))

    # The class file gives the colours
    entries = [each for each in listed.classes if each.colour is not None or is_class(each.name)]
    colours = [each.colour for each in entries if each.colour is not None]
    if len(set(colours)) != len(entries):
        raise ValueError(
            f"The labels are colour masks, so each line of {listed.source} needs a name and its own colour, such as "
            f"'road #804080'. The masks in {place} contain {some_of([*map(_show, painted)], 8)}."
        )
    classes = [replace(each, value=pack(colour)) for each, colour in zip(entries, colours, strict=True)]
    values = {each.value for each in classes}
    if listed.sparse and 0 not in values and entries[0].value == 0 and is_background(entries[0].name):
        classes[0] = replace(classes[0], name=UNLABELLED)  # CVAT's background can have any colour

    aliases = _near_colours(histogram, sorted(values))
    if 0 in values and 0 not in painted:  # a black class that nobody painted
        aliases[TRANSPARENT] = 0
    known = {*values, *aliases, 0} if listed.sparse else {*values, *aliases}
    _warn_of_unlisted([_show(value) for value in painted if value not in known], listed)
    return _Reading(f"colour masks with the colours of {listed.source}; other colours are unlabelled", classes, aliases)


def _near_colours(histogram: Histogram, colours: Sequence[int]) -> dict[int, int]:
    """Map the colours of soft masks that look like one of `colours` to it. A thin soft stroke is seldom pure."""
    if not (histogram.is_soft() or histogram.has_blends()):
        return {}
    values = [value for value in histogram.pixels if value != TRANSPARENT]
    points = np.array([*map(unpack, values)], dtype=np.int16)
    distances = np.stack([np.abs(points - unpack(colour)).max(1) for colour in colours], axis=1)
    nearest = zip(values, distances.argmin(1), distances.min(1), strict=True)
    return {value: colours[index] for value, index, distance in nearest if distance < TOLERANCE}


def _grey_levels(histogram: Histogram, painted: Sequence[int], listed: ClassFile) -> list[int]:
    """Return the levels of masks that were painted in visible greys, and nothing for label maps."""
    levels = sorted({WHITE if 0 < WHITE - value < TOLERANCE else value for value in painted})
    if len(levels) < 2 or any(second - first < TOLERANCE for first, second in pairwise(levels)):
        return []

    # Thin strokes of small ids lie between black and white, as soft edges do
    edges = set(histogram.pixels) - {*levels, TRANSPARENT}
    if edges and max(edges) < SMALL_ID and (1 in edges or sum(histogram.pixels[each] for each in edges) >= MIN_PIXELS):
        return []

    if not listed.classes:
        black_to_white = WHITE in levels and (0 in levels or len(levels) == 2)
        return levels if black_to_white or edges else []
    if set(levels) <= {each.value for each in listed.classes}:
        return []
    return levels if len(levels) == max(len(listed.classes), 2) else []


def _read_greys(histogram: Histogram, levels: Sequence[int], listed: ClassFile, place: Path) -> _Reading:
    _check_edges(histogram, levels, place)
    names = [BACKGROUND, "object"] if len(levels) == 2 else [f"grey {level}" for level in levels]
    classes = [LabelClass(level, name) for level, name in zip(levels, names, strict=True)]
    for position, each in enumerate(listed.classes, start=len(levels) - len(listed.classes)):
        classes[position] = replace(each, value=levels[position])

    # Between three or more levels, a soft edge does not tell which classes it separates
    aliases = {}
    for value in set(histogram.pixels) - {TRANSPARENT}:
        distance, nearest = min((abs(level - value), level) for level in levels)
        if len(levels) == 2 or distance < TOLERANCE:
            aliases[value] = nearest

    shown = some_of([*map(str, levels)], 8)
    return _Reading(f"grey masks with one class per level ({shown})", classes, aliases)


def _read_numbers(histogram: Histogram, listed: ClassFile, place: Path) -> _Reading:
    present = sorted(set(histogram.pixels) - {IGNORE, TRANSPARENT})
    if listed.classes:
        values = {each.value for each in listed.classes}
        _warn_of_unlisted([str(value) for value in present if value not in values], listed)
        return _Reading(f"label maps with the values of {listed.source}; other values are unlabelled", listed.classes)

    if len(present) > MAX_UNNAMED:
        raise _too_many_values(histogram, place)
    highest = max(present, default=0)
    values_in_order = range(highest + 1) if highest < IGNORE else present
    classes = [LabelClass(value, f"class {value}") for value in values_in_order]
    return _Reading(f"label maps with one class per value; {IGNORE} is unlabelled", classes)


# -- messages ----------------------------------------------------------------------------------------------------------


def _check_numbers(masks: Sequence[MaskSummary], histogram: Histogram, listed: ClassFile) -> None:
    """Refuse label maps that may be black-and-white masks, and warn of those that may be scribbles on 0."""
    pixels = histogram.pixels
    if WHITE not in {each.value for each in listed.classes} and set(pixels) == {0, 1, WHITE}:
        mixed = not any({1, WHITE} <= mask.histogram.pixels.keys() for mask in masks)
        if mixed or pixels[1] < MIN_PIXELS:
            raise ValueError(
                f"The masks contain 0, 1 and 255, and the 255 in "
                f"{next(mask.path for mask in masks if WHITE in mask.histogram.pixels)} may be the object or "
                f"unlabelled. Save all masks with only 0 and 255, or list the values in {CLASS_FILE}, with the line "
                f"'255, {IGNORED}'."
            )

    share = pixels[0] / pixels.total()
    if not listed.classes and not listed.sparse and len(pixels) > 2 and share > SCRIBBLE_SHARE:
        logger.warning(
            "The value 0 covers %.0f%% of the masks and is read as a class. If the masks are scribbles and 0 is "
            "unlabelled, write %s as the first line of %s.",
            100 * share,
            UNLABELLED,
            CLASS_FILE,
        )


def _warn_of_unlisted(values: Sequence[str], listed: ClassFile) -> None:
    if values:
        logger.warning("Treating values that are not in %s as unlabelled: %s", listed.source, some_of(values))


def _check_edges(histogram: Histogram, painted: Sequence[int], place: Path) -> None:
    """Refuse masks that are not mostly regions of a few values."""
    covered = sum(histogram.pixels[value] for value in (*painted, TRANSPARENT))
    if len(painted) > MAX_UNNAMED or covered < (1 - MAX_EDGE_SHARE) * histogram.pixels.total():
        raise _too_many_values(histogram, place)


def _too_many_values(histogram: Histogram, place: Path) -> ValueError:
    return ValueError(
        f"The masks in {place} have {len(histogram.pixels)} different values. Save them with one value per class (not "
        f"per object) and without antialiasing, or list the classes in {CLASS_FILE}."
    )


def _show(colour: int) -> str:
    return "transparent" if colour == TRANSPARENT else f"#{colour:06x}"
