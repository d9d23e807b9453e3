"""Checksums that an output carries in its own metadata, so that any copy of it shows whether it has changed.

A file of arrays is written with `BLANK` in its safetensors header, its Parquet footer or its zip comment.
`fill_checksum` replaces that with the size of the file and the CRC-32 of all its other bytes.
A label map has the CRC-32 of its pixels and palette in a text chunk.
"""

import os
import re
import zlib
from contextlib import suppress
from pathlib import Path
from typing import IO, Literal, NamedTuple

from PIL import Image
from PIL.PngImagePlugin import PngInfo

from midway_hub._utils.files.atomic import whole_file
from midway_hub._utils.files.hashes import CHUNK_BYTES, crc_of_rest

CHECKSUM = "checksum"  # key of the metadata
INPUT_CHECKSUM = "input_checksum"  # likewise, of what the file was made from
TEMPLATE = "crc32={:08x},bytes={:016d}"
BLANK = TEMPLATE.format(0, 0)
PATTERN = re.compile(rb"crc32=([0-9a-f]{8}),bytes=(\d{16})")
PIXELS_CRC = re.compile(r"[0-9a-f]{8}")
MAX_METADATA_BYTES = 2**28  # a damaged file may declare any length

Condition = Literal["intact", "changed", "resized", "unknown"]


class Checksum(NamedTuple):
    """What a file of arrays says about itself."""

    offset: int  # of this statement in the file
    crc: int
    size: int  # bytes


# Files of arrays


def fill_checksum(path: Path, suffix: str) -> None:
    """Replace `BLANK` in a file that has just been written in the format .safetensors, .parquet or .npz."""
    blank = read_checksum(path, suffix)
    if blank is None:
        raise ValueError(f"{path} was written without room for its checksum")
    text = TEMPLATE.format(_crc_around(path, blank.offset), path.stat().st_size)
    with path.open("r+b") as file:
        file.seek(blank.offset)
        file.write(text.encode())


def read_checksum(path: Path, suffix: str | None = None) -> Checksum | None:
    """Return a file's stored checksum, without reading its data; None if it has none or cannot be read."""
    with suppress(OSError), path.open("rb") as file:
        length = _seek_metadata(file, suffix or path.suffix)
        start = file.tell()
        if length <= MAX_METADATA_BYTES and (match := PATTERN.search(file.read(length))):
            return Checksum(offset=start + match.start(), crc=int(match[1], 16), size=int(match[2]))
    return None


def verify_checksum(path: Path) -> Condition:
    """Compare a file with its stored checksum. A `changed` file still has its size, and an `unknown` one has none."""
    stored = read_checksum(path)
    if stored is None:
        return "unknown"
    if path.stat().st_size != stored.size:
        return "resized"
    return "intact" if _crc_around(path, stored.offset) == stored.crc else "changed"


def _seek_metadata(file: IO[bytes], suffix: str) -> int:
    """Move to the start of a file's metadata, and return its length in bytes."""
    if suffix == ".safetensors":
        return int.from_bytes(file.read(8), "little")
    if suffix == ".parquet":  # the footer is followed by its length, and by four magic bytes
        file.seek(-8, os.SEEK_END)
        length = int.from_bytes(file.read(4), "little")
        file.seek(-8 - length, os.SEEK_END)
        return length
    file.seek(-len(BLANK), os.SEEK_END)
    return len(BLANK)


def _crc_around(path: Path, offset: int) -> int:
    crc = 0
    with path.open("rb") as file:
        for start in range(0, offset, CHUNK_BYTES):
            crc = zlib.crc32(file.read(min(CHUNK_BYTES, offset - start)), crc)
        file.seek(offset + len(BLANK))
        return crc_of_rest(file, crc)


# Label maps


def save_label_map(image: Image.Image, path: Path) -> None:
    """Write a PNG with its checksum, atomically."""
    info = PngInfo()
    info.add_text(CHECKSUM, _image_crc(image))
    with whole_file(path) as partial:
        image.save(partial, "PNG", pnginfo=info)


def is_own_label_map(path: Path) -> bool:
    """Return whether a file is a map of labels that `save_label_map` wrote, and no cut-out. It reads the header."""
    with suppress(OSError, ValueError, SyntaxError), Image.open(path, formats=["PNG"]) as image:
        return image.mode != "RGBA" and PIXELS_CRC.fullmatch(str(image.info.get(CHECKSUM))) is not None
    return False


def can_replace_label_map(path: Path, replacement: Image.Image | None = None) -> bool:
    """Return whether a PNG is as `save_label_map` wrote it, or has the same contents as its replacement."""
    with suppress(OSError, ValueError, SyntaxError), Image.open(path, formats=["PNG"]) as image:
        if replacement is not None and "RGBA" in {image.mode} ^ {replacement.mode}:  # a cut-out, and a label map
            return False
        crc = _image_crc(image)
        return crc == image.info.get(CHECKSUM) or (replacement is not None and crc == _image_crc(replacement))
    return False


def _image_crc(image: Image.Image) -> str:
    palette = bytes(image.getpalette() or ()).rstrip(b"\0")  # saving may pad it
    return f"{zlib.crc32(image.tobytes(), zlib.crc32(palette)):08x}"
