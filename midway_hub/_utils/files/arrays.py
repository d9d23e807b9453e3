"""Writing files of arrays."""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import IO, Any, cast

import numpy as np

from midway_hub._utils.files.atomic import whole_file


def write_npy(file: IO[bytes], array: np.ndarray) -> None:
    """Write an array to an open file. Given the file itself, NumPy would not notice a full disk in the last block."""
    np.save(cast("IO[bytes]", SimpleNamespace(write=file.write)), array, allow_pickle=False)


def save_npy(path: Path, array: np.ndarray) -> None:
    """Write an array as .npy."""
    with whole_file(path) as partial, partial.open("wb") as file:
        write_npy(file, array)


def save_npz(path: Path, /, **arrays: Any) -> None:
    """Write arrays as a compressed .npz."""
    with whole_file(path) as partial, partial.open("wb") as file:
        np.savez_compressed(file, **arrays)


def safetensors_header(arrays: Mapping[str, tuple[str, Iterable[int], int]], metadata: Mapping[str, str]) -> bytes:
    """Return what begins a safetensors file, whose library would want all arrays in memory at once.

    `arrays` gives type code, shape and size in bytes of each, in the order in which they follow.
    """
    header: dict[str, object] = {"__metadata__": dict(metadata)}
    end = 0
    for name, (code, shape, size) in arrays.items():
        start, end = end, end + size
        header[name] = {"dtype": code, "shape": [*shape], "data_offsets": [start, end]}
    text = json.dumps(header, ensure_ascii=False, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text
