"""The one reader for a collection of clips: folders, patterns, lists, tables, dicts and other iterables.

The clips keep the order of the input. Whatever is left out is named in a warning.
"""

import glob
import logging
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice
from numbers import Integral
from pathlib import Path
from typing import Any, NamedTuple

from midway_hub._utils.files.listing import is_hidden
from midway_hub._utils.messages import shown, some_of
from midway_hub._utils.urls import is_url, redact_urls
from midway_hub.media.finding import kind_of
from midway_hub.media.inputs import STACK_AXES
from midway_hub.media.lists.labels import read_labels
from midway_hub.media.lists.parsing import is_missing_value, parse_data_frame
from midway_hub.media.lists.reading import is_clip_list, locate_clips, read_clip_list
from midway_hub.media.lists.rows import ClipList, ListedClip
from midway_hub.media.natural_order import natural_path_key
from midway_hub.media.sources import CLIPS, find_in_folder, missing_file
from midway_hub.media.video import FrameReader
from midway_hub.media.video.timing import is_open_reader

LOOK_AHEAD = 100  # paths of an iterator that are searched for a clip; an iterator of frames may be endless
MAX_NAMED = 20  # files in one warning

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True, eq=False)
class ClipEntry:
    """One clip of a collection.

    Attributes:
        source: Anything that `open_clip` takes.
        label: Its class; empty if it lacks one, and None if the input has no labels.
        seconds: Start and end of the part of the video that is meant; default: all of it.
        split: The name of its split, such as `train`, if a table gives it.
        may_be_trimmed: As for a `Source`.
    """

    source: Any
    label: str | None = None
    seconds: tuple[float, float] | None = None
    split: str = ""
    may_be_trimmed: bool = False

    @property
    def path(self) -> Path | None:
        """Its file or folder; None for a URL, and for frames in memory."""
        return _local_path(self.source)


@dataclass(frozen=True, eq=False)
class ClipCollection:
    """Clips in the order of the input.

    Attributes:
        entries: At least one.
        is_single: The input was one clip, whose result has no axis of rows.
    """

    entries: Sequence[ClipEntry]
    is_single: bool = False

    @property
    def paths(self) -> list[Path]:
        """The files and folders of the clips that have one."""
        return [entry.path for entry in self.entries if entry.path]

    @property
    def classes(self) -> list[str]:
        """The labels that occur, in natural order."""
        return sorted({entry.label for entry in self.entries if entry.label}, key=natural_path_key)


class _ListOptions(NamedTuple):
    """How lists and tables are read; `read_collection` describes the fields."""

    skip_missing: bool
    with_labels: bool


def read_collection(source: Any, *, skip_missing: bool = False, with_labels: bool = False) -> ClipCollection:
    """List the clips of an input, without opening them.

    Args:
        source: One clip, which may be a list of frames. Or a folder, a pattern, a list file, a data frame, a batch of
            arrays, a dict from classes to clips or from clips to classes, or an iterable of these or of pairs of a
            clip and its label. A `ClipCollection` is returned as it is.
        skip_missing: Leave out the files of a list file that do not exist, with a warning that names them.
        with_labels: Also read the labels of list files and data frames.

    Raises:
        FileNotFoundError: A list file or one of its clips does not exist.
        TypeError: An item among clips is a number or None.
        ValueError: There are no clips, or a list file is malformed; and as `read_labels`.
    """
    options = _ListOptions(skip_missing, with_labels)
    if isinstance(source, ClipCollection):
        return source
    if isinstance(source, str | os.PathLike):
        return _read_path(source, options)
    if isinstance(source, Mapping):
        return _read_items(_pairs_of(source), options)
    if hasattr(source, "columns"):
        return _read_listed(locate_clips(parse_data_frame(source)), Path(), options)
    if getattr(source, "ndim", 0) > STACK_AXES:
        return _read_items([*source], options)
    if not _is_iterable(source):
        return _single(source)

    # The first items tell frames from clips
    if isinstance(source, set | frozenset):
        source = sorted(source, key=lambda item: natural_path_key(str(item)))
    items = iter(source)
    head = [*items] if isinstance(source, list | tuple) else [*islice(items, 1)]
    if head and (isinstance(head[0], str | os.PathLike) or is_missing_value(head[0])):
        head += islice(items, LOOK_AHEAD)
    if head and not any(map(_has_clips, head)):
        return _single(source if isinstance(source, list | tuple) else chain(head, items))
    return _read_items([*head, *items], options)


def _single(source: Any) -> ClipCollection:
    return ClipCollection([ClipEntry(source)], is_single=True)


# -- paths -------------------------------------------------------------------------------------------------------------
def _read_path(source: str | os.PathLike[str], options: _ListOptions) -> ClipCollection:
    path = _local_path(source)
    if path is None:
        return _single(source)
    if path.is_dir():
        clips = _clips_below(path)
        return _single(path) if clips == [path] else ClipCollection([*map(ClipEntry, clips)])
    if is_clip_list(path) and path.exists():
        listed = read_clip_list(path)
        are_frames = all(kind_of(path.parent / clip.path) == "image" and not any(clip.labels) for clip in listed.clips)
        return _single(path) if listed.clips and are_frames else _read_listed(listed, path.parent, options)
    clips = [] if path.exists() else _clips_matching(path)
    return ClipCollection([*map(ClipEntry, clips)]) if clips else _single(source)


def _clips_below(folder: Path) -> list[Path]:
    """Return the videos and the folders of frames in a folder, at any depth."""
    sources, others = find_in_folder(folder, CLIPS)
    _warn_of_skipped(folder, [path.relative_to(folder) for path in others if kind_of(path) != "image"])
    return [source.paths[0] for source in sources]


def _clips_matching(pattern: Path) -> list[Path]:
    """Return the clips that match a pattern; none if it matches the frames of one clip."""
    names = glob.glob(str(pattern), recursive=True)  # noqa: PTH207  # Path.glob refuses absolute patterns
    paths = [Path(name) for name in sorted(names, key=natural_path_key) if not is_hidden(Path(name).name)]
    kinds = {path: "folder" if path.is_dir() else kind_of(path) for path in paths}
    if "video" not in kinds.values() and "image" in kinds.values():
        return []

    # `**` also matches the folders above the clips
    above = {parent for path in paths for parent in path.parents}
    clips: list[Path] = []
    skipped = []
    searched = []
    for path, kind in kinds.items():
        if kind == "video":
            clips.append(path)
        elif kind != "folder":
            skipped.append(path)
        elif path not in above:
            try:
                clips += _clips_below(path)
            except ValueError:
                skipped.append(path)
            else:
                searched.append(str(path))
    if searched and "video" in kinds.values():
        logger.warning("%s: included the clips of the subfolders %s", pattern, some_of(searched, MAX_NAMED))
    _warn_of_skipped(pattern, skipped)
    return clips


def _warn_of_skipped(source: Path, paths: Sequence[Path]) -> None:
    if paths:
        logger.warning("%s: skipped what is not a clip: %s", source, some_of([*map(str, paths)], MAX_NAMED))


# -- lists -------------------------------------------------------------------------------------------------------------
def _read_listed(listed: ClipList, folder: Path, options: _ListOptions) -> ClipCollection:
    """Read the lines of a list file or a table, whose paths are relative to a folder."""
    name, clips = listed.name, listed.clips
    if not clips:
        raise ValueError(f"{name} lists no clips; expected one path per line, which a label may follow")
    has_labels = options.with_labels and not listed.has_only_paths
    labels = dict(zip(clips, read_labels(listed), strict=True)) if has_labels else {}

    present: list[ListedClip] = []
    missing: list[ListedClip] = []
    for clip in clips:
        (present if os.access(folder / clip.path, os.F_OK) else missing).append(clip)
    if not present:
        example = redact_urls(str(folder / clips[0].path))
        raise FileNotFoundError(
            f"none of the {len(clips)} clips of {name} was found, such as {example} in line "
            f"{clips[0].line}; put the list beside the folder of the clips, or write their paths relative to it"
        )
    if missing and not options.skip_missing:
        raise missing_file(folder / missing[0].path, where=f"{name}, line {missing[0].line}: ")
    if missing:
        files = some_of([redact_urls(f"{clip.path} (line {clip.line})") for clip in missing], MAX_NAMED)
        logger.warning("%s: skipped %d of %d clips, which do not exist: %s", name, len(missing), len(clips), files)
    if lost := {*labels.values()} - {"", *map(labels.get, present)}:
        logger.warning("%s: no clips are left of the classes %s", name, some_of(sorted(lost), MAX_NAMED))

    return ClipCollection(
        [
            ClipEntry(entry.source, labels.get(clip), clip.seconds, clip.split, listed.has_youtube_ids)
            for clip in present
            for entry in _read_item(folder / clip.path, options)
        ]
    )


# -- Python's containers -----------------------------------------------------------------------------------------------
@dataclass(frozen=True)
class _Labelled:
    """Any input of `read_collection`, all of whose clips have one label."""

    source: Any
    label: str


def _pairs_of(mapping: Mapping[Any, Any]) -> list[_Labelled]:
    """Read a dict from clips to their classes, or else from classes to their clips."""
    has_clips_as_keys = any(map(_has_clips, mapping)) and not all(map(_has_clips, mapping.values()))
    if has_clips_as_keys and all(map(_is_label, mapping.values())):
        return [_Labelled(clip, str(label)) for clip, label in mapping.items()]
    return [_Labelled(clips, str(label)) for label, clips in mapping.items()]


def _read_items(items: Sequence[Any], options: _ListOptions) -> ClipCollection:
    if not items:
        raise ValueError("expected at least one clip or frame, got an empty collection")
    for position, item in enumerate(items):
        if is_missing_value(item) or isinstance(item, Integral | float):
            raise TypeError(f"item {position} among the clips is {shown(item)}; expected a path or frames")
    return ClipCollection([entry for item in items for entry in _read_item(item, options)])


def _read_item(item: Any, options: _ListOptions) -> Sequence[ClipEntry]:
    """Return the clips of one item among several. A folder of frames is exactly one, so that rows match items."""
    if isinstance(item, list | tuple) and len(item) == 2 and _has_clips(item[0]) and _is_label(item[1]):
        item = _Labelled(item[0], str(item[1]))
    if isinstance(item, _Labelled):
        if isinstance(item.source, list | tuple) and not item.source:
            raise ValueError(f"the class {item.label!r} has no clips; add some, or remove it")
        entries = _read_item(item.source, options._replace(with_labels=False))
        return [replace(entry, label=item.label) for entry in entries]

    path = _local_path(item)
    if path is None or not path.is_dir():
        return read_collection(item, **options._asdict()).entries
    try:
        clips = _clips_below(path)
    except ValueError:  # opening it gives the reason, and may skip it
        return [ClipEntry(path)]
    if path not in clips:
        return [*map(ClipEntry, clips)]
    if others := [str(clip) for clip in clips if clip != path]:
        logger.warning("%s is read as one clip, without %s", path, some_of(others, MAX_NAMED))
    return [ClipEntry(path)]


def _has_clips(item: Any) -> bool:
    """Return whether an item is one or several clips, rather than a frame or a label."""
    if not isinstance(item, str | os.PathLike):
        is_reader = isinstance(item, FrameReader) or is_open_reader(item)
        return is_reader or isinstance(item, list | tuple) or getattr(item, "ndim", 0) >= STACK_AXES
    path = _local_path(item)
    if path is None:
        return kind_of(str(item).partition("?")[0]) == "video"
    is_pattern = "*" in str(path) and not path.exists()
    return kind_of(path) == "video" or path.is_dir() or is_clip_list(path) or is_pattern


def _is_label(item: Any) -> bool:
    """Return whether an item names a class. It may be the name of a folder too, but not a longer path to one."""
    if not isinstance(item, str):
        return isinstance(item, Integral)
    return not _has_clips(item) or (len(Path(item).parts) == 1 and not kind_of(item) and not is_clip_list(Path(item)))


def _is_iterable(source: Any) -> bool:
    """Return whether a source has items that may be clips, unlike an array of pixels, a file's contents or a reader."""
    is_pixels = getattr(source, "ndim", 1) != 1
    is_file = isinstance(source, bytes | bytearray | memoryview | FrameReader) or hasattr(source, "read")
    return isinstance(source, Iterable) and not (is_pixels or is_file or is_open_reader(source))


def _local_path(source: Any) -> Path | None:
    if not isinstance(source, str | os.PathLike) or is_url(source):
        return None
    return Path(source).expanduser()
