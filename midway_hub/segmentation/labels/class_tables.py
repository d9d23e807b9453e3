"""Tables of classes: finding the header, and the columns of the names, the values and the colours."""

import csv
import re
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, product
from pathlib import Path

from midway_hub.media.csv_numbers import NUMBER, THOUSANDS
from midway_hub.media.text import TOTAL

_NUMERAL = r"""["']*[+-]?\d[\d.]*(?:,\d+(?="|\s*[;|\t]))?(?:[eE][+-]?\d+)?"?"""  # whole or not
_ROW = re.compile(rf"{_NUMERAL}\s*([,;:|=\t]).*")  # a value, a delimiter and the rest
_REVERSED_ROW = re.compile(rf"([^,;:|=\t]+)[,;:|=\t]\s*{_NUMERAL}(,0+)?[,;\t]*")  # a name, a delimiter and a value
_MARKDOWN_RULE = re.compile(r"[\s:|]*-[\s:|-]*")

# Titles are compared in lower case, without spaces and punctuation, and without a remark such as "(0-255)"
_PIXEL_VALUE = re.compile(r"pixelvalues?")
_VALUE_TITLES = (  # in order of precedence
    _PIXEL_VALUE,
    re.compile(r"values?"),
    re.compile(r"id(s|entifier)?"),
    re.compile(r"(class|label|pixel|mask|train|gr[ae]y)?(val(ue)?|id|idx|index|code|n[or]|num(ber)?)s?|indices"),
    re.compile(r"(class|label|pixel|mask|gr[ae]y)levels?|class|label|gr[ae]y|categoryid"),
)
_NAME_TITLE = re.compile(r"(class|label|category)?names?|class|label|category")
_TEXT_TITLE = re.compile(r"class|label|codes?")  # titles of values that may also stand above text
_REMARK_TITLE = re.compile(r"super(category|class)|group|parent|(note|comment|remark|description)s?")
_COLOUR_TITLE = re.compile(r"colou?r|hex|rgb")
_CHANNEL_TITLES = (re.compile(r"r|red"), re.compile(r"g|green"), re.compile(r"b|blue"))
_OTHER_TITLES = (*_VALUE_TITLES, _COLOUR_TITLE, *_CHANNEL_TITLES)


@dataclass(frozen=True)
class Numbering:
    """Values that the classes of a file may have in label maps.

    Attributes:
        source: Where they come from, for messages.
        values: One per class.
        confidence: 2 under the title `pixel value`, 1 under another title of values, and otherwise 0.
    """

    source: str
    values: tuple[int, ...]
    confidence: int = 0


def counted_from(first: int, count: int) -> Numbering:
    """Return the numbering of classes by their position in the file."""
    return Numbering(f"the lines counted from {first}", tuple(range(first, first + count)))


@dataclass(frozen=True)
class ClassTable:
    """The cells of a table.

    Attributes:
        path: Its file.
        titles: The header.
        rows: By line number, with one cell per title.
    """

    path: Path
    titles: Sequence[str]
    rows: Mapping[int, Sequence[str]]

    def names(self) -> list[str]:
        """Return the names of the classes.

        Raises:
            ValueError: Two columns may be the names.
        """
        titled = [column for column in self._find(_NAME_TITLE) if not self._is_numeric(column)]
        candidates = [column for column in titled if _folded(self.titles[column]) == "name"]
        candidates = candidates or [column for column in titled if "name" in _folded(self.titles[column])]
        if not candidates:
            # A name usually follows its value. A column with repetitions is one of groups.
            has_other_role = 1 in self._find(_REMARK_TITLE, *_OTHER_TITLES) or self._is_numeric(1)
            candidates = titled + [1] * (self._is_numeric(0) and not has_other_role)
            distinct = [column for column in candidates if len(set(self._cells(column)) - {""}) == len(self.rows)]
            candidates = distinct or candidates[:1] or [*self._find(_NAME_TITLE), 1][:1]

        first, *others = candidates
        for other in others:
            if self._cells(other) != self._cells(first):
                raise ValueError(
                    f"The columns {self.titles[first]!r} and {self.titles[other]!r} of {self.path} may both be the "
                    "names of the classes. Give one of them the header 'name'."
                )
        return self._cells(first)

    def colours(self) -> list[str]:
        """Return the colour of each row as text, which is empty without such columns."""
        channels = [self._find(title) for title in _CHANNEL_TITLES]
        columns = [matches[0] for matches in channels] if all(channels) else self._find(_COLOUR_TITLE)[:1]
        return [",".join(cells[column] for column in columns) for cells in self.rows.values()]

    def numberings(self) -> list[Numbering]:
        """Return the columns that may be the values, the likeliest first. Without one, the rows count from 0.

        Raises:
            ValueError: A cell in the likeliest column is not a number.
        """
        positions = counted_from(0, len(self.rows))
        skipped = self._find(_COLOUR_TITLE, *_CHANNEL_TITLES)
        is_counted = self._numbers(0) == [*positions.values]
        if is_counted and _folded(self.titles[0]) in ("", "index", "unnamed:0"):
            skipped.append(0)  # the index that pandas writes
        columns = [column for column in range(len(self.titles)) if column not in skipped]
        numeric = [column for column in columns if self._is_numeric(column)]

        # The values are under a title of values, or else in an ascending first column
        likely = [column for column in self._value_columns() if column in columns]
        if not likely and 0 in numeric and all(above < below for above, below in pairwise(self._values(0))):
            likely = [0]
        for number, cells in self.rows.items():
            if likely and _whole_number(cells[likely[0]]) is None:
                raise ValueError(
                    f"Line {number} of {self.path} is {', '.join(cells)!r}. Expected a whole number under "
                    f"{self.titles[likely[0]]!r}."
                )

        numberings = [
            Numbering(
                source=f"the column {self.titles[column]!r}",
                values=self._values(column),
                confidence=(column in likely) + (column in self._find(_PIXEL_VALUE)),
            )
            for column in dict.fromkeys(likely + numeric)
            if column in numeric
        ]
        return numberings if likely else [positions, *numberings]

    def without_total(self) -> ClassTable:
        """Return the table without the row of totals that a spreadsheet adds at its end.

        Raises:
            ValueError: The last row may be either that or a class.
        """
        *above, (number, cells) = self.rows.items()
        if not above or not TOTAL.fullmatch(next(filter(None, cells), "")):
            return self
        classes = replace(self, rows=dict(above))
        if re.search(r"#|\d,+\d+,+\d", self.colours()[-1]) and not self._find(*_CHANNEL_TITLES):
            return self

        # A class has a value of its own, and a total is empty, or the sum or the number of the rows above
        numbering = classes.numberings()[0]
        columns = [column for column in classes._value_columns() if classes._values(column) == numbering.values]
        for column in columns[:1] or [each for each in range(len(cells)) if classes._is_numeric(each)]:
            value = _whole_number(cells[column])
            if value is None:
                continue
            if value not in (sum(classes._values(column)), len(above)):
                return self
            if columns and value not in numbering.values:
                raise ValueError(
                    f"Line {number} of {self.path} is {', '.join(cells)!r}, which may be a class or a total. Delete "
                    "the line, or move it up if it is a class."
                )
        return classes

    def _value_columns(self) -> list[int]:
        """Return the columns that are named as the values, the likeliest first, whatever they contain."""
        texts = [
            column
            for column in self._find(_TEXT_TITLE)
            if not any(re.fullmatch(r"\W*\d[\W\d]*([eE][+-]?\d+)?|0x\w+", cell) for cell in self._cells(column))
        ]
        return [column for column in self._find(*_VALUE_TITLES) if column not in texts]

    def _numbers(self, column: int) -> list[int | None]:
        return [*map(_whole_number, self._cells(column))]

    def _values(self, column: int) -> tuple[int, ...]:
        return tuple(number for number in self._numbers(column) if number is not None)

    def _cells(self, column: int) -> list[str]:
        return [cells[column] for cells in self.rows.values()]

    def _is_numeric(self, column: int) -> bool:
        return None not in self._numbers(column)

    def _find(self, *patterns: re.Pattern[str]) -> list[int]:
        return _find_titles(self.titles, patterns)


def find_table(path: Path, lines: Mapping[int, str]) -> ClassTable | None:
    """Return the table in the numbered lines of a class file, or None if they are a list of names.

    Raises:
        ValueError: A CSV file is no such table, a table has no rows, or only some lines are rows.
    """
    lines = {number: re.sub(r"^\s*\|", "", line) for number, line in lines.items()}
    filled = {
        number: line for number, line in lines.items() if not _MARKDOWN_RULE.fullmatch(line.strip(',;\t" ') or "-")
    }

    # A header has the title of the names, and another known one
    for (number, line), delimiter in product(filled.items(), ",;\t|"):
        titles = _split(line, delimiter)
        if _find_titles(titles, [_NAME_TITLE]) and len(_find_titles(titles, [_NAME_TITLE, *_OTHER_TITLES])) > 1:
            return _table(path, titles, delimiter, {below: filled[below] for below in filled if below > number})

    # Otherwise rows begin with their value, perhaps below a header in other words
    filled = {number: line.strip() for number, line in filled.items()}
    start, match = next(((number, row) for number, line in filled.items() if (row := _ROW.fullmatch(line))), (0, None))
    above = [line for number, line in filled.items() if number < start]
    rows = {number: line for number, line in filled.items() if number >= start}
    is_csv = path.suffix.lower() == ".csv"
    if match is None and is_csv:
        raise ValueError(f"{path} lists no classes. Expected a pixel value and a name per line: '1, road'.")
    if match is None:
        _refuse_reversed(path, [*filled.values()])
        return None

    titles = _split(above[-1], match[1]) if above else []
    others = [line for line in rows.values() if not _ROW.fullmatch(line) and not TOTAL.match(line)]
    others += above[: -1 if len(titles) > 1 else None]
    if not is_csv and (len(filled) < 2 or others):
        if sum(bool(_ROW.fullmatch(line)) for line in rows.values()) > max(1, len(others) - 1):
            raise ValueError(f"{path} has values in some lines, but not in {others[0]!r}. Write all as in '1, road'.")
        return None
    return _table(path, ["value", "name", *titles[2:]], match[1], rows)


def _refuse_reversed(path: Path, lines: Sequence[str]) -> None:
    """Refuse a list of names that are followed by their values, as in `road: 1`, perhaps below a header."""
    names = [match[1] for match in map(_REVERSED_ROW.fullmatch, lines) if match]
    is_spaced_table = (
        any(_find_titles(header.split(), _VALUE_TITLES[:-1]) for header in lines[:1])
        and len(lines) > 2
        and all(re.search(r"\d", line) for line in lines[1:])
    )
    if is_spaced_table or len(set(names)) >= max(2, len(lines) - 2):
        raise ValueError(
            f"The number in the line {lines[1]!r} of {path} may be a value or a part of the name. Write the value "
            "first, as in '1, road', or add the header 'name,value' and separate the columns with commas."
        )


def _table(path: Path, titles: Sequence[str], delimiter: str, lines: Mapping[int, str]) -> ClassTable:
    if not lines:
        raise ValueError(f"{path} lists no classes below its header {', '.join(titles)!r}.")
    rows = {}
    for number, line in lines.items():
        cells = _split(line, delimiter)
        values = [delimiter.join(cells[column : column + 2]) for column in _find_titles(titles, _VALUE_TITLES)]
        is_long = len(next(csv.reader([line], skipinitialspace=True))) > len(titles)
        if is_long and any(re.fullmatch(r"\d+,0+", value) for value in values):  # a decimal comma
            raise ValueError(
                f"Line {number} of {path} is {line!r}, which has more cells than the {len(titles)} columns. Put quotes "
                "around a number with a comma."
            )
        if len(titles) == 2 and len(cells) > 2:  # a name with a comma is not always quoted
            start = int(_whole_number(cells[0]) is not None)
            name = slice(start, start + len(cells) - 1)
            cells[name] = [", ".join(filter(None, cells[name]))]
        rows[number] = cells + [""] * (len(titles) - len(cells))
    return ClassTable(path, titles, rows).without_total()


def _whole_number(cell: str) -> int | None:
    """Read a value in any spelling, such as `7`, `007`, `7.0` or `7,0`. None for text, fractions and `7.000`."""
    cell = unicodedata.normalize("NFKC", cell).lstrip("'")  # spreadsheets mark text with an apostrophe
    if not NUMBER.fullmatch(cell) or THOUSANDS.fullmatch(cell):
        return None
    value = float(cell.replace(",", "."))
    return int(value) if value >= 0 and value.is_integer() else None


def _split(line: str, delimiter: str) -> list[str]:
    cells = next(csv.reader([line.rstrip(delimiter)], delimiter=delimiter, skipinitialspace=True))
    return [cell.strip() for cell in cells]


def _folded(title: str) -> str:
    return re.sub(r"[\s_.*`#-]|[(\[][^)\]]*(\d|int|bit|px)[^)\]]*[)\]]", "", title.lower())


def _find_titles(titles: Sequence[str], patterns: Sequence[re.Pattern[str]]) -> list[int]:
    """Return the positions of the titles that match a pattern, in the order of the patterns."""
    pairs = product(patterns, enumerate(titles))
    return [*dict.fromkeys(column for pattern, (column, title) in pairs if pattern.fullmatch(_folded(title)))]
