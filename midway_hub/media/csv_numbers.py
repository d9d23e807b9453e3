"""Numeric columns of CSV files, as programs write them and as spreadsheets of any locale save them."""

import csv
import re
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from midway_hub._utils.messages import shown
from midway_hub.media.text import read_lines

DELIMITERS = (",", ";", "\t", "|", " ")
HEADER_LINES = 50  # lines that are searched for the header; titles and comments may precede it
NUMBER = re.compile(r"[+-]?(\d+[.,]?\d*|[.,]\d+)([eE][+-]?\d+)?")
THOUSANDS = re.compile(r"[+-]?[1-9][.,]\d{3}")  # 1.234: a fraction in one locale, a four-digit number in another
GROUPED = re.compile(r"[+-]?\d{1,3}(?:([.,'\s])\d{3})+(?!\1)[.,]\d+|[+-]?\d{1,3}(?:(['\s])\d{3})+")
UNIT = re.compile(r"[\s_]*[(\[]?(px|pixels?)[)\]]?$")

Row = tuple[int, list[str]]  # line number from 1, cells


@dataclass(frozen=True)
class Table:
    """The cells of a CSV file."""

    path: Path | str  # or what to call a table in memory
    header: list[str]  # lower case, without spaces and pixel units
    rows: list[Row]
    delimiter: str

    def find(self, names: Sequence[str]) -> str | None:
        """Return which of some alternative names the header contains; a ValueError refuses more than one."""
        found = [name for name in self.header if name in names]
        if len(found) > 1:
            raise ValueError(f"{self.path}: the columns {' and '.join(found)} are synonyms; keep only one")
        return found[0] if found else None

    def numbers(self, names: Sequence[str]) -> np.ndarray:
        """Parse columns to an array (rows, columns) float64.

        Raises:
            ValueError: A cell is empty or no number, or it is unclear whether its separator marks decimals.
        """
        columns = {name: self.header.index(name) for name in names}
        cells = [(line, name, _plain(row[column])) for line, row in self.rows for name, column in columns.items()]
        marks = {mark for *_, cell in cells if not THOUSANDS.fullmatch(cell) for mark in ".," if mark in cell}
        if self.delimiter == "," and "," not in marks:
            marks.add(".")

        for line, name, cell in cells:
            if not NUMBER.fullmatch(cell):
                raise ValueError(f"{self.path}, line {line}: {name} must be a number, got {shown(cell)}")
            if THOUSANDS.fullmatch(cell) and marks != {cell[-4]}:
                whole = cell[:-4] + cell[-3:]
                raise ValueError(
                    f"{self.path}, line {line}: {name} is {cell}, which could be a decimal number or {whole}; save "
                    "the file with four decimals and without thousands separators"
                )
        return np.array([float(cell.replace(",", ".")) for *_, cell in cells]).reshape(-1, len(names))


def read_table(path: str | Path, required: Sequence[str]) -> Table:
    """Read a CSV file whose header names the required columns, in any order and case.

    The encoding (UTF-8, UTF-16 or Windows-1252) and the delimiter are detected. Lines above the header, empty rows and
    lines that start with `#` are skipped. A file that contains nothing but the required columns needs no header.

    Raises:
        ValueError: There is no such header, there are no rows, or a row has more cells than the header.
        OSError: The file cannot be read.
    """
    path = Path(path)
    lines = read_lines(path, any_encoding=True)  # only numbers and headers count
    candidates = {delimiter: _plain_rows(lines[:HEADER_LINES], delimiter, path) for delimiter in DELIMITERS}
    delimiter, header_line, header = _find_header(candidates, required, path)

    rows = []
    for line, cells in _plain_rows(lines, delimiter, path):
        if line <= header_line or cells[0].startswith("#"):
            continue
        if any(cells[len(header) :]):
            raise ValueError(
                f"{path}, line {line}: {len(cells)} cells for {len(header)} columns; if the numbers use decimal "
                "commas, separate the columns with semicolons"
            )
        rows.append((line, cells + [""] * (len(header) - len(cells))))
    if not rows:
        raise ValueError(f"{path} has a header but no rows")
    return Table(path, header, rows, delimiter)


def column_name(title: str) -> str:
    """Normalise the title of a column as in `Table.header`."""
    return UNIT.sub("", title.lower()).strip("# ").replace(" ", "_")


def _find_header(
    candidates: Mapping[str, list[Row]], required: Sequence[str], path: Path
) -> tuple[str, int, list[str]]:
    """Return the delimiter, the header's line (0 if there is none) and the names of the columns."""
    for delimiter, rows in candidates.items():
        for index, (line, cells) in enumerate(rows):
            names = list(map(column_name, cells))
            while names and not names[-1]:
                names.pop()
            if all(names.count(name) == 1 for name in required):
                # A `#` of its own is NumPy's comment sign, unless the rows have a column for it.
                width = max((sum(map(bool, row)) for _, row in rows[index + 1 :] if row[0][:1] != "#"), default=0)
                is_comment = delimiter == " " and cells[0] == "#" and width < len(names)
                return delimiter, line, names[1:] if is_comment else names

    for delimiter, rows in candidates.items():
        if rows and len(rows[0][1]) == len(required) and all(NUMBER.fullmatch(cell) for cell in rows[0][1]):
            return delimiter, 0, list(required)

    first = ",".join(next(iter(candidates[","]), (0, []))[1])
    raise ValueError(
        f"{path} needs a header row with the columns {', '.join(required)}, each exactly once; the file starts with "
        f"{shown(first)}"
    )


def _plain_rows(lines: Sequence[str], delimiter: str, path: Path) -> list[Row]:
    """Do as `split_rows`, with full-width digits and the like as plain ones."""
    rows = split_rows(lines, delimiter, path)
    return [(line, [unicodedata.normalize("NFKC", cell).strip() for cell in cells]) for line, cells in rows]


def split_rows(lines: Sequence[str], delimiter: str, path: Path) -> list[Row]:
    """Split the lines of a file into its rows that are not empty; a ValueError names a malformed one."""
    return [(line, cells) for line, cells in split_records(lines, delimiter, path) if any(cells)]


def split_records(lines: Sequence[str], delimiter: str, path: Path) -> list[Row]:
    """Do as `split_rows`, but skip only blank lines. A row of empty cells, such as `,,`, stays."""
    reader = csv.reader((f"{line}\n" for line in lines), delimiter=delimiter, skipinitialspace=True)
    try:
        rows = [(reader.line_num, [cell.strip() for cell in row]) for row in reader]
    except csv.Error as error:
        raise ValueError(f"{path}, line {reader.line_num}: {error}") from error
    return [(line, cells) for line, cells in rows if any(cells) or len(cells) > 1]


def _plain(cell: str) -> str:
    """Remove thousands separators where they are unambiguous, as in 1.234,5 and 1 234."""
    match = GROUPED.fullmatch(cell)
    return cell.replace(match[1] or match[2], "") if match else cell
