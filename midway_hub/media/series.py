"""Group the image files of a folder into videos, and order their frames, by their names."""

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from midway_hub.media.finding import files_in
from midway_hub.media.natural_order import NUMBER, natural_key, split_suffix

DATE = re.compile(r"(?<!\d)(?:19|20)\d\d[-_.]?(?:0[1-9]|1[0-2])[-_.]?(?:0[1-9]|[12]\d|3[01])(?!\d)")
_YEAR_LAST = re.compile(r"(?<!\d)\d\d?([-_.])\d\d?\1(?:19|20)\d\d(?!\d)")
_DIGITS = str.maketrans("123456789", "0" * 9)
LEAST_FRAMES = 3  # fewer files of one naming pattern are stray files, not a video
DERIVED_IMAGES = re.compile(
    r"(?<![a-z])(flow[xyuv]?|mask|label|depth|depthmap|preview|thumb|thumbnail)s?(?![a-z])|^[xyuv]_", re.IGNORECASE
)
EPOCH_DIGITS = 9
"""Digits from which a number followed by others after `_` or `-` is taken for seconds and their fraction."""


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
    split = [NUMBER.split(split_suffix(name)[0]) for name in ordered]
    forms = {tuple(parts[::2]) for parts in split}
    if all(len(parts) == 1 for parts in split) or (len(ordered) < LEAST_FRAMES and len(forms) > 1):
        return [Series("*", tuple(ordered))], []
    first = [int(parts[1]) if len(parts) > 1 and not parts[0] else None for parts in split]
    if None not in first and len(set(first)) == len(first):
        rows = [(parts[1],) for parts in split]
        if len(forms) > 1:
            return [_counted(ordered, rows, (0, 0), [""])], []
    groups: dict[tuple[str, ...], list[int]] = {}
    for index, parts in enumerate(split):
        groups.setdefault(tuple(parts[::2]), []).append(index)
    kept = {texts: indices for texts, indices in groups.items() if len(indices) >= LEAST_FRAMES or len(groups) == 1}
    strays = [ordered[index] for texts, indices in groups.items() if texts not in kept for index in indices]
    if len(strays) * 2 > len(ordered):
        raise ValueError(
            f"cannot infer the frame order from the file names ({', '.join(ordered[:3])}, ...); number the files"
        )
    videos: list[Series] = []
    for texts, indices in kept.items():
        videos += _of_one_form(
            [ordered[index] for index in indices], [split[index][1::2] for index in indices], [*texts]
        )
    return videos, strays


def one_series(names: Iterable[str]) -> Series:
    """Return a folder's frames as one video.

    Raises:
        ValueError: They are several, or some are named unlike the others; and as `series_of`.
    """
    names = list(names)
    videos, strays = series_of(names)
    if strays:
        raise ValueError(
            f"{len(strays)} of {len(names)} file names do not match the pattern of the others "
            f"({', '.join(strays[:3])}); move those files elsewhere"
        )
    return _only_video(videos)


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
    return [folder / name for name in _only_video(candidates).names]


def _only_video(videos: Sequence[Series]) -> Series:
    if len(videos) > 1:
        forms = ", ".join(f"{item.form} ({len(item.names)})" for item in videos[:4])
        raise ValueError(f"the files are frames of {len(videos)} videos: {forms}; put each video in its own folder")
    return videos[0]


def _of_one_form(names: list[str], rows: list[list[str]], texts: list[str]) -> list[Series]:
    """Split frames whose names differ only in their numbers into videos."""
    if len({match and match.group() for match in map(_YEAR_LAST.search, names)}) > 1:
        raise ValueError(
            f"cannot sort dates that end with the year ({', '.join(names[:3])}, ...); use the format 2024-01-31"
        )
    _refuse_ambiguous_decimals(names, rows, texts)
    rows, texts, decimals = _with_fractions(rows, texts)
    columns = [[int(value) for value in column] for column in zip(*rows, strict=True)]
    varying = [index for index, column in enumerate(columns) if len(set(column)) > 1]
    if not varying:
        _refuse_duplicates(names, columns[0])
        return [Series(names[0], tuple(names), tuple(columns[0]), tuple(columns[0]), decimals[0])]
    counting = [index for index in varying if all(a < b for a, b in pairwise(columns[index]))]
    if counting:
        ends = counting[0], counting[-1]
        return [_counted(names, rows, ends, texts, decimals[ends[1]])]
    counter = max(varying, key=lambda index: (len(set(columns[index])), index))
    groups: dict[tuple[int, ...], list[int]] = {}
    for index, values in enumerate(zip(*columns, strict=True)):
        groups.setdefault((*values[:counter], *values[counter + 1 :]), []).append(index)
    by_time_of_day = DATE.search(names[0]) is not None and len(set(columns[counter])) < len(names)
    if by_time_of_day or len(groups) * 2 > len(names):
        _refuse_duplicates(names, list(zip(*columns, strict=True)))
        return [Series("*", tuple(names))]
    for indices in groups.values():  # signed numbers with a fraction are not in the order of their two parts
        indices.sort(key=columns[counter].__getitem__)
    return [
        _counted([names[i] for i in indices], [rows[i] for i in indices], (counter, counter), texts, decimals[counter])
        for indices in groups.values()
    ]


def _counted(
    names: list[str], rows: Sequence[Sequence[str]], ends: tuple[int, int], texts: list[str], decimals: int = 0
) -> Series:
    """Build a video; `ends` are the columns of numbers that give the frame numbers and the timestamps."""
    numbers, stamps = (tuple(int(row[index]) for row in rows) for index in ends)
    _refuse_duplicates(names, numbers)
    alike = [values[0] if len(set(values)) == 1 else "*" for values in zip(*rows, strict=True)]
    form = "".join(text + value for text, value in zip(texts, [*alike, ""], strict=False))
    return Series((form or "*") + split_suffix(names[0])[1], tuple(names), numbers, stamps, decimals)


def _with_fractions(rows: list[list[str]], texts: list[str]) -> tuple[list[list[str]], list[str], list[int]]:
    """Join seconds and their fraction, which has as many digits in every name, to one number."""
    decimals = [0] * len(rows[0])
    index = 0
    while index + 1 < len(rows[0]):
        digits = {len(row[index + 1]) for row in rows}
        both = all(len({row[column] for row in rows}) > 1 for column in (index, index + 1))
        epoch = texts[index + 1] in ("_", "-") and all(len(row[index]) >= EPOCH_DIGITS for row in rows)
        if both and len(digits) == 1 and (texts[index + 1] == "." or epoch) and rows[0][index + 1].isdecimal():
            rows = [[*row[:index], row[index] + row[index + 1], *row[index + 2 :]] for row in rows]
            texts = [*texts[: index + 1], *texts[index + 2 :]]
            decimals = [*decimals[:index], decimals[index] + digits.pop(), *decimals[index + 2 :]]
        else:
            index += 1
    return rows, texts, decimals


def _refuse_ambiguous_decimals(names: list[str], rows: list[list[str]], texts: list[str]) -> None:
    """Refuse `0.1, 0.15, 0.2`, which sort differently as versions. `1.9, 1.10` can only be versions."""
    for index in range(len(rows[0]) - 1):
        ends = [row[index + 1] for row in rows]
        written_out = any(len(end) > 1 and end.endswith("0") for end in ends)
        if texts[index + 1] != "." or written_out or len(set(map(len, ends))) == 1:
            continue
        as_decimals = [(row[:index], float(f"{row[index]}.{end}")) for row, end in zip(rows, ends, strict=True)]
        if as_decimals != sorted(as_decimals):
            raise ValueError(
                f"the frame order is ambiguous: the numbers in {', '.join(names[:3])}, ... could be decimals or "
                "versions; use the same number of digits after every point"
            )


def _refuse_duplicates(names: Sequence[str], numbers: Sequence[Any]) -> None:
    for number, count in Counter(numbers).items():
        if count > 1:
            same = [name for name, other in zip(names, numbers, strict=True) if other == number]
            raise ValueError(f"{' and '.join(same[:2])} have the same frame number; keep one file per frame")


def _in_order(names: Iterable[str]) -> list[str]:
    """Sort names naturally. Zero-padded names are sorted as text, which gives the same order faster."""
    names = list(names)
    padded = len({name.translate(_DIGITS) for name in names}) == 1 and "-" not in names[0]
    return sorted(names, key=None if padded else natural_key)
