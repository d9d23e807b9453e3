"""The clips and pairs of a flow job, with the names that they have in its folder."""

from collections import Counter
from dataclasses import replace
from pathlib import Path, PurePosixPath

from midway_hub.media.finding import LIST_SUFFIX, kind_of
from midway_hub.media.path_lists import read_list
from midway_hub.media.sources import (
    RECORD,
    Inputs,
    Source,
    as_paths,
    clip_name,
    file_source,
    find_pair,
    missing_file,
    named_files,
    told_apart,
    without_collisions,
)


def find_flow_sources(inputs: Inputs) -> list[Source]:
    """Find the clips and pairs of images to estimate flow for.

    Unlike for `find_clips`, every folder with several images is a clip, and a line of a list may name two images.

    Args:
        inputs: Exactly two images; or clips, folders of clips and `.txt` lists.

    Returns:
        The sources in the order of the inputs. A clip's name is its folder below the output, `day/clip.mp4`. A pair's
        is the stem of its files, `LIST/00000`. A single clip or list has no folder of its own.

    Raises:
        FileNotFoundError: An input or an entry of a list does not exist.
        ValueError: An input is of another kind, a folder or list is empty, or two sources have one name.
    """
    paths = as_paths(inputs)
    if not paths:
        raise ValueError(f"no inputs; flow needs two images, videos, folders of frames or a {LIST_SUFFIX} list")

    # Until the folders are named, all pairs of a list are one source.
    groups: list[Source] = []
    if pair := find_pair(paths, "flow"):
        groups.append(Source(pair, "", "pair"))
    for path in () if pair else paths:
        if path.is_dir():
            groups += _clips_below(path)
        elif path.suffix.lower() == LIST_SUFFIX and path.exists():
            groups += _listed(path)
        else:
            groups.append(file_source(path, path.name, ("video",)))
    groups = [*without_collisions(groups)]
    if len(groups) == 1:
        groups = [replace(groups[0], name="")]
    return [source for group in groups for source in (_pairs_of(group) if group.kind == "pair" else [group])]


def _pairs_of(group: Source) -> list[Source]:
    pairs = zip(group.paths[::2], group.paths[1::2], strict=True)
    return [Source(pair, str(PurePosixPath(group.name, f"{number:05d}")), "pair") for number, pair in enumerate(pairs)]


def _clips_below(folder: Path) -> list[Source]:
    """Find folders of frames and videos, but no folders that flow was written into."""
    files = named_files(folder, links_last=True)  # so that adding a link renames nothing
    written = {path.parent for _, path in files if path.name == RECORD} - {folder}
    files = [(name, path) for name, path in files if written.isdisjoint(path.parents)]
    frames = Counter(path.parent for _, path in files if kind_of(path) == "image")
    clips = [(clip_name(parent, folder), parent) for parent, count in frames.items() if count > 1]
    clips += [(name, path) for name, path in files if kind_of(path) == "video"]
    if not clips:
        raise ValueError(f"folder {folder} contains no videos and no folder with at least two images")
    return [Source((path,), name, "video") for name, path in clips]


def _listed(listing: Path) -> list[Source]:
    """Find the pairs of images in a list, as one source, and its clips."""
    images: list[Path] = []
    clips = []
    for number, written in read_list(listing, columns=2, until_missing=True)[0]:
        paths = [listing.parent / text for text in written]
        if missing := [path for path in paths if not path.exists()]:
            raise missing_file(missing[0], where=f"{listing}, line {number}: ")
        kinds = ["folder" if path.is_dir() else kind_of(path) for path in paths]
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
    return [*([Source(tuple(images), listing.stem, "pair")] if images else []), *told_apart(clips)]
