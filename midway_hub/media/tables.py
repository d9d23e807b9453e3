"""CSV files that spreadsheets and pandas open, and in which users' text stays text."""

import csv
import os
from codecs import BOM_UTF8
from collections.abc import Iterable, Sequence
from itertools import chain
from pathlib import Path

from midway_hub._utils.files.atomic import whole_file

FORMULA_SIGNS = ("=", "+", "-", "@")
"""A spreadsheet evaluates a cell that begins with one of these, also after white space."""


def write_csv(path: str | os.PathLike[str], header: Sequence[str], rows: Iterable[Sequence[object]]) -> Path:
    """Write a table atomically as UTF-8, with a byte order mark unless it is plain ASCII.

    Numbers are written as they are. Text that a spreadsheet would evaluate gets a leading `'`, and bytes of a file name
    that are not UTF-8 are written as escapes such as `\\xe9`.

    Args:
        path: The file to write.
        header: Names of the columns.
        rows: Cells, row by row.

    Returns:
        The path.
    """
    path = Path(path)
    with whole_file(path) as partial:
        with partial.open("w", newline="", encoding="utf-8") as file:
            writer = csv.writer(file)
            ascii_only = True
            for row in chain([header], rows):
                cells = [_as_text(cell) if isinstance(cell, str) else cell for cell in row]
                ascii_only = ascii_only and all(cell.isascii() for cell in cells if isinstance(cell, str))
                writer.writerow(cells)

        # Without the mark, spreadsheets assume the system's code page.
        if not ascii_only:
            partial.write_bytes(BOM_UTF8 + partial.read_bytes())
    return path


def _as_text(cell: str) -> str:
    cell = cell.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")
    return f"'{cell}" if cell.lstrip().startswith(FORMULA_SIGNS) else cell
