"""The pages of a TIFF file: microscopes and thermal cameras save a clip as one file with a page per frame."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count, islice
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from PIL import Image

TIFF_SUFFIXES = (".tif", ".tiff")

_NEW_SUBFILE_TYPE = 254  # TIFF 6.0, section 8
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


def is_tiff_stack(path: Path) -> bool:
    """Return whether a path is a TIFF file with at least two frames; only the first headers are read."""
    if path.suffix.lower() not in TIFF_SUFFIXES:
        return False
    from PIL import Image

    try:
        if not path.is_file():
            return False
        with Image.open(path, formats=["TIFF"]) as image:
            return len([*islice(frame_pages(image), 2)]) == 2
    except Exception:  # Pillow raises anything for a damaged file; whoever reads it reports that
        return False
