"""The points that `track` is given, in any of their forms, as coordinates and frames."""

import os
from collections.abc import Mapping
from numbers import Integral
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image
from torch import Tensor

from midway_hub.analysis.queries import queries_from_table, read_queries
from midway_hub.analysis.tracking import checked_points, checked_query_frames
from midway_hub.apply.tracks import spread_points
from midway_hub.media.csv_numbers import Table, column_name
from midway_hub.media.files import shown
from midway_hub.media.finding import kind_of

WITH_FRAME = 3  # columns of points that name their frame


def query_points(points: Any, size: tuple[int, int]) -> tuple[np.ndarray, np.ndarray]:
    """Read the `points` of `track`.

    Args:
        points: As for `track`.
        size: Height and width of the frames.

    Returns:
        x and y in pixels (N, 2) float64, and the frame of each point in the original video (N,) int64.

    Raises:
        FileNotFoundError: They name a file that does not exist.
        ValueError: They are in none of these forms, or a mask has another size than the frames.
    """
    frames: Any = 0
    if points is None or (isinstance(points, Integral) and not isinstance(points, bool)):
        coordinates = spread_points(size, None if points is None else int(points), None)
    elif isinstance(points, str | os.PathLike):
        path = Path(points).expanduser()
        if not path.exists():
            raise FileNotFoundError(
                f"there is no file {path}; pass the points as a list such as [(10, 20)], a CSV file or a mask"
            )
        if kind_of(path) != "image":
            return read_queries(path)
        coordinates = spread_points(size, None, path)
    elif isinstance(points, Image.Image):
        coordinates = spread_points(size, None, points)
    elif (table := _as_table(points)) is not None:
        return queries_from_table(table)
    else:
        array = _as_matrix(points)
        if array.dtype == bool or array.shape == size:
            coordinates = spread_points(size, None, array)
        elif array.shape[1] in (2, WITH_FRAME):
            coordinates = checked_points(array[:, :2])
            frames = array[:, 2] if array.shape[1] == WITH_FRAME else 0
        else:
            raise ValueError(
                f"points must be (N, 2) for x and y, (N, 3) for x, y and frame, or a mask of the frames' shape {size}; "
                f"got shape {array.shape}"
            )
    return coordinates, checked_query_frames(frames, len(coordinates))


def _as_table(points: Any) -> Table | None:
    """Return the named columns of a data frame, a dict or a structured array; None for points without x and y."""
    if isinstance(points, np.ndarray):
        titles = list(points.dtype.names or ())
    else:
        titles = list(points if isinstance(points, Mapping) else getattr(points, "columns", ()))
    header = [column_name(str(title)) for title in titles]
    if header.count("x") != 1 or header.count("y") != 1:
        return None

    columns = [np.atleast_1d(points[title]).tolist() for title in titles]
    lengths = sorted({len(column) for column in columns})
    if len(lengths) > 1 or lengths == [0]:
        raise ValueError(f"the columns of points must have the same length, at least 1; got {lengths}")
    rows = [(number, list(map(str, row))) for number, row in enumerate(zip(*columns, strict=True), start=1)]
    return Table("points", header, rows, delimiter=",")


def _as_matrix(points: Any) -> np.ndarray:
    """Return numbers as an array with two axes; a single point becomes one row, and OpenCV's (N, 1, 2) N rows."""
    if isinstance(points, Tensor):
        points = points.detach().cpu()
        points = points.float() if points.is_floating_point() else points  # NumPy has no bfloat16
    try:
        array = np.atleast_2d(points)
    except ValueError:  # rows of different lengths
        array = np.empty(0)
    if array.shape[1:] == (1, 2):
        array = array[:, 0]
    if array.ndim != 2 or array.dtype.kind not in "biuf":
        got = f"shape {tuple(points.shape)}" if hasattr(points, "shape") else shown(points)
        raise ValueError(f"points must be rows of (x, y) or (x, y, frame), a CSV file or a mask; got {got}")
    return array
