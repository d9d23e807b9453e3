"""Lists of clips, with or without labels: text files, CSV tables, and the annotations of UCF101 and Kinetics."""

import logging
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from midway_hub._utils.messages import shown
from midway_hub.media import finding
from midway_hub.media.clip_roots import locate_paths, locate_youtube_clips
from midway_hub.media.csv_numbers import DELIMITERS, HEADER_LINES, Table, column_name, split_rows
from midway_hub.media.path_lists import COMMENT, existing_path, listed_path
from midway_hub.media.splits import names_splits
from midway_hub.media.text import TOTAL, read_lines

TABLE_SUFFIXES = (".csv", ".tsv")
LIST_SUFFIXES = (finding.LIST_SUFFIX, *TABLE_SUFFIXES)

# Titles of columns; of several that a table has, the first counts
YOUTUBE_ID = "youtube_id"
PATH_COLUMNS = (
    *("path", "file_path", "filepath", "video_path", "clip_path", "file", "file_name", "filename"),
    *("video", "clip", "video_name", "clip_name", YOUTUBE_ID, "video_id"),
)
LABEL_COLUMNS = ("label_name", "class_name", "label", "class", "action", "category", "tag", "label_id", "class_id")
SPLIT_COLUMNS = ("split", "subset", "partition", "set")
TIME_COLUMNS = (("time_start", "time_end"), ("start_time", "end_time"))  # in seconds
UNITLESS_COLUMNS = ("start", "end", "start_frame", "end_frame")
BOUND_PAIRS = (  # which may mean anything, unless a table has both; with or without a unit
    *(("from", "to"), ("in", "out"), ("offset", "duration"), ("offset", "length")),
    *(("t0", "t1"), ("t1", "t2"), ("tmin", "tmax")),
)

PROBED_LINES = 500
CLASS_INDEX = "classInd.txt"  # UCF101's numbers and names of the classes
UCF101_LIST = re.compile(r"(train|test)list\d+")

_EXTENSIONS = "|".join(map(re.escape, (*finding.VIDEO_SUFFIXES, *finding.IMAGE_SUFFIXES)))
_FILE_AND_REST = re.compile(rf"(.+(?:{_EXTENSIONS})[\"'”’]?)(?:[\s,;|]+(.*))?", re.IGNORECASE)
_FOLDER_AND_REST = re.compile(r"(.+?)(?:\s*[\t,;|](.*)|\s+((?:\d+\s+)?\d+))")
_NUMBERS = re.compile(r"\d+(\s+\d+)+")
_UNIT = r"(_?(time|timestamp|frame|sec\w*|ms)|_s)*(_?\(.*\))?"
_BOUND = re.compile(
    r"((\w+_|time|timestamp|frame)?(start|begin|onset|end)|(t_|time_?|timestamp_?|frame_?)?stop)"  # not `bus_stop`
    + _UNIT
)
_OFFSET = re.compile(r"-?\.?\d[\d.,:]* ?(m?s|sec\w*)?")  # unlike a date
_REMARK = re.compile(r"(^|\s)#.*")

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True)
class ListedClip:
    """One line of a list.

    Attributes:
        line: Its number, from 1.
        path: Absolute, or relative to the list's folder. It may not exist.
        label: Its class; empty if the line lacks one, and None if the list has only paths.
        seconds: Start and end of the part of the video that is meant, if the list gives them.
        split: The name of its split, such as `train`, if a table gives it.
    """

    line: int
    path: str
    label: str | None = None
    seconds: tuple[float, float] | None = None
    split: str = ""


def is_clip_list(path: Path) -> bool:
    """Return whether a path has the extension of a list."""
    return path.suffix.lower() in LIST_SUFFIXES and not path.is_dir()


def read_clip_list(listing: Path, *, give_up: bool = False) -> tuple[list[ListedClip], int]:
    """Read a table with a header, or lines of a path that a label may follow.

    Args:
        listing: The file.
        give_up: Return only the first clips of a very long list if none of them exists.

    Returns:
        The clips in the order of their lines, repeated ones too; and the number of comment lines.

    Raises:
        OSError: The file cannot be read.
        ValueError: A line is malformed, or several folders contain the clips.
    """
    if listing.name == CLASS_INDEX:
        clips = [ListedClip(line, name, name) for line, name in enumerate(_class_names(listing).values(), start=1)]
        return _located(clips, listing, is_published=True), 0

    lines = _without_total(read_lines(listing), listing.parent)
    if give_up and len(lines) > 20 * PROBED_LINES:
        with suppress(ValueError):  # the whole list may settle what its beginning leaves open
            clips, comments = _read_clips(lines[:PROBED_LINES], listing)
            if clips and not any(os.access(listing.parent / clip.path, os.F_OK) for clip in clips):
                return clips, comments
    return _read_clips(lines, listing)


def _without_total(lines: list[str], folder: Path) -> list[str]:
    """Remove the row of totals that a spreadsheet adds at the end, unless a clip has that name."""
    last = max((index for index, text in enumerate(lines) if text.strip(" \t,;|")), default=0)
    cells = [cell.strip(' "') for cell in re.split(r"[\t,;|]|\s+(?=\d)", lines[last].strip(" \t,;|"))]
    if not TOTAL.fullmatch(cells[0]) or existing_path(folder, lines[last]) or existing_path(folder, cells[0]):
        return lines
    return lines if any(re.search(r"[^\W\d]", cell) for cell in cells[1:]) else lines[:last]  # totals are numbers


def _read_clips(lines: Sequence[str], listing: Path) -> tuple[list[ListedClip], int]:
    folder = listing.parent
    if (table := _find_table(lines, listing)) is not None:
        return clips_of_table(table, listing), 0

    clips = []
    comments = 0
    for number, text in enumerate(lines, start=1):
        if path := existing_path(folder, text):
            clips.append(ListedClip(number, path))
        elif text.lstrip().startswith(COMMENT) and not existing_path(folder, _split(text, folder)[0]):
            comments += 1
        elif text.strip(" \t,;|\x1a"):
            clips.append(ListedClip(number, *_split(text, folder)))

    # A few missing names such as `take 2` do not make a list labelled
    is_ucf101 = UCF101_LIST.fullmatch(listing.stem) is not None
    if 2 * sum(bool(clip.label) for clip in clips) < len(clips) and not any(map(_is_labelled_file, clips)):
        clips = [_whole_line(clip, lines[clip.line - 1], folder) for clip in clips]
        return _located(clips, listing, is_published=True) if is_ucf101 else clips, comments
    clips = [replace(clip, label=_single_label(clip, listing)) for clip in clips]
    return _with_class_names(_located(clips, listing, is_published=is_ucf101), listing), comments


def clips_of_table(table: Table, listing: Path) -> list[ListedClip]:
    """Read the clips of a table, whose paths are relative to the folder of the file `listing`.

    Raises:
        ValueError: It has no column of paths, or a time is malformed.
    """
    path_column = _column(table.header, PATH_COLUMNS)
    if path_column is None:
        raise ValueError(f"{table.path} has the columns {table.header}; name that of the clips 'path'")
    label_column = _column(table.header, LABEL_COLUMNS)
    no_label = None if len(table.header) == 1 else ""
    has_times = any(set(pair) <= set(table.header) for pair in TIME_COLUMNS)
    if not has_times:
        _refuse_bounds(table)
    titled = [table.header.index(name) for name in SPLIT_COLUMNS if name in table.header]
    split_column = next((column for column in titled if names_splits(cells[column] for _, cells in table.rows)), None)

    times = _times(table)
    clips = [
        ListedClip(
            line=line,
            path=cells[path_column],
            label=no_label if label_column is None else " ".join(cells[label_column].split()),
            seconds=times.get(line),
            split="" if split_column is None else cells[split_column].strip(),
        )
        for line, cells in table.rows
    ]
    if empty := [clip.line for clip in clips if not clip.path]:
        logger.warning("%s: skipped the lines %s, which name no clip", table.path, shown(empty))
    clips = [clip for clip in clips if clip.path]
    if not has_times and any(finding.kind_of(clip.path) != "image" for clip in clips):
        _warn_of_unused_numbers(table)
    if table.header[path_column] != YOUTUBE_ID:
        return _with_class_names(_located(clips, listing, is_published=False), listing)

    files = locate_youtube_clips([(clip.path, clip.seconds) for clip in clips], listing)
    return [
        replace(clip, path=path, seconds=None if is_trimmed else clip.seconds)
        for clip, (path, is_trimmed) in zip(clips, files, strict=True)
    ]


# -- tables ------------------------------------------------------------------------------------------------------------
def _find_table(lines: Sequence[str], listing: Path) -> Table | None:
    """Return the rows below the first line that names a column of paths, and preferably one of labels."""
    headers = []
    for index, text in enumerate(lines[:HEADER_LINES]):
        if existing_path(listing.parent, text) or _FILE_AND_REST.fullmatch(text.strip()):
            break  # the clips have begun
        for delimiter in DELIMITERS:
            header = [column_name(cell) for _, cells in split_rows([text], delimiter, listing) for cell in cells]
            while header and not header[-1]:
                header.pop()
            has_labels = _column(header, LABEL_COLUMNS) is not None
            is_plain_title = not has_labels and (delimiter == " " or text.startswith(COMMENT))
            if _column(header, PATH_COLUMNS) is not None and not is_plain_title:
                headers.append((not has_labels, index, delimiter, header))
    if not headers:
        return None

    _, index, delimiter, header = min(headers, key=lambda each: each[:2])
    rows = []
    for line, cells in split_rows(lines, delimiter, listing):
        is_comment = cells[0].startswith(COMMENT) and not finding.kind_of(cells[0]) and not any(cells[1:])
        if line <= index + 1 or is_comment or cells[0].startswith(f"{COMMENT} "):
            continue
        if any(cells[len(header) :]):
            raise ValueError(
                f"{listing}, line {line}: {len(cells)} cells for {len(header)} columns; put quotes around a value "
                f"that contains {delimiter!r}"
            )
        if [*map(column_name, cells[: len(header)])] != header:  # which joined files repeat
            rows.append((line, cells + [""] * (len(header) - len(cells))))
    return Table(listing, header, rows, delimiter)


def _column(header: Sequence[str], names: Sequence[str]) -> int | None:
    return next((header.index(name) for name in names if name in header), None)


def _numeric_columns(table: Table) -> list[str]:
    """Return the titles of the columns that contain numbers or times, such as `1.5`, `0:01` or `2s`."""
    columns = enumerate(table.header)
    return [name for column, name in columns if any(_OFFSET.fullmatch(cells[column]) for _, cells in table.rows)]


def _refuse_bounds(table: Table) -> None:
    """Refuse columns that may give the start or the end of parts, as `start_sec` or `End time (ms)` do."""
    numeric = _numeric_columns(table)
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


def _warn_of_unused_numbers(table: Table) -> None:
    """Name the numeric columns that have no meaning here, since no list of the titles of times is complete."""
    known = ("", *PATH_COLUMNS, *LABEL_COLUMNS, *SPLIT_COLUMNS)
    if unused := [name for name in _numeric_columns(table) if name not in known]:
        _warn_once(
            f"{table.path}: whole videos are read, and the columns {', '.join(unused)} are not used; to select parts, "
            "give time_start and time_end in seconds"
        )


@cache
def _warn_once(message: str) -> None:
    """Log a warning only once, although a command reads its list several times."""
    logger.warning("%s", message)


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
def _split(text: str, folder: Path) -> tuple[str, str]:
    """Split a line into a path and what follows it. Both may contain spaces."""
    text = text.strip()
    match = _FILE_AND_REST.fullmatch(text)
    if match is None:
        for gap in reversed([*re.finditer(r"[\s,;|]+", text)]):
            if existing_path(folder, text[: gap.start()]):
                return text[: gap.start()], text[gap.end() :]
        match = _FOLDER_AND_REST.fullmatch(text)
    if match is None:
        return text, ""
    path, *rests = match.groups(default="")
    return path, _REMARK.sub("", "".join(rests)).strip(" \t,;|")


def _is_labelled_file(clip: ListedClip) -> bool:
    return bool(clip.label) and finding.kind_of(clip.path) is not None


def _whole_line(clip: ListedClip, text: str, folder: Path) -> ListedClip:
    return clip if clip.label is None else ListedClip(clip.line, listed_path(folder, text))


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


# -- files beside the list ---------------------------------------------------------------------------------------------
def _located(clips: Sequence[ListedClip], listing: Path, *, is_published: bool) -> list[ListedClip]:
    paths = locate_paths([clip.path for clip in clips], listing, is_published=is_published)
    return [replace(clip, path=path) for clip, path in zip(clips, paths, strict=True)]


def _class_names(index: Path) -> dict[str, str]:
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
    labelled = [(clip.label, Path(clip.path).parent.name) for clip in clips if clip.label]
    if not index.is_file() or not all(label.isdecimal() for label, _ in labelled):
        return clips
    names = _class_names(index)
    known = set(names.values())
    for label, folder in labelled:
        if label not in names or (folder in known and folder != names[label]):  # as in lists that count from 0
            logger.warning(
                "%s does not fit the label %s in %s, so the classes keep their numbers", index, label, listing
            )
            return clips
    return [replace(clip, label=names[clip.label]) if clip.label else clip for clip in clips]
