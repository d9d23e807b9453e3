"""Query points for tracking, from text, from a CSV file or inside a mask."""

import math
import re
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import numpy as np

from midway_hub.media.csv_numbers import Table, read_table
from midway_hub.tracking.points.backend import grid_points

SUMMARY_LABEL = re.compile(r"((grand|sub)[ -]?)?(totals?|sum|mean|average|median)\W*", re.IGNORECASE)
FRAME_COLUMNS = ("frame", "frames", "t", "frame_index", "frame_idx", "frame_number", "frame_id", "query_frame")
TIME_COLUMNS = ("time", "seconds", "timestamp", "time_(s)", "time_s")
FRAME_LIMIT = 2**53  # cells are parsed as float64, which cannot tell larger frame numbers apart
FRAME_IN_NAME = re.compile(r"(\d+)(?:\.[a-z]+)?$", re.IGNORECASE)  # as in DeepLabCut's `img004.png`
MASK_POINTS = 64  # about as many points are spread over a mask by default


def parse_queries(values: Iterable[str], *, default_frame: int = 0) -> list[tuple[float, float, int]]:
    """Parse query points, as `midway-hub track --points` takes them.

    Args:
        values: Each is `X,Y` or `X,Y@FRAME`, several of these separated by semicolons, or the path of a CSV file.
        default_frame: The frame of points that name none.

    Returns:
        x and y in pixels, and the frame, of every point.

    Raises:
        ValueError: A point is malformed; and as `read_queries`.
    """
    points: list[tuple[float, float, int]] = []
    for value in values:
        if is_points_file(value):
            coordinates, frames = read_queries(Path(value).expanduser(), default_frame=default_frame)
            points += [(x, y, frame) for (x, y), frame in zip(coordinates.tolist(), frames.tolist(), strict=True)]
        else:
            points += [_parse_query(query, default_frame) for query in value.split(";") if query.strip()]
    return points


def is_points_file(value: str) -> bool:
    """Return whether a value of `parse_queries` names a file, rather than listing points."""
    return value.lower().endswith((".csv", ".tsv", ".txt")) or ("," not in value and Path(value).is_file())


def _parse_query(query: str, default_frame: int) -> tuple[float, float, int]:
    point, at, frame = query.partition("@")
    with suppress(ValueError):
        x, y = map(float, point.split(","))
        if not at or frame.strip().isdecimal():
            return x, y, int(frame) if at else default_frame
    raise ValueError(f"points must be X,Y;X,Y or X,Y@FRAME, in pixels, such as '120,80;300,95@30'; got {query!r}")


def read_queries(path: str | Path, *, default_frame: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """Read query points from a CSV file with the columns `x`, `y` and, optionally, `frame`.

    Other columns are ignored, with two exceptions. Without `frame`, a column that may give times or frames in another
    way, such as ImageJ's `Slice`, is refused. So is a later row that has a label such as `Total` or `Mean`.

    Args:
        path: The file, as a program or a spreadsheet saved it.
        default_frame: The frame of all points if there is no such column.

    Returns:
        x and y in pixels (P, 2) float64, and the frame of each point (P,) int64, from 0.

    Raises:
        ValueError: A column is missing or a value is invalid or ambiguous; the message names the line.
    """
    return queries_from_table(read_table(path, ("x", "y")), default_frame=default_frame)


def _refuse_summaries(table: Table, points: np.ndarray) -> None:
    """Refuse a row that is labelled as a summary of the rows above. A point may be called `median`, as on a road."""
    for row, (line, cells) in enumerate(table.rows):
        label = next(filter(SUMMARY_LABEL.fullmatch, cells), None)
        if label is None or row == 0:
            continue
        if "median" not in label.lower() or np.abs(points[row] - np.median(points[:row], axis=0)).max() < 1:
            raise ValueError(
                f"{table.path}, line {line}: {label!r} sums up other rows, and is not a point; delete the row"
            )


def queries_from_table(table: Table, *, default_frame: int = 0) -> tuple[np.ndarray, np.ndarray]:
    """Do as `read_queries` for a table with the columns `x` and `y`."""
    path = table.path
    points = table.numbers(("x", "y"))
    _refuse_summaries(table, points)
    column = table.find(FRAME_COLUMNS)
    if column is None:
        if table.header[0] == "coords":
            return points, _deeplabcut_frames(table)
        if other := next(filter(_may_name_frames, table.header), None):
            raise ValueError(f"{path} has a column {other!r} but no column 'frame'; add one with frame numbers, from 0")
        return points, np.full(len(points), default_frame, dtype=np.int64)

    frames = table.numbers((column,))[:, 0]
    for (line, _), frame in zip(table.rows, frames, strict=True):
        if not (0 <= frame < FRAME_LIMIT and frame.is_integer()):
            raise ValueError(f"{path}, line {line}: {column} must be a frame number, from 0, got {frame:g}")
    return points, frames.astype(np.int64)


def _may_name_frames(column: str) -> bool:
    """Return whether a column gives times or frames in an unknown way; ImageJ's slices, for example, count from 1."""
    return column in TIME_COLUMNS or "frame" in column or column.startswith("slice")


def _deeplabcut_frames(table: Table) -> np.ndarray:
    """Read the frames from DeepLabCut's row labels, which end with a frame number or with the name of its image."""
    label_column = table.header.index("x") - 1
    frames = []
    for line, cells in table.rows:
        number = FRAME_IN_NAME.search(cells[label_column])
        if number is None or int(number[1]) >= FRAME_LIMIT:
            raise ValueError(
                f"{table.path}, line {line}: {cells[label_column]!r} has no frame number; add a column 'frame', from 0"
            )
        frames.append(int(number[1]))
    return np.array(frames, dtype=np.int64)


def mask_points(mask: np.ndarray, across: int | None = None) -> np.ndarray:
    """Return the points of a regular grid that lie inside a mask.

    Args:
        mask: (H, W), nonzero on the object.
        across: Points per row of the grid over the whole frame; default: so that about 64 are inside the mask.

    Returns:
        (P, 2) float64, x and y in pixels.

    Raises:
        ValueError: The mask is empty, or no point of the grid is inside it.
    """
    if mask.ndim != 2:
        raise ValueError(f"the mask must have shape (H, W), got {mask.shape}")
    if not mask.any():
        raise ValueError("the mask is empty; mark the object to track with nonzero pixels")
    if across is None:
        rows, columns = np.nonzero(mask)
        step = max(1, math.isqrt(len(rows) // MASK_POINTS))
        # The grid passes through a pixel of the mask, so that even a thin one gets points.
        middle = len(rows) // 2
        on_grid = ((rows - rows[middle]) % step == 0) & ((columns - columns[middle]) % step == 0)
        return np.stack([columns[on_grid], rows[on_grid]], axis=1).astype(np.float64)

    points = grid_points((mask.shape[0], mask.shape[1]), across)
    columns, rows = points.round().astype(int).T
    inside = mask[rows, columns] != 0
    if not inside.any():
        raise ValueError(f"the mask contains no point of a grid with {across} per row; use a finer grid or the default")
    return points[inside]
