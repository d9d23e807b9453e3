"""Whether an output is complete and can be read."""

import zipfile
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Literal

import numpy as np
from PIL import Image

from midway_hub._utils.files.json import read_json
from midway_hub.inference.core.array_files import read_metadata
from midway_hub.media.checksums import verify_checksum
from midway_hub.media.clip import ALL_FRAMES, VideoClip
from midway_hub.media.flow.formats import read_flow
from midway_hub.migrations.array_files import predates_checksums

PNG_ENDING = b"IEND\xaeB`\x82"


def inspect_arrays(path: Path) -> tuple[Literal["intact", "unverified", "edited", "damaged"], dict[str, str]]:
    """Return the condition and metadata of a file of arrays. An edit that keeps its size may count as damage."""
    metadata = {}
    with suppress(OSError, ValueError, TypeError):  # another program's array `metadata` may contain anything
        metadata = dict(read_metadata(path))
    condition = verify_checksum(path)
    if condition == "intact":
        return condition, metadata
    if condition == "changed" or not is_readable(path):
        return "damaged", metadata
    return "unverified" if predates_checksums(metadata) else "edited", metadata


def is_readable(path: Path) -> bool:
    """Return whether a file that a job wrote exists, and can be decoded to its end."""
    try:
        return path.is_file() and _decodes(path)
    except ImportError, MemoryError:
        raise
    except Exception:  # decoders raise anything for damaged data
        return False


def _decodes(path: Path) -> bool:
    match path.suffix:
        case ".safetensors":
            read_metadata(path)  # which compares the header with the size
        case ".json":
            return isinstance(read_json(path), dict)
        case ".parquet":
            from pyarrow import parquet

            with path.open("rb") as file:
                deque(parquet.ParquetFile(file).iter_batches(use_threads=False), maxlen=0)
        case ".npz":
            with zipfile.ZipFile(path) as archive:
                return archive.testzip() is None
        case ".mp4":
            with VideoClip.open(path, ALL_FRAMES) as clip:
                deque(clip, maxlen=0)
                return not clip.note
        case ".png":
            with Image.open(path) as image:
                image.verify()  # which stops before the last bytes
            return path.read_bytes().endswith(PNG_ENDING)
        case ".jpg" | ".webp":
            with Image.open(path) as image:
                image.load()
        case ".npy":
            np.load(path)  # an edited array may have any shape
        case _:
            read_flow(path)
    return True
