"""The pages of a TIFF file: microscopes and thermal cameras save a clip as one file with a page per frame."""

import math
import re
from collections.abc import Iterator
from itertools import count, islice
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from PIL import Image

TIFF_SUFFIXES = (".tif", ".tiff")

_BYTE_ORDERS = (b"II", b"MM")  # how a TIFF file begins
_NEW_SUBFILE_TYPE = 254  # TIFF 6.0, section 8
_IMAGE_DESCRIPTION = 270
_THUMBNAIL_OR_MASK = 0b101  # bits of that tag
_OME_AXES = {"C": "channels", "Z": "slices", "T": "frames"}


def frame_pages(image: Image.Image) -> Iterator[int]:
    """Yield the numbers of the pages of an open TIFF, except thumbnails, pyramid levels and transparency masks."""
    for page in count():
        try:
            image.seek(page)
        except EOFError:
            return
        if not getattr(image, "tag_v2", {}).get(_NEW_SUBFILE_TYPE, 0) & _THUMBNAIL_OR_MASK:
            yield page


def hyperstack_axes(image: Image.Image, pages: int) -> dict[str, int]:
    """Return the axes whose pages alternate within one frame, such as `{"channels": 2}`.

    ImageJ, OME-TIFF and tifffile describe them. Slices count as frames if the stack has no time axis.

    Args:
        image: At its first page.
        pages: The number of its `frame_pages`.
    """
    description = str(getattr(image, "tag_v2", {}).get(_IMAGE_DESCRIPTION, ""))
    sizes = {}
    if description.startswith("ImageJ="):
        sizes = {axis: int(size) for axis, size in re.findall(r"^(\w+)=(\d{1,9})\s*$", description, re.MULTILINE)}
    elif pixels := re.search(r"<(\w+:)?Pixels\s[^>]*>", description):
        sizes = {_OME_AXES[axis]: int(size) for axis, size in re.findall(r'Size([CZT])="(\d{1,9})"', pixels[0])}
        sizes["channels"] = sizes.get("channels", 1) // len(image.getbands())
        if pages <= sizes.get("frames", 1):  # the other channels and slices have their own files
            return {}
    elif shape := re.match(r'\{"shape": \[([\d, ]+)\]', description):
        lengths = [length for length in map(int, re.findall(r"\d+", shape[1])) if length > 1]
        leading = lengths[: -2 - (len(image.getbands()) > 1)]
        sizes = {"channels": math.prod(leading[1:])}
    axes = ("channels", "slices") if sizes.get("frames", 1) > 1 else ("channels",)
    return {axis: sizes[axis] for axis in axes if sizes.get(axis, 1) > 1}


def is_tiff_stack(path: Path) -> bool:
    """Return whether a file, whatever its name, is a TIFF with at least two frames; only headers are read."""
    from PIL import Image

    try:
        if not path.is_file():
            return False
        with path.open("rb") as file:
            if file.read(2) not in _BYTE_ORDERS:
                return False
            with Image.open(file, formats=["TIFF"]) as image:
                return len([*islice(frame_pages(image), 2)]) == 2
    except Exception:  # Pillow raises anything for a damaged file; whoever reads it reports that
        return False
