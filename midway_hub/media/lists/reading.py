"""Read a list of clips, and find the videos and folders that it names."""

import logging
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path, PurePath

from midway_hub.media import finding
from midway_hub.media.lists.labels import CLASS_INDEX, read_class_index
from midway_hub.media.lists.locations import Reference, ReferenceMaker
from midway_hub.media.lists.parsing import parse_lines
from midway_hub.media.lists.paths import existing_path, listed_path, normal_path
from midway_hub.media.lists.roots import locate_paths, locate_youtube_clips
from midway_hub.media.lists.rows import ClipList, ListedClip
from midway_hub.media.splits import is_split_name, names_splits, shared_parts
from midway_hub.media.text import read_lines

LIST_SUFFIXES = (finding.LIST_SUFFIX, ".csv", ".tsv")
PROBED_LINES = 500
UCF101_LIST = re.compile(r"(train|test)list\d+")

logger = logging.getLogger("midway_hub")


def is_clip_list(path: Path) -> bool:
    """Return whether a path has the extension of a list."""
    return path.suffix.lower() in LIST_SUFFIXES and not path.is_dir()


def read_clip_list(listing: Path, *, give_up: bool = False) -> ClipList:
    """Read a table with a header, or lines of a path that a label may follow.

    Args:
        listing: The file.
        give_up: Return only the first clips of a very long list if none of them exists.

    Returns:
        The list, with its clips located.

    Raises:
        OSError: The file cannot be read.
        ValueError: A line is malformed, or several folders contain the clips.
    """
    if listing.name == CLASS_INDEX:
        names = read_class_index(listing).values()
        folders = [ListedClip(line=row + 1, row=row, path=name, labels=(name,)) for row, name in enumerate(names)]
        return locate_clips(ClipList(listing, folders, label_columns=["label"]))

    lines = read_lines(listing)
    exists = partial(existing_path, listing.parent)
    if give_up and len(lines) > 20 * PROBED_LINES:
        with suppress(ValueError):  # the whole list may settle what its beginning leaves open
            first = locate_clips(parse_lines(lines[:PROBED_LINES], listing, exists))
            if first.clips and not any(os.access(listing.parent / clip.path, os.F_OK) for clip in first.clips):
                return first
    return locate_clips(parse_lines(lines, listing, exists))


def locate_clips(parsed: ClipList) -> ClipList:
    """Make the paths of a list absolute, or relative to its folder. That of a data frame is the working directory.

    Raises:
        ValueError: Several folders contain the clips, or a line could mean two things.
    """
    listing = parsed.file or Path("table.csv")
    if parsed.unused_numbers and any(finding.kind_of(clip.path) != "image" for clip in parsed.clips):
        _warn_once(  # no list of the titles of times is complete
            f"{parsed.name}: whole videos are read, and the columns {', '.join(parsed.unused_numbers)} are not used; "
            "to select parts, give time_start and time_end in seconds"
        )
    clips = _with_youtube_files(parsed, listing) if parsed.has_youtube_ids else _with_files(parsed, listing)

    splits = {clip.split for clip in clips}
    if any(splits) and not names_splits(splits):  # values such as 1, 2 and 3 hold nothing out of training
        clips = [clip._replace(split="") for clip in clips]
    return replace(parsed, clips=clips)


def _with_youtube_files(parsed: ClipList, listing: Path) -> list[ListedClip]:
    files = locate_youtube_clips([(clip.path, clip.seconds) for clip in parsed.clips], listing)
    return [
        clip._replace(path=path, seconds=None if is_trimmed else clip.seconds)
        for clip, (path, is_trimmed) in zip(parsed.clips, files, strict=True)
    ]


def _with_files(parsed: ClipList, listing: Path) -> list[ListedClip]:
    written = [clip.path for clip in parsed.clips]
    is_published = listing.name == CLASS_INDEX or UCF101_LIST.fullmatch(listing.stem) is not None
    if parsed.has_only_paths and not (parsed.has_header or is_published) and any(map(finding.kind_of, written)):
        paths = [listed_path(listing.parent, text) for text in written]  # a plain list of files says where they are
    else:
        paths = locate_paths(written, listing, is_published=is_published)

    make_reference = ReferenceMaker(parsed.file)
    references = [make_reference(clip.path, clip.split) for clip in parsed.clips]
    clips = []
    for clip, path, reference, depth in zip(parsed.clips, paths, references, _depths(written, references), strict=True):
        parsed.check_frame_count(clip, path)
        clips.append(clip._replace(path=path, reference=reference, depth=depth))
    return clips


def _depths(written: Sequence[str], references: Sequence[Reference]) -> list[int]:
    """Return how many folders of each path lie below the root.

    The root of absolute paths is the last folder that they share, so that the dataset may move; or that of their split.
    """
    rows = [(PurePath(normal_path(text)).anchor, each.folders) for text, each in zip(written, references, strict=True)]
    shared = shared_parts({folders for anchor, folders in rows if anchor})
    above = max((count for count, name in enumerate(shared, start=1) if is_split_name(name)), default=len(shared))
    return [len(folders) - above if anchor else len(folders) for anchor, folders in rows]


@cache
def _warn_once(message: str) -> None:
    """Log a warning only once, although a command reads its list several times."""
    logger.warning("%s", message)
