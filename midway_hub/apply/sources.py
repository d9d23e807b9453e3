"""Find the images, videos, frames and pairs that people name, and name the output of each."""

import os
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal, TypeVar

from midway_hub.media import finding
from midway_hub.media.files import refuse_irregular

RECORD = "flow.json"  # marks folders that flow was written into: a search for clips skips them

Kind = Literal["image", "video", "pair"]
StrPath = str | os.PathLike[str]


@dataclass(frozen=True)
class Source:
    """What one output file is made from."""

    paths: tuple[Path, ...]  # the image or video; for a pair the two images
    name: str  # path of the output below the output folder, without the output's own suffix: `day/clip.mp4`
    kind: Kind  # what it is

    def __str__(self) -> str:
        return " and ".join(map(str, self.paths))


@dataclass(frozen=True)
class FlowSource:
    """Frames that follow each other, or pairs of images."""

    name: str  # path below the output folder: `day/clip.mp4`; "" for the folder itself
    clip: Path | None = None  # A video, or a folder of frames
    pairs: tuple[tuple[Path, Path], ...] = ()  # pairs of images, where there is no clip

    @property
    def paths(self) -> tuple[Path, ...]:
        """The clip, or the images of all pairs."""
        return tuple(path for pair in self.pairs for path in pair) if self.clip is None else (self.clip,)

    @property
    def files(self) -> list[Path]:
        return sorted(finding.files_in(self.clip)) if self.clip and self.clip.is_dir() else [*self.paths]

    def __str__(self) -> str:
        return str(self.clip) if self.clip else f"{len(self.pairs)} pairs of images"


@dataclass(frozen=True)
class LeftOut:
    """What was skipped, which people may not expect."""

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

    @property
    def ignored(self) -> int:
        """Files in folders that were skipped because of their extension."""
        return sum(self.left_out.files.values())


Found = TypeVar("Found", bound=Source | FlowSource)


def find_sources(inputs: StrPath | Sequence[StrPath], *, kinds: Sequence[Kind] = ("image", "video")) -> Sources:
    """Find the images and videos among files, folders (searched recursively) and `.txt` lists with a path per line.

    `midway_hub.media.finding` says which files count, and how lists may be written. Each source is named after its path
    relative to the folder or list that it was found through. Files that a list names elsewhere have their own name, and
    where several have the same, that of their folders before it.

    Raises:
        FileNotFoundError: An input or an entry of a list does not exist.
        ValueError: No inputs, an empty folder or list, a file of unknown extension, or two files whose outputs would
            have one name; the message names them.
    """
    paths = _paths(inputs)
    if not paths:
        raise ValueError(f"no inputs; pass {_wanted(kinds)}, folders of them, or a {finding.LIST_SUFFIX} list")
    items: list[Source] = []
    left_out, comments = Counter[str](), 0
    for path in paths:
        if path.is_dir():
            files = _files(path)
            found = [
                Source((file,), name, kind) for name, file in files if (kind := finding.kind_of(file)) and kind in kinds
            ]
            others = Counter(file.suffix.lower() for _, file in files if finding.kind_of(file) not in kinds)
            if not found:
                held = f"; it holds {finding.count_endings(others)}" if others else ""
                raise ValueError(f"folder {path} holds no {_wanted(kinds)} ({len(files)} other files){held}")
            left_out += others
        elif _is_list(path):
            found, skipped = _in_list(path, kinds)
            comments += skipped
        else:
            found = [_file(path, path.name, kinds)]
        items += found
    return Sources(_without_collisions(items), LeftOut(left_out, comments))


def find_motion_sources(inputs: StrPath | Sequence[StrPath]) -> Sources:
    """Find exactly two images (one pair), or videos; errors as for `find_sources`."""
    paths = _paths(inputs)
    pair = _pair(paths, "motion takes videos, or exactly two images")
    if pair is None:
        return find_sources(paths, kinds=("video",))
    return Sources((Source(pair, f"{pair[0].name}--{pair[1].name}", "pair"),))


def find_flow_sources(inputs: StrPath | Sequence[StrPath]) -> list[FlowSource]:
    """Find clips and pairs of images to estimate flow of, in the order of the inputs; one source alone has no name.

    Two images are a pair. A folder that holds several images is a clip of frames, in the order of their numbers, and
    every video below a folder is one, too. A line of a `.txt` list names two images, or one video or folder of frames.

    Raises:
        FileNotFoundError: An input, or an entry of a list, does not exist.
        ValueError: Anything else, nothing in a folder or a list, or two sources of one name.
    """
    wanted = f"flow takes exactly two images, videos, folders of frames, or {finding.LIST_SUFFIX} lists of these"
    paths = _paths(inputs)
    if pair := _pair(paths, wanted):
        return [FlowSource("", pairs=(pair,))]
    found: list[FlowSource] = []
    for path in paths:
        if path.is_dir():
            found += _clips_below(path)
        elif _is_list(path):
            found += _flow_in_list(path)
        else:
            found.append(FlowSource(path.name, _file(path, path.name, ("video",)).paths[0]))
    if not found:
        raise ValueError(f"no inputs; {wanted}")
    found = [*_without_collisions(found)]
    return found if len(found) > 1 else [replace(found[0], name="")]


def _paths(inputs: StrPath | Sequence[StrPath]) -> list[Path]:
    return [Path(inputs)] if isinstance(inputs, str | os.PathLike) else [Path(path) for path in inputs]


def _is_list(path: Path) -> bool:
    return path.suffix.lower() == finding.LIST_SUFFIX and path.exists()


def _files(folder: Path, *, links_last: bool = False) -> list[tuple[str, Path]]:
    """Return name and path of all files below a folder, in natural order."""
    found = ((path.relative_to(folder).as_posix(), path) for path in finding.files_below(folder, links_last=links_last))
    return sorted(found, key=lambda item: finding.natural_path_key(item[0]))


def _file(path: Path, name: str, kinds: Sequence[Kind], *, where: str = "") -> Source:
    if not path.exists():
        raise FileNotFoundError(f"{where}there is no file {path}")
    refuse_irregular(path)
    kind = finding.kind_of(path)
    if path.is_dir() or kind is None or kind not in kinds:
        usual = [
            *(finding.IMAGE_SUFFIXES[:7] if "image" in kinds else ()),
            *(finding.VIDEO_SUFFIXES[:7] if "video" in kinds else ()),
        ]
        seen = "a folder" if path.is_dir() else f"of type {path.suffix!r}"
        advice = "; `pip install pillow-heif` for such pictures" if path.suffix.lower() in finding.HEIF_SUFFIXES else ""
        raise ValueError(f"{where}{path} is {seen}; wanted {_wanted(kinds)} ({' '.join(usual)}, ...){advice}")
    return Source((path,), name, kind)


def _pair(paths: Sequence[Path], wanted: str) -> tuple[Path, Path] | None:
    """Return the two images that are given; None where there is no image among the inputs."""
    images = [path for path in paths if finding.kind_of(path) == "image" and not path.is_dir()]
    if not images:
        return None
    if len(images) != 2 or len(paths) != 2:
        raise ValueError(f"{wanted}; got {len(images)} images of {len(paths)} inputs")
    first, second = (_file(path, path.name, ("image",)).paths[0] for path in images)
    return first, second


def _clips_below(folder: Path) -> list[FlowSource]:
    """Find folders of frames and videos, but no folders that flow was written into."""
    files = _files(folder, links_last=True)  # so that links, which were not always followed, rename nothing
    written = {path.parent for _, path in files if path.name == RECORD} - {folder}
    files = [(name, path) for name, path in files if written.isdisjoint(path.parents)]
    frames = Counter(path.parent for _, path in files if finding.kind_of(path) == "image")
    clips = [(place.relative_to(folder).as_posix(), place) for place, count in frames.items() if count > 1]
    clips += [(name, path) for name, path in files if finding.kind_of(path) == "video"]
    if not clips:
        raise ValueError(f"folder {folder} holds no videos and no folder of two images or more")
    return [FlowSource(folder.resolve().name if name == "." else name, path) for name, path in clips]


def _in_list(listing: Path, kinds: Sequence[Kind]) -> tuple[list[Source], int]:
    """Find the files in a list, and how many of its lines are comments."""
    lines, comments = finding.read_list(listing)
    found = []
    for number, (text,) in lines:
        written, path = Path(text), listing.parent / text
        below = not written.is_absolute() and ".." not in written.parts and path == listing.parent / written
        name = written.as_posix() if below else path.name
        found.append(_file(path, name, kinds, where=f"{listing}, line {number}: "))
    if not found:
        passed = f" ({comments} lines are comments)" if comments else ""
        raise ValueError(f"list {listing} is empty: wanted one path per line, relative to the list's folder{passed}")
    return _told_apart(found), comments


def _flow_in_list(listing: Path) -> list[FlowSource]:
    """Find the pairs of images in a list, which are one source, and its clips."""
    pairs, clips = [], []
    for number, written in finding.read_list(listing, columns=2)[0]:
        paths = [listing.parent / text for text in written]
        if missing := [path for path in paths if not path.exists()]:
            raise FileNotFoundError(f"{listing}, line {number}: there is no file {missing[0]}")
        kinds = ["folder" if path.is_dir() else finding.kind_of(path) for path in paths]
        if kinds == ["image", "image"]:
            pairs.append((paths[0], paths[1]))
        elif kinds in (["video"], ["folder"]):
            clips.append(FlowSource(paths[0].name, paths[0]))
        else:
            raise ValueError(
                f"{listing}, line {number}: {' and '.join(written)} are neither two images, separated by a tab or "
                "blanks, nor one video or folder of frames"
            )
    if not pairs and not clips:
        raise ValueError(f"list {listing} is empty: wanted two images (or one video) a line, relative to its folder")
    return [*([FlowSource(listing.stem, pairs=tuple(pairs))] if pairs else []), *_told_apart(clips)]


def _told_apart(found: Sequence[Found]) -> list[Found]:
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


def _without_collisions(items: Iterable[Found]) -> tuple[Found, ...]:
    """Drop files that were found twice, refuse different files whose outputs would have one name."""
    kept: dict[str, Found] = {}
    for item in items:
        # The usual file systems of these platforms take clip.mp4 and Clip.MP4 for one file.
        key = item.name.casefold() if sys.platform in ("darwin", "win32") else item.name
        first = kept.setdefault(key, item)
        if first is not item and [*map(Path.resolve, first.paths)] != [*map(Path.resolve, item.paths)]:
            raise ValueError(
                f"{first} and {item} would both be written to {item.name}.*; run them with different output folders, "
                f"or pass the folder above both"
            )
    return tuple(kept.values())


def _wanted(kinds: Sequence[Kind]) -> str:
    return " or ".join(f"{kind}s" for kind in kinds)
