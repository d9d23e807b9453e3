"""The points that `track` is given, in any of their forms, as coordinates and frames."""

import os
from collections.abc import Mapping, Sequence
from numbers import Integral
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image
from torch import Tensor

from midway_hub._utils.messages import shown
from midway_hub._utils.urls import redact_urls
from midway_hub.media.csv_numbers import Table, column_name, read_table
from midway_hub.media.finding import kind_of
from midway_hub.segmentation.labels.prompts import foreground_mask
from midway_hub.tracking.points.backend import checked_points, checked_query_frames, grid_points
from midway_hub.tracking.points.queries import mask_points, parse_queries, queries_from_table

DEFAULT_GRID = 10  # points per row when none are given
WITH_FRAME = 3  # columns of points that name their frame


def query_points(
    points: Any, size: tuple[int, int], *, frame: int = 0, grid: int | None = None
) -> tuple[np.ndarray, np.ndarray]:
    """Read the `points` of `track`.

    Args:
        points: As for `track`.
        size: Height and width of the frames.
        frame: The frame of points that do not name theirs.
        grid: Points per row, if `points` is a mask or None.

    Returns:
        x and y in pixels (N, 2) float64, and the frame of each point in the original video (N,) int64.

    Raises:
        FileNotFoundError: They name a file that does not exist.
        ValueError: They are in none of these forms, a mask has another size than the frames, or `grid` does not apply.
    """
    if isinstance(points, Integral) and not isinstance(points, bool) and grid is None:
        points, grid = None, int(points)
    if isinstance(points, str) and "," in points and not os.access(points, os.F_OK) and not kind_of(points):
        points = [points]
    if isinstance(points, list | tuple):
        points = _expand_list(points, frame)
    if isinstance(points, str | os.PathLike):
        points = Path(points).expanduser()
        if not points.exists():
            shown = redact_urls(str(points))
            raise FileNotFoundError(
                f"there is no file {shown}; pass the points as a list such as [(10, 20)], a CSV file or a mask"
            )

    table = read_table(points, ("x", "y")) if isinstance(points, Path) and kind_of(points) != "image" else None
    table = table or _as_table(points)
    if table is None and not isinstance(points, Path | Image.Image | None):
        points = _as_matrix(points)
    is_list = isinstance(points, np.ndarray) and points.dtype != bool and points.shape != size
    if table is None and not is_list:
        coordinates = spread_points(size, grid, points)
        return coordinates, checked_query_frames(frame, len(coordinates))

    if grid is not None:
        raise ValueError(f"pass either points or a grid, got both (grid={grid!r})")
    if table is not None:
        return queries_from_table(table, default_frame=frame)
    if points.size and points.shape[1] not in (2, WITH_FRAME):
        raise ValueError(
            f"points must be (N, 2) for x and y, (N, 3) for x, y and frame, or a mask of the frames' shape {size}; "
            f"got shape {points.shape}"
        )
    frames = points[:, 2] if points.shape[1] == WITH_FRAME else frame
    return checked_points(points[:, :2]), checked_query_frames(frames, len(points))


def spread_points(size: tuple[int, int], grid: int | None, mask: Any) -> np.ndarray:
    """Return a grid of points over frames of a height and width, or over a mask."""
    if mask is None:
        return grid_points(size, min(DEFAULT_GRID, size[1]) if grid is None else grid)
    pixels = foreground_mask(mask)
    if pixels.shape != size:
        shape = "×".join(map(str, pixels.shape))
        raise ValueError(
            f"the mask is {shape} pixels (height×width), but the frames are {size[0]}×{size[1]}; resize it to match"
        )
    return mask_points(pixels, grid)


def _expand_list(points: Sequence[Any], frame: int) -> Sequence[Any]:
    """Parse the text and the files in a list of points. If only some points name a frame, the others get `frame`."""
    rows: list[Any] = []
    for item in points:
        rows += parse_queries([os.fspath(item)], default_frame=frame) if isinstance(item, str | os.PathLike) else [item]
    if {len(row) if isinstance(row, list | tuple) else 0 for row in rows} == {2, WITH_FRAME}:
        return [(*row, frame)[:WITH_FRAME] for row in rows]
    return rows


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
