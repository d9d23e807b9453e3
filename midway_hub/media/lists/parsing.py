"""Parse lists of clips: text files, CSV tables and data frames. The clips need not exist."""

import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from midway_hub.media import finding
from midway_hub.media.csv_numbers import DELIMITERS, HEADER_LINES, Table, column_name, split_records, split_rows
from midway_hub.media.lists.columns import LABEL_COLUMNS, PATH_COLUMNS, parse_table
from midway_hub.media.lists.lines import FILE_AND_REST, IsClip, parse_plain
from midway_hub.media.lists.paths import COMMENT
from midway_hub.media.lists.rows import ClipList
from midway_hub.media.text import TOTAL

HMDB51_LIST = re.compile(r".*_test_split[123]\.txt")

_END = "end"  # an added last line, which becomes part of a cell if a quotation mark is open


def parse_lines(lines: Sequence[str], listing: Path, is_clip: IsClip) -> ClipList:
    """Parse the lines of the file `listing`: a table with a header, or lines of a path that a label may follow.

    Raises:
        ValueError: A line is malformed, or the list may select parts of videos in a way that we do not read.
    """
    lines = _without_total(lines, is_clip)
    if header := _find_header(lines, listing, is_clip):
        return parse_table(*_table(lines, listing, *header), listing)
    if HMDB51_LIST.fullmatch(listing.name):
        raise ValueError(
            f"{listing} is named like a list of HMDB51, whose numbers are splits and not classes; join these lists "
            "into one table, as docs/public_datasets.md shows"
        )
    return parse_plain(lines, listing, is_clip)


def parse_data_frame(frame: Any) -> ClipList:
    """Parse a data frame of pandas or Polars. Its lines are numbered from 1.

    Raises:
        ValueError: It has no column of paths, or a time is malformed.
    """
    titles = [*frame.columns]
    columns = [[*map(_cell_text, frame[title])] for title in titles]
    rows = [(number, [*cells]) for number, cells in enumerate(zip(*columns, strict=True), start=1)]
    table = Table("the table", [column_name(str(title)) for title in titles], rows, delimiter=",")
    return parse_table(table, range(len(rows)), None)


def is_missing_value(item: Any) -> bool:
    """Return whether an item is what an empty cell of a table becomes: None, NaN, or pandas' NA or NaT."""
    return item is None or (not isinstance(item, str | os.PathLike | Iterable) and str(item) in ("nan", "<NA>", "NaT"))


def _cell_text(cell: Any) -> str:
    """Return a data frame's cell as text. Tuples, sets and arrays are written like lists."""
    if isinstance(cell, str):
        return cell
    if isinstance(cell, Iterable):
        return f"[{', '.join(map(_cell_text, cell))}]"
    return "" if is_missing_value(cell) else str(cell)


def _without_total(lines: Sequence[str], is_clip: IsClip) -> Sequence[str]:
    """Remove the row of totals that a spreadsheet adds at the end, unless a clip has that name."""
    last = next((index for index in reversed(range(len(lines))) if lines[index].strip(" \t,;|")), 0)
    cells = [cell.strip(' "') for cell in re.split(r"[\t,;|]|\s+(?=\d)", lines[last].strip(" \t,;|"))]
    if not TOTAL.fullmatch(cells[0]) or is_clip(lines[last]) or is_clip(cells[0]):
        return lines
    return lines if any(re.search(r"[^\W\d]", cell) for cell in cells[1:]) else lines[:last]  # totals are numbers


def _find_header(lines: Sequence[str], listing: Path, is_clip: IsClip) -> tuple[int, str, list[str]] | None:
    """Find the first line that names a column of paths, and preferably one of labels.

    Returns:
        Its number from 1, its delimiter and its titles.
    """
    headers = []
    for line, text in enumerate(lines[:HEADER_LINES], start=1):
        if is_clip(text) or FILE_AND_REST.fullmatch(text.strip()):
            break  # the clips have begun
        for delimiter in DELIMITERS:
            header = [column_name(cell) for _, cells in split_rows([text], delimiter, listing) for cell in cells]
            while header and not header[-1]:
                header.pop()
            has_labels = any(title in LABEL_COLUMNS for title in header)
            is_plain_title = not has_labels and (delimiter == " " or text.startswith(COMMENT))
            if any(title in PATH_COLUMNS for title in header) and not is_plain_title:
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
