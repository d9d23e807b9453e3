"""Parse lists of clips: text files, CSV tables, data frames, and the annotations of UCF101 and Kinetics.

Nothing here looks for the clips, which need not exist. `clip_lists` finds them.
"""

import logging
import os
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from midway_hub._utils.messages import shown
from midway_hub.media import finding
from midway_hub.media.csv_numbers import DELIMITERS, HEADER_LINES, Table, column_name, split_records, split_rows
from midway_hub.media.listed_paths import folder_name, normal_path
from midway_hub.media.path_lists import COMMENT
from midway_hub.media.splits import names_splits
from midway_hub.media.text import TOTAL, read_lines

# Titles of columns; of several that a table has, the first counts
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
TIME_COLUMNS = (("time_start", "time_end"), ("start_time", "end_time"))  # in seconds
UNITLESS_COLUMNS = ("start", "end", "start_frame", "end_frame")
BOUND_PAIRS = (  # which may mean anything, unless a table has both; with or without a unit
    *(("from", "to"), ("in", "out"), ("offset", "duration"), ("offset", "length")),
    *(("t0", "t1"), ("t1", "t2"), ("tmin", "tmax")),
)

CLASS_INDEX = "classInd.txt"  # UCF101's numbers and names of the classes

_END = "end"  # an added last line, which becomes part of a cell if a quotation mark is open
_EXTENSIONS = "|".join(map(re.escape, (*finding.VIDEO_SUFFIXES, *finding.IMAGE_SUFFIXES)))
_FILE_AND_REST = re.compile(rf"(.+(?:{_EXTENSIONS})[\"'”’]?)(?:[\s,;|]+(.*))?", re.IGNORECASE)
_FOLDER_AND_REST = re.compile(r"(.+?)(?:\s*[\t,;|](.*)|\s+((?:\d+\s+)?\d+))")
_OTHER_HEADER = re.compile(r'"?([a-z_ ]+)"?[\t,;|] *"?(labels?|class|(label|class)[_ ](name|id))"?\W*', re.IGNORECASE)
_NUMBERS = re.compile(r"\d+(\s+\d+)+")
_UNIT = r"(_?(time|timestamp|frame|sec\w*|ms)|_s)*(_?\(.*\))?"
_BOUND = re.compile(
    r"((\w+_|time|timestamp|frame)?(start|begin|onset|end)|(t_|time_?|timestamp_?|frame_?)?stop)"  # not `bus_stop`
    + _UNIT
)
_OFFSET = re.compile(r"-?\.?\d[\d.,:]* ?(m?s|sec\w*)?")  # unlike a date
_REMARK = re.compile(r"(^|\s)#.*")

logger = logging.getLogger("midway_hub")


type IsClip = Callable[[str], object]
"""Says whether a text is the path of a known clip. It settles lines such as `take 2`, which may end with a label."""


@dataclass(frozen=True, slots=True)
class ListedClip:
    """One line of a list.

    Attributes:
        line: Its number, from 1.
        row: Its position from 0 among the lines below the header that are not blank, as pandas counts them.
        path: As the list writes it. Once the clip is located, it is absolute or relative to the list's folder.
        label: Its class; empty if the line lacks one, and None if the list has only paths.
        seconds: Start and end of the part of the video that is meant, if the list gives them.
        split: The name of its split, such as `train`, if a table gives it.
        listed_path: Once the clip is located, what its features record of the written path; see `listed_paths`.
    """

    line: int
    row: int
    path: str
    label: str | None = None
    seconds: tuple[float, float] | None = None
    split: str = ""
    listed_path: str = ""


@dataclass(frozen=True)
class ClipList:
    """A parsed list.

    Attributes:
        clips: In the order of their lines, repeated ones too.
        has_labels: Whether it has a column of labels, even an empty one.
        is_path_per_line: Whether it has neither labels nor a header.
        has_youtube_ids: Whether the paths are ids of YouTube videos, as in Kinetics.
        comments: The number of comment lines in a list without a header.
        unused_numbers: If the list gives no times, the titles of its numeric columns that have no meaning here.
    """

    clips: list[ListedClip]
    has_labels: bool
    is_path_per_line: bool = False
    has_youtube_ids: bool = False
    comments: int = 0
    unused_numbers: Sequence[str] = ()


def parse_lines(lines: Sequence[str], listing: Path, is_clip: IsClip) -> ClipList:
    """Parse the lines of the file `listing`: a table with a header, or lines of a path that a label may follow.

    Raises:
        ValueError: A line is malformed.
    """
    lines = _without_total(lines, is_clip)
    header = _find_header(lines, listing, is_clip)
    parsed = _parse_plain(lines, listing, is_clip) if header is None else _parse_table(*_table(lines, listing, *header))
    return replace(parsed, clips=_with_class_names(parsed.clips, listing))


def parse_data_frame(frame: Any) -> ClipList:
    """Parse a data frame of pandas or Polars. Its lines are numbered from 1.

    Raises:
        ValueError: It has no column of paths, or a time is malformed.
    """
    titles = [*frame.columns]
    columns = [["" if is_missing_value(cell) else str(cell) for cell in frame[title]] for title in titles]
    rows = [(number, [*cells]) for number, cells in enumerate(zip(*columns, strict=True), start=1)]
    table = Table("the table", [column_name(str(title)) for title in titles], rows, delimiter=",")
    return _parse_table(table, range(len(rows)))


def trimmed_name(youtube_id: str, seconds: tuple[float, float]) -> str:
    """Return what the official download of Kinetics calls a clip, without the extension."""
    return f"{youtube_id}_{int(seconds[0]):06d}_{int(seconds[1]):06d}"


def is_missing_value(item: Any) -> bool:
    """Return whether an item is what an empty cell of a table becomes: None, NaN or pandas' NA."""
    return item is None or (not isinstance(item, str | os.PathLike | Iterable) and str(item) in ("nan", "<NA>"))


def _without_total(lines: Sequence[str], is_clip: IsClip) -> Sequence[str]:
    """Remove the row of totals that a spreadsheet adds at the end, unless a clip has that name."""
    last = next((index for index in reversed(range(len(lines))) if lines[index].strip(" \t,;|")), 0)
    cells = [cell.strip(' "') for cell in re.split(r"[\t,;|]|\s+(?=\d)", lines[last].strip(" \t,;|"))]
    if not TOTAL.fullmatch(cells[0]) or is_clip(lines[last]) or is_clip(cells[0]):
        return lines
    return lines if any(re.search(r"[^\W\d]", cell) for cell in cells[1:]) else lines[:last]  # totals are numbers


# -- tables ------------------------------------------------------------------------------------------------------------
def _find_header(lines: Sequence[str], listing: Path, is_clip: IsClip) -> tuple[int, str, list[str]] | None:
    """Find the first line that names a column of paths, and preferably one of labels.

    Returns:
        Its number from 1, its delimiter and its titles.
    """
    headers = []
    for line, text in enumerate(lines[:HEADER_LINES], start=1):
        if is_clip(text) or _FILE_AND_REST.fullmatch(text.strip()):
            break  # the clips have begun
        for delimiter in DELIMITERS:
            header = [column_name(cell) for _, cells in split_rows([text], delimiter, listing) for cell in cells]
            while header and not header[-1]:
                header.pop()
            has_labels = _column(header, LABEL_COLUMNS) is not None
            is_plain_title = not has_labels and (delimiter == " " or text.startswith(COMMENT))
            if _column(header, PATH_COLUMNS) is not None and not is_plain_title:
                headers.append((not has_labels, line, delimiter, header))
    return min(headers, key=lambda each: each[:2])[1:] if headers else None


def _table(
    lines: Sequence[str], listing: Path, header_line: int, delimiter: str, header: list[str]
) -> tuple[Table, list[int]]:
    """Return the rows below a header that have data, and the position of each among all rows."""
    rows = []
    positions = []
    *records, (_, last) = split_records([*lines, _END], delimiter, listing)
    if last != [_END]:
        line = records[-1][0] + 1 if records else 1
        raise ValueError(f"{listing}, line {line}: a quotation mark is never closed; close it, or write it twice")
    for position, (line, cells) in enumerate(record for record in records if record[0] > header_line):
        is_comment = cells[0].startswith(COMMENT) and not finding.kind_of(cells[0]) and not any(cells[1:])
        if not any(cells) or is_comment or cells[0].startswith(f"{COMMENT} "):
            continue
        if any(cells[len(header) :]):
            raise ValueError(
                f"{listing}, line {line}: {len(cells)} cells for {len(header)} columns; put quotes around a value "
                f"that contains {delimiter!r}"
            )
        cells += [""] * (len(header) - len(cells))
        repeats_header = all(column_name(cell) == title for cell, title in zip(cells, header, strict=False))
        if not repeats_header:  # as files that were joined do
            rows.append((line, cells))
            positions.append(position)
    return Table(listing, header, rows, delimiter), positions


def _parse_table(table: Table, positions: Iterable[int]) -> ClipList:
    path_column = _column(table.header, PATH_COLUMNS)
    if path_column is None:
        raise ValueError(f"{table.path} has the columns {table.header}; name that of the clips 'path'")
    label_column = _column(table.header, LABEL_COLUMNS)
    no_label = None if len(table.header) == 1 else ""
    split_column = _split_column(table)
    has_times = any(set(pair) <= set(table.header) for pair in TIME_COLUMNS)
    unused_numbers = [] if has_times else _unused_numbers(table)
    if not has_times:
        _refuse_bounds(table, unused_numbers)

    times = _times(table)
    clips = [
        ListedClip(
            line=line,
            row=row,
            path=cells[path_column],
            label=no_label if label_column is None else " ".join(cells[label_column].split()),
            seconds=times.get(line),
            split="" if split_column is None else cells[split_column].strip(),
        )
        for row, (line, cells) in zip(positions, table.rows, strict=True)
    ]
    if empty := [clip.line for clip in clips if not clip.path]:
        logger.warning("%s: skipped the lines %s, which name no clip", table.path, shown(empty))
    return ClipList(
        clips=[clip for clip in clips if clip.path],
        has_labels=label_column is not None,
        has_youtube_ids=table.header[path_column] == YOUTUBE_ID,
        unused_numbers=unused_numbers,
    )


def _split_column(table: Table) -> int | None:
    """Return the column of splits. Of several with such a title, one with values such as `train` counts."""
    titled = [table.header.index(name) for name in SPLIT_COLUMNS if name in table.header]
    return max(titled, key=lambda column: names_splits(cells[column] for _, cells in table.rows), default=None)


def _column(header: Sequence[str], names: Sequence[str]) -> int | None:
    return next((header.index(name) for name in names if name in header), None)


def _unused_numbers(table: Table) -> list[str]:
    """Return the titles of the other columns that contain numbers or times, such as `1.5`, `0:01` or `2s`."""
    known = ("", *PATH_COLUMNS, *LABEL_COLUMNS, *SPLIT_COLUMNS)
    others = [(column, name) for column, name in enumerate(table.header) if name not in known]
    return [name for column, name in others if any(_OFFSET.fullmatch(cells[column]) for _, cells in table.rows)]


def _refuse_bounds(table: Table, numeric: Sequence[str]) -> None:
    """Refuse columns that may give the start or the end of parts, as `start_sec` or `End time (ms)` do."""
    bounds = {*UNITLESS_COLUMNS, *filter(_BOUND.fullmatch, numeric)}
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


def _times(table: Table) -> dict[int, tuple[float, float]]:
    """Return the start and end in seconds, by line, of the rows that have them."""
    names = next((pair for pair in TIME_COLUMNS if set(pair) <= set(table.header)), None)
    if names is None:
        return {}
    rows = [(line, cells) for line, cells in table.rows if any(cells[table.header.index(name)] for name in names)]
    times = {}
    for (line, _), (start, end) in zip(rows, replace(table, rows=rows).numbers(names).tolist(), strict=True):
        if not 0 <= start < end:
            raise ValueError(f"{table.path}, line {line}: expected 0 <= {' < '.join(names)}, got {start:g} and {end:g}")
        times[line] = (start, end)
    return times


# -- lines without a header --------------------------------------------------------------------------------------------
def _parse_plain(lines: Sequence[str], listing: Path, is_clip: IsClip) -> ClipList:
    clips = []
    comments = 0
    numbered = [(line, text) for line, text in enumerate(lines, start=1) if text.strip()]
    if numbered and (header := _OTHER_HEADER.fullmatch(numbered[0][1])) and not is_clip(header[1]):
        del numbered[0]  # such as `id,label`, whose first title is none of `PATH_COLUMNS`
    for row, (line, text) in enumerate(numbered):
        if is_clip(text):
            clips.append(ListedClip(line, row, text))
        elif text.lstrip().startswith(COMMENT) and not is_clip(_split(text, is_clip)[0]):
            comments += 1
        elif text.strip(" \t,;|\x1a"):
            clips.append(ListedClip(line, row, *_split(text, is_clip)))

    # A few missing names such as `take 2` do not make a list labelled
    has_labels = 2 * sum(bool(clip.label) for clip in clips) >= len(clips) or any(map(_is_labelled_file, clips))
    if has_labels:
        clips = [ListedClip(clip.line, clip.row, clip.path, _single_label(clip, listing)) for clip in clips]
    else:
        clips = [ListedClip(clip.line, clip.row, lines[clip.line - 1]) for clip in clips]
    return ClipList(clips, has_labels, is_path_per_line=not has_labels, comments=comments)


def _split(text: str, is_clip: IsClip) -> tuple[str, str]:
    """Split a line into a path and what follows it. Both may contain spaces."""
    text = text.strip()
    match = _FILE_AND_REST.fullmatch(text)
    if match is None:
        for gap in reversed([*re.finditer(r"[\s,;|]+", text)]):
            if is_clip(text[: gap.start()]):
                return text[: gap.start()], text[gap.end() :]
        match = _FOLDER_AND_REST.fullmatch(text)
    if match is None:
        return text, ""
    path, *rests = match.groups(default="")
    return path, _REMARK.sub("", "".join(rests)).strip(" \t,;|")


def _is_labelled_file(clip: ListedClip) -> bool:
    return bool(clip.label) and finding.kind_of(clip.path) is not None


def _single_label(clip: ListedClip, listing: Path) -> str:
    """Return the label in what follows a path. The number of its frames may precede the label of a folder."""
    rest = _REMARK.sub("", clip.label or "").strip(" \t,;|")
    if len(rest) > 1 and rest[0] == rest[-1] == '"' and '"' not in rest[1:-1]:
        return rest[1:-1]
    if _NUMBERS.fullmatch(rest) and len(rest.split()) == 2 and not finding.kind_of(clip.path):
        return rest.split()[1]
    if _NUMBERS.fullmatch(rest) or re.search(r"[\t,;|]", rest):
        raise ValueError(
            f"{listing}, line {clip.line}: expected one label after {clip.path}, got {shown(rest)}; for more columns, "
            "add a header such as path,label,split"
        )
    return rest


# -- UCF101's classes --------------------------------------------------------------------------------------------------
def read_class_index(index: Path) -> dict[str, str]:
    """Read lines such as `1 ApplyEyeMakeup`; a ValueError refuses others."""
    names = {}
    for line, text in enumerate(read_lines(index), start=1):
        match = re.fullmatch(r"(\d+)\s+(.+)", text.strip())
        if match:
            names[match[1]] = match[2]
        elif text.strip():
            raise ValueError(f"{index}, line {line}: expected a number and a class name, got {shown(text)}")
    return names


def _with_class_names(clips: list[ListedClip], listing: Path) -> list[ListedClip]:
    """Replace numeric labels by their names, if UCF101's index of classes is beside the list and fits it."""
    index = listing.with_name(CLASS_INDEX)
    if not (index.is_file() and all(clip.label.isdecimal() for clip in clips if clip.label)):
        return clips
    labelled = [(clip.label, folder_name(normal_path(clip.path))) for clip in clips if clip.label]
    if not labelled:
        return clips
    names = read_class_index(index)
    known = set(names.values())
    for label, folder in labelled:
        if label not in names or (folder in known and folder != names[label]):  # as in lists that count from 0
            logger.warning(
                "%s does not fit the label %s in %s, so the classes keep their numbers", index, label, listing
            )
            return clips
    return [replace(clip, label=names[clip.label]) if clip.label else clip for clip in clips]
