"""Find the images, videos, frames and pairs among the inputs, and name the output of each."""

import logging
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePosixPath
from typing import Literal

from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub._utils.files.listing import files_below
from midway_hub._utils.messages import some_of
from midway_hub._utils.urls import redact_urls
from midway_hub.media import finding
from midway_hub.media.clip_lists import is_clip_list, read_clip_list
from midway_hub.media.natural_order import natural_path_key
from midway_hub.media.own_outputs import FLOW_RECORD, SHOWN_FOLDERS, own_outputs
from midway_hub.media.path_lists import read_list
from midway_hub.media.series import select_frames
from midway_hub.media.splits import splits_of_folders, without_held_out
from midway_hub.media.video.images import numbered_pictures

SHOWN_SUFFIXES = 7  # extensions per kind of file that an error lists

Kind = Literal["image", "video", "pair"]
Wanted = Kind | Literal["frames"]
StrPath = str | os.PathLike[str]
Inputs = StrPath | Sequence[StrPath]

FILES: tuple[Wanted, ...] = ("image", "video")
CLIPS: tuple[Wanted, ...] = ("video", "frames")
PAIRS: tuple[Wanted, ...] = (*CLIPS, "pair")

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True)
class Source:
    """What one output file is made from.

    Attributes:
        paths: The image or the clip; for a pair, the two images.
        name: Path of the output below the output folder, without the output's own extension: `day/clip.mp4`.
        kind: `"image"`, `"pair"`, or `"video"` for every kind of clip.
        seconds: Start and end of the part of a video that is meant, with which `name` then ends; default: all of it.
        split: What the table that lists it says in its column of splits.
        scale: For a deep image that is a frame of a clip, the clip's range of values; see `with_shared_scales`.
        listed_path: The `listed_path` of its line, if a list names it.
    """

    paths: tuple[Path, ...]
    name: str
    kind: Kind
    seconds: tuple[float, float] | None = None
    split: str = ""
    scale: tuple[float, float] | None = None
    listed_path: str = ""

    @property
    def file_name(self) -> str:
        """Its `name` without the times of a part."""
        return self.name.rpartition("@")[0] if self.seconds else self.name

    @property
    def title(self) -> str:
        """What messages call it, also if its output has no name, or only a number."""
        return str(self) if self.kind == "pair" else self.name or self.paths[0].resolve().name

    def __str__(self) -> str:
        return " and ".join(map(str, self.paths))


@dataclass(frozen=True)
class LeftOut:
    """What was skipped among the inputs."""

    # files in folders that are of no kind that was looked for: how many of each extension
    files: Mapping[str, int] = field(default_factory=dict)
    comments: int = 0  # lines of lists that were skipped as comments

    def __str__(self) -> str:
        files = f"left out {sum(self.files.values())} files ({finding.count_endings(self.files)})" if self.files else ""
        lines = f"skipped {self.comments} comment lines in lists" if self.comments else ""
        return "; ".join(filter(None, (files, lines)))


@dataclass(frozen=True)
class Sources:
    """Sources in a fixed order, that of the inputs, folders in natural order; and what was skipped."""

    items: tuple[Source, ...]
    left_out: LeftOut = LeftOut()
    as_listed: tuple[Source, ...] = ()  # for a table: the items as often as the inputs name them


def find_clips(
    inputs: Inputs, kinds: Sequence[Wanted] = FILES, *, parts: bool = False, for_table: bool = False
) -> Sources:
    """Find images and clips; a multi-page TIFF counts as a video.

    Each source is named after its path relative to the folder or list through which it was found. Files that a list
    names elsewhere keep their own name, preceded by their folders where names repeat.

    Args:
        inputs: Files, folders (searched recursively) and lists with one path per line, as for `read_clip_list`.
        kinds: What to look for. With `"frames"`, the numbered images of a folder are one clip, unless there are videos
            beside them, and the inputs may instead be exactly two images, which are a pair. With `"pair"` too, as
            for flow, any folder with several images is a clip, and a line of a list may name two images.
        parts: A list may give the times of parts of videos, which `open_source` then reads.
        for_table: Each source becomes rows of a table. A list may then give `parts`, and a file that it names may be
            missing, and fails alone. With `"frames"`, a folder of frames may contain other images.

    Returns:
        The sources in the order of the inputs, and what was skipped. With `"pair"`, a clip is named as the folder of
        its files, and a pair of a list as their stem, `LIST/00000`. A single clip or list has no folder of its own.

    Raises:
        FileNotFoundError: An input or an entry of a list does not exist.
        ValueError: There are no inputs, a folder or list is empty, a file is of another kind, a list gives times
            that would be ignored, or two outputs would have one name.
    """
    paths = [Path(inputs)] if isinstance(inputs, str | os.PathLike) else [*map(Path, inputs)]
    frame_folders = "frames" in kinds
    for_flow = "pair" in kinds
    file_kinds = [kind for kind in kinds if kind in ("image", "video")]
    if not paths:
        raise ValueError(f"no inputs; pass {_wanted(file_kinds)}, folders of them, or a {finding.LIST_SUFFIX} list")
    if frame_folders and (pair := _find_pair(paths, "flow" if for_flow else "motion")):
        if for_table:
            raise ValueError(f"expected videos, got the images {pair[0]} and {pair[1]}; for still images, use embed")
        source = Source(pair, f"{pair[0].name}--{pair[1].name}", "pair")
        return Sources(_named_for_flow([source]) if for_flow else (source,))

    items: list[Source] = []
    left_out = Counter[str]()
    comments = 0
    list_frames = finding.files_in if for_flow else select_frames if for_table else numbered_pictures
    for path in paths:
        if path.is_dir():
            sources, others = find_in_folder(
                path, file_kinds, list_frames if frame_folders else None, for_flow=for_flow
            )
            left_out.update(other.suffix.lower() for other in others)
        elif not (is_clip_list(path) and path.exists()) or (for_flow and path.suffix.lower() != finding.LIST_SUFFIX):
            sources = [_file_source(path, path.name, file_kinds)]
        elif for_flow:
            sources = _in_list_of_pairs(path)
        else:
            sources, skipped = _in_list(path, file_kinds, frame_folders=frame_folders, for_table=for_table)
            comments += skipped
            if not (parts or for_table) and any(source.seconds for source in sources):
                raise ValueError(
                    f"{path} gives start and end times, but this task reads only whole videos; trim the videos, or "
                    "delete these columns"
                )
        items += sources
    distinct = _without_collisions(items)
    listed = tuple(items) if for_table else ()
    return Sources(_named_for_flow(distinct) if for_flow else distinct, LeftOut(left_out, comments), listed)


def training_sources(sources: Sequence[Source], name: object) -> list[Source]:
    """Leave out the sources that a table or the name of a folder holds out; see `without_held_out`."""
    splits = [source.split for source in sources]
    if not any(splits):
        splits = splits_of_folders([source.paths[0].parent for source in sources])
    return without_held_out(sources, splits, name)


def find_in_folder(
    folder: Path,
    kinds: Sequence[Kind],
    list_frames: Callable[[Path], Sequence[Path]] | None = None,
    *,
    for_flow: bool = False,
) -> tuple[list[Source], list[Path]]:
    """Find the sources below a folder.

    Args:
        folder: It is searched recursively, but for what `own_outputs` recognises.
        kinds: What to look for.
        list_frames: Returns the frames in a folder, or raises a ValueError. With it, a folder of frames is one video,
            and a warning names the folders whose images are not used.
        for_flow: Images may be frames even beside videos, and a folder keeps its name if there is a link to it.

    Returns:
        The files and then the folders of frames, each in natural order; and the files that belong to none of them.

    Raises:
        ValueError: There are no sources.
    """
    files = [(name, path, finding.kind_of(path)) for name, path in _named_files(folder, links_last=for_flow)]
    outputs = own_outputs(folder, [path for _, path, _ in files])
    files = [(name, path, kind) for name, path, kind in files if path not in outputs]
    clips: list[Path] = []
    if list_frames is not None:
        mixed = {
            path.parent for _, path, kind in files if not for_flow and (kind == "video" or path.name == FLOW_RECORD)
        }
        with_images = dict.fromkeys(path.parent for _, path, kind in files if kind == "image")
        clips = [each for each in with_images if each not in mixed and _has_frames(each, list_frames)]
        if skipped := [str(each) for each in with_images if each in mixed]:
            logger.warning("skipped the images beside videos or flow files in %s", some_of(skipped, SHOWN_FOLDERS))
    found = [Source((path,), name, kind) for name, path, kind in files if kind and kind in kinds]
    found += [Source((clip,), _clip_name(clip, folder), "video") for clip in clips]

    in_clips = set(clips)
    others = [
        path for _, path, kind in files if kind not in kinds and not (kind == "image" and path.parent in in_clips)
    ]
    if not found:
        wanted = _wanted(kinds) + (" and no numbered frames of one clip" if list_frames else "")
        endings = finding.count_endings(Counter(path.suffix.lower() for path in others))
        held = f"; it contains {endings}" if others else f"; expected {_usual_suffixes(kinds)}"
        raise ValueError(f"folder {folder} contains no {wanted} ({len(files)} other files){held}")
    return found, others


def _has_frames(folder: Path, list_frames: Callable[[Path], Sequence[Path]]) -> bool:
    """Return whether the images in a folder are a clip, and warn if they are not."""
    try:
        frames = list_frames(folder)
    except ValueError as error:
        logger.warning("skipped the images in %s: %s", folder, error)
        return False
    if len(frames) == 1:
        logger.warning("skipped %s: a single image is not a clip", frames[0])
    return len(frames) > 1


def _clip_name(clip: Path, folder: Path) -> str:
    """Name a folder of frames by its path below the input folder, or by its own name if it is that folder."""
    return folder.resolve().name if clip == folder else clip.relative_to(folder).as_posix()


def _named_files(folder: Path, *, links_last: bool = False) -> list[tuple[str, Path]]:
    """Return name and path of all files below a folder, in natural order."""
    depth = len(folder.parts)  # `relative_to` would take as long as the rest of the search
    found = (("/".join(path.parts[depth:]), path) for path in files_below(folder, links_last=links_last))
    return sorted(found, key=lambda item: natural_path_key(item[0]))


def missing_file(path: Path, *, where: str = "") -> FileNotFoundError:
    """Return the error for an input that does not exist; `where` is put in front of the message."""
    advice = "check the pattern, or pass the folder or the files" if "*" in path.name else "check the path"
    return FileNotFoundError(redact_urls(f"{where}there is no file {path}; {advice}"))


def _file_source(path: Path, name: str, kinds: Sequence[Kind], *, where: str = "") -> Source:
    """Return a file as a source, or refuse one that is missing or of another kind; `where` begins the error."""
    if not path.exists():
        raise missing_file(path, where=where)
    refuse_irregular(path)
    kind = "video" if finding.is_animation(path) else finding.kind_of(path)
    if path.is_dir() or kind is None or kind not in kinds:
        seen = "is a folder" if path.is_dir() else f"has the extension {path.suffix!r}"
        advice = "; run `pip install pillow-heif` to read it" if path.suffix.lower() in finding.HEIF_SUFFIXES else ""
        raise ValueError(f"{where}{path} {seen}; expected {_wanted(kinds)} ({_usual_suffixes(kinds)}){advice}")
    return Source((path,), name, kind)


def _find_pair(paths: Sequence[Path], command: str) -> tuple[Path, Path] | None:
    """Return the two images that are given; None where there is no image among the inputs."""
    images = [path for path in paths if finding.kind_of(path) == "image" and not finding.is_clip(path)]
    if not images:
        return None
    if len(images) != 2 or len(paths) != 2:
        got = "one image" if len(images) == 1 else f"{len(images)} images"
        others = " among other inputs" if len(paths) > len(images) else ""
        raise ValueError(f"{command} needs exactly two images or a video; got {got}{others}")
    first, second = (_file_source(path, path.name, ("image",)).paths[0] for path in images)
    return first, second


def _in_list(listing: Path, kinds: Sequence[Kind], *, frame_folders: bool, for_table: bool) -> tuple[list[Source], int]:
    """Find the files in a list, and how many of its lines are comments."""
    lines, comments = read_clip_list(listing, give_up=not for_table)
    may_be_missing = for_table and any((listing.parent / line.path).exists() for line in lines)
    found = []
    for line in lines:
        written, path = Path(line.path), listing.parent / line.path
        below = not written.is_absolute() and ".." not in written.parts and path == listing.parent / written
        name = written.as_posix() if below else path.name
        if (frame_folders and path.is_dir()) or (may_be_missing and not path.exists()):
            found.append(Source((path,), name, "video"))
        else:
            found.append(_file_source(path, name, kinds, where=f"{listing}, line {line.line}: "))
    if not found:
        passed = f" ({comments} lines are comments)" if comments else ""
        raise ValueError(f"list {listing} is empty: expected one path per line, relative to its folder{passed}")
    sources = _told_apart(found)
    for position, line in enumerate(lines):
        sources[position] = replace(sources[position], split=line.split, listed_path=line.listed_path)
        if line.seconds:
            name = f"{sources[position].name}@{line.seconds[0]}-{line.seconds[1]}"
            sources[position] = replace(sources[position], name=name, seconds=line.seconds)
    return sources, comments


def _in_list_of_pairs(listing: Path) -> list[Source]:
    """Find the clips in a list, after one source with the images of all of its pairs."""
    images: list[Path] = []
    clips = []
    for number, written in read_list(listing, columns=2, until_missing=True)[0]:
        paths = [listing.parent / text for text in written]
        if missing := [path for path in paths if not path.exists()]:
            raise missing_file(missing[0], where=f"{listing}, line {number}: ")
        kinds = ["folder" if path.is_dir() else finding.kind_of(path) for path in paths]
        if kinds == ["image", "image"]:
            images += paths
        elif kinds in (["video"], ["folder"]):
            clips.append(Source((paths[0],), paths[0].name, "video"))
        else:
            raise ValueError(
                f"{listing}, line {number}: {' and '.join(written)} are neither two images, separated by a tab or "
                "spaces, nor one video or folder of frames"
            )
    if not images and not clips:
        raise ValueError(f"list {listing} is empty: expected two images or one video per line")
    return [*([Source(tuple(images), listing.stem, "pair")] if images else []), *_told_apart(clips)]


def _named_for_flow(groups: Sequence[Source]) -> tuple[Source, ...]:
    """Split the images of each list into numbered pairs. A single clip or list has no name."""
    sources = []
    for group in groups if len(groups) > 1 else [replace(groups[0], name="")]:
        if group.kind != "pair":
            sources.append(group)
            continue
        for number, pair in enumerate(zip(group.paths[::2], group.paths[1::2], strict=True)):
            sources.append(Source(pair, str(PurePosixPath(group.name, f"{number:05d}")), "pair"))
    return tuple(sources)


def _told_apart(found: Sequence[Source]) -> list[Source]:
    """Rename files of one name in several folders to their path below the folder above all of them."""
    places: dict[str, set[Path]] = {}
    for item in found:
        places.setdefault(item.name, set()).add(item.paths[0].absolute())
    alike = [place.parent for same in places.values() if len(same) > 1 for place in same]
    above = os.path.commonpath(alike) if alike else ""
    return [
        item
        if len(places[item.name]) == 1
        else replace(item, name=item.paths[0].absolute().relative_to(above).as_posix())
        for item in found
    ]


def _without_collisions(items: Iterable[Source]) -> tuple[Source, ...]:
    """Drop files that were found twice, refuse different files whose outputs would have one name."""
    kept: dict[str, Source] = {}
    for item in items:
        # The usual file systems of these platforms take clip.mp4 and Clip.MP4 for one file.
        key = item.name.casefold() if sys.platform in ("darwin", "win32") else item.name
        first = kept.setdefault(key, item)
        if first is not item and [*map(Path.resolve, first.paths)] != [*map(Path.resolve, item.paths)]:
            raise ValueError(
                f"{first.paths[0]} and {item.paths[0]} would both be written to {item.name}.*; "
                "run them with different output folders, or pass their common parent folder"
            )
    return tuple(kept.values())


def _usual_suffixes(kinds: Sequence[Kind]) -> str:
    usual = [
        *(finding.IMAGE_SUFFIXES[:SHOWN_SUFFIXES] if "image" in kinds else ()),
        *(finding.VIDEO_SUFFIXES[:SHOWN_SUFFIXES] if "video" in kinds else ()),
    ]
    return f"{' '.join(usual)}, ..."


def _wanted(kinds: Sequence[Kind]) -> str:
    return " or ".join(f"{kind}s" for kind in kinds)
