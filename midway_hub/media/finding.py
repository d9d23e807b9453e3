"""Which of a user's files count, the lists that name them, and the splits that hold them: one rule for all who search.

Hidden files do not count, nor what systems, network drives and archivers leave beside the data (`@eaDir`, `__MACOSX`,
`Thumbs.db`). Links to folders are followed. What cannot be read is named in a warning, and the rest continues.
"""

import logging
import os
import re
import unicodedata
from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from errno import EACCES
from functools import lru_cache
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path, PurePath
from typing import Any, Literal

from midway_hub.media.files import refuse_irregular
from midway_hub.media.tiff import TIFF_SUFFIXES, is_tiff_stack

logger = logging.getLogger("midway_hub")
Kind = Literal["image", "video"]
HEIF_SUFFIXES = (".heic", ".heif", ".hif")  # endings of pictures that Pillow opens with the package pillow-heif

IMAGE_SUFFIXES = (
    *(".bmp", ".jpeg", ".jpg", ".png", ".tif", ".tiff", ".webp", ".dib", ".j2c", ".j2k", ".jfif", ".jp2", ".jpc"),
    *(".jpe", ".jpf", ".jpx", ".mpo", ".pbm", ".pcx", ".pgm", ".pnm", ".ppm", ".qoi", ".sgi", ".tga"),
    *((".avif",) if find_spec("PIL._avif") else ()),
    *(HEIF_SUFFIXES if find_spec("pillow_heif") else ()),
)
"""Endings of pictures that Pillow opens here, the usual ones first."""

VIDEO_SUFFIXES = (
    *(".avi", ".gif", ".mkv", ".mov", ".mp4", ".webm", ".3g2", ".3gp", ".264", ".265", ".amv", ".apng", ".asf"),
    *(".avifs", ".dav", ".divx", ".dv", ".f4v", ".flv", ".h264", ".h265", ".hevc", ".ivf", ".m1v", ".m2t", ".m2ts"),
    *(".m2v", ".m4v", ".mj2", ".mjpeg", ".mjpg", ".mk3d", ".mpe", ".mpeg", ".mpg", ".mpv", ".mts", ".mxf", ".nut"),
    *(".obu", ".ogm", ".ogv", ".qt", ".rm", ".rmvb", ".ts", ".vob", ".wmv", ".wtv", ".y4m"),
)
"""Endings of videos that FFmpeg opens, the usual ones first; files of others, such as `.ogg`, mostly hold sound."""
LIST_SUFFIX = ".txt"
ANIMATION_FORMATS = ("PNG", "WEBP")  # whose extension does not say whether a file is a still image

_LEFT_BESIDE = {
    *("@eadir", "#recycle", "#snapshot", "@recycle", "@recently-snapshot", "@tmp"),  # Synology, QNAP
    *("$recycle.bin", "recycler", "system volume information", "desktop.ini", "thumbs.db", "ehthumbs.db"),
    *("__macosx", "icon\r", "network trash folder", "temporary items", "lost+found", "__pycache__"),
}

_SHOWN, _SHOWN_ENDINGS = 10, 6


def kind_of(path: str | PurePath) -> Kind | None:
    """Tell an image from a video by its extension; None for anything else. A multi-page TIFF file is a video."""
    suffix = (path if isinstance(path, PurePath) else PurePath(path)).suffix.lower()
    if suffix in IMAGE_SUFFIXES:
        return "video" if suffix in TIFF_SUFFIXES and is_tiff_stack(Path(path)) else "image"
    return "video" if suffix in VIDEO_SUFFIXES else None


def is_clip(path: str | PurePath) -> bool:
    """Return whether a path names a clip: a video, a folder of frames, a multi-page TIFF or an animation."""
    return Path(path).is_dir() or kind_of(path) == "video" or is_animation(Path(path))


def is_animation(path: Path) -> bool:
    """Return whether a .png or .webp file has several frames. `kind_of` does not ask, so that folders list quickly."""
    from PIL import Image

    if path.suffix[1:].upper() not in ANIMATION_FORMATS or not path.is_file():
        return False
    try:
        with Image.open(path, formats=ANIMATION_FORMATS) as image:
            return getattr(image, "is_animated", False)
    except Exception:  # Pillow raises anything for a damaged file; whoever reads it reports that
        return False


def count_endings(endings: Mapping[str, int]) -> str:
    """Write how many files there are of each ending, the commonest first: `6 .srt, 3 .txt`."""
    kinds = sorted(endings.items(), key=lambda kind: (-kind[1], kind[0] or "~"))
    shown = [f"{count} {ending or 'without extension'}" for ending, count in kinds[:_SHOWN_ENDINGS]]
    return ", ".join([*shown, "..."] if len(kinds) > len(shown) else shown)


def is_hidden(name: str) -> bool:
    """Whether a file or folder of that name is hidden, or none of the user's own."""
    return name.startswith(".") or name.casefold() in _LEFT_BESIDE


# -- folders -----------------------------------------------------------------------------------------------------------
def entries(folder: Path) -> list[os.DirEntry[str]]:
    """Return what is visible in a folder, sorted by name; nothing where there is no such folder.

    Links that lead nowhere, and a folder that may not be read, are skipped with a warning.
    """
    try:
        with os.scandir(folder) as held:
            found = sorted((entry for entry in held if not is_hidden(entry.name)), key=lambda entry: entry.name)
        if not os.access(folder, os.X_OK):  # its names can be read, and nothing else
            raise PermissionError(EACCES, os.strerror(EACCES))
    except (FileNotFoundError, NotADirectoryError):
        return []
    except OSError as error:
        logger.warning("skipped folder %s: %s", folder, error.strerror)
        return []
    dead = dict.fromkeys(entry.name for entry in found if entry.is_symlink() and not os.access(entry, os.F_OK))
    if dead:
        logger.warning("%s: skipped %d broken links: %s", folder, len(dead), ", ".join([*dead][:_SHOWN]))
    return [entry for entry in found if entry.name not in dead]


def folders(folder: Path) -> list[str]:
    """Return the names of the folders in a folder, sorted; none where there is no such folder."""
    return [entry.name for entry in entries(folder) if entry.is_dir()]


def files_in(folder: Path, suffixes: Sequence[str] = IMAGE_SUFFIXES) -> tuple[Path, ...]:
    """Return the files in a folder, by default its pictures, in natural order; none where there is no such folder.

    Args:
        folder: It alone, not those below it.
        suffixes: Endings in lower case; files have them in any.
    """
    files = (folder / entry.name for entry in entries(folder) if not entry.is_dir())
    found = [path for path in files if path.suffix.lower() in suffixes]
    return tuple(sorted(found, key=lambda path: natural_key(path.name)))


def files_below(folder: Path, *, links_last: bool = False) -> list[Path]:
    """Return all files in a folder and those below it; a folder that is reached twice counts once.

    Args:
        links_last: Whether a folder that is reached by a link, too, keeps its own name, rather than the first of them.
    """
    found: list[Path] = []
    seen: set[str] = set()
    waiting, later = [folder], list[Path]()
    while waiting or later:
        here = (waiting or later).pop()
        real = os.path.realpath(here)
        if real in seen:
            continue
        seen.add(real)
        for entry in reversed(entries(here)):
            put_off = links_last and entry.is_symlink()
            (found if not entry.is_dir() else later if put_off else waiting).append(here / entry.name)
    return found


# -- splits ------------------------------------------------------------------------------------------------------------
SPLITS = {
    **{"train": "train", "training": "train", "val": "val", "valid": "val", "test": "test", "testing": "test"},
    **{"validation": "val", "dev": "val"},
}
"""What splits are called, in lower case, and which each is; of several names for one, the first counts."""


def find_splits(names: Iterable[str]) -> dict[str, str]:
    """Return the names that are splits' by which they are, `train`, `val` or `test`, in the order of `SPLITS`."""
    there = {name.lower(): name for name in names}
    found: dict[str, str] = {}
    for name, split in SPLITS.items():
        if name in there:
            found.setdefault(split, there[name])
    return found


def split_folder(folder: Path) -> Path:
    """Return the folder of a split by the name that it has here: `images/Valid` for `images/val`; others stay."""
    split = SPLITS.get(folder.name.lower())
    if split is None or folder.exists():
        return folder
    return folder.with_name(find_splits(folders(folder.parent)).get(split, folder.name))


def warn_of_splits(folder: Path, choice: str) -> None:
    """Warn where a folder holds splits, and all of them are about to be taken; `choice` says what takes one."""
    if len(splits := find_splits(folders(folder))) > 1:
        logger.warning(
            "%s contains the splits %s, and all will be used; to select one, set the %s",
            folder,
            " and ".join(splits.values()),
            choice,
        )


# -- lists -------------------------------------------------------------------------------------------------------------
COMMENT = "#"
_LINE_ENDS = re.compile(r"\r\n|\n|\r")
_QUOTES = ('""', "''", "“”", "‘’")
_WORD = re.compile(r"""(?:"[^"]+"|'[^']+'|“[^”]+”|‘[^’]+’)(?!\S)|["'“‘].+|\S+""")
_REMARK, _ESCAPE = re.compile(r"\s+#"), re.compile(r"\\(?=[\s()&'])")
Line = tuple[int, list[str]]  # number of a line of a list, from 1, and the paths in it, without what surrounds them


def read_list(
    listing: Path, *, columns: int = 1, root: Path | None = None, until_missing: bool = False
) -> tuple[list[Line], int]:
    """Read a list of files as people and systems write them: a path per line, or several.

    What exists is taken to the letter. Else quotes and blanks around a path, and a comment behind it, are left out, and
    backslashes part folders or stand before blanks. Empty lines, and those that begin with `#`, are skipped.

    Args:
        columns: Paths that a line usually has; several are parted by tabs, or by blanks outside of quotes.
        root: What the paths are relative to; default: the list's own folder. `~` is the home folder.
        until_missing: Stop after the first line with a path that does not exist, for callers that refuse such a list.

    Returns:
        The lines in order, and how many comments were skipped. Paths may not exist.
    """
    folder = listing.parent if root is None else root
    lines: list[Line] = []
    comments = 0
    for number, text in enumerate(read_lines(listing), start=1):
        if not text.strip():
            continue
        paths = [*_paths_of(folder, text, columns)]
        if paths:
            lines.append((number, paths))
        else:
            comments += 1
        if until_missing and not all(os.access(folder / path, os.F_OK) for path in paths):
            break
    return lines, comments


def read_lines(file: Path) -> list[str]:
    """Return the lines of a text in UTF-8 or UTF-16, with or without a byte order mark, of any line ends.

    Raises:
        ValueError: The text is of another form.
    """
    refuse_irregular(file)
    data = file.read_bytes()
    marked = data.startswith((BOM_UTF16_LE, BOM_UTF16_BE))
    try:
        return _LINE_ENDS.split(data.decode("utf-16" if marked else "utf-16-le" if b"\0" in data else "utf-8-sig"))
    except UnicodeDecodeError as error:
        raise ValueError(f"the list {file} is neither UTF-8 nor UTF-16 text ({error}); save it as UTF-8") from None


def _paths_of(folder: Path, text: str, columns: int) -> Iterator[str]:
    """Part a line into paths, each as it is there; none for a comment."""
    parts = [text]
    if columns > 1 and existing_path(folder, text) is None:
        parts = text.split("\t") if "\t" in text.strip() else _words(folder, text, columns)
    for part in filter(str.strip, parts):
        found = existing_path(folder, part)
        if found is None and part.lstrip().startswith(COMMENT):
            return
        yield _bare(part) if found is None else found


def _words(folder: Path, text: str, columns: int) -> list[str]:
    """Part a line at blanks outside of quotes; where that gives too many parts, names with blanks are looked for."""
    spans, words = [match.span() for match in _WORD.finditer(text)], list[str]()
    while spans:
        start, end = spans[0]
        if len(words) + len(spans) > columns:
            end = next(
                (last for _, last in reversed(spans) if existing_path(folder, text[start:last]) is not None), end
            )
        words.append(text[start:end])
        spans = [span for span in spans if span[0] >= end]
    return words


def existing_path(folder: Path, text: str) -> str | None:
    """Return the first spelling of a list's path that exists in a folder, starting with the literal one."""
    bare = _bare(text)
    own = _bare(_ESCAPE.sub("", bare).replace("\\", "/"))
    path = _bare(_REMARK.split(own)[0])
    readings = (text, bare, own, path, *(unicodedata.normalize(form, path) for form in ("NFC", "NFD")))
    return next((each for each in dict.fromkeys(readings) if each and os.access(folder / each, os.F_OK)), None)


def listed_path(folder: Path, text: str) -> str:
    """Do as `existing_path`, but return a path that does not exist without what surrounds it."""
    return existing_path(folder, text) or _bare(text)


def _bare(text: str) -> str:
    """Return a path without the blanks and quotes around it, and with the home folder for `~`."""
    text = text.strip()
    text = text[1:-1] if len(text) > 2 and text[0] + text[-1] in _QUOTES else text
    with suppress(RuntimeError):  # there is no such user
        return str(Path(text).expanduser()) if text.startswith("~") else text
    return text


# -- the order of files by the numbers in their names, and which of a folder's frames are one video's ------------------
# Order is natural everywhere: text as text without regard to capitals, runs of digits as the numbers that they are. A
# dot between digits parts two numbers, as in versions (`v1.9`, `v1.10`). A minus is a sign at the start of a name and
# after one of `_ ( [ =`, and a hyphen elsewhere (`clip-2` comes before `clip-10`).

NUMBER = re.compile(r"((?:(?<![^_(\[=])-)?\d+)")
SUFFIX = re.compile(r"\.[^\W\d]\w*$")  # `.png`, not the `.10` of `v1.10`
DATE = re.compile(r"(?<!\d)(?:19|20)\d\d[-_.]?(?:0[1-9]|1[0-2])[-_.]?(?:0[1-9]|[12]\d|3[01])(?!\d)")
_YEAR_LAST = re.compile(r"(?<!\d)\d\d?([-_.])\d\d?\1(?:19|20)\d\d(?!\d)")
_DIGITS = str.maketrans("123456789", "0" * 9)
LEAST_FRAMES = 3  # files named unlike all others that are fewer than this are strays, no video
DERIVED_IMAGES = re.compile(r"(?<![a-z])(flow|mask|depth|preview|thumb)|^[xyuv]_", re.IGNORECASE)
EPOCH_DIGITS = 9
"""Digits from which a number followed by others after `_` or `-` is taken for seconds and their fraction."""


def natural_key(name: str) -> tuple[Any, ...]:
    """Sort key of a file's name: by its stem, numbers as numbers, then by its suffix."""
    stem, suffix = _split(name)
    return _comparable(stem), suffix.lower(), name


def natural_path_key(path: str) -> tuple[Any, ...]:
    """Sort key of a path with `/`: folder by folder, each as a name, then by the file's name."""
    folder, _, name = path.rpartition("/")
    return (*_folder_key(folder), natural_key(name))


@lru_cache(maxsize=1024)
def _folder_key(folder: str) -> tuple[Any, ...]:
    return tuple((_comparable(part), "", part) for part in folder.split("/") if part)


@dataclass(frozen=True)
class Series:
    """Frames of one video, in order."""

    form: str  # what their names have in common, such as `left_*.png`
    names: tuple[str, ...]  # of the files
    numbers: tuple[int, ...] | None = None  # the number that counts them, if there is one, which increases
    stamps: tuple[int, ...] | None = None  # the number that may be their time, if there is one: the last that increases
    decimals: int = 0  # how many digits of `stamps` are behind the point, as in `1305031102.175304`


def series_of(names: Iterable[str]) -> tuple[list[Series], list[str]]:
    """Tell which of a folder's frames belong to one video.

    Files whose names differ in numbers alone are one video. Where several numbers change and none counts all of them,
    such as `cam0_17` and `cam1_17`, each value of the others is a video, unless they are dates and times of day. Names
    that begin with numbers that are all different are one video whatever follows; so are names without any digits.

    Returns:
        The videos in natural order; and the strays, which are named unlike the others.

    Raises:
        ValueError: The names give no order, or two of them are the same frame; the message names them.
    """
    ordered = _in_order(names)
    split = [NUMBER.split(_split(name)[0]) for name in ordered]
    forms = {tuple(parts[::2]) for parts in split}
    if all(len(parts) == 1 for parts in split) or (len(ordered) < LEAST_FRAMES and len(forms) > 1):
        return [Series("*", tuple(ordered))], []
    first = [int(parts[1]) if len(parts) > 1 and not parts[0] else None for parts in split]
    if None not in first and len(set(first)) == len(first):
        rows = [(parts[1],) for parts in split]
        if len(forms) > 1:
            return [_counted(ordered, rows, (0, 0), [""])], []
    groups: dict[tuple[str, ...], list[int]] = {}
    for place, parts in enumerate(split):
        groups.setdefault(tuple(parts[::2]), []).append(place)
    kept = {texts: places for texts, places in groups.items() if len(places) >= LEAST_FRAMES or len(groups) == 1}
    strays = [ordered[place] for texts, places in groups.items() if texts not in kept for place in places]
    if len(strays) * 2 > len(ordered):
        raise ValueError(
            f"cannot infer the frame order from the file names ({', '.join(ordered[:3])}, ...); number the files"
        )
    found: list[Series] = []
    for texts, places in kept.items():
        found += _of_one_form([ordered[place] for place in places], [split[place][1::2] for place in places], [*texts])
    return found, strays


def one_series(names: Iterable[str]) -> Series:
    """Take a folder's frames for one video.

    Raises:
        ValueError: They are several, or some are named unlike the others; and as `series_of`.
    """
    names = list(names)
    found, strays = series_of(names)
    if strays:
        raise ValueError(
            f"{len(strays)} of {len(names)} file names do not match the pattern of the others "
            f"({', '.join(strays[:3])}); move those files elsewhere"
        )
    if len(found) > 1:
        forms = ", ".join(f"{item.form} ({len(item.names)})" for item in found[:4])
        raise ValueError(f"the files are frames of {len(found)} videos: {forms}; put each video in its own folder")
    return found[0]


def select_frames(folder: Path) -> list[Path]:
    """Return the frames of the clip in a folder, without stray images, and without its flow, masks or previews.

    Raises:
        ValueError: The images are not the frames of one clip; and as `series_of`.
    """
    names = [path.name for path in files_in(folder)]
    if not names:
        raise ValueError("there are no images")
    series, _ = series_of(names)
    candidates = [each for each in series if not DERIVED_IMAGES.search(each.form)] or series
    if len(candidates) > 1:
        forms = ", ".join(each.form for each in candidates[:4])
        raise ValueError(f"the files are frames of {len(candidates)} videos: {forms}; put each video in its own folder")
    return [folder / name for name in candidates[0].names]


def _of_one_form(names: list[str], rows: list[list[str]], texts: list[str]) -> list[Series]:
    """Part frames whose names differ in numbers alone into videos."""
    if len({found and found.group() for found in map(_YEAR_LAST.search, names)}) > 1:
        raise ValueError(
            f"cannot sort dates that end with the year ({', '.join(names[:3])}, ...); use the format 2024-01-31"
        )
    _refuse_either_decimals_or_versions(names, rows, texts)
    rows, texts, decimals = _with_fractions(rows, texts)
    columns = [[int(value) for value in column] for column in zip(*rows, strict=True)]
    varying = [place for place, column in enumerate(columns) if len(set(column)) > 1]
    if not varying:
        _refuse_doubles(names, columns[0])
        return [Series(names[0], tuple(names), tuple(columns[0]), tuple(columns[0]), decimals[0])]
    counting = [place for place in varying if all(a < b for a, b in pairwise(columns[place]))]
    if counting:
        ends = counting[0], counting[-1]
        return [_counted(names, rows, ends, texts, decimals[ends[1]])]
    counter = max(varying, key=lambda place: (len(set(columns[place])), place))
    groups: dict[tuple[int, ...], list[int]] = {}
    for place, values in enumerate(zip(*columns, strict=True)):
        groups.setdefault((*values[:counter], *values[counter + 1 :]), []).append(place)
    by_time_of_day = DATE.search(names[0]) is not None and len(set(columns[counter])) < len(names)
    if by_time_of_day or len(groups) * 2 > len(names):
        _refuse_doubles(names, list(zip(*columns, strict=True)))
        return [Series("*", tuple(names))]
    for places in groups.values():  # signed numbers with a fraction are not in the order of their two parts
        places.sort(key=columns[counter].__getitem__)
    return [
        _counted([names[i] for i in places], [rows[i] for i in places], (counter, counter), texts, decimals[counter])
        for places in groups.values()
    ]


def _counted(
    names: list[str], rows: Sequence[Sequence[str]], ends: tuple[int, int], texts: list[str], decimals: int = 0
) -> Series:
    """A video whose frames are counted by one column of numbers and timed by one."""
    numbers, stamps = (tuple(int(row[place]) for row in rows) for place in ends)
    _refuse_doubles(names, numbers)
    alike = [values[0] if len(set(values)) == 1 else "*" for values in zip(*rows, strict=True)]
    form = "".join(text + value for text, value in zip(texts, [*alike, ""], strict=False))
    return Series((form or "*") + _split(names[0])[1], tuple(names), numbers, stamps, decimals)


def _with_fractions(rows: list[list[str]], texts: list[str]) -> tuple[list[list[str]], list[str], list[int]]:
    """Join seconds and their fraction, which has as many digits in every name, to one number."""
    decimals, place = [0] * len(rows[0]), 0
    while place + 1 < len(rows[0]):
        digits = {len(row[place + 1]) for row in rows}
        both = all(len({row[column] for row in rows}) > 1 for column in (place, place + 1))
        epoch = texts[place + 1] in ("_", "-") and all(len(row[place]) >= EPOCH_DIGITS for row in rows)
        if both and len(digits) == 1 and (texts[place + 1] == "." or epoch) and rows[0][place + 1].isdecimal():
            rows = [[*row[:place], row[place] + row[place + 1], *row[place + 2 :]] for row in rows]
            texts = [*texts[: place + 1], *texts[place + 2 :]]
            decimals = [*decimals[:place], decimals[place] + digits.pop(), *decimals[place + 2 :]]
        else:
            place += 1
    return rows, texts, decimals


def _refuse_either_decimals_or_versions(names: list[str], rows: list[list[str]], texts: list[str]) -> None:
    """Refuse `0.1, 0.15, 0.2`, which in versions come in another order; `1.9, 1.10` can be nothing else than those."""
    for place in range(len(rows[0]) - 1):
        ends = [row[place + 1] for row in rows]
        written_out = any(len(end) > 1 and end.endswith("0") for end in ends)
        if texts[place + 1] != "." or written_out or len(set(map(len, ends))) == 1:
            continue
        as_decimals = [(row[:place], float(f"{row[place]}.{end}")) for row, end in zip(rows, ends, strict=True)]
        if as_decimals != sorted(as_decimals):
            raise ValueError(
                f"the frame order is ambiguous: the numbers in {', '.join(names[:3])}, ... could be decimals or "
                "versions; use the same number of digits after every point"
            )


def _refuse_doubles(names: Sequence[str], numbers: Sequence[Any]) -> None:
    for number, count in Counter(numbers).items():
        if count > 1:
            same = [name for name, other in zip(names, numbers, strict=True) if other == number]
            raise ValueError(f"{' and '.join(same[:2])} have the same frame number; keep one file per frame")


def _split(name: str) -> tuple[str, str]:
    """Part a name into stem and suffix; a dot before a digit, as in `v1.10`, begins no suffix."""
    match = SUFFIX.search(name, 1)
    return (name[: match.start()], match[0]) if match else (name, "")


def _comparable(text: str) -> list[str | int]:
    """Text and numbers in turn, so that text is compared with text and numbers with numbers."""
    parts: list[Any] = NUMBER.split(text.casefold())
    parts[1::2] = map(int, parts[1::2])
    return parts


def _in_order(names: Iterable[str]) -> list[str]:
    """Sort names naturally; those that are padded with zeros, the many, as text, which is the same and quick."""
    names = list(names)
    padded = len({name.translate(_DIGITS) for name in names}) == 1 and "-" not in names[0]
    return sorted(names, key=None if padded else natural_key)
