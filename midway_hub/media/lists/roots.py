"""Finding the clips of a dataset's list, which are often not in the folder of the list itself."""

import logging
import os
from collections.abc import Sequence
from pathlib import Path

from midway_hub._utils.files.listing import is_hidden
from midway_hub._utils.messages import some_of
from midway_hub.media import finding
from midway_hub.media.lists.paths import existing_path, listed_path
from midway_hub.media.lists.rows import trimmed_name
from midway_hub.media.splits import split_in_name

USUAL_SUFFIXES = (".mp4", ".avi", ".webm", ".mkv", ".mov")  # tried for a name without an extension
PROBES = 1000  # names that are looked for in each candidate folder, spread over the list
MAX_DEPTH = 3  # levels of folders that are searched for Kinetics' clips, as in videos/train/LABEL/

logger = logging.getLogger("midway_hub")


def locate_paths(names: Sequence[str], listing: Path, *, is_published: bool) -> list[str]:
    """Find the folder that the paths of a list are relative to.

    That is the list's folder, unless it has none of them. Then it is one of its subfolders, its parent, or a sibling.

    Args:
        names: The paths as they are written.
        listing: The list.
        is_published: The names are those of a public dataset, so that no other files have them.

    Returns:
        The paths, absolute or relative to the list's folder. Those that were not found are as they are written.

    Raises:
        ValueError: Several folders contain the clips.
    """
    folder = listing.parent
    paths = [_find(folder, name) for name in names]
    root = None if any(paths) else _find_root(names[:: len(names) // PROBES + 1], listing)
    if root is not None:
        is_other_split = len({split_in_name(listing.stem), split_in_name(root.name)} - {""}) > 1
        is_certain = (is_published or root.is_relative_to(folder.resolve())) and not is_other_split
        logger.log(logging.INFO if is_certain else logging.WARNING, "%s: reading its clips from %s", listing, root)
        return [str(root / (_find(root, name) or listed_path(root, name))) for name in names]
    return [path or listed_path(folder, name) for path, name in zip(paths, names, strict=True)]


def locate_youtube_clips(
    clips: Sequence[tuple[str, tuple[float, float] | None]], listing: Path
) -> list[tuple[str, bool]]:
    """Find Kinetics' clips, which are named `ID_START_END` or `ID`, below the list's folder or in its siblings.

    Args:
        clips: The YouTube id of each, and its start and end in seconds.
        listing: The list.

    Returns:
        For each, its path, and whether the name says that it is trimmed to these times. One that was not found has
        the name of the official download.
    """
    stems = [(trimmed_name(name, seconds) if seconds else name, name) for name, seconds in clips]
    wanted = {stem for pair in stems for stem in pair}
    folder = listing.parent.resolve()
    files = _find_stems(folder, wanted)
    if not files and _has_only_files(folder):
        files = _find_stems(folder.parent, wanted)
    return [
        (str(files.get(trimmed) or files.get(name) or f"{trimmed}.mp4"), trimmed in files) for trimmed, name in stems
    ]


def _find(folder: Path, name: str) -> str | None:
    """Return the spelling of a path that exists in a folder."""
    if (path := existing_path(folder, name)) or finding.kind_of(name):
        return path
    return next((name + suffix for suffix in USUAL_SUFFIXES if os.access(folder / (name + suffix), os.F_OK)), None)


def _find_root(names: Sequence[str], listing: Path) -> Path | None:
    folder = listing.parent.resolve()
    siblings = _subfolders(folder.parent) if _has_only_files(folder) else []
    first_parts = {Path(listed_path(folder, name).replace("\\", "/")).parts[:1] for name in names}
    stems = {Path(part).stem for parts in first_parts for part in parts}

    def has_clips(root: Path) -> bool:
        has_first_part = any(Path(entry.name).stem in stems for entry in _entries(root))
        return has_first_part and any(_find(root, name) for name in names)

    for candidates in (_subfolders(folder), [folder.parent], siblings):
        roots = [*filter(has_clips, candidates)]
        roots = [root for root in roots if root.name == listing.stem] or roots  # train.csv and train/
        if len(roots) > 1:  # an exact name comes before an added extension
            roots = [root for root in roots if any(existing_path(root, name) for name in names)] or roots
        if len(roots) > 1:
            raise ValueError(
                f"the clips of {listing} are in several folders: {some_of([*map(str, roots)])}; move the list into the "
                "right one, or write the paths relative to the list"
            )
        if roots:
            return roots[0]
    return None


def _find_stems(folder: Path, stems: set[str]) -> dict[str, Path]:
    """Return the videos and folders of some stems. Of several with one stem, a video counts, then the nearest."""
    videos: dict[str, Path] = {}
    frame_folders: dict[str, Path] = {}
    level = [folder]
    for _ in range(MAX_DEPTH + 1):
        entries = [entry for each in level for entry in _entries(each)]
        level = []
        for entry in entries:
            path = Path(entry)
            if path.stem in stems and finding.kind_of(path) == "video":
                videos.setdefault(path.stem, path)
            elif os.path.isdir(entry):  # noqa: PTH112  # it never raises
                if entry.name in stems:
                    frame_folders.setdefault(entry.name, path)
                else:
                    level.append(path)
    return frame_folders | videos


def _has_only_files(folder: Path) -> bool:
    """Return whether a folder has no subfolders, like one for a dataset's annotations."""
    return not _subfolders(folder)


def _subfolders(folder: Path) -> list[Path]:
    return [Path(entry) for entry in _entries(folder) if os.path.isdir(entry)]  # noqa: PTH112


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    """List a folder like `finding.entries`, but without warnings, since the user did not name it."""
    try:
        with os.scandir(folder) as entries:
            return sorted((entry for entry in entries if not is_hidden(entry.name)), key=lambda each: each.name)
    except OSError:
        return []
