"""A table with one vector of features per frame, and its .csv and .npz files."""

import re
import zipfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.atomic import whole_file
from midway_hub._utils.messages import some_of
from midway_hub.inference.core.saved_frames import HEADER
from midway_hub.media.sources import StrPath
from midway_hub.media.tables import write_csv

TABLES = (".npz", ".csv")
PART_COLUMNS = ("part_start", "part_end")  # in seconds
_OWN_COLUMN = re.compile(r"sources?|frames?|seconds|timestamps|parts|part_start|part_end|features|feature_\d+")


@dataclass(frozen=True)
class FeatureTable:
    """Features of frames, one row each, ordered by file name, part and frame.

    Attributes:
        sources: For each of the n rows, the name of its image or video.
        frames: (n,) int64, frame numbers; 0 for images.
        timestamps: (n,) float64, seconds since the first frame; 0 for images.
        features: (n, D).
        parts: (n, 2) float64, the start and the end in seconds of the part of a video that each row is of, with 0 and
            infinity for a whole video. None if there are no parts.
    """

    sources: tuple[str, ...]
    frames: np.ndarray
    timestamps: np.ndarray
    features: np.ndarray
    parts: np.ndarray | None = None

    def __len__(self) -> int:
        return len(self.sources)

    def arrays(self) -> dict[str, np.ndarray]:
        """Return the columns by name, as an .npz stores them."""
        return {name: np.asarray(column) for name, column in vars(self).items() if column is not None}

    def save(self, path: StrPath) -> Path:
        """Write the table.

        Args:
            path: An .npz (arrays by name), or a .csv for spreadsheets and pandas. In a .csv, a name that a spreadsheet
                would take for a formula begins with `'`.

        Returns:
            The path.

        Raises:
            ValueError: The extension is neither.
        """
        path = table_path(path)
        if path.suffix == ".csv":
            columns: dict[str, Any] = {
                "source": self.sources,
                "frame": self.frames,
                "seconds": self.timestamps,
            }
            if self.parts is not None:
                columns |= zip(PART_COLUMNS, self.parts.T, strict=True)
            columns |= {f"feature_{index}": column for index, column in enumerate(self.features.T)}
            return write_csv(path, [*columns], zip(*columns.values(), strict=True))
        with whole_file(path) as partial, partial.open("wb") as file:
            np.savez(file, **self.arrays())  # type: ignore[arg-type]
        return path


def table_path(path: StrPath) -> Path:
    """Return where a table is written; a ValueError refuses other extensions."""
    path = Path(path)
    if path.suffix not in TABLES:
        raise ValueError(f"a table is written as {' or '.join(TABLES)}, got {path.name!r}")
    return path


def check_own_columns(path: Path) -> None:
    """Raise a FileExistsError if saving a `FeatureTable` would replace a table to which columns have been added."""
    columns: list[str] = []
    if path.suffix == ".csv" and path.is_file():
        with path.open(encoding="utf-8-sig", errors="replace") as file:
            columns = [name.strip('"') for name in re.split("[,;\t]", file.readline().strip())]
    elif path.suffix == ".npz" and zipfile.is_zipfile(path):
        with np.load(path) as archive:
            columns = [name for name in archive.files if name != HEADER]
    added = [name for name in columns if name and not _OWN_COLUMN.fullmatch(name)]
    if added and any(map(_OWN_COLUMN.fullmatch, columns)):
        raise FileExistsError(
            f"{path} has the further columns {some_of(added)}; choose another name, or replace it with --overwrite"
        )
