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
MIN_VISIBLE_GREY = 32  # a mask whose values are all darker contains ids, not soft edges
MIN_EDGE_VALUES = 3  # different values that soft edges have
MIN_PAINTED_SHARE = 0.5  # of the pixels of a colour mask that have the pure colours; a photograph has fewer
MIN_THIN_SHARE = 0.5  # of the values of a mask with soft edges that fill no region
MIN_OBJECT_BRIGHTNESS = 1 / 3  # relative to the brightest value; darker regions beside soft edges are background
MIN_WHITE_SHARE = 0.5  # of the pixels that are not 0; above it, 255 is probably the object
CHANNELS = (1, 3, 4)
UNNAMED = "the mask"  # in messages, for a mask that is not a file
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
        colours: The objects' colours by id, if the mask has colours.
        names: The objects' names by id, for those that are not called `object ID`.
        warning: What the user should do if the mask means something else; empty if it is unambiguous.
        source: The mask's file, for messages.
        numbering: `stored` if the mask stores the ids. `counted` if the ids only count its objects, so that the same id
            in another mask may be another object. `ambiguous` if the only id is 1, which can be either.
    """

    labels: np.ndarray
    description: str
    colours: Mapping[int, Colour] = field(default_factory=dict)
    names: Mapping[int, str] = field(default_factory=dict)
    warning: str = ""
    source: str = UNNAMED
    numbering: Literal["stored", "counted", "ambiguous"] = "counted"

    @property
    def foreground(self) -> np.ndarray:
        """(H, W) bool, the pixels of all objects."""
        return (self.labels != 0) & (self.labels != IGNORE)

    @property
    def ids(self) -> list[int]:
        """The ids that occur, in order."""
        return np.unique(self.labels[self.foreground]).tolist()


def read_objects(mask: Any, *, binary: bool = False, planes: Planes | None = None) -> ObjectMask:
    """Read a mask as a viewer shows it, and log how it was read. An ambiguous mask logs a warning.

    Args:
        mask: An image file, a `.npy` file, labelme's JSON, a PIL image, an array or a tensor with or without a channel
            axis, or the segmentation of one frame. In a list or a stack (N, H, W), each is one object.
        binary: Read the mask as one object. A list still has one object for each of its masks.
        planes: How to read an array of three or four planes; default: as its values suggest.

    Raises:
        OSError: A file cannot be opened.
        ValueError: It is not a mask, or has more than 254 objects.
    """
    if isinstance(mask, ObjectMask):
        return replace(_one_object(mask.foreground, "one object"), source=mask.source) if binary else mask
    if _is_list_of_masks(mask):
        return read_objects(mask[0], binary=binary, planes=planes) if len(mask) == 1 else _join(mask)

    name = os.fspath(mask) if isinstance(mask, str | os.PathLike) else UNNAMED
    objects = _read(mask, name, binary=binary, planes=planes)
    if binary:
        warning = f"Pixels of the value {IGNORE} are left out." if IGNORE in objects.labels else ""
        objects = replace(_one_object(objects.foreground, "one object"), warning=warning)
    if objects.warning:
        logger.warning("Reading %s as %s. %s", name, objects.description, objects.warning)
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
    name = os.fspath(mask) if isinstance(mask, str | os.PathLike) else UNNAMED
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

    # Prefer the usual reading if it gives the same ids, because it also has the palette's colours
    with suppress(ValueError):
        objects = _read(mask, name, binary=False)
        if np.array_equal(objects.labels, labels):
            return replace(objects, source=name)
    return ObjectMask(labels, "object ids", source=name, numbering="stored")


def foreground_mask(mask: Any) -> np.ndarray:
    """Return the pixels (H, W) bool of all objects in a mask; see `read_objects`."""
    try:
        return read_objects(mask).foreground
    except TooManyObjectsError:
        merged = _join(mask, binary=True) if _is_list_of_masks(mask) else read_objects(mask, binary=True)
        return merged.foreground


# Decoding


def _read(mask: Any, name: str, *, binary: bool, planes: Planes | None = None) -> ObjectMask:
    if isinstance(mask, str | os.PathLike):
        path = Path(mask).expanduser()
        if path.suffix.lower() == ".json":
            return _read_labelme(path, binary=binary)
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
    return replace(objects, numbering="counted") if values.dtype == bool else objects


def _read_result(result: Any) -> ObjectMask:
    """Read a `SegmentationResult` of one frame. Its class `other`, if any, becomes 0; earlier classes move up by 1."""
    other = result._head.other
    ids = np.arange(IGNORE + 1, dtype=np.uint8)
    if other is not None:
        ids[:other] += 1
        ids[other] = 0
    names = {int(ids[label]): BACKGROUND if label == other else name for label, name in result.names.items()}
    colours = dict(zip(ids.tolist(), result.palette, strict=False))
    warning = "" if is_background(names[0]) else f"Class 0, {names[0]}, is the background; use .mask(NAME)."
    return ObjectMask(ids[result.labels], "the labels of a result", colours, names, warning, numbering="stored")


def _read_stack(stack: np.ndarray, name: str, *, binary: bool, planes: Planes | None) -> ObjectMask:
    """Read an array (N, H, W) as one mask per object, or as the channels of an image."""
    if planes == "colours" and len(stack) not in CHANNELS:
        raise ValueError(f"mask_planes='colours' needs three or four planes, but {name} has shape {stack.shape}")
    is_ambiguous = planes is None and len(stack) in CHANNELS and stack.dtype != bool
    if planes == "colours" or (is_ambiguous and _looks_like_colours(stack)):
        objects = _read(np.moveaxis(stack, 0, 2), name, binary=binary)
        warning = "If it is one mask per object, pass a list, or mask_planes='objects'; 'colours' confirms it."
    else:
        objects = _join([*stack], binary=binary)
        warning = "If these are colour channels, pass (H, W, C), or mask_planes='colours'; 'objects' confirms it."
    return replace(objects, warning=f"{objects.warning} {warning}".strip()) if is_ambiguous else objects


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


def _is_list_of_masks(mask: Any) -> bool:
    """Return whether a value is a list of masks, rather than one mask whose rows of pixels are given as a list."""
    return isinstance(mask, list | tuple) and len(mask) > 0 and not any(map(_is_pixel_or_row, mask))


def _is_pixel_or_row(item: Any) -> bool:
    if isinstance(item, np.ndarray | np.generic | Tensor):
        return item.ndim < 2
    return isinstance(item, list | tuple | int | float)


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


def _read_labelme(path: Path, *, binary: bool) -> ObjectMask:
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
                number = ids.setdefault((shape.name, entry.get("group_id")), len(ids) + 1)
                shape.draw(canvas, 1 if binary else number)
            else:
                shape.draw(canvas, 0 if is_class(shape.name) else IGNORE)
    _check_count(1 if binary else len(ids), str(path))
    names = {number: label if group is None else f"{label} {group}" for (label, group), number in ids.items()}
    return ObjectMask(np.array(canvas), "labelme's shapes, with one object per label and group", names=names)


def _join(masks: Sequence[Any], *, binary: bool = False) -> ObjectMask:
    """Make each mask an object, where later masks cover earlier ones. With `binary`, their union is one object."""
    _check_count(1 if binary else len(masks), "the list")
    regions = [read_objects(mask, binary=True).foreground for mask in masks]
    if len({region.shape for region in regions}) > 1:
        raise ValueError(f"the masks must have one size, got {[region.shape for region in regions]}")
    if binary:
        return _one_object(np.any(regions, axis=0), "one object")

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
        rendered = mask_of_colours(np.array(mask.palette)[mask.values])
        if (blank and 0 not in blank) or _is_soft(rendered):
            mask = rendered
        elif rendered.coloured and set(palette) != {0, IGNORE}:
            colours = {index: unpack(colour) for index, colour in palette.items() if index not in blank}
            return ObjectMask(mask.values.astype(np.uint8), "palette indices", colours, numbering="stored")

    # A cut-out, or one colour on a transparent layer
    opaque = mask.values != TRANSPARENT
    if not opaque.all() and (len(np.unique(mask.values)) <= 2 or _is_photograph(mask)):
        return _one_object(opaque, "a transparent layer whose opaque pixels are the object")
    if mask.coloured:
        return _interpret_colours(mask, name, binary=binary)
    return _interpret_numbers(mask.values.clip(min=0), name, binary=binary)


def _interpret_colours(mask: Mask, name: str, *, binary: bool) -> ObjectMask:
    if _is_photograph(mask):
        return _threshold(_brightness(mask), "an image without uniform regions")
    values = mask.values.clip(min=0)
    distinct, positions = np.unique(values, return_inverse=True)
    colours = distinct.tolist()
    if _is_soft(mask):
        colours = histogram_of(Mask(values, coloured=True)).painted(coloured=True)

    # Without black, the background is the most frequent colour of the border
    border = np.concatenate([values[0], values[-1], values[:, 0], values[:, -1]])
    background = 0 if 0 in colours else max(colours, key=lambda colour: np.count_nonzero(border == colour))
    if binary and len(colours) - 1 > MAX_OBJECTS:
        return _one_object(values != background, "one object")
    _check_count(len(colours) - 1, name)
    palette = [unpack(colour) for colour in sorted(colours, key=lambda colour: colour != background)]

    # Soft edges go to the nearest colour
    rgb = np.array([unpack(colour) for colour in distinct.tolist()])
    distances = np.square(rgb[:, None] - palette).sum(axis=2)
    return ObjectMask(
        labels=distances.argmin(axis=1).astype(np.uint8)[positions.reshape(values.shape)],
        description=f"one object per colour, on #{background:06x}",
        colours=dict(enumerate(palette)),
        warning="If that is not the background, paint the background black." if background else "",
    )


def _interpret_numbers(values: np.ndarray, name: str, *, binary: bool) -> ObjectMask:
    histogram = histogram_of(Mask(values))
    levels = sorted(set(histogram.pixels) - {0})
    if levels == [WHITE]:
        return _one_object(values > 0, "one object, white on black")
    if binary and values.all() and levels[-1] > MAX_SMALL_ID:
        return _threshold(values, "light on dark")
    if _is_soft(Mask(values)):
        greys = [level for level in levels if level >= MIN_OBJECT_BRIGHTNESS * levels[-1] and histogram.is_solid(level)]
        return _threshold(values.clip(max=min(greys, default=levels[-1])), "a mask with soft edges")

    if levels and levels[-1] > WHITE:
        if binary:
            return _one_object(values > 0, "one object")
        _check_count(len(levels), name)
        names = {number: f"object {level}" for number, level in enumerate(levels, start=1)}
        return ObjectMask(np.searchsorted([0, *levels], values).astype(np.uint8), "ids, numbered from 1", names=names)

    labels = values.astype(np.uint8)
    if WHITE not in levels:
        return ObjectMask(labels, "object ids", numbering="ambiguous" if levels == [1] else "stored")

    # 255 is either white or "ignore"
    are_greys = levels[-2] > MAX_SMALL_ID and len(levels) <= MAX_GREY_LEVELS
    if are_greys and histogram.is_solid(WHITE):
        white_id = max(set(range(IGNORE)) - set(levels))
        labels[labels == WHITE] = white_id
        warning = f"If 255 marks pixels to ignore, number the objects from 1. For one object, use {BINARY_OPTION}."
        return ObjectMask(
            labels, f"one object per grey; white is object {white_id}", warning=warning, numbering="stored"
        )
    is_mostly_white = histogram.pixels[WHITE] > MIN_WHITE_SHARE * np.count_nonzero(values)
    if binary and is_mostly_white:
        return _threshold(values, "white on black")
    remedy = f"use {BINARY_OPTION}" if is_mostly_white else "give it an id below 255"
    return ObjectMask(
        labels=labels,
        description="object ids, with 255 ignored",
        warning=f"If white is an object, {remedy}." if histogram.is_solid(WHITE) else "",
        numbering="ambiguous" if levels == [1, IGNORE] else "stored",
    )


def _is_soft(mask: Mask) -> bool:
    """Return whether most values form thin bands that touch each other. Many tiny objects touch only the background."""
    values = mask.values.clip(min=0)
    histogram = histogram_of(replace(mask, values=values))
    if histogram.has_blends():
        return True
    num_thin = sum(not histogram.is_solid(value) for value in histogram.pixels)
    if num_thin < max(MIN_EDGE_VALUES, MIN_THIN_SHARE * len(histogram.pixels)) or values.max() < MIN_VISIBLE_GREY:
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
    """Read the pixels that are more than half as bright as the brightest as one object."""
    return ObjectMask(
        labels=(values > max(0, values.max() / 2)).astype(np.uint8),
        description=f"{kind}, whose bright part is one object",
        warning=f"For several objects, pass one mask each; {BINARY_OPTION} confirms one.",
    )


def _one_object(region: np.ndarray, description: str) -> ObjectMask:
    return ObjectMask(region.astype(np.uint8), description)


def _check_count(count: int, name: str) -> None:
    if count > MAX_OBJECTS:
        raise TooManyObjectsError(
            f"{name} has {count} objects; pass at most {MAX_OBJECTS} at a time. To read an image, a stack or a labelme "
            f"file as one object, use {BINARY_OPTION}"
        )
