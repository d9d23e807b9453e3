"""Find the images, videos, frames and pairs among the inputs, and name the output of each."""

import logging
import os
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePosixPath
from typing import Literal

from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub._utils.files.listing import files_below
from midway_hub._utils.messages import some_of
from midway_hub._utils.urls import redact_urls
from midway_hub.media import finding
from midway_hub.media.lists.locations import Reference
from midway_hub.media.lists.paths import read_list
from midway_hub.media.lists.reading import is_clip_list, read_clip_list
from midway_hub.media.natural_order import NUMBER, natural_path_key
from midway_hub.media.own_outputs import FLOW_RECORD, SHOWN_FOLDERS, own_outputs
from midway_hub.media.series import select_frames
from midway_hub.media.splits import splits_of_folders, without_held_out

SHOWN_SUFFIXES = 7  # extensions per kind of file that an error lists

Kind = Literal["image", "video", "pair"]
Accepted = Literal["image", "video", "frames", "listed frames", "pair", "listed pairs", "part", "missing"]
"""What a caller of `find_clips` takes:

- `"image"`, `"video"`: such files. A multi-page TIFF counts as a video.
- `"frames"`: folders of frames, as `select_frames` defines them, each of which is one clip.
- `"listed frames"`: only those folders of frames that a list names.
- `"pair"`: exactly two images in place of all other inputs.
- `"listed pairs"`: lines of a list with two images. The sources are then found and named as `flow` needs them.
- `"part"`: parts of videos, whose times a table gives.
- `"missing"`: files that a list names although they do not exist, each of which then fails alone.
"""
StrPath = str | os.PathLike[str]
Inputs = StrPath | Sequence[StrPath]

FILES: tuple[Accepted, ...] = ("image", "video")
CLIPS: tuple[Accepted, ...] = ("video", "frames")
MOTION: tuple[Accepted, ...] = (*CLIPS, "pair", "part", "missing")
PAIRS: tuple[Accepted, ...] = (*CLIPS, "pair", "listed pairs")
TABLE_ROWS: tuple[Accepted, ...] = ("part", "missing")  # what the tables of embeddings take besides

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
        may_be_trimmed: Whether a table of YouTube ids names it, whose videos are often cut to their `seconds` already.
        depth: How many folders lie between it and the input folder, or the one in which a list's clips were found.
        references: The rows of lists that name it.
    """

    paths: tuple[Path, ...]
    name: str
    kind: Kind
    seconds: tuple[float, float] | None = None
    split: str = ""
    scale: tuple[float, float] | None = None
    may_be_trimmed: bool = False
    depth: int = 0
    references: tuple[Reference, ...] = ()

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
    as_listed: tuple[Source, ...] = ()  # the items as often as the inputs name them


def find_clips(inputs: Inputs, kinds: Sequence[Accepted] = FILES) -> Sources:
    """Find images and clips.

    Each source is named after its path relative to the folder or list through which it was found. Files that a list
    names elsewhere keep their own name, preceded by their folders where names repeat.

    Args:
        inputs: Files, folders (searched recursively) and lists with one path per line, as for `read_clip_list`.
        kinds: What the caller accepts.

    Returns:
        The sources in the order of the inputs, and what was skipped. With `"listed pairs"`, a clip is named as the
        folder of its files, and a pair of a list as their stem, `LIST/00000`. A single clip or list has no folder of
        its own.

    Raises:
        FileNotFoundError: An input or an entry of a list does not exist.
        ValueError: There are no inputs, a folder or list is empty, a file is of another kind, a list gives times
            that would be ignored, or two outputs would have one name.
    """
    paths = as_paths(inputs)
    for_flow = "listed pairs" in kinds
    if not paths:
        raise ValueError(f"no inputs; pass {_wanted(kinds)}, folders of them, or a {finding.LIST_SUFFIX} list")
    if "pair" in kinds and (pair := _find_pair(paths, "flow" if for_flow else "motion")):
        source = Source(pair, f"{pair[0].name}--{pair[1].name}", "pair")
        return Sources(_named_for_flow([source]) if for_flow else (source,))

    items: list[Source] = []
    left_out = Counter[str]()
    comments = 0
    for path in paths:
        if path.is_dir():
            sources, others = find_in_folder(path, kinds)
            left_out.update(other.suffix.lower() for other in others)
        elif not (is_clip_list(path) and path.exists()) or (for_flow and path.suffix.lower() != finding.LIST_SUFFIX):
            sources = [_file_source(path, path.name, kinds)]
        elif for_flow:
            sources = _in_list_of_pairs(path)
        else:
            sources, skipped = _in_list(path, kinds)
            comments += skipped
        items += sources
    distinct = _without_collisions(items)
    return Sources(_named_for_flow(distinct) if for_flow else distinct, LeftOut(left_out, comments), tuple(items))


def as_paths(inputs: Inputs) -> list[Path]:
    """Return one input or several as a list of paths."""
    return [Path(inputs)] if isinstance(inputs, str | os.PathLike) else [*map(Path, inputs)]


def training_sources(sources: Sequence[Source], name: object) -> list[Source]:
    """Leave out the sources that a table or the name of a folder holds out; see `without_held_out`."""
    splits = [source.split for source in sources]
    if not any(splits):
        splits = splits_of_folders([source.paths[0].parent for source in sources])
    return without_held_out(sources, splits, name)


def find_in_folder(folder: Path, kinds: Sequence[Accepted]) -> tuple[list[Source], list[Path]]:
    """Find the sources below a folder.

    Args:
        folder: It is searched recursively, but for what `own_outputs` recognises.
        kinds: As for `find_clips`. With `"listed pairs"`, images may be frames even beside videos, and a folder keeps
            its name if there is a link to it.

    Returns:
        The files and then the folders of frames, each in natural order; and the files that belong to none of them.

    Raises:
        ValueError: There are no sources.
    """
    for_flow = "listed pairs" in kinds
    files = [(name, path, finding.kind_of(path)) for name, path in _named_files(folder, links_last=for_flow)]
    outputs = own_outputs(folder, [path for _, path, _ in files])
    files = [(name, path, kind) for name, path, kind in files if path not in outputs]
    clips: dict[Path, None] = {}
    if "frames" in kinds:
        mixed = {
            path.parent for _, path, kind in files if not for_flow and (kind == "video" or path.name == FLOW_RECORD)
        }
        with_images = dict.fromkeys(path.parent for _, path, kind in files if kind == "image")
        clips = dict.fromkeys(each for each in with_images if each not in mixed and _has_frames(each, kinds))
        if "image" not in kinds and (skipped := [str(each) for each in with_images if each in mixed]):
            logger.warning("skipped the images beside videos or flow files in %s", some_of(skipped, SHOWN_FOLDERS))

    # The images of a clip's folder are its frames, or else its flow, masks or previews.
    loose = [(name, path, kind) for name, path, kind in files if not (kind == "image" and path.parent in clips)]
    entries = [*loose, *((_clip_name(clip, folder), clip, "video") for clip in clips)]
    found = [
        Source((path,), name, kind, depth=name.count("/")) for name, path, kind in entries if kind and kind in kinds
    ]
    others = [path for _, path, kind in loose if kind not in kinds]
    if not found:
        wanted = _wanted(kinds) + (" and no numbered frames of one clip" if "frames" in kinds else "")
        endings = finding.count_endings(Counter(path.suffix.lower() for path in others))
        held = f"; it contains {endings}" if others else f"; expected {_usual_suffixes(kinds)}"
        raise ValueError(f"folder {folder} contains no {wanted} ({len(files)} other files){held}")
    return found, others


def _has_frames(folder: Path, kinds: Sequence[Accepted]) -> bool:
    """Return whether a folder has the frames of a clip. Where single images are accepted, frames must be numbered."""
    try:
        frames = select_frames(folder)
        if len(frames) == 1:
            raise ValueError("a single image is not a clip")
    except ValueError as error:
        if "image" not in kinds:
            logger.warning("skipped the images in %s: %s", folder, error)
        return False
    return "image" not in kinds or all(NUMBER.search(frame.stem) for frame in frames)


def own_name(path: Path) -> str:
    """Return the name of a file, a folder or a link, also for a path such as `.`."""
    return path.resolve().name if path.name in ("", "..") else path.name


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


def _file_source(path: Path, name: str, kinds: Sequence[Accepted], *, where: str = "") -> Source:
    """Return a file as a source, or refuse one that is missing or of another kind; `where` begins the error."""
    if not path.exists():
        raise missing_file(path, where=where)
    refuse_irregular(path)
    kind = "video" if finding.is_animation(path) else finding.kind_of(path)
    if path.is_dir() or kind is None or kind not in kinds:
        seen = "is a folder" if path.is_dir() else f"has the extension {path.suffix!r}"
        advice = "; run `pip install pillow-heif` to read it" if path.suffix.lower() in finding.HEIF_SUFFIXES else ""
        if kind == "image" and "frames" in kinds:
            advice = "; for still images, use embed"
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


def _in_list(listing: Path, kinds: Sequence[Accepted]) -> tuple[list[Source], int]:
    """Find the files in a list, and how many of its lines are comments."""
    listed = read_clip_list(listing, give_up="missing" not in kinds)
    lines, comments = listed.clips, listed.comments
    may_be_missing = "missing" in kinds and any((listing.parent / line.path).exists() for line in lines)
    takes_folders = "frames" in kinds or "listed frames" in kinds
    found = []
    for line in lines:
        written, path = Path(line.path), listing.parent / line.path
        below = not written.is_absolute() and ".." not in written.parts and path == listing.parent / written
        name = written.as_posix() if below else path.name
        if (takes_folders and path.is_dir()) or (may_be_missing and not path.exists()):
            found.append(Source((path,), name, "video"))
        else:
            found.append(_file_source(path, name, kinds, where=f"{listing}, line {line.line}: "))
    if not found:
        passed = f" ({comments} lines are comments)" if comments else ""
        raise ValueError(f"list {listing} is empty: expected one path per line, relative to its folder{passed}")
    if "part" not in kinds and any(line.seconds for line in lines):
        raise ValueError(
            f"{listing} gives start and end times, but this task reads only whole videos; trim the videos, or delete "
            "these columns"
        )
    sources = [
        replace(
            source,
            name=f"{source.name}@{line.seconds[0]}-{line.seconds[1]}" if line.seconds else source.name,
            seconds=line.seconds,
            split=line.split,
            may_be_trimmed=listed.has_youtube_ids,
            depth=line.depth,
            references=(line.reference,) if line.reference else (),
        )
        for source, line in zip(_told_apart(found), lines, strict=True)
    ]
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
        places.setdefault(item.name, set()).add(_normalised(item.paths[0]))
    alike = [place.parent for same in places.values() if len(same) > 1 for place in same]
    above = os.path.commonpath(alike) if alike else ""
    return [
        item
        if len(places[item.name]) == 1
        else replace(item, name=_normalised(item.paths[0]).relative_to(above).as_posix())
        for item in found
    ]


def _normalised(path: Path) -> Path:
    """Return an absolute path without `..`, which would lead an output out of its folder. A link keeps its name."""
    return Path(os.path.abspath(path))  # noqa: PTH100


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
        if others := [each for each in item.references if each not in first.references]:
            kept[key] = replace(first, references=(*first.references, *others))
    return tuple(kept.values())


def _usual_suffixes(kinds: Sequence[Accepted]) -> str:
    usual = [
        *(finding.IMAGE_SUFFIXES[:SHOWN_SUFFIXES] if "image" in kinds else ()),
        *(finding.VIDEO_SUFFIXES[:SHOWN_SUFFIXES] if "video" in kinds else ()),
    ]
    return f"{' '.join(usual)}, ..."


def _wanted(kinds: Sequence[Accepted]) -> str:
    return " or ".join(f"{kind}s" for kind in FILES if kind in kinds)
