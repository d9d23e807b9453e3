"""What the columns of a table of clips mean."""

import logging
import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from midway_hub._utils.messages import shown
from midway_hub.media.csv_numbers import NUMBER, Table
from midway_hub.media.lists.rows import ClipList, ListedClip
from midway_hub.media.splits import names_splits

# Titles of columns, in the order of preference
YOUTUBE_ID = "youtube_id"
PATH_COLUMNS = (
    *("path", "file_path", "filepath", "video_path", "clip_path", "file", "file_name", "filename"),
    *("video", "clip", "video_name", "clip_name", YOUTUBE_ID, "video_id"),
)
LABEL_COLUMNS = (
    *("label_name", "class_name", "label", "class", "action", "category", "tag", "label_id", "class_id"),
    *("labels", "target"),
)
SPLIT_COLUMNS = ("split", "subset", "partition", "set")
TIME_COLUMNS = (("time_start", "time_end"), ("start_time", "end_time"))  # in seconds, or as clock times
UNITLESS_COLUMNS = ("start", "end", "start_frame", "end_frame")
BOUND_PAIRS = (  # which may mean anything, unless a table has both; with or without a unit
    *(("from", "to"), ("in", "out"), ("offset", "duration"), ("offset", "length")),
    *(("t0", "t1"), ("t1", "t2"), ("tmin", "tmax")),
)

_UNIT = r"(_?(time|timestamp|frame|sec\w*|ms)|_s)*(_?\(.*\))?"
_BOUND = re.compile(
    r"((\w+_|time|timestamp|frame)?(start|begin|onset|end)|(t_|time_?|timestamp_?|frame_?)?stop)"  # not `bus_stop`
    + _UNIT
)
_OFFSET = re.compile(r"-?\.?\d[\d.,:]* ?(m?s|sec\w*)?")  # unlike a date
_CLOCK = re.compile(r"(?:(?:0 days )?(\d+):)?(\d+):([0-5]\d(?:[.,]\d+)?)")  # pandas writes the days of a Timedelta
_TIME = r"(\d+(?::\d\d){0,2}(?:\.\d*)?)s?"
_INTERVAL = re.compile(rf"[\[( ]*{_TIME} *(?:[,; –-]|to) *{_TIME} *(?:[\])].*)?")  # which others may follow
_INTERVAL_TITLE = re.compile("segment|interval|time|second|frame|span|window|start")

logger = logging.getLogger("midway_hub")


def parse_table(table: Table, positions: Iterable[int], file: Path | None) -> ClipList:
    """Read the clips of a table, given the `row` of each.

    Raises:
        ValueError: It has no column of paths, a time is malformed, or other columns may select parts of its videos.
    """
    if not (path_columns := _columns(table, PATH_COLUMNS)):
        raise ValueError(f"{table.path} has the columns {table.header}; name that of the clips 'path'")
    path_column = path_columns[0]
    label_columns = _columns(table, LABEL_COLUMNS)
    split_column = _split_column(table)

    times = {}
    unused_numbers = []
    if time_titles := next((pair for pair in TIME_COLUMNS if set(pair) <= set(table.header)), None):
        times = _times(table, time_titles)
    else:
        others = _other_columns(table)
        numeric = [title for title, cells in others.items() if any(map(_OFFSET.fullmatch, cells))]
        pairs = [title for title, cells in others.items() if _are_ascending_pairs(cells)]
        _refuse_bounds(table, numeric, [title for title in pairs if _are_times(title, others[title])])
        unused_numbers = [*dict.fromkeys([*numeric, *pairs])]

    clips = [
        ListedClip(
            line=line,
            row=row,
            path=cells[path_column],
            labels=tuple([" ".join(cells[column].split()) for column in label_columns]),
            seconds=times.get(line),
            split="" if split_column is None else cells[split_column].strip(),
        )
        for row, (line, cells) in zip(positions, table.rows, strict=True)
    ]
    if empty := [clip.line for clip in clips if not clip.path]:
        logger.warning("%s: skipped the lines %s, which name no clip", table.path, shown(empty))
    return ClipList(
        file=file,
        clips=[clip for clip in clips if clip.path],
        label_columns=[table.header[column] for column in label_columns],
        has_only_paths=len(table.header) == 1,
        has_header=True,
        has_youtube_ids=table.header[path_column] == YOUTUBE_ID,
        unused_numbers=unused_numbers,
    )


def _columns(table: Table, titles: Sequence[str]) -> list[int]:
    """Return the columns that have one of some titles, in the order of these titles."""
    return [column for title in titles for column, each in enumerate(table.header) if each == title]


def _split_column(table: Table) -> int | None:
    """Return the column of splits. Of several with such a title, one with values such as `train` counts."""
    titled = _columns(table, SPLIT_COLUMNS)
    return max(titled, key=lambda column: names_splits(cells[column] for _, cells in table.rows), default=None)


def _other_columns(table: Table) -> dict[str, list[str]]:
    """Return the filled cells of the columns that have no meaning here, by their titles."""
    known = ("", *PATH_COLUMNS, *LABEL_COLUMNS, *SPLIT_COLUMNS)
    others = [(column, title) for column, title in enumerate(table.header) if title not in known]
    return {title: [cells[column] for _, cells in table.rows if cells[column]] for column, title in others}


def _are_times(title: str, pairs: Iterable[str]) -> bool:
    """Return whether pairs of numbers are times. Whole ones, such as the ages `18-25`, need a title that says so."""
    return _INTERVAL_TITLE.search(title) is not None or any(re.search("[.:s]", pair) for pair in pairs)


def _are_ascending_pairs(cells: Iterable[str]) -> bool:
    """Return whether each cell has two numbers, as `[0.5, 2.0]` or `0:01-0:05`, and mostly the smaller one first."""
    balance = 0
    for cell in cells:
        if not (interval := _INTERVAL.fullmatch(cell)) or NUMBER.fullmatch(cell):  # as with a decimal comma
            return False
        start, end = (float(_in_seconds(time)) for time in interval.groups())
        balance += 1 if start < end else -1
    return balance > 0


def _refuse_bounds(table: Table, numeric: Sequence[str], intervals: Sequence[str]) -> None:
    """Refuse columns that may give the start or the end of parts, as `start_sec` or `End time (ms)` do."""
    bounds = {*UNITLESS_COLUMNS, *intervals, *filter(_BOUND.fullmatch, numeric)}
    for pair in BOUND_PAIRS:
        patterns = (rf"((t|time|timestamp|frame)_?)?{word}(_?point)?{_UNIT}" for word in pair)
        starts, ends = ([name for name in numeric if re.fullmatch(pattern, name)] for pattern in patterns)
        if starts and ends:
            bounds.update(starts, ends)
    if names := [name for name in table.header if name in bounds]:
        raise ValueError(
            f"{table.path} has the columns {', '.join(names)}, which may select parts of its videos; give "
            "time_start and time_end in seconds, or delete these columns to read whole videos"
        )


def _times(table: Table, titles: tuple[str, str]) -> dict[int, tuple[float, float]]:
    """Return the start and end in seconds, by line, of the rows that have them."""
    first, second = map(table.header.index, titles)
    rows = [
        (line, [_in_seconds(cells[first]), _in_seconds(cells[second])])
        for line, cells in table.rows
        if cells[first] or cells[second]
    ]
    numbers = replace(table, header=[*titles], rows=rows).numbers(titles)
    times = {}
    for (line, _), (start, end) in zip(rows, numbers.tolist(), strict=True):
        if not 0 <= start < end:
            raise ValueError(
                f"{table.path}, line {line}: expected 0 <= {' < '.join(titles)}, got {start:g} and {end:g}"
            )
        times[line] = (start, end)
    return times


def _in_seconds(cell: str) -> str:
    """Convert a clock time, such as `00:01:03.90` or `1:03`, to seconds. Any other cell is unchanged."""
    if not (clock := _CLOCK.fullmatch(cell)):
        return cell
    hours, minutes, seconds = clock.groups(default="0")
    return f"{3600 * int(hours) + 60 * int(minutes) + float(seconds.replace(',', '.')):.6f}"
