"""The pages of a TIFF file: microscopes and thermal cameras save a clip as one file with a page per frame."""

from __future__ import annotations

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


def frame_pages(image: Image.Image) -> Iterator[int]:
    """Yield the numbers of the pages of an open TIFF, except thumbnails, pyramid levels and transparency masks."""
    for page in count():
        try:
            image.seek(page)
        except EOFError:
            return
        if not getattr(image, "tag_v2", {}).get(_NEW_SUBFILE_TYPE, 0) & _THUMBNAIL_OR_MASK:
            yield page


def hyperstack_axes(image: Image.Image) -> dict[str, int]:
    """Return the axes of an ImageJ hyperstack whose pages alternate within one frame, such as `{"channels": 2}`.

    Slices count as frames if the stack has no time axis. `image` must be at its first page.
    """
    description = str(getattr(image, "tag_v2", {}).get(_IMAGE_DESCRIPTION, ""))
    if not description.startswith("ImageJ="):
        return {}
    sizes = {axis: int(size) for axis, size in re.findall(r"^(\w+)=(\d{1,9})\s*$", description, re.MULTILINE)}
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
