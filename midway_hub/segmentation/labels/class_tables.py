"""Tables of classes: finding the header, and the columns of the names, the values and the colours."""

import csv
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, product
from pathlib import Path

_ROW = re.compile(r'"?\d+"?\s*([,;:\t]).*')  # a value, a delimiter and the rest

# Titles are compared in lower case, without spaces and punctuation
_PIXEL_VALUE = re.compile(r"pixelvalues?")
_VALUE_TITLES = (  # in order of precedence
    _PIXEL_VALUE,
    re.compile(r"values?"),
    re.compile(r"id(s|entifier)?"),
    re.compile(r"(class|label|pixel|mask|train|gr[ae]y)?(val(ue)?|id|idx|index|code|n[or]|num(ber)?)s?|indices"),
    re.compile(r"(class|label|pixel|mask|gr[ae]y)levels?|class|label|gr[ae]y|categoryid"),
)
_NAME_TITLE = re.compile(r"(class|label|category)?names?|class|label|category")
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
        if _folded(self.titles[0]) in ("", "index") and self._cells(0) == [*map(str, positions.values)]:
            skipped.append(0)  # the index that pandas writes
        columns = [column for column in range(len(self.titles)) if column not in skipped]
        numeric = [column for column in columns if self._is_numeric(column)]

        # The values are under a title of values, or else in an ascending first column
        likely = [column for column in self._find(*_VALUE_TITLES) if column in columns]
        likely = [column for column in likely if any(map(str.isdecimal, self._cells(column)))]
        if not likely and 0 in numeric and all(int(above) < int(below) for above, below in pairwise(self._cells(0))):
            likely = [0]
        for number, cells in self.rows.items():
            if likely and not cells[likely[0]].isdecimal():
                raise ValueError(
                    f"Line {number} of {self.path} is {', '.join(cells)!r}. Expected a whole number under "
                    f"{self.titles[likely[0]]!r}."
                )

        numberings = [
            Numbering(
                source=f"the column {self.titles[column]!r}",
                values=tuple(map(int, self._cells(column))),
                confidence=(column in likely) + (column in self._find(_PIXEL_VALUE)),
            )
            for column in dict.fromkeys(likely + numeric)
            if column in numeric
        ]
        return numberings if likely else [positions, *numberings]

    def _cells(self, column: int) -> list[str]:
        return [cells[column] for cells in self.rows.values()]

    def _is_numeric(self, column: int) -> bool:
        return all(map(str.isdecimal, self._cells(column)))

    def _find(self, *patterns: re.Pattern[str]) -> list[int]:
        return _find_titles(self.titles, patterns)


def find_table(path: Path, lines: Mapping[int, str]) -> ClassTable | None:
    """Return the table in the numbered lines of a class file, or None if they are a list of names.

    Raises:
        ValueError: A CSV file is no such table, or a table has no rows.
    """
    filled = {number: line for number, line in lines.items() if line.strip(',;\t" ')}

    # A header has the title of the names, and another known one
    for (number, line), delimiter in product(filled.items(), ",;\t"):
        titles = _split(line, delimiter)
        if _find_titles(titles, [_NAME_TITLE]) and len(_find_titles(titles, [_NAME_TITLE, *_OTHER_TITLES])) > 1:
            return _table(path, titles, delimiter, {below: filled[below] for below in filled if below > number})

    # Otherwise rows begin with their value, perhaps below a header in other words
    start, match = next(((number, row) for number, line in filled.items() if (row := _ROW.fullmatch(line))), (0, None))
    above = [line for number, line in filled.items() if number < start]
    rows = {number: line for number, line in filled.items() if number >= start}
    is_csv = path.suffix.lower() == ".csv"
    if match is None and is_csv:
        raise ValueError(f"{path} lists no classes. Expected a pixel value and a name per line: '1, road'.")
    if match is None:
        return None

    titles = _split(above[-1], match[1]) if above else []
    is_list = len(filled) < 2 or len(above) > (len(titles) > 1) or not all(map(_ROW.fullmatch, rows.values()))
    if is_list and not is_csv:
        return None
    return _table(path, ["value", "name", *titles[2:]], match[1], rows)


def _table(path: Path, titles: Sequence[str], delimiter: str, lines: Mapping[int, str]) -> ClassTable:
    if not lines:
        raise ValueError(f"{path} lists no classes below its header {', '.join(titles)!r}.")
    rows = {}
    for number, line in lines.items():
        cells = _split(line, delimiter)
        if len(titles) == 2 and len(cells) > 2:  # a name with a comma is not always quoted
            start = int(cells[0].isdecimal())
            name = slice(start, start + len(cells) - 1)
            cells[name] = [", ".join(filter(None, cells[name]))]
        rows[number] = cells + [""] * (len(titles) - len(cells))
    return ClassTable(path, titles, rows)


def _split(line: str, delimiter: str) -> list[str]:
    cells = next(csv.reader([line.rstrip(delimiter)], delimiter=delimiter, skipinitialspace=True))
    return [cell.strip() for cell in cells]


def _folded(title: str) -> str:
    return re.sub(r"[\s_.-]", "", title.lower())


def _find_titles(titles: Sequence[str], patterns: Sequence[re.Pattern[str]]) -> list[int]:
    """Return the positions of the titles that match a pattern, in the order of the patterns."""
    pairs = product(patterns, enumerate(titles))
    return [*dict.fromkeys(column for pattern, (column, title) in pairs if pattern.fullmatch(_folded(title)))]
