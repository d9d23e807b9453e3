"""A user's own flow dataset: two folder trees, or a list of pairs."""

import logging
from collections.abc import Iterator
from pathlib import Path

from midway_hub.media.finding import (
    files_below,
    kind_of,
    natural_path_key,
    one_series,
    read_list,
    split_folder,
    warn_of_splits,
)
from midway_hub.media.flow import FLOW_SUFFIXES
from midway_hub.training.data.flow.files import PairFiles
from midway_hub.training.data.sources.frames import places_of

logger = logging.getLogger("midway_hub")
LIST, IMAGES, FLOW, OCCLUSIONS = "pairs.txt", "images", "flow", "occlusions"


def folder_pairs(root: Path, *, pairs: str = LIST, images: str = IMAGES, flow: str = FLOW) -> Iterator[PairFiles]:
    """List the pairs of a list if there is one, else those of two folder trees.

    In the trees, `flow/day/7.flo` is the flow from `images/day/7.png` to the frame after it, in natural order; a frame
    that is missing from a regular numbering has no neighbours. Masks of occluded pixels may lie in `occlusions/`. A
    line of the list holds the first frame, the second and the flow, relative to `root`, as
    `midway_hub.media.finding.read_list` reads it.
    """
    if (root / pairs).is_file():
        return _of_list(root, root / pairs)
    warn_of_splits(root / images, f"options images={images}/SPLIT and flow={flow}/SPLIT")
    return _of_trees(root, _split_tree(root, images), _split_tree(root, flow))


def _split_tree(root: Path, tree: str) -> str:
    return tree if (root / tree).exists() else (Path(tree).parent / split_folder(root / tree).name).as_posix()


def _of_list(root: Path, listing: Path) -> Iterator[PairFiles]:
    for number, written in read_list(listing, columns=3, root=root)[0]:
        if len(written) != 3:
            raise ValueError(
                f"{listing}, line {number} has {len(written)} paths, expected three: first frame, second frame, flow. "
                "Separate them with tabs, or quote paths that contain spaces"
            )
        first, second, flow = written
        yield PairFiles(first, second, flow, Path(flow).with_suffix("").as_posix(), _folder_of(Path(flow)))


def _of_trees(root: Path, images: str, flow: str) -> Iterator[PairFiles]:
    fields: dict[str, str] = {}  # by the path below the folder of flow without ending
    for path in files_below(root / flow, links_last=True):
        if path.suffix.lower() in FLOW_SUFFIXES:
            stem, file = path.relative_to(root / flow).with_suffix("").as_posix(), path.relative_to(root).as_posix()
            if fields.setdefault(stem, file) != file:
                raise ValueError(f"{root / fields[stem]} and {path} are flow files for the same frame; remove one")
    frames, after = _frames(root, images) if fields else ({}, {})
    without_partner = [stem for stem in sorted(fields, key=natural_path_key) if stem in frames and stem not in after]
    for stem in sorted(fields.keys() - without_partner, key=natural_path_key):
        hidden = f"{OCCLUSIONS}/{stem}.png"
        yield PairFiles(
            frames.get(stem, f"{images}/{stem}.png"),  # named as missing where it does not exist
            after.get(stem, f"{images}/{stem}.png"),
            fields[stem],
            name=stem,
            sequence=_folder_of(Path(stem)),
            occlusion=hidden if (root / hidden).is_file() else "",
        )
    if without_partner:
        shown = ", ".join(without_partner[:3])
        logger.warning("%s: skipped %d flow files without a next frame: %s", root, len(without_partner), shown)


def _frames(root: Path, images: str) -> tuple[dict[str, str], dict[str, str]]:
    """Return the frames, and the frame after each, relative to the root, by their path without ending."""
    names: dict[str, list[str]] = {}
    for path in files_below(root / images, links_last=True):
        if kind_of(path) == "image":
            names.setdefault(path.parent.relative_to(root / images).as_posix(), []).append(path.name)
    frames: dict[str, str] = {}
    after: dict[str, str] = {}
    for folder, held in names.items():
        try:
            series = one_series(held)
        except ValueError as error:
            raise ValueError(f"folder {root / images / folder}: {error}, or list the pairs in {root / LIST}") from None
        places = places_of(series).frames
        files = [(Path(images) / folder / name).as_posix() for name in series.names]
        stems = [(Path(folder) / name).with_suffix("").as_posix() for name in series.names]
        frames.update(zip(stems, files, strict=True))
        for number, stem in enumerate(stems[:-1]):
            if places is None or places[number + 1] == places[number] + 1:
                after[stem] = files[number + 1]
    return frames, after


def _folder_of(path: Path) -> str:
    return "" if path.parent == Path() else path.parent.as_posix()
