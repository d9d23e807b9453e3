"""Still pictures in files, behind URLs and in PIL images as arrays, turned upright: the one reader of stills."""

import io
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

import numpy as np
from PIL import Image, ImageOps, UnidentifiedImageError

from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub._utils.urls import is_url, redact_urls, without_secrets
from midway_hub.media.alpha import is_alpha
from midway_hub.media.deep_colour import decode_deep_colour, has_deep_colour
from midway_hub.media.drawing import BACKGROUND
from midway_hub.media.finding import kind_of

with suppress(ImportError):  # what iPhones photograph in
    from pillow_heif import register_heif_opener

    register_heif_opener()

_ORIENTATION, _TURNED = 0x0112, (5, 6, 7, 8)  # EXIF, 4.6.5: those whose width is the height of what is stored
_BITS, _PHOTOMETRIC, _WHITE_IS_ZERO = 258, 262, 0  # TIFF 6.0, section 8
_DEEP, _FULL = ("PNG", "PPM"), 65535


def read_picture(source: str | os.PathLike[str] | bytes, name: str = "picture") -> np.ndarray:
    """Read a picture as 8-bit RGB, from a path, an http(s) URL, or what such a file holds; errors call it `name`.

    Returns:
        (H, W, 3) uint8, turned upright as its EXIF orientation says. Deeper pictures are scaled to their bit
        depth, grey is repeated, transparent pixels are grey, and a colour profile is not applied.

    Raises:
        ValueError: As `opened_picture` and `upright_pixels`, or floats outside [0, 1].
    """
    with opened_picture(source, name) as (image, title):
        pixels = upright_pixels(image, title)
    if pixels.dtype == np.uint8:
        return pixels
    from midway_hub.media.arrays import pixels_from_array

    return (pixels_from_array(pixels, title).movedim(0, -1).numpy() * 255).round().astype(np.uint8)


@contextmanager
def opened_picture(source: str | os.PathLike[str] | bytes, name: str) -> Iterator[tuple[Image.Image, str]]:
    """Open a picture, of which only the header is read; yields it, and how errors call it: its name and place.

    Raises:
        OSError: No such file, a folder, a pipe or a device, or a URL that does not give an image (FetchError).
        ValueError: Not an image, several pictures in one file, more pixels than `PIL.Image.MAX_IMAGE_PIXELS`, or a URL
            that is not http(s).
    """
    if isinstance(source, bytes):
        with _checked(io.BytesIO(source), name) as image:
            yield image, name
        return
    if isinstance(source, str) and is_url(source):
        from midway_hub.media.download import fetch

        title = f"{name} ({without_secrets(source)})"
        with _checked(io.BytesIO(fetch(source)), title) as image:
            yield image, title
        return
    path = Path(source).expanduser()
    if path.is_dir():
        raise IsADirectoryError(f"{name}: {path} is a folder; pass the image files in it")
    if not path.exists():
        raise FileNotFoundError(redact_urls(f"{name}: there is no file {path}"))
    refuse_irregular(path)
    title = f"{name} ({path})"
    with path.open("rb") as file, _checked(file, title) as image:
        yield image, title


def upright_pixels(image: Image.Image, name: str, *, background: int = BACKGROUND) -> np.ndarray:
    """Decode a PIL image (of several pictures the current one), turned upright and composited over a grey level.

    An alpha channel that is the same everywhere is ignored, unless the image has only zeros. So are a fourth band that
    is not alpha (see `is_alpha`) and the colour key of a grey or RGB file.

    Returns:
        (H, W, 3) uint8 RGB, or uint16 for 16-bit colour; of grey with more than 8 bits (H, W) uint16; of 32-bit whole
        numbers and floats (H, W) as they are stored. 16-bit images with transparency are (H, W, 4) uint16, since the
        value of mid-grey depends on the scale of their clip.

    Raises:
        ValueError: The file behind it is damaged, or its colours have no way to RGB.
    """
    deep = _deep_colours(image, name)
    if deep is not None and (deep.shape[2] == 3 or not is_alpha(deep[..., 3] / _FULL)):
        return np.ascontiguousarray(deep[..., :3])
    if deep is not None and background == BACKGROUND:
        return deep

    decoded = upright(image, name)
    if image.mode.startswith("I;16") or (image.mode == "I" and image.format in _DEEP):
        return _full_scale(np.asarray(decoded).astype(np.uint16), image)
    if image.mode in ("I", "F"):
        return np.array(decoded)
    try:
        if decoded.mode in ("RGBa", "La"):  # premultiplied
            decoded = decoded.convert(decoded.mode.upper())
        if decoded.mode in ("RGBA", "LA", "PA", "P"):  # a palette may have alpha values of its own
            decoded = decoded.convert("RGBA")
            alpha = np.asarray(decoded.getchannel("A"))
            may_be_band = image.mode == "RGBA" and background == BACKGROUND  # a mask's layer may be translucent
            is_empty = not alpha.any() and decoded.getbbox(alpha_only=False) is None  # a cut-out without its object
            if is_empty or (alpha.min() != alpha.max() and (not may_be_band or is_alpha(alpha / 255))):
                decoded = Image.alpha_composite(Image.new("RGBA", decoded.size, (*[background] * 3, 255)), decoded)
        return np.array(decoded.convert("RGB"))
    except ValueError as error:
        raise ValueError(f"{name} has the unsupported colour mode {image.mode} ({error}); save it as RGB") from error


def _deep_colours(image: Image.Image, name: str) -> np.ndarray | None:
    """Decode 16-bit colour as (H, W, 3 or 4) uint16; None for any other image, and for one that is already decoded."""
    if not has_deep_colour(image) or (image.format == "PNG" and getattr(image, "is_animated", False)):
        return None
    try:
        halves = decode_deep_colour(image)
    except MemoryError:
        raise
    except Exception as error:  # as in `upright`
        raise ValueError(f"{name} cannot be decoded: {error}") from error
    high, low = (np.asarray(upright(half, name), np.uint16) for half in halves)
    return high << 8 | low


def upright(image: Image.Image, name: str) -> Image.Image:
    """Decode a PIL image and turn it as its EXIF orientation says, in the mode that it has.

    Raises:
        ValueError: The file behind it is damaged.
    """
    try:
        image.load()
        return ImageOps.exif_transpose(image) if _says_something(image) else image.copy()
    except MemoryError:
        raise
    except Exception as error:  # decoders of damaged files raise anything
        raise ValueError(f"{name} is damaged or truncated ({error}); copy or download it again") from error


def upright_size(image: Image.Image) -> tuple[int, int]:
    """Return the width and height that a picture has once its EXIF orientation has turned it upright."""
    if image.format == "TIFF":  # Pillow turns it itself, and in some versions says so beforehand
        return upright(image, "picture").size
    turned = _says_something(image) and image.getexif().get(_ORIENTATION) in _TURNED
    return (image.height, image.width) if turned else (image.width, image.height)


def _says_something(image: Image.Image) -> bool:
    """Whether Pillow can read a picture's EXIF; one that is damaged turns nothing, as in viewers."""
    try:
        image.getexif()
    except MemoryError:
        raise
    except Exception:  # it parses what it finds
        return False
    return True


def _full_scale(pixels: np.ndarray, image: Image.Image) -> np.ndarray:
    """Undo what Pillow leaves to its users in deep TIFFs: 12-bit white is 4095, and zero may be white."""
    tags = getattr(image, "tag_v2", {})
    if tags.get(_BITS) == (12,):
        pixels = np.rint(pixels * (_FULL / 4095)).astype(np.uint16)
    return _FULL - pixels if tags.get(_PHOTOMETRIC) == _WHITE_IS_ZERO else pixels


def check_pixel_count(image: Image.Image, name: str) -> None:
    """Raise a ValueError for an image of more pixels than `PIL.Image.MAX_IMAGE_PIXELS`, before it is decoded."""
    if Image.MAX_IMAGE_PIXELS is not None and image.width * image.height > Image.MAX_IMAGE_PIXELS:
        raise ValueError(
            f"{name} is {image.height}×{image.width} pixels, more than PIL.Image.MAX_IMAGE_PIXELS = "
            f"{Image.MAX_IMAGE_PIXELS:,}; resize it, or raise that limit if you trust the file"
        )


def _checked(file: IO[bytes], name: str) -> Image.Image:
    try:
        image = Image.open(file)
    except UnidentifiedImageError:
        advice = ""
        if kind_of(name.rstrip(")")) == "video":
            advice = ". It looks like a video: read its frames with midway_hub.open_video"
        raise ValueError(f"{name} is not an image that Pillow can read{advice}") from None
    except Image.DecompressionBombError as error:
        raise ValueError(f"{name}: {error}") from None
    except MemoryError:
        raise
    except Exception as error:  # as in `upright`: of headers that are cut short, too
        raise ValueError(f"{name} is damaged or truncated ({error}); copy or download it again") from None
    if image.format == "EPS":
        raise ValueError(f"{name} is a PostScript drawing; render it to PNG first")
    check_pixel_count(image, name)
    # Phones write JPEGs that hold a preview or a depth map as a second picture (MPO): the first is the photograph.
    if getattr(image, "is_animated", False) and image.format != "MPO":
        raise ValueError(
            f"{name} contains several images ({image.format}); pass it alone as a clip, or pass its frames, for "
            "example [frame.copy() for frame in PIL.ImageSequence.Iterator(image)]"
        )
    return image
