"""The videos of a dataset: which rows of which files it has, and their labels."""

from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from midway_hub._utils.messages import some_of
from midway_hub._utils.warnings import warn_user
from midway_hub.dataset.classes import Classes
from midway_hub.dataset.intervals import StoredTimes
from midway_hub.dataset.tables import MatchedTable
from midway_hub.inference.features.folders import ExtractedFile
from midway_hub.media.lists.labels import read_labels
from midway_hub.media.lists.locations import Reference
from midway_hub.media.lists.paths import folder_name
from midway_hub.media.splits import is_split_name, split_of_parent

type ClassOption = Sequence[Any] | Literal["folders"] | None


class Video(NamedTuple):
    """A video, or a part of one, in a dataset.

    Attributes:
        file: Its features.
        rows: Those of the file that belong to it.
        part: Its start and end in seconds; None if it is the whole video.
        row: Its row in the table, if there is one.
        label: The index of its class, if there are classes.
    """

    file: ExtractedFile
    rows: range
    part: tuple[float, float] | None
    row: int | None = None
    label: int | None = None


def videos_of_folder(files: Sequence[ExtractedFile], classes: ClassOption) -> tuple[list[Video], Sequence[Any] | None]:
    """Return the videos of all files, and their classes."""
    videos = [Video(file, range(len(file)), file.part) for file in files]
    if classes is None:
        return videos, None
    folders = [folder_name(file.source) for file in files]
    numbering = _folder_classes(folders, dict(enumerate(files)), classes, lambda position: str(files[position].path))
    return [video._replace(label=numbering.index(position)) for position, video in enumerate(videos)], numbering.names


def videos_of_table(
    table: MatchedTable, classes: ClassOption, split: str | None, *, skip_missing: bool
) -> tuple[list[Video], Sequence[Any] | None]:
    """Return the videos of a table's split, and the classes of all its rows."""
    selected = dict(table.select(split, skip_missing=skip_missing))
    numbering = _table_classes(table, selected, classes)

    times: dict[Path, StoredTimes] = {}
    videos = []
    for position, file in selected.items():
        rows, part = range(len(file)), file.part
        if interval := table.interval_of(position):
            if file.path not in times:
                times[file.path] = StoredTimes(file, may_be_trimmed=table.listed.has_youtube_ids)
            rows, part = times[file.path].rows(interval, table.place_of(position)), interval
        if rows:
            label = None if numbering is None else numbering.index(position)
            videos.append(Video(file, rows, part, table.listed.clips[position].row, label))
        elif not skip_missing:
            raise ValueError(
                f"{table.place_of(position)}: {file.path} has no stored row in the seconds {part}; correct the times, "
                "extract more frames per second, or pass skip_missing=True"
            )
    if not videos:
        raise ValueError(f"no interval of {table.listed.name} has a stored row; check that its times are in seconds")
    return videos, None if numbering is None else numbering.names


def of_sources(videos: Sequence[Video], sources: Collection[str], folder: object) -> list[Video]:
    """Return the videos of some sources; a ValueError refuses one that is not among them."""
    known = {video.file.source for video in videos}
    unknown = [repr(source) for source in sources if source not in known]
    if unknown or not sources:
        raise ValueError(
            f"sources must name videos of this dataset in {folder}, such as {videos[0].file.source!r}; got "
            f"{some_of(unknown) or 'none'}"
        )
    return [video for video in videos if video.file.source in sources]


def long_enough(videos: Sequence[Video], length: int) -> list[Video]:
    """Leave out the videos of fewer rows, with a warning; a ValueError says that none would be left."""
    short = [video.file.source for video in videos if len(video.rows) < length]
    if len(short) == len(videos):
        longest = max(videos, key=lambda video: len(video.rows))
        raise ValueError(
            f"no video has length={length} rows; the longest, {longest.file.path}, has {len(longest.rows)}"
        )
    if short:
        warn_user(
            f"left out {len(short)} of {len(videos)} videos, too short for length={length}: {some_of(short)}; "
            "drop_last=False keeps them"
        )
    return [video for video in videos if len(video.rows) >= length]


def _table_classes(table: MatchedTable, selected: Mapping[int, ExtractedFile], classes: ClassOption) -> Classes | None:
    """Number the labels of all rows, or the folders of their videos; None if the items have no labels."""
    if table.listed.label_columns and not isinstance(classes, str):
        labels = read_labels(table.listed, allow_lists=classes is not None)
        numbering = Classes(labels, classes, table.place_of)
    elif classes is not None:
        labels = [*map(_class_folder, table.references, table.files, strict=True)]
        numbering = _folder_classes(labels, selected, classes, table.place_of)
    else:
        return None

    are_sorted_names = numbering.names is not classes and not isinstance(numbering.names, range)
    if are_sorted_names and numbering.names and all(map(_is_held_out, table.references, labels, strict=True)):
        raise ValueError(
            f"{table.listed.name} has only rows for validation or testing, so one class that it lacks would shift the "
            "indices of all later ones; pass the training set's, as in classes=train.classes"
        )
    return numbering


def _class_folder(row: Reference, file: ExtractedFile | None) -> str:
    """Return the last folder of a row's path, or else that of its file's source, unless this is a split."""
    if row.folders:
        return row.folders[-1]
    folder = "" if file is None else folder_name(file.source)
    return "" if is_split_name(folder) else folder


def _folder_classes(
    folders: Sequence[str],
    selected: Mapping[int, ExtractedFile],
    classes: Sequence[Any],
    place_of: Callable[[int], str],
) -> Classes:
    """Number the folders that contain some videos, of which the selected ones must have one."""
    for position, file in selected.items():
        if not folders[position]:
            raise ValueError(
                f"{place_of(position)}: {file.source} has no label, and is in no folder that could be its class; use a "
                "table with labels or with paths such as CLASS/NAME.mp4, or leave classes= out"
            )
    return Classes(folders, None if isinstance(classes, str) else classes, place_of)


def _is_held_out(row: Reference, label: str) -> bool:
    """Return whether a row says that it is for validation or testing. A folder such as `test_drive` does not."""
    split_folders = (name for name in reversed(row.folders) if name != label and is_split_name(name))
    return (row.stated_split or split_of_parent(next(split_folders, ""))) in ("val", "test")
