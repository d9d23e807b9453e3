"""Class files: `classes.txt`, and the lists of CVAT, labelme, Label Studio, Roboflow and YOLO."""

import colorsys
import csv
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise, product
from pathlib import Path

from midway_hub._utils.warnings import warn_user
from midway_hub.media.path_lists import read_lines
from midway_hub.models.heads import IGNORE

CLASS_FILE = "classes.txt"
TOOL_CLASS_FILES = (
    "labelmap.txt",
    "_classes.csv",
    "class_dict.csv",
    "class_names.txt",
    "labels.txt",
    "label_colors.txt",
    "obj.names",
)
YOLO_CLASS_FILES = ("data.yaml", "data.yml", "dataset.yaml", "dataset.yml")

UNLABELLED = "_unlabelled_"  # stands for the pixels that nobody painted: 0, black, or outside all shapes
IGNORED = "__ignore__"  # labelme's name for regions that are no class
BACKGROUND = "background"
VOID_NAMES = ("void", "unlabelled", "unlabeled", "ignore")  # of values that training and scoring leave out
GOLDEN_RATIO = 0.618034  # hues this far apart stay distinct

_COMMENT = re.compile(r"#(\s|$|label:)")
_TABLE_ROW = re.compile(r'"?\d+"?\s*([,;:\t]).*')
_VALUE_HEADERS = ("pixel value", "pixel_value", "value", "id", "index")
_COLUMN_HEADERS = {  # in order of precedence
    "value": ("pixel value", "value", "id", "index", "class id", "label id", "class index", "category id"),
    "name": ("name", "class name", "class names", "label name", "category name", "class", "label", "category"),
    "red": ("r", "red"),
    "green": ("g", "green"),
    "blue": ("b", "blue"),
    "colour": ("color", "colour", "hex", "rgb"),
}
_VALUE_PREFIXES = ("class", "label", "pixel", "mask", "train", "grey", "gray")
_MORE_VALUE_HEADERS = (  # after those above, from left to right, and only over numbers
    *map("".join, product(("", *_VALUE_PREFIXES), ("value", "val", "id", "index", "idx", "code"))),
    *map("".join, product(_VALUE_PREFIXES, ("number", "no", "level"))),
    *("class", "label", "grey", "gray"),
)
_GROUP_HEADERS = ("supercategory", "superclass", "group", "parent")
_CHANNELS = ("red", "green", "blue")
_COLOUR_LINES = (
    re.compile(r"(?P<name>.*?)[\s,;:]*#(?P<hex>[0-9a-fA-F]{6})"),  # road #804080
    re.compile(r"(?P<name>.*?)\s*:\s*(?P<rgb>\d+\s*,\s*\d+\s*,\s*\d+)\s*(:.*)?"),  # road:128,64,128:: (CVAT)
    re.compile(r"(?P<rgb>\d+\s+\d+\s+\d+)\s+(?P<name>.+)"),  # 128 64 128 road (CamVid, CVAT's Cityscapes)
)

Colour = tuple[int, int, int]


@dataclass(frozen=True)
class LabelClass:
    """A class, and the value that stands for it in label files."""

    value: int
    name: str
    colour: Colour | None = None


@dataclass(frozen=True)
class ClassFile:
    """The classes that a folder lists.

    Attributes:
        source: Where the list comes from, for messages.
        classes: In the order of the file; empty if the folder lists none.
        sparse: Whether unpainted pixels are unlabelled, rather than background.
    """

    source: str = CLASS_FILE
    classes: tuple[LabelClass, ...] = ()
    sparse: bool = False


def read_classes(files: Sequence[Path], names: Sequence[str]) -> ClassFile:
    """Read the class file among the files of a folder.

    Args:
        files: The files to choose from.
        names: File names in order of precedence. A file that contains only `_unlabelled_` leaves naming the classes to
            the next one.

    Returns:
        The classes, which are empty if there is no class file.

    Raises:
        ValueError: A class file is malformed, or two files of the same name differ.
    """
    sparse = False
    for name in names:
        paths = [path for path in files if path.name.lower() == name]
        lists = [read_class_file(path) for path in paths]
        for path, classes in zip(paths, lists, strict=True):
            if classes != lists[0]:
                raise ValueError(f"{paths[0]} and {path} list different classes. Pass the folder of one of them.")

        classes = lists[0] if lists else ()
        sparse |= any(each.name == UNLABELLED and each.value == 0 for each in classes)
        if any(each.name != UNLABELLED for each in classes):
            return ClassFile(source=paths[0].name, classes=classes, sparse=sparse)
    return ClassFile(sparse=sparse)


def read_class_file(path: Path) -> tuple[LabelClass, ...]:
    """Read one class file, whose format is recognised from its contents.

    Args:
        path: A list of names with optional colours, a table of names with values or colours, or YOLO's YAML file.

    Returns:
        The classes. In a list, they have the values 0, 1, 2, ...

    Raises:
        ValueError: A line is malformed, a name or value is repeated, or there are too many classes.
    """
    lines = {number: line.strip() for number, line in enumerate(read_lines(path), start=1)}
    lines = {number: line for number, line in lines.items() if not _COMMENT.match(line)}
    if path.suffix.lower() in (".yaml", ".yml"):
        classes = _parse_yaml(path)
    elif header := _find_header(lines):
        classes = _parse_columns(path, lines, header)
    elif path.suffix.lower() == ".csv" or _is_table([line for line in lines.values() if line]):
        classes = _parse_table(path, lines)
    else:
        classes = _parse_list(path, lines)

    if len(classes) > IGNORE:
        raise ValueError(f"{path} lists {len(classes)} classes; at most {IGNORE} are supported.")
    classes = [replace(each, name=UNLABELLED) if each.name == "_unlabeled_" else each for each in classes]
    for index, each in enumerate(classes):
        if not each.name:
            raise ValueError(f"{path} has no name for the value {each.value}. Give each class its own name.")
        for earlier in classes[:index]:
            if each.name == earlier.name and is_class(each.name):
                raise ValueError(f"{path} repeats {each.name!r}. Give each class its own name.")
            if each.value == earlier.value:
                raise ValueError(f"{path} repeats the value {each.value}. Give each class its own value.")
    return tuple(classes)


def is_class(name: str) -> bool:
    """Return whether a name is that of a class, rather than a marker for unlabelled pixels."""
    return name not in (UNLABELLED, IGNORED)


def is_background(name: str) -> bool:
    """Return whether a name is `background` in some spelling, such as labelme's `_background_`."""
    return name.strip("_").lower() == BACKGROUND


def distinct_colour(index: int) -> Colour:
    """Return the colour of a class that has none."""
    red, green, blue = colorsys.hsv_to_rgb((0.6 + index * GOLDEN_RATIO) % 1, 0.8, 0.95 - 0.25 * (index // 5 % 2))
    return round(255 * red), round(255 * green), round(255 * blue)


def _parse_list(path: Path, lines: dict[int, str]) -> list[LabelClass]:
    filled = [number for number, line in lines.items() if line]
    if [lines[number] for number in filled[:2]] == [IGNORED, "_background_"]:  # labelme counts from -1
        filled = filled[1:]

    classes: list[LabelClass] = []
    for number, line in lines.items():
        if not filled or not filled[0] <= number <= filled[-1]:
            continue
        name, colour = _split_colour(line)
        if not line and _split_colour(lines[filled[0]])[1] is not None:  # colours identify classes, not line numbers
            continue
        if not name:
            raise ValueError(f"Line {number} of {path} has no name. Write one class per line.")
        if colour is None and path.name == "labelmap.txt" and any("::" in each for each in lines.values()):
            raise ValueError(f"Line {number} of {path} is {line!r}. Expected a name and a colour: 'road:128,64,128::'.")
        if colour is not None and max(colour) > 255:
            raise ValueError(f"Line {number} of {path} has the colour {colour}; red, green and blue are 0 to 255.")
        classes.append(LabelClass(len(classes), name, colour))
    return classes


def _split_colour(line: str) -> tuple[str, Colour | None]:
    for pattern in _COLOUR_LINES:
        if match := pattern.fullmatch(line):
            hexadecimal = match.groupdict().get("hex")
            red, green, blue = bytes.fromhex(hexadecimal) if hexadecimal else map(int, re.findall(r"\d+", match["rgb"]))
            return match["name"], (red, green, blue)
    return line, None


@dataclass(frozen=True)
class _Header:
    """The line of a table that names its columns."""

    number: int
    delimiter: str
    titles: list[str]
    columns: dict[str, int]  # positions, by the keys of `_COLUMN_HEADERS`


def _cells(line: str, delimiter: str) -> list[str]:
    return [cell.strip() for cell in next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))]


def _folded(title: str) -> str:
    return re.sub(r"[\s_.-]", "", title.lower())


def _find_columns(titles: Sequence[str], headers: Sequence[str]) -> list[int]:
    """Return the positions of the headers that are among the titles, in the order of the headers."""
    folded = [*map(_folded, titles)]
    return [folded.index(header) for header in map(_folded, headers) if header in folded]


def _find_header(lines: dict[int, str]) -> _Header | None:
    """Find the first line that has the header of the names, and another known one."""
    for (number, line), delimiter in product(lines.items(), ",;\t"):
        titles = _cells(line.rstrip(delimiter), delimiter)
        matches = {key: _find_columns(titles, headers) for key, headers in _COLUMN_HEADERS.items()}
        columns = {key: positions[0] for key, positions in matches.items() if positions}
        if "name" in columns and len(columns) > 1:
            return _Header(number=number, delimiter=delimiter, titles=titles, columns=columns)
    return None


def _rows_below(header: _Header, lines: dict[int, str]) -> dict[int, list[str]]:
    """Return the cells of each row by its line number, with at least one for every column."""
    rows = {}
    for number, line in lines.items():
        cells = _cells(line.rstrip(header.delimiter), header.delimiter)
        if number <= header.number or not any(cells):
            continue
        if len(header.titles) == 2 and len(cells) > 2:  # a name with a comma is not always quoted
            name = slice(header.columns["name"], header.columns["name"] + len(cells) - 1)
            cells[name] = [", ".join(filter(None, cells[name]))]
        rows[number] = cells + [""] * (len(header.titles) - len(cells))
    return rows


def _name_column(header: _Header, contents: Sequence[Sequence[str]]) -> int:
    """Return the column of the names: by its header, or the second if that header may be of groups or numbers."""
    has_numbers = [all(map(str.isdecimal, cells)) for cells in contents]
    has_names = [len(set(cells) - {""}) == len(cells) and not has_numbers[each] for each, cells in enumerate(contents)]
    column = header.columns["name"]
    title = _folded(header.titles[column])
    second_has_names = re.search("name|title|object", _folded(header.titles[1]))
    if "name" in title or (has_names[column] and title != "category" and not second_has_names):
        return column

    begins_with_value = has_numbers[0] and header.columns.get("value", 0) == 0
    taken = [*header.columns.values(), *_find_columns(header.titles, _GROUP_HEADERS)]
    return 1 if begins_with_value and has_names[1] and 1 not in taken else column


def _value_column(path: Path, header: _Header, contents: Sequence[Sequence[str]], name: int) -> int | None:
    """Return the column of the values: by its header, or else the first if it has ascending numbers."""
    titles = header.titles
    listed = _find_columns(titles, _COLUMN_HEADERS["value"])
    for column in sorted(_find_columns(titles, _MORE_VALUE_HEADERS)):
        if column != name and any(map(str.isdecimal, contents[column])):
            listed.append(column)

    first = contents[0]
    if not listed:
        if 0 in (header.columns | {"name": name}).values() or not all(map(str.isdecimal, first)):
            return None
        ascends = all(int(above) < int(below) for above, below in pairwise(first))
        return 0 if ascends or _is_header(titles[0]) else None

    column = listed[0]
    title = _folded(titles[column])
    if title == "categoryid" and 0 in listed and "category" not in _folded(titles[name]):  # it numbers groups
        return 0
    numbers_rows = _folded(titles[0]) == "index" and list(first) == [*map(str, range(len(first)))]  # as pandas does
    begins_with_value = 0 in listed and _is_header(titles[0]) and name == 1 and not numbers_rows
    if begins_with_value and first != contents[column] and title != "pixelvalue":
        raise ValueError(
            f"The columns {titles[0]!r} and {titles[column]!r} of {path} have different numbers, and either may be "
            "the pixel value. Give the one that the masks contain the header 'pixel value'."
        )
    return column


def _warn_of_columns(path: Path, values: str, names: str, ignored: Sequence[str]) -> None:
    others = f", and the columns {list(ignored)} are ignored" if ignored else ""
    warn_user(
        f"In {path}, the pixel values are {values} and the names are {names}{others}. If that is wrong, use the "
        "headers 'pixel value', 'name' and 'color'."
    )


def _parse_columns(path: Path, lines: dict[int, str], header: _Header) -> list[LabelClass]:
    """Parse the rows below a header. Without a column of values, they count from 0."""
    rows = _rows_below(header, lines)
    if not rows:
        raise ValueError(f"{path} lists no classes below its header {lines[header.number]!r}.")
    contents = list(zip(*rows.values(), strict=False))
    columns = header.columns | {"name": _name_column(header, contents)}
    if (value_column := _value_column(path, header, contents, columns["name"])) is not None:
        columns["value"] = value_column

    classes: list[LabelClass] = []
    for number, cells in rows.items():
        line = lines[number]
        row = {key: cells[column] for key, column in columns.items()}
        value = row.get("value", str(len(classes)))
        colour = _colour_of_row(row)
        if not (value.isdecimal() and row["name"]) or (colour is None and "value" not in row):
            raise ValueError(
                f"Line {number} of {path} is {line!r}. Expected the columns {lines[header.number]!r}, with a name and "
                "a pixel value or a colour from 0 to 255."
            )
        classes.append(LabelClass(int(value), row["name"], colour))

    # Say how the table was read, unless the headers leave no doubt
    has_colours = any(each.colour for each in classes)
    used = [column for key, column in columns.items() if has_colours or key in ("value", "name")]
    ignored = [title for column, title in enumerate(header.titles) if column not in used]
    listed = _find_columns(header.titles, _COLUMN_HEADERS["value"] + _MORE_VALUE_HEADERS)
    is_by_position = value_column not in listed and any(each.value != row for row, each in enumerate(classes))
    if ignored or is_by_position:
        values = "the rows' numbers from 0" if value_column is None else f"the column {header.titles[value_column]!r}"
        _warn_of_columns(path, values, f"the column {header.titles[columns['name']]!r}", ignored)
    return classes


def _colour_of_row(row: dict[str, str]) -> Colour | None:
    text = row.get("colour", "")
    if all(channel in row for channel in _CHANNELS):
        text = ",".join(row[channel] for channel in _CHANNELS)
    colour = _split_colour(f":{text.strip('()[]')}")[1]
    return colour if colour is not None and max(colour) <= 255 else None


def _is_header(line: str) -> bool:
    return line.lstrip('"').lower().startswith(_VALUE_HEADERS)


def _is_table(lines: Sequence[str]) -> bool:
    """Return whether all lines are rows of a value and a name, except perhaps a header."""
    if len(lines) < 2 or any(_COLOUR_LINES[1].fullmatch(line) for line in lines):
        return False
    rows = lines[1:] if _is_header(lines[0]) else lines
    return all(_TABLE_ROW.fullmatch(line) and _split_colour(line)[1] is None for line in rows)


def _parse_table(path: Path, lines: dict[int, str]) -> list[LabelClass]:
    """Parse rows of a value and a name, such as Roboflow's `1, road`, below a header that `_find_header` misses."""
    classes: list[LabelClass] = []
    header: list[str] = []
    for number, line in lines.items():
        if match := _TABLE_ROW.fullmatch(line):
            value, *cells = _cells(line, match[1])
            cells = cells[:1] if len(header) > 2 else cells  # a name with a comma is not always quoted
            if name := ", ".join(filter(None, cells)):
                classes.append(LabelClass(int(value), name))
                continue
        if match or ((classes or header) and line.strip(',;\t" ')):
            raise ValueError(f"Line {number} of {path} is {line!r}. Expected a pixel value and a name: '1, road'.")
        if _is_header(line):
            header = re.findall(r"[^,;\t]+", line)
    if not classes:
        raise ValueError(f"{path} lists no classes. Expected a pixel value and a name per line: '1, road'.")
    if len(header) > 2:
        _warn_of_columns(path, f"the column {header[0]!r}", f"the column {header[1]!r}", header[2:])
    return classes


def _parse_yaml(path: Path) -> list[LabelClass]:
    """Parse the `names` of a YOLO dataset: a list, or a mapping from ids."""
    import yaml

    try:
        names = yaml.load("\n".join(read_lines(path)), yaml.BaseLoader)["names"]  # this loader keeps `no` as text
        pairs = enumerate(names) if isinstance(names, list) else names.items()
        return sorted((LabelClass(int(value), name.strip()) for value, name in pairs), key=lambda each: each.value)
    except (yaml.YAMLError, AttributeError, KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{path} has no list of classes such as 'names: [road, car]' ({error}).") from error
