"""Reading a folder of labelled examples: `images/`, `labels/` and an optional `classes.txt`."""

from __future__ import annotations

import colorsys
import logging
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from midway_hub.media.files import some_of
from midway_hub.media.finding import files_in, read_lines
from midway_hub.media.labels import LabelMapError, read_label_colours, read_label_map
from midway_hub.media.picture_files import read_picture
from midway_hub.models.heads import IGNORE

CLASS_NAMES = "classes.txt"
LAYOUT = f"images/NAME.jpg, labels/NAME.png and optionally {CLASS_NAMES}"
MAX_UNNAMED = 64  # distinct values in masks without names; more mean soft edges or a photograph
GOLDEN_RATIO = 0.618034  # hues this far apart stay distinct
_NAME_AND_COLOUR = re.compile(r"(.*?)[\s,;:]*#([0-9a-fA-F]{6})")

logger = logging.getLogger("midway_hub")

Colour = tuple[int, int, int]


@dataclass(frozen=True)
class Examples:
    """Labelled images in memory.

    Attributes:
        images: Each (H, W, 3) uint8.
        labels: Each (H, W) uint8, class ids; 255 is unlabelled.
        classes: The name of each class.
        palette: The colour of each class.
    """

    images: Sequence[np.ndarray]
    labels: Sequence[np.ndarray]
    classes: tuple[str, ...]
    palette: tuple[Colour, ...]


@dataclass(frozen=True)
class _Class:
    value: int  # in the label files: a number, or a colour as 0xrrggbb
    name: str
    colour: Colour


def read_examples(folder: Path) -> Examples:
    """Read labelled images; `fit_examples` describes the folder.

    Raises:
        FileNotFoundError: The folder, or all of its images or labels, are missing.
        ValueError: A file is unreadable or does not match its image, or fewer than two classes are labelled.
    """
    pairs = _paired_files(folder)
    images = [read_picture(image, "image") for image, _ in pairs]
    masks = [_read_mask(label) for _, label in pairs]
    for (image_path, label_path), image, mask in zip(pairs, images, masks, strict=True):
        if image.shape[:2] != mask.shape[:2]:
            raise ValueError(
                f"{label_path} is {mask.shape[1]}x{mask.shape[0]} pixels, but {image_path.name} is "
                f"{image.shape[1]}x{image.shape[0]}. Save the labels at the size of the image."
            )

    # Colour masks, unless all of them are grey: some editors save label maps as RGB
    coloured = any(mask.ndim == 3 and (mask != mask[..., :1]).any() for mask in masks)
    names = _read_names(folder / CLASS_NAMES)
    coloured |= all(mask.ndim == 3 for mask in masks) and bool(names) and None not in names.values()
    if coloured:
        values = [_pack(read_label_colours(label)) for _, label in pairs]
    else:
        values = [mask if mask.ndim == 2 else mask[..., 0] for mask in masks]

    present = sorted({int(value) for each in values for value in np.unique(each)})
    if not names and len(present) > MAX_UNNAMED:
        raise ValueError(
            f"The masks in {folder / 'labels'} have {len(present)} different values. Save them without antialiasing, "
            f"or list the classes in {folder / CLASS_NAMES}."
        )
    classes = _colour_classes(present, names, folder) if coloured else _numbered_classes(present, names)
    _check_classes(classes, present, folder, coloured=coloured)

    return Examples(
        images=images,
        labels=[_class_ids(each, classes) for each in values],
        classes=tuple(each.name for each in classes),
        palette=tuple(each.colour for each in classes),
    )


def _paired_files(folder: Path) -> list[tuple[Path, Path]]:
    """Return (image, label map) for every label map. Images without one are left out, with a warning."""
    by_stem: dict[str, dict[str, Path]] = {}
    for name in ("images", "labels"):
        files = files_in(folder / name) if (folder / name).is_dir() else ()
        if not files:
            raise FileNotFoundError(f"Found no image files in {folder / name}. A folder of examples contains {LAYOUT}.")
        by_stem[name] = {}
        for path in files:
            if (other := by_stem[name].setdefault(path.stem, path)) != path:
                raise ValueError(f"{other} and {path.name} have the same name. Rename or remove one of them.")

    images = by_stem["images"]
    labels = by_stem["labels"]
    if orphans := [path.name for stem, path in labels.items() if stem not in images]:
        raise FileNotFoundError(
            f"{folder / 'images'} has no image for the labels {some_of(orphans)}. Give both files the same name."
        )
    if unlabelled := [path.name for stem, path in images.items() if stem not in labels]:
        logger.warning("Skipping images without labels: %s", some_of(unlabelled))
    return [(images[stem], path) for stem, path in labels.items()]


def _read_mask(path: Path) -> np.ndarray:
    """Return a label map (H, W), or a colour mask (H, W, 3)."""
    try:
        return read_label_map(path)
    except LabelMapError as error:
        if error.seen != "colours":
            raise
    return read_label_colours(path)


def _read_names(path: Path) -> dict[str, Colour | None]:
    """Return the classes of a `classes.txt` in order, each with its colour if it has one."""
    names: dict[str, Colour | None] = {}
    lines = [line.strip() for line in read_lines(path)] if path.is_file() else []
    while lines and not lines[-1]:
        lines.pop()
    for number, line in enumerate(lines, start=1):
        match = _NAME_AND_COLOUR.fullmatch(line)
        name = match[1] if match else line
        if not name or name in names:
            problem = f"repeats {name!r}" if name else "has no name"
            raise ValueError(f"Line {number} of {path} {problem}. Write one class per line, each with its own name.")
        names[name] = _unpack(int(match[2], 16)) if match else None
    if len(names) > IGNORE:
        raise ValueError(f"{path} lists {len(names)} classes; at most {IGNORE} are supported.")
    return names


def _numbered_classes(present: Sequence[int], names: dict[str, Colour | None]) -> list[_Class]:
    """Return the classes of label maps: value i is class i. Maps of only 0 and 255 are black-and-white masks."""
    if list(present) == [0, IGNORE] and len(names) in (0, 2):
        values = [0, IGNORE]
        names = names or {"background": None, "object": None}
    else:
        count = len(names) or 1 + max((value for value in present if value != IGNORE), default=0)
        values = list(range(count))
        names = names or {f"class {value}": None for value in values}
    return [
        _Class(value, name, colour or _distinct_colour(index))
        for index, (value, (name, colour)) in enumerate(zip(values, names.items(), strict=True))
    ]


def _colour_classes(present: Sequence[int], names: dict[str, Colour | None], folder: Path) -> list[_Class]:
    """Return the classes of colour masks: those that are named, or else one per colour."""
    if not names:
        return [_Class(value, f"#{value:06x}", _unpack(value)) for value in present]
    colours = [colour for colour in names.values() if colour is not None]
    if len(set(colours)) != len(names):
        found = some_of([f"#{value:06x}" for value in present], 8)
        raise ValueError(
            f"The labels are colour masks, so each line of {folder / CLASS_NAMES} needs a name and its own colour, "
            f"such as 'road #804080'. The masks contain {found}."
        )
    return [_Class(int(_pack(np.array(colour))), name, colour) for name, colour in zip(names, colours, strict=True)]


def _check_classes(classes: Sequence[_Class], present: Sequence[int], folder: Path, *, coloured: bool) -> None:
    """Refuse fewer than two labelled classes, and warn of values that are no class."""
    values = {each.value for each in classes}
    labelled = [each.name for each in classes if each.value in present]
    if len(labelled) < 2:
        found = f"only the class {labelled[0]!r}" if labelled else "no class"
        raise ValueError(
            f"The masks in {folder / 'labels'} contain {found}. "
            "Label at least two classes, such as an object and its background."
        )
    unknown = [value for value in present if value not in values and (coloured or value != IGNORE)]
    if unknown:
        shown = some_of([f"#{value:06x}" if coloured else str(value) for value in unknown])
        logger.warning("Treating values that are not in %s as unlabelled: %s", CLASS_NAMES, shown)


def _class_ids(values: np.ndarray, classes: Sequence[_Class]) -> np.ndarray:
    ids = np.full(values.shape, IGNORE, dtype=np.uint8)
    for index, each in enumerate(classes):
        ids[values == each.value] = index
    return ids


def _pack(colours: np.ndarray) -> np.ndarray:
    return colours.astype(np.int32) @ np.array([1 << 16, 1 << 8, 1], dtype=np.int32)


def _unpack(value: int) -> Colour:
    return value >> 16, value >> 8 & 255, value & 255


def _distinct_colour(index: int) -> Colour:
    red, green, blue = colorsys.hsv_to_rgb((0.6 + index * GOLDEN_RATIO) % 1, 0.8, 0.95 - 0.25 * (index // 5 % 2))
    return round(255 * red), round(255 * green), round(255 * blue)
