"""Writing NumPy's files atomically."""

from pathlib import Path
from types import SimpleNamespace
from typing import IO, Any, cast

import numpy as np

from midway_hub._utils.files import whole_file


def write_npy(file: IO[bytes], array: np.ndarray) -> None:
    """Write an array to an open file. Given the file itself, NumPy would not notice a full disk in the last block."""
    np.save(cast("IO[bytes]", SimpleNamespace(write=file.write)), array, allow_pickle=False)


def save_npy(path: Path, array: np.ndarray) -> None:
    """Write an array as .npy."""
    with whole_file(path) as partial, partial.open("wb") as file:
        write_npy(file, array)


def save_npz(path: Path, **arrays: Any) -> None:
    """Write arrays as a compressed .npz."""
    with whole_file(path) as partial, partial.open("wb") as file:
        np.savez_compressed(file, **arrays)
