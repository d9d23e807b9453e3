"""Whether an output is complete and can be read. It decides for files that have no receipt, and so no checksum."""

import math
import os
import zipfile
from collections import deque
from pathlib import Path
from typing import IO

import numpy as np
from PIL import Image

from midway_hub.inference.feature_files import read_metadata
from midway_hub.media.clip import ALL_FRAMES, VideoClip
from midway_hub.media.files import read_json
from midway_hub.media.flow.formats import FLO_HEADER, FLO_MAGIC, read_flow

ENDINGS = {".png": b"IEND\xaeB`\x82", ".jpg": b"\xff\xd9"}
HEADER_BYTES = 64
FLOAT_BYTES = 4
HDF5_MAGIC = b"\x89HDF\r\n\x1a\n"


def is_readable(path: Path) -> bool:
    """Return whether a file that a job wrote exists, and can be decoded to its end."""
    try:
        return path.is_file() and _decodes(path)
    except (ImportError, MemoryError):
        raise
    except Exception:  # decoders raise anything for damaged data
        return False


def _decodes(path: Path) -> bool:
    match path.suffix:
        case ".safetensors":
            read_metadata(path)  # which compares the header with the size
            return True
        case ".json":
            return isinstance(read_json(path), dict)
        case ".parquet":
            from pyarrow import parquet

            with path.open("rb") as file:
                deque(parquet.ParquetFile(file).iter_batches(use_threads=False), maxlen=0)
            return True
        case ".npz":
            with zipfile.ZipFile(path) as archive:
                return archive.testzip() is None
        case ".mp4":
            with VideoClip.open(path, ALL_FRAMES) as clip:
                deque(clip, maxlen=0)
                return not clip.note
        case ".png" | ".jpg" | ".webp":
            with Image.open(path) as image:
                image.verify() if path.suffix == ".png" else image.load()
        case ".flo5":
            read_flow(path)
    return is_complete(path)


def is_complete(path: Path) -> bool:
    """Return whether a file that a job wrote still has its full length, as an interrupted copy does not."""
    try:
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            if ending := ENDINGS.get(path.suffix):
                file.seek(-len(ending), os.SEEK_END)
                return file.read() == ending
            if path.suffix == ".npz":
                return zipfile.is_zipfile(file)  # its directory is at the end
            return size == _declared_size(file, path.suffix)
    except (OSError, ValueError):
        return False


def _declared_size(file: IO[bytes], suffix: str) -> int:
    """Return the size in bytes that a file's header implies; a ValueError refuses an invalid header."""
    if suffix == ".npy":
        np.lib.format.read_magic(file)
        shape, _, dtype = np.lib.format.read_array_header_1_0(file)
        return file.tell() + math.prod(shape) * dtype.itemsize
    if suffix == ".pfm":
        _, sides, _ = (file.readline(HEADER_BYTES) for _ in range(3))
        width, height = map(int, sides.split())
        return file.tell() + 3 * FLOAT_BYTES * width * height

    header = file.read(HEADER_BYTES).ljust(HEADER_BYTES, b"\0")
    if suffix == ".flo" and header.startswith(FLO_MAGIC):
        _, width, height = FLO_HEADER.unpack_from(header)
        return FLO_HEADER.size + 2 * FLOAT_BYTES * width * height
    if suffix == ".webp" and header.startswith(b"RIFF"):
        return 8 + int.from_bytes(header[4:8], "little")
    if suffix == ".flo5" and header.startswith(HDF5_MAGIC):
        # The end-of-file address of the superblock, whose position depends on its version
        start = {0: 40, 1: 44}.get(header[len(HDF5_MAGIC)], 28)
        return int.from_bytes(header[start : start + 8], "little")
    raise ValueError(f"not a {suffix} file: it starts with {header[:8]!r}")
