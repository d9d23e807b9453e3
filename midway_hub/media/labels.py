"""Label maps: read as the numbers that were stored, written as indexed PNGs, and laid over frames with a legend."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
from PIL import Image, ImageDraw

from midway_hub._utils.files.atomic import IrregularFileError
from midway_hub.media.drawing import INK, PAPER, font_for
from midway_hub.media.picture_files import opened_picture, upright, upright_pixels
from midway_hub.registry import DEFAULT_CHECKPOINT

IGNORE = 255  # the label of pixels that belong to no class, as in the segmentation models of transformers

_LOSSLESS = ("BMP", "PNG", "PPM", "TIFF")  # no GIF: writers sort its colours, which changes the numbers
_MANY = 64
_WHITE_OF = {"L;2": 85, "L;4": 17}  # by how much Pillow stretches grey of 2 and 4 bits, whose white it makes 255
_AS_STORED = ("1", "L", "LA", "P", "P;1", "P;2", "P;4", "I;16", "I;16B", "I;16L", "I;16N", "I;32N", "I;32", "I;32B")
_TIFF_COMPRESSION, _TIFF_JPEG = 259, (6, 7)


class LabelMapError(ValueError):
    """A file does not hold labels that can be trusted.

    Attributes:
        reason: What is wrong, without the file's name.
        seen: What it holds instead, where that is known: `colours`, `numbers` or `deep`.
    """

    def __init__(self, path: str | Path, reason: str, seen: str = "") -> None:
        super().__init__(f"{path} {reason}")
        self.reason, self.seen = reason, seen


class LossyFormatError(LabelMapError):
    """The file's format may not have kept the exact values."""


def read_label_map(path: str | Path, *, deep: bool = False) -> np.ndarray:
    """Read the numbers of a label map exactly as they are stored: palette indices, or grey of 1, 2, 4, 8 or 16 bits.

    It is a PNG, or a PGM, TIFF or BMP, and turned upright where it has an EXIF orientation. Of a `deep` one numbers of
    more than 8 bits are taken: (H, W) uint16 or int32 come back instead of uint8.

    Raises:
        LabelMapError: It is broken, in colours or lossy, transparent in places, or stores its numbers in a way that is
            not read back exactly.
    """
    with _opened(path) as picture:
        check_lossless(picture, path)
        if picture.mode not in ("1", "L", "LA", "P", "I") and not picture.mode.startswith("I;16"):
            raise _not_numbers(path, picture.mode)
        if picture.mode.startswith("I") and not deep:
            raise LabelMapError(
                path, f"has more than 8 bits per pixel (mode {picture.mode}); expected an 8-bit label map", "deep"
            )
        scale = _stored_scale(path, picture)
        values = np.array(_upright(path, picture))
        if values.ndim == 3:
            if (values[..., 1] != 255).any():
                raise LabelMapError(path, "has transparent pixels; save label maps without an alpha channel")
            values = values[..., 0]
    if values.dtype == bool:
        return values.astype(np.uint8)
    return values if scale == 1 else np.rint(values * scale).astype(values.dtype)


def read_label_colours(path: str | Path) -> np.ndarray:
    """Read a picture in which every class has its colour, as (H, W, 3) uint8, turned upright; alpha is dropped.

    Raises:
        LabelMapError: It is broken, holds numbers, is a JPEG, or has other than 8 bits per channel.
    """
    with _opened(path) as picture:
        check_lossless(picture, path, also=("WEBP",))
        if picture.mode not in ("RGB", "RGBA", "P"):
            raise LabelMapError(
                path, f"contains class indices (mode {picture.mode}); expected a colour mask", "numbers"
            )
        if ";16" in _raw_mode(picture) or _maxval(picture) != 255:
            raise LabelMapError(path, "does not have 8 bits per channel; save it as an 8-bit PNG")
        return np.array(_upright(path, picture).convert("RGBA").convert("RGB"))


def read_binary_mask(path: str | Path) -> np.ndarray:
    """Read a mask of one object as (H, W) uint8, 1 on the object and 0 elsewhere.

    The object is brighter than half; of an indexed file, and of one that holds 0 and 1 alone, it is what is above 0.
    """
    with _opened(path) as picture:
        values = mask_values(picture, path)
    if values.dtype not in (np.uint8, np.uint16):
        raise LabelMapError(path, f"has mode {picture.mode}; save masks as 8-bit images")
    are_ids = picture.mode == "P" or (values.max() <= 1 and picture.format in _LOSSLESS)
    return (values > (0 if are_ids else np.iinfo(values.dtype).max // 2)).astype(np.uint8)


def mask_values(picture: Image.Image, name: str | Path) -> np.ndarray:
    """Return (H, W): the palette indices of an indexed image, or else the brightest channel; transparency is 0."""
    if picture.mode == "P":
        return np.array(_upright(name, picture))
    try:
        pixels = upright_pixels(picture, str(name), background=0)
    except ValueError as error:
        raise LabelMapError(name, f"is damaged ({error})") from error
    return pixels.max(axis=2) if pixels.ndim == 3 else pixels


def object_numbers(labels: np.ndarray, path: str | Path) -> list[int]:
    """Return which objects a first frame's label map (H, W) uint8 holds, and refuse anything else.

    0 is the background, 255 unknown, what is between them objects.

    Raises:
        ValueError: There is no object, or the map looks like a mask with soft edges: more is unknown than is of
            objects, or than is of any where these are more than 64.
    """
    pixels = np.bincount(labels.ravel(), minlength=IGNORE + 1)
    ids = [int(label) for label in np.flatnonzero(pixels) if label not in (0, IGNORE)]
    advice = (
        f"0 means background and {IGNORE} means ignore. Number the objects 1, 2, 3, ..., or use --binary-masks "
        "(binary_masks=True) for black-and-white masks"
    )
    if not ids:
        raise ValueError(
            f"{path} contains no objects, only the values {', '.join(map(str, np.unique(labels)))}: {advice}"
        )
    known = int(pixels[1:IGNORE].sum())
    if pixels[IGNORE] > known or (len(ids) > _MANY and pixels[IGNORE] > pixels[1:IGNORE].max()):
        shown = ", ".join(map(str, ids[:4])) + ", ..." * (len(ids) > 4)
        raise ValueError(
            f"{path} looks like a mask with soft edges: {IGNORE} covers {pixels[IGNORE]:,} pixels, and {len(ids)} "
            f"objects ({shown}) cover {known:,}: {advice}"
        )
    return ids


def check_lossless(picture: Image.Image, path: str | Path, also: tuple[str, ...] = ()) -> None:
    """Refuse formats that do not keep every number: JPEG, and others that may lose, with a LabelMapError."""
    inside = picture.format == "TIFF" and picture.tag_v2.get(_TIFF_COMPRESSION) in _TIFF_JPEG  # type: ignore[attr-defined]
    if picture.format in ("JPEG", "MPO") or inside:
        raise LossyFormatError(path, "is a JPEG, whose compression corrupts labels; save label maps as PNG")
    if picture.format not in (*_LOSSLESS, *also):
        raise LossyFormatError(path, f"is a {picture.format} file; save label maps as PNG")


@contextmanager
def _opened(path: str | Path) -> Iterator[Image.Image]:
    with ExitStack() as stack:
        try:
            picture, _ = stack.enter_context(opened_picture(path, "label map"))
        except FileNotFoundError, IrregularFileError:
            raise
        except (OSError, ValueError, SyntaxError) as error:
            raise LabelMapError(path, f"cannot be read as an image ({error})") from error
        yield picture


def _upright(path: str | Path, picture: Image.Image) -> Image.Image:
    try:
        return upright(picture, "label map")
    except ValueError as error:
        raise LabelMapError(path, f"is damaged ({error.__cause__})") from error


def _stored_scale(path: str | Path, picture: Image.Image) -> float:
    """By what Pillow's values are to be multiplied to be those of the file."""
    raw = _raw_mode(picture)
    if picture.format == "PPM":
        if picture.mode == "1":
            raise LabelMapError(path, "is a PBM, in which 1 is black; save label maps as PNG")
        _refuse_above_largest(path, picture)
        return _maxval(picture) / (65535 if picture.mode == "I" else 255)
    if raw in _WHITE_OF:
        return 1 / _WHITE_OF[raw]
    if raw in _AS_STORED and not _cut_rows(picture):
        return 1
    raise LabelMapError(path, f"stores its values as {raw}, which cannot be read exactly; save it as PNG")


def _tile(picture: Image.Image) -> tuple:
    """What Pillow's decoder is told; of a file that is not decoded yet."""
    arguments = picture.tile[0][3]  # type: ignore[attr-defined]
    return tuple(arguments) if isinstance(arguments, tuple | list) else (arguments,)


def _raw_mode(picture: Image.Image) -> str:
    return str(_tile(picture)[0])


def _maxval(picture: Image.Image) -> int:
    """The largest value of a PGM or PPM as its header gives it; of other files 255."""
    if picture.format != "PPM":
        return 255
    if picture.tile[0][0] != "raw":  # type: ignore[attr-defined]
        return int(_tile(picture)[1])
    return 65535 if picture.mode == "I" else 255


def _refuse_above_largest(path: str | Path, picture: Image.Image) -> None:
    """Refuse numbers above the largest that a binary PGM names, which Pillow cuts to it; of plain ones it says so."""
    decoder, _, start, _ = picture.tile[0]  # type: ignore[attr-defined]
    if decoder != "ppm":
        return
    depth = np.dtype(">u2" if picture.mode == "I" else "u1")
    file = picture.fp  # type: ignore[attr-defined]
    file.seek(start)
    stored = file.read(picture.width * picture.height * depth.itemsize)
    highest = int(np.frombuffer(stored, depth, len(stored) // depth.itemsize).max(initial=0))
    if highest > _maxval(picture):
        raise LabelMapError(
            path,
            f"contains the value {highest}, but its header declares a maximum of {_maxval(picture)}; save it as PNG",
        )


def _cut_rows(picture: Image.Image) -> bool:
    """Whether Pillow takes a BMP of 4 bits for one of 8, as it does where the palette is grey."""
    arguments = _tile(picture)
    return picture.format == "BMP" and picture.mode == "L" and arguments[1] < picture.width


def _not_numbers(path: str | Path, mode: str) -> LabelMapError:
    if mode in ("RGB", "RGBA"):
        return LabelMapError(
            path, f"is a colour image (mode {mode}); save class indices as an indexed or greyscale PNG", "colours"
        )
    return LabelMapError(path, f"has mode {mode}; expected one integer per pixel (mode L or P)")


# What must be said of classes before they are shown over real frames.

WORLD_PLANES = ("background", "ground", "wall")
WORLD_SHAPES = ("ellipse", "box", "triangle", "star", "ring", "blob")
WORLD_CLASSES = (*WORLD_PLANES, *WORLD_SHAPES)
"""Classes of the synthetic scenes: the planes and flat shapes that a computer puts a scene together from."""

WORLD_HEADING = "classes of synthetic scenes"


def are_of_worlds(classes: Sequence[str]) -> bool:
    """Return whether these are the classes of the synthetic scenes, which no real scene has."""
    return tuple(classes) == WORLD_CLASSES


def classes_note(classes: Sequence[str]) -> str | None:
    """Return what users must know of classes before they read anything into them; None: nothing."""
    if not are_of_worlds(classes):
        return None
    return (
        f"This model knows only the classes of synthetic scenes: planes ({', '.join(WORLD_PLANES)}) and flat shapes "
        f"({', '.join(WORLD_SHAPES)}). Its labels are not meaningful on real footage; "
        f"use {DEFAULT_CHECKPOINT} for that."
    )


# Pictures of a segmentation: classes laid over the frame, their legend, and label maps as indexed PNGs.

LINE = 1.4  # height of a legend's line per height of its letters

Palette = Sequence[tuple[int, int, int]]


def overlay_labels(frame: Image.Image, labels: np.ndarray, palette: Palette, *, opacity: float = 0.6) -> Image.Image:
    """Lay the classes' colours over a frame of W×H pixels; where a label (H, W) is 255 the frame shows.

    `palette` is red, green and blue of every class, `opacity` the share of the colours in the result, 0 to 1.
    """
    if not 0 <= opacity <= 1:
        raise ValueError(f"opacity must be from 0 to 1, got {opacity}")
    labels = _checked(labels, palette)
    if labels.shape != (frame.height, frame.width):
        raise ValueError(f"labels have shape {labels.shape}, but the frame is {frame.height}×{frame.width} pixels")
    shares = Image.fromarray((labels != IGNORE) * np.uint8(round(255 * opacity)))
    return Image.composite(label_map(labels, palette).convert("RGB"), frame.convert("RGB"), shares)


def label_map(labels: np.ndarray, palette: Palette) -> Image.Image:
    """Make an indexed picture of (H, W) class numbers, 255 where there is none (black), in the palette's colours."""
    image = Image.fromarray(_checked(labels, palette).astype(np.uint8))
    image.putpalette([*np.asarray(palette, dtype=np.uint8).flatten().tolist(), *[0] * 3 * (IGNORE + 1 - len(palette))])
    return image


def most_common(labels: np.ndarray, count: int) -> list[int]:
    """Return the classes that cover most of some label maps, at most `count`, in the order of their numbers."""
    pixels = np.bincount(np.asarray(labels).ravel(), minlength=IGNORE + 1)[:IGNORE]
    order = np.argsort(-pixels, kind="stable")[:count]
    return sorted(int(label) for label in order if pixels[label])


def class_legend(classes: Sequence[str], palette: Palette, shown: Sequence[int], *, font_size: int = 14) -> Image.Image:
    """Draw a colour and a name for each of the `shown` classes, with a heading for those of synthetic scenes."""
    font, line = font_for(classes, font_size), round(LINE * font_size)
    heading = [WORLD_HEADING] if are_of_worlds(classes) else []
    width = max((font.getlength(text) for text in (*heading, *(classes[label] for label in shown))), default=0)
    legend = Image.new("RGB", (round(width) + 2 * line, max(1, line * (len(heading) + len(shown)))), PAPER)
    draw = ImageDraw.Draw(legend)
    for text in heading:
        draw.text((4, line / 2), text, fill=INK, font=font, anchor="lm")
    for row, label in enumerate(shown, start=len(heading)):
        top = row * line
        draw.rectangle([3, top + 3, line - 3, top + line - 4], fill=tuple(palette[label]), outline=INK)
        draw.text((line + 4, top + line / 2), classes[label], fill=INK, font=font, anchor="lm")
    return legend


def _checked(labels: np.ndarray, palette: Palette) -> np.ndarray:
    labels = np.asarray(labels)
    if labels.ndim != 2 or labels.dtype.kind not in "iu":
        raise ValueError(f"labels must be integers of shape (height, width), got {labels.dtype} {labels.shape}")
    wrong = labels[((labels < 0) | (labels >= len(palette))) & (labels != IGNORE)]
    if wrong.size:
        raise ValueError(f"labels contain {wrong[0]}; valid values are 0 to {len(palette) - 1}, and {IGNORE} (ignore)")
    return labels
