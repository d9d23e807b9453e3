"""Read a list of clips, and find the videos and folders that it names."""

import logging
import os
import re
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

from midway_hub.media import finding
from midway_hub.media.clip_roots import locate_paths, locate_youtube_clips
from midway_hub.media.list_parsing import CLASS_INDEX, ClipList, ListedClip, parse_lines, read_class_index
from midway_hub.media.listed_paths import listed_paths
from midway_hub.media.path_lists import existing_path, listed_path
from midway_hub.media.splits import names_splits
from midway_hub.media.text import read_lines

LIST_SUFFIXES = (finding.LIST_SUFFIX, ".csv", ".tsv")
PROBED_LINES = 500
UCF101_LIST = re.compile(r"(train|test)list\d+")

logger = logging.getLogger("midway_hub")


def is_clip_list(path: Path) -> bool:
    """Return whether a path has the extension of a list."""
    return path.suffix.lower() in LIST_SUFFIXES and not path.is_dir()


def read_clip_list(listing: Path, *, give_up: bool = False) -> tuple[list[ListedClip], int]:
    """Read a table with a header, or lines of a path that a label may follow.

    Args:
        listing: The file.
        give_up: Return only the first clips of a very long list if none of them exists.

    Returns:
        The located clips in the order of their lines, repeated ones too; and the number of comment lines.

    Raises:
        OSError: The file cannot be read.
        ValueError: A line is malformed, or several folders contain the clips.
    """
    if listing.name == CLASS_INDEX:
        names = read_class_index(listing).values()
        folders = [ListedClip(line=row + 1, row=row, path=name, label=name) for row, name in enumerate(names)]
        return locate_clips(ClipList(folders, has_labels=True), listing), 0

    lines = read_lines(listing)
    exists = partial(existing_path, listing.parent)
    if give_up and len(lines) > 20 * PROBED_LINES:
        with suppress(ValueError):  # the whole list may settle what its beginning leaves open
            first = parse_lines(lines[:PROBED_LINES], listing, exists)
            clips = locate_clips(first, listing)
            if clips and not any(os.access(listing.parent / clip.path, os.F_OK) for clip in clips):
                return clips, first.comments
    parsed = parse_lines(lines, listing, exists)
    return locate_clips(parsed, listing), parsed.comments


def locate_clips(parsed: ClipList, listing: Path) -> list[ListedClip]:
    """Return the clips of a list with paths that are absolute, or relative to the folder of the file `listing`.

    Raises:
        ValueError: Several folders contain the clips.
    """
    clips = parsed.clips
    if parsed.unused_numbers and any(finding.kind_of(clip.path) != "image" for clip in clips):
        _warn_once(  # no list of the titles of times is complete
            f"{listing}: whole videos are read, and the columns {', '.join(parsed.unused_numbers)} are not used; to "
            "select parts, give time_start and time_end in seconds"
        )
    splits = {clip.split for clip in clips}
    if any(splits) and not names_splits(splits):  # values such as 1, 2 and 3 hold nothing out of training
        clips = [replace(clip, split="") for clip in clips]

    if parsed.has_youtube_ids:
        files = locate_youtube_clips([(clip.path, clip.seconds) for clip in clips], listing)
        return [
            replace(clip, path=path, seconds=None if is_trimmed else clip.seconds)
            for clip, (path, is_trimmed) in zip(clips, files, strict=True)
        ]

    written = [clip.path for clip in clips]
    is_published = listing.name == CLASS_INDEX or UCF101_LIST.fullmatch(listing.stem) is not None
    if parsed.is_path_per_line and not is_published:  # such a list says itself where its files are
        paths = [listed_path(listing.parent, text) for text in written]
    else:
        paths = locate_paths(written, listing, is_published=is_published)
    recorded = listed_paths(written, [Path(path).name for path in paths], listing)
    return [replace(clip, path=path, listed_path=each) for clip, path, each in zip(clips, paths, recorded, strict=True)]


@cache
def _warn_once(message: str) -> None:
    """Log a warning only once, although a command reads its list several times."""
    logger.warning("%s", message)
