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
from midway_hub.media.csv_numbers import Table, column_name
from midway_hub.media.finding import kind_of
from midway_hub.segmentation.labels.prompts import foreground_mask
from midway_hub.tracking.points.backend import checked_points, checked_query_frames, grid_points
from midway_hub.tracking.points.queries import mask_points, parse_queries, queries_from_table, read_queries

DEFAULT_GRID = 10  # points per row when none are given


def query_points(
    points: Any, size: tuple[int, int], *, frame: int = 0, grid: int | None = None
) -> tuple[np.ndarray, np.ndarray]:
    """Read the `points` of `track`.

    Args:
        points: Coordinates as an array, a list, text, a table or a CSV file; a mask to spread a grid over; the number
            of points per row of a grid; or None for the default grid. `track` describes each form.
        size: Height and width of the frames.
        frame: The frame of points that do not name theirs.
        grid: Points per row, if `points` is a mask or None.

    Returns:
        x and y in pixels (N, 2) float64, and the frame of each point in the original video (N,) int64.

    Raises:
        FileNotFoundError: `points` names a file that does not exist.
        ValueError: `points` has none of these forms, a mask has another size than the frames, or `grid` is passed
            together with coordinates.
    """
    if isinstance(points, Integral) and not isinstance(points, bool) and grid is None:
        points, grid = None, int(points)

    rows = _read_rows(points, size, frame)
    if rows is None:
        rows = spread_points(size, grid, mask=points)
    elif grid is not None:
        raise ValueError(f"pass either points or a grid, got both (grid={grid!r})")
    elif rows.size and rows.shape[1] not in (2, 3):
        raise ValueError(
            f"points must be (N, 2) for x and y, (N, 3) for x, y and frame, or a mask of the frames' shape {size}; "
            f"got shape {rows.shape}"
        )

    coordinates, frames = np.hsplit(rows, [2])
    return checked_points(coordinates), checked_query_frames(frames[:, 0] if frames.size else frame, len(rows))


def spread_points(size: tuple[int, int], grid: int | None, mask: Any) -> np.ndarray:
    """Return a grid of points over frames of a height and width, or over a mask."""
    if mask is None:
        return grid_points(size, min(DEFAULT_GRID, size[1]) if grid is None else grid)
    pixels = foreground_mask(mask)
    if pixels.shape != size:
        raise ValueError(
            f"the mask is {pixels.shape[0]}×{pixels.shape[1]} pixels (height×width), but the frames are "
            f"{size[0]}×{size[1]}; resize it to match"
        )
    return mask_points(pixels, grid)


def _read_rows(points: Any, size: tuple[int, int], frame: int) -> np.ndarray | None:
    """Return points as rows of (x, y) or (x, y, frame); None if `points` is a mask or None."""
    match points:
        case None | Image.Image():
            return None
        case str() if _is_coordinate_text(points):
            return _array_rows(parse_queries([points], default_frame=frame), size)
        case str() | os.PathLike():
            return _file_rows(Path(points).expanduser(), frame)
        case list() | tuple():
            return _array_rows(_expand_list(points, frame), size)
        case _ if table := _as_table(points):
            return np.column_stack(queries_from_table(table, default_frame=frame))
        case _:
            return _array_rows(points, size)


def _is_coordinate_text(text: str) -> bool:
    """Return whether a string lists points, like `"120,80;300,95@30"`. The name of a file may contain commas too."""
    return "," in text and not os.access(text, os.F_OK) and kind_of(text) is None


def _file_rows(path: Path, frame: int) -> np.ndarray | None:
    """Return the rows (x, y, frame) of a CSV file; None for an image, which is a mask."""
    if not path.exists():
        raise FileNotFoundError(
            f"there is no file {redact_urls(str(path))}; pass the points as a list such as [(10, 20)], a CSV file or "
            "a mask"
        )
    return None if kind_of(path) == "image" else np.column_stack(read_queries(path, default_frame=frame))


def _expand_list(points: Sequence[Any], frame: int) -> Sequence[Any]:
    """Parse the text and the files in a list of points. If only some points name a frame, the others get `frame`."""
    rows: list[Any] = []
    for item in points:
        rows += parse_queries([os.fspath(item)], default_frame=frame) if isinstance(item, str | os.PathLike) else [item]
    if all(isinstance(row, list | tuple) for row in rows) and set(map(len, rows)) == {2, 3}:
        return [row if len(row) == 3 else (*row, frame) for row in rows]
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


def _array_rows(points: Any, size: tuple[int, int]) -> np.ndarray | None:
    """Return an array, a tensor or nested lists as rows; None for a mask, which is boolean or of the frames' size.

    A single point becomes one row, and OpenCV's (N, 1, 2) becomes N rows.
    """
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
    return None if array.dtype == bool or array.shape == size else array
