"""Text files, as editors and spreadsheets save them."""

import re
from json import detect_encoding
from pathlib import Path

from midway_hub._utils.files.atomic import refuse_irregular

MAX_ACCENTS = 3  # that may outnumber the plain letters of a very short text

TOTAL = re.compile(r"(grand |sub)?totals?\b:?|sum\b:?", re.IGNORECASE)
"""The first cell of the row of totals that a spreadsheet adds to a table."""

_FENCE = re.compile(r"\s*(`{3,}|~{3,})\s*\w*\s*")  # around a block of Markdown


def read_lines(path: Path, *, any_encoding: bool = False) -> list[str]:
    """Return the lines of a file in UTF-8, UTF-16 or Windows-1252, without their endings.

    The fences of a Markdown block, which are copied along with a list, become empty lines.

    With `any_encoding`, other encodings are read too, and only their ASCII characters are right.

    Raises:
        OSError: The file cannot be read.
        ValueError: It is not text in one of these encodings.
    """
    refuse_irregular(path)

    data = path.read_bytes()
    try:
        text = data.decode(detect_encoding(data))
    except UnicodeDecodeError:
        text = data.decode("cp1252", errors="replace")  # what Excel saves as CSV
        if not any_encoding and ("\ufffd" in text or _is_other_script(text)):
            raise ValueError(f"{path} is not a text file in UTF-8, UTF-16 or Windows-1252; save it as UTF-8") from None

    lines = re.split(r"\r\n|\n|\r", text.rstrip("\x1a"))  # without the end-of-file mark of DOS
    for number, line in enumerate(lines, start=1):
        if "\0" in line:
            raise ValueError(f"{path} is not a text file: line {number} has a NUL character; save it as UTF-8")
    return ["" if _FENCE.fullmatch(line) else line for line in lines]


def _is_other_script(text: str) -> bool:
    """Return whether most letters are outside ASCII, as when Cyrillic or Chinese is taken for Windows-1252."""
    others = sum(not each.isascii() for each in text)
    return others > max(MAX_ACCENTS, sum(each.isascii() and each.isalpha() for each in text))
