"""Masks as prompts: the objects that `propagate` and `track` follow. They are decoded like the masks of examples."""

import logging
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
from PIL import Image
from torch import Tensor

from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub._utils.files.json import load_json
from midway_hub.media.labels import IGNORE, LossyFormatError, object_numbers, read_label_map
from midway_hub.media.picture_files import opened_picture, upright
from midway_hub.segmentation.labels import labelme
from midway_hub.segmentation.labels.class_files import BACKGROUND, Colour, is_background, is_class
from midway_hub.segmentation.labels.mask_files import (
    TRANSPARENT,
    WHITE,
    Mask,
    has_adjacent_bands,
    histogram_of,
    mask_of_array,
    mask_of_colours,
    mask_of_image,
    read_array,
    read_mask,
    unpack,
)
from midway_hub.segmentation.labels.shapes import parsing

MAX_OBJECTS = IGNORE - 1
MAX_SMALL_ID = 64  # beside values up to this, 255 means "ignore"; beside a few larger ones, it is white
MAX_GREY_LEVELS = 16  # in a mask with one grey per object
MIN_VISIBLE_GREY = 32
MIN_EDGE_VALUES = 3  # that soft edges have
MIN_PAINTED_SHARE = 0.5  # of the pixels of a colour mask that have the pure colours; a photograph has fewer
CHANNELS = (1, 3, 4)
BINARY_OPTION = "propagate's binary_masks=True (--binary-masks)"

Planes = Literal["colours", "objects"]
"""What the first axis of a mask (3, H, W) or (4, H, W) counts."""

logger = logging.getLogger("midway_hub")


class TooManyObjectsError(ValueError):
    """A mask has more objects than a label map can number."""


@dataclass(frozen=True)
class ObjectMask:
    """The objects in one frame.

    Attributes:
        labels: (H, W) uint8 object ids; 0 is the background, and 255 is unknown.
        description: How the mask was read.
        colours: By id, where the mask has them.
        names: By id, where they are not `object ID`.
        doubt: If the mask could mean something else, what to do about it.
        source: Its file, for messages.
        has_ids: The mask itself stores the ids. Otherwise they only count its objects, so other masks have them too.
            None if its values are 0 and 1, which can be either.
    """

    labels: np.ndarray
    description: str
    colours: Mapping[int, Colour] = field(default_factory=dict)
    names: Mapping[int, str] = field(default_factory=dict)
    doubt: str = ""
    source: str = "the mask"
    has_ids: bool | None = False

    @property
    def foreground(self) -> np.ndarray:
        """(H, W) bool, the pixels of all objects."""
        return (self.labels != 0) & (self.labels != IGNORE)

    @property
    def ids(self) -> list[int]:
        """The ids that occur, in order."""
        return np.unique(self.labels[self.foreground]).tolist()


def read_objects(mask: Any, *, binary: bool = False, planes: Planes | None = None) -> ObjectMask:
    """Read a mask as a viewer shows it, and log how; with a warning if it is ambiguous.

    Args:
        mask: An image file, a `.npy` file, labelme's JSON, a PIL image, an array or a tensor with or without a channel
            axis, or the segmentation of one frame. In a list or a stack (N, H, W), each is one object.
        binary: Read it as one object.
        planes: How to read an array of three or four planes; default: as its values suggest.

    Raises:
        OSError: A file cannot be opened.
        ValueError: It is not a mask, or has more than 254 objects.
    """
    if isinstance(mask, ObjectMask):
        return mask
    if isinstance(mask, list | tuple) and mask and not any(map(_is_row, mask)):
        return read_objects(mask[0], binary=binary, planes=planes) if len(mask) == 1 else _join(mask)

    name = os.fspath(mask) if isinstance(mask, str | os.PathLike) else ObjectMask.source
    objects = _read(mask, name, binary=binary, planes=planes)
    if binary:
        doubt = f"Pixels of the value {IGNORE} are left out." if IGNORE in objects.labels else ""
        objects = replace(_one_object(objects.foreground, "one object"), doubt=doubt)
    if objects.doubt:
        logger.warning("Reading %s as %s. %s", name, objects.description, objects.doubt)
    else:
        logger.info("Reading %s as %s.", name, objects.description)
    return replace(objects, source=name)


def read_stored_ids(mask: Any) -> ObjectMask | None:
    """Read one 8-bit label map as benchmarks do: its values are the ids, whatever they look like, and 255 is ignored.

    Returns:
        None for any other mask, such as one in colours or in black and white. `read_objects` reads or refuses these.
    """
    if isinstance(mask, list | tuple) and len(mask) == 1:
        (mask,) = mask
    name = os.fspath(mask) if isinstance(mask, str | os.PathLike) else ObjectMask.source
    try:
        if isinstance(mask, str | os.PathLike):
            values = read_label_map(Path(mask).expanduser())
        else:
            values = _channels_last(upright(mask, name) if isinstance(mask, Image.Image) else mask, name)
        if values.ndim != 2 or not np.isin(values, np.arange(IGNORE + 1)).all():
            return None
        labels = values.astype(np.uint8)
        object_numbers(labels, name)
    except OSError, TypeError, ValueError:
        return None

    # The usual reading also has the palette's colours
    with suppress(ValueError):
        if np.array_equal((objects := _read(mask, name, binary=False)).labels, labels):
            return replace(objects, source=name)
    return ObjectMask(labels, "object ids", source=name, has_ids=True)


def foreground_mask(mask: Any) -> np.ndarray:
    """Return the pixels (H, W) bool of all objects in a mask; see `read_objects`."""
    try:
        return read_objects(mask).foreground
    except TooManyObjectsError:
        return read_objects(mask, binary=True).foreground


# Decoding


def _read(mask: Any, name: str, *, binary: bool, planes: Planes | None = None) -> ObjectMask:
    if isinstance(mask, str | os.PathLike):
        path = Path(mask).expanduser()
        if path.suffix.lower() == ".json":
            return _read_labelme(path)
        if path.suffix.lower() == ".npy":
            return _read(read_array(path), name, binary=binary, planes=planes)
        try:
            return _interpret(read_mask(path), name, binary=binary)
        except LossyFormatError:
            with opened_picture(path, "mask") as (image, _):
                return _read(image, name, binary=binary)

    if isinstance(mask, Image.Image):
        if mask.mode == "F":
            return _read(np.array(mask), name, binary=binary)
        pixels = mask_of_image(mask, name)
        if mask.format in ("JPEG", "MPO"):
            return _threshold(_brightness(pixels), "a JPEG")
        return _interpret(pixels, name, binary=binary)

    if hasattr(mask, "labels") and hasattr(mask, "palette"):  # a `SegmentationResult`
        if len(mask) > 1:
            raise ValueError(f"the mask is the result of {len(mask)} frames; pass one of them, such as result[0]")
        return _read_result(mask[0])

    if (stack := _as_stack(mask)) is not None:
        return _read_stack(stack, name, binary=binary, planes=planes)

    values = _channels_last(mask, name)
    if values.ndim == 3:
        levels = np.rint(values * float(WHITE)) if values.max() <= 1 else values
        return _read(Image.fromarray(levels.clip(0, WHITE).astype(np.uint8)), name, binary=binary)
    if (values != np.rint(values)).any():
        return _threshold(values, "probabilities")
    objects = _interpret(mask_of_array(values, name), name, binary=binary)
    return replace(objects, has_ids=False) if values.dtype == bool else objects


def _read_result(result: Any) -> ObjectMask:
    """Read a `SegmentationResult` of one frame. The `other` of a list becomes 0, and the classes before it move up."""
    other = result._head.other
    ids = np.arange(IGNORE + 1, dtype=np.uint8)
    if other is not None:
        ids[:other] += 1
        ids[other] = 0
    names = {int(ids[label]): BACKGROUND if label == other else name for label, name in result.names.items()}
    colours = dict(zip(ids.tolist(), result.palette, strict=False))
    doubt = "" if is_background(names[0]) else f"Class 0, {names[0]}, is the background; use .mask(NAME)."
    return ObjectMask(ids[result.labels], "the labels of a result", colours, names, doubt, has_ids=True)


def _read_stack(stack: np.ndarray, name: str, *, binary: bool, planes: Planes | None) -> ObjectMask:
    """Read an array (N, H, W) as one mask per object, or as the channels of an image."""
    if planes == "colours" and len(stack) not in CHANNELS:
        raise ValueError(f"mask_planes='colours' needs three or four planes, but {name} has shape {stack.shape}")
    is_ambiguous = planes is None and len(stack) in CHANNELS and stack.dtype != bool
    if planes == "colours" or (is_ambiguous and _looks_like_colours(stack)):
        objects = _read(np.moveaxis(stack, 0, 2), name, binary=binary)
        doubt = "If it is one mask per object, pass a list, or mask_planes='objects'; 'colours' confirms it."
    else:
        objects = _join([*stack])
        doubt = "If these are colour channels, pass (H, W, C), or mask_planes='colours'; 'objects' confirms it."
    return replace(objects, doubt=f"{objects.doubt} {doubt}".strip()) if is_ambiguous else objects


def _looks_like_colours(stack: np.ndarray) -> bool:
    """Return whether three or four planes are more likely RGB or RGBA than one mask per object."""
    if not np.isin(stack, (0, 1)).all():
        return True
    overlaps = bool((stack.sum(0) > 1).any())  # mixed colours, such as yellow
    if len(stack) == 3:
        return overlaps or not stack.any(axis=(1, 2)).all()

    # An alpha channel hides nothing but one background colour
    hidden = stack[:3, stack[3] == 0]
    return overlaps and bool((hidden == hidden[:, :1]).all())


def _is_row(item: Any) -> bool:
    return isinstance(item, list | tuple | int | float) or getattr(item, "ndim", 2) < 2


def _as_array(mask: Any) -> np.ndarray:
    if isinstance(mask, Tensor):
        return (mask.float() if mask.is_floating_point() else mask).numpy(force=True)  # NumPy has no bfloat16
    return np.asarray(mask)


def _as_stack(mask: Any) -> np.ndarray | None:
    """Return a stack (N, H, W) or (N, 1, H, W) of planes that differ as (N, H, W); None for anything else."""
    values = _as_array(mask).squeeze()
    is_stack = values.ndim == 3 and values.shape[2] > max(CHANNELS) and (values != values[:1]).any()
    return values if is_stack else None


def _channels_last(mask: Any, name: str) -> np.ndarray:
    """Return an array or a tensor as (H, W), or as (H, W, C) if it has channels that differ."""
    values = _as_array(mask)
    shape = values.shape
    while values.ndim > 2 and len(values) == 1:
        values = values[0]
    if values.ndim == 3 and values.shape[2] not in CHANNELS and values.dtype != bool:
        values = np.moveaxis(values, 0, 2)

    is_image = values.ndim == 2 or (values.ndim == 3 and values.shape[2] in CHANNELS)
    if not (is_image and values.size and values.dtype.kind in "biuf" and np.isfinite(values).all()):
        raise ValueError(
            f"{name} must be finite numbers (H, W), with or without a channel axis, got {values.dtype} {shape}; for "
            "one mask per object, pass a list"
        )
    return values[..., 0] if values.ndim == 3 and (values == values[..., :1]).all() else values


def _read_labelme(path: Path) -> ObjectMask:
    refuse_irregular(path)
    with parsing(path):
        document = load_json(path.read_bytes())
        if not labelme.is_labelme(document):
            raise ValueError("expected the JSON file that labelme writes for one image")
        (drawing,) = labelme.read_labelme(path, document)
        canvas = Image.new("L", (int(document["imageWidth"]), int(document["imageHeight"])))

        # Shapes are one object if they have the same label and group
        ids: dict[tuple[str, Any], int] = {}
        for shape, entry in zip(drawing.shapes, document["shapes"], strict=True):
            if is_class(shape.name) and not is_background(shape.name):
                shape.draw(canvas, ids.setdefault((shape.name, entry.get("group_id")), len(ids) + 1))
            else:
                shape.draw(canvas, 0 if is_class(shape.name) else IGNORE)
    _check_count(len(ids), str(path))
    names = {number: label if group is None else f"{label} {group}" for (label, group), number in ids.items()}
    return ObjectMask(np.array(canvas), "labelme's shapes, with one object per label and group", names=names)


def _join(masks: Sequence[Any]) -> ObjectMask:
    _check_count(len(masks), "the list")
    regions = [read_objects(mask, binary=True).foreground for mask in masks]
    if len({region.shape for region in regions}) > 1:
        raise ValueError(f"the masks must have one size, got {[region.shape for region in regions]}")
    labels = np.zeros(regions[0].shape, np.uint8)
    for number, region in enumerate(regions, start=1):
        labels[region] = number

    objects = ObjectMask(labels, "one object per mask")
    if lost := sorted(set(range(1, len(masks) + 1)) - set(objects.ids)):
        logger.warning("The masks numbered %s (from 1) are empty, or covered by later ones.", lost)
    return objects


# Interpreting the pixels


def _interpret(mask: Mask, name: str, *, binary: bool) -> ObjectMask:
    # Palette indices are ids, as in DAVIS, unless an image editor has chosen them
    if mask.palette is not None:
        palette = {index: mask.palette[index] for index in np.unique(mask.values).tolist()}
        blank = {index for index, colour in palette.items() if colour in (0, TRANSPARENT)} - {IGNORE}
        shown = mask_of_colours(np.array(mask.palette)[mask.values])
        if (blank and 0 not in blank) or _is_soft(shown):
            mask = shown
        elif shown.coloured and set(palette) != {0, IGNORE}:
            colours = {index: unpack(colour) for index, colour in palette.items() if index not in blank}
            return ObjectMask(mask.values.astype(np.uint8), "palette indices", colours, has_ids=True)

    # A cut-out, or one colour on a transparent layer
    opaque = mask.values != TRANSPARENT
    if not opaque.all() and (len(np.unique(mask.values)) <= 2 or _is_photograph(mask)):
        return _one_object(opaque, "a transparent layer whose opaque pixels are the object")
    if mask.coloured:
        return _interpret_colours(mask, name)
    return _interpret_numbers(mask.values.clip(min=0), name, binary=binary)


def _interpret_colours(mask: Mask, name: str) -> ObjectMask:
    if _is_photograph(mask):
        return _threshold(_brightness(mask), "an image without uniform regions")
    values = mask.values.clip(min=0)
    distinct, positions = np.unique(values, return_inverse=True)
    colours = histogram_of(Mask(values, coloured=True)).painted(coloured=True) if _is_soft(mask) else distinct.tolist()
    _check_count(len(colours) - 1, name)

    # Without black, the background is the most frequent colour of the border
    border = np.concatenate([values[0], values[-1], values[:, 0], values[:, -1]])
    background = 0 if 0 in colours else max(colours, key=lambda colour: np.count_nonzero(border == colour))
    palette = [unpack(colour) for colour in sorted(colours, key=lambda colour: colour != background)]

    # Soft edges go to the nearest colour
    distances = np.square(np.array([*map(unpack, distinct.tolist())])[:, None] - palette).sum(axis=2)
    return ObjectMask(
        labels=distances.argmin(axis=1).astype(np.uint8)[positions.reshape(values.shape)],
        description=f"one object per colour, on #{background:06x}",
        colours=dict(enumerate(palette)),
        doubt="If that is not the background, paint the background black." if background else "",
    )


def _interpret_numbers(values: np.ndarray, name: str, *, binary: bool) -> ObjectMask:
    histogram = histogram_of(Mask(values))
    levels = sorted(set(histogram.pixels) - {0})
    if levels == [WHITE]:
        return _one_object(values > 0, "one object, white on black")
    if binary and values.all() and levels[-1] > MAX_SMALL_ID:
        return _threshold(values, "light on dark")
    if _is_soft(Mask(values)):
        greys = [level for level in levels if level >= levels[-1] / 3 and histogram.is_solid(level)]
        return _threshold(values.clip(max=min(greys, default=levels[-1])), "a mask with soft edges")

    if levels and levels[-1] > WHITE:
        if binary:
            return _one_object(values > 0, "one object")
        _check_count(len(levels), name)
        names = {number: f"object {level}" for number, level in enumerate(levels, start=1)}
        return ObjectMask(np.searchsorted([0, *levels], values).astype(np.uint8), "ids, numbered from 1", names=names)

    labels = values.astype(np.uint8)
    if WHITE not in levels:
        return ObjectMask(labels, "object ids", has_ids=None if levels == [1] else True)

    # 255 is either white or "ignore"
    are_greys = levels[-2] > MAX_SMALL_ID and len(levels) <= MAX_GREY_LEVELS
    if are_greys and histogram.is_solid(WHITE):
        labels[labels == WHITE] = free = max(set(range(IGNORE)) - set(levels))
        doubt = f"If 255 marks pixels to ignore, number the objects from 1. For one object, use {BINARY_OPTION}."
        return ObjectMask(labels, f"one object per grey; white is object {free}", doubt=doubt, has_ids=True)
    is_mostly_white = 2 * histogram.pixels[WHITE] > np.count_nonzero(values)
    if binary and is_mostly_white:
        return _threshold(values, "white on black")
    doubt = "If white is an object, " + (f"use {BINARY_OPTION}." if is_mostly_white else "give it an id below 255.")
    doubt = doubt if histogram.is_solid(WHITE) else ""
    return ObjectMask(
        labels, "object ids, with 255 ignored", doubt=doubt, has_ids=None if levels == [1, IGNORE] else True
    )


def _is_soft(mask: Mask) -> bool:
    """Return whether most values form thin bands that touch each other. Many tiny objects touch only the background."""
    values = mask.values.clip(min=0)
    histogram = histogram_of(replace(mask, values=values))
    if histogram.has_blends():
        return True
    num_thin = sum(not histogram.is_solid(value) for value in histogram.pixels)
    if num_thin < max(MIN_EDGE_VALUES, len(histogram.pixels) / 2) or values.max() < MIN_VISIBLE_GREY:
        return False
    return has_adjacent_bands(values)


def _is_photograph(mask: Mask) -> bool:
    """Return whether most opaque pixels are outside uniform regions."""
    histogram = histogram_of(Mask(mask.values))
    opaque = {value: count for value, count in histogram.pixels.items() if value != TRANSPARENT}
    uniform = sum(count for value, count in opaque.items() if histogram.is_solid(value))
    return len(opaque) > MAX_GREY_LEVELS and uniform < MIN_PAINTED_SHARE * sum(opaque.values())


def _brightness(mask: Mask) -> np.ndarray:
    """Return the brightest channel of every pixel; transparent ones are black."""
    values = mask.values.clip(min=0)
    return np.maximum.reduce([values >> 16, values >> 8 & WHITE, values & WHITE]) if mask.coloured else values


def _threshold(values: np.ndarray, kind: str) -> ObjectMask:
    objects = _one_object(values > max(0, values.max() / 2), f"{kind}, whose bright part is one object")
    return replace(objects, doubt=f"For several objects, pass one mask each; {BINARY_OPTION} confirms one.")


def _one_object(region: np.ndarray, description: str) -> ObjectMask:
    return ObjectMask(region.astype(np.uint8), description)


def _check_count(count: int, name: str) -> None:
    if count > MAX_OBJECTS:
        raise TooManyObjectsError(
            f"{name} has {count} objects; pass at most {MAX_OBJECTS} at a time, or use {BINARY_OPTION}"
        )
