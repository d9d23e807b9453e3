"""Custom flow datasets, given as parallel folders of frames and flow or as a list of pairs."""

import logging
from collections.abc import Iterator
from pathlib import Path

from midway_hub._utils.files.listing import files_below
from midway_hub.media.finding import kind_of
from midway_hub.media.flow import FLOW_SUFFIXES
from midway_hub.media.lists.paths import read_list
from midway_hub.media.natural_order import natural_path_key
from midway_hub.media.series import one_series
from midway_hub.media.splits import split_folder
from midway_hub.training.data.flow.files import PairFiles
from midway_hub.training.data.sources.frames import places_of

logger = logging.getLogger("midway_hub")

# Default names below the dataset's folder
LIST_FILE = "pairs.txt"
IMAGES_FOLDER = "images"
FLOW_FOLDER = "flow"
OCCLUSIONS_FOLDER = "occlusions"


def folder_pairs(
    root: Path, *, pairs: str = LIST_FILE, images: str = IMAGES_FOLDER, flow: str = FLOW_FOLDER
) -> Iterator[PairFiles]:
    """List the pairs in the list file if it exists, otherwise those in the folders of frames and flow.

    In the folders, `flow/day/7.flo` is the flow from `images/day/7.png` to the next frame in natural order. No pair
    spans a gap in a regular numbering. Occlusion masks are read from `occlusions/` where they exist.

    Args:
        pairs: The list file. Each line has the first frame, the second frame and the flow, relative to `root`, in the
            format of `midway_hub.media.lists.paths.read_list`.
        images: The folder of frames.
        flow: The folder of flow files.

    Raises:
        ValueError: During iteration, if a line does not have three paths or the frames cannot be paired unambiguously.
    """
    if (root / pairs).is_file():
        return _pairs_from_list(root, root / pairs)
    return _pairs_from_folders(root, _resolve_split(root, images), _resolve_split(root, flow))


def _resolve_split(root: Path, folder: str) -> str:
    """Return `folder`, with the name of a split replaced by the spelling on disk, such as `Valid` for `val`."""
    return folder if (root / folder).exists() else (Path(folder).parent / split_folder(root / folder).name).as_posix()


def _pairs_from_list(root: Path, list_file: Path) -> Iterator[PairFiles]:
    for line_number, paths in read_list(list_file, columns=3, root=root)[0]:
        if len(paths) != 3:
            raise ValueError(
                f"{list_file}, line {line_number} has {len(paths)} paths, expected three: first frame, second frame, "
                "flow. Separate them with tabs, or quote paths that contain spaces"
            )
        first, second, flow = paths
        yield PairFiles(
            first, second, flow, name=Path(flow).with_suffix("").as_posix(), sequence=_parent_folder(Path(flow))
        )


def _pairs_from_folders(root: Path, images: str, flow: str) -> Iterator[PairFiles]:
    # Index the flow files by stem: the path below their folder, without the extension
    flow_files: dict[str, str] = {}
    for path in files_below(root / flow, links_last=True):
        if path.suffix.lower() in FLOW_SUFFIXES:
            stem = path.relative_to(root / flow).with_suffix("").as_posix()
            file = path.relative_to(root).as_posix()
            if flow_files.setdefault(stem, file) != file:
                raise ValueError(f"{root / flow_files[stem]} and {path} are flow files for the same frame; remove one")

    # Skip flow whose frame exists but has no successor
    frames, next_frames = _index_frames(root, images) if flow_files else ({}, {})
    skipped = [stem for stem in sorted(flow_files, key=natural_path_key) if stem in frames and stem not in next_frames]

    # Flow without a frame stays in the list, so that the frame is reported as missing
    for stem in sorted(flow_files.keys() - skipped, key=natural_path_key):
        occlusion = f"{OCCLUSIONS_FOLDER}/{stem}.png"
        yield PairFiles(
            first=frames.get(stem, f"{images}/{stem}.png"),
            second=next_frames.get(stem, f"{images}/{stem}.png"),
            flow=flow_files[stem],
            name=stem,
            sequence=_parent_folder(Path(stem)),
            occlusion=occlusion if (root / occlusion).is_file() else "",
        )

    if skipped:
        examples = ", ".join(skipped[:3])
        logger.warning("%s: skipped %d flow files without a next frame: %s", root, len(skipped), examples)


def _index_frames(root: Path, images: str) -> tuple[dict[str, str], dict[str, str]]:
    """Return two maps from a frame's stem to a path relative to `root`: the frame's own, and the next frame's."""
    names_by_folder: dict[str, list[str]] = {}
    for path in files_below(root / images, links_last=True):
        if kind_of(path) == "image":
            names_by_folder.setdefault(path.parent.relative_to(root / images).as_posix(), []).append(path.name)

    # Each folder is one video
    frames: dict[str, str] = {}
    next_frames: dict[str, str] = {}
    for folder, names in names_by_folder.items():
        try:
            series = one_series(names)
        except ValueError as error:
            raise ValueError(
                f"folder {root / images / folder}: {error}, or list the pairs in {root / LIST_FILE}"
            ) from None
        frame_numbers = places_of(series).frames
        files = [(Path(images) / folder / name).as_posix() for name in series.names]
        stems = [(Path(folder) / name).with_suffix("").as_posix() for name in series.names]
        frames.update(zip(stems, files, strict=True))
        for index, stem in enumerate(stems[:-1]):
            if frame_numbers is None or frame_numbers[index + 1] == frame_numbers[index] + 1:
                next_frames[stem] = files[index + 1]
    return frames, next_frames


def _parent_folder(path: Path) -> str:
    return "" if path.parent == Path() else path.parent.as_posix()
