"""`load_features` and `load_motion`, which read a whole folder into memory as one table."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal, NoReturn, get_args, overload

import numpy as np

from midway_hub._utils.files.json import load_json
from midway_hub.inference.core.array_files import read_metadata
from midway_hub.inference.core.array_result import ArrayResult, LatentLayout, shared_layout
from midway_hub.inference.core.feature_table import PART_COLUMNS, FeatureTable
from midway_hub.inference.features.folders import (
    LATENTS,
    PAIR_TIMES,
    WHOLE_VIDEO,
    ExtractedFile,
    array_files,
    config_of,
    grid_of,
    index_folder,
    levels_of,
)
from midway_hub.inference.features.patch_table import PatchTable
from midway_hub.media.clip import FrameOrigin
from midway_hub.media.sources import StrPath
from midway_hub.media.video.images import FOLDER_FPS
from midway_hub.models.config import WARP_PREDICTORS
from midway_hub.models.provenance import REGISTERED

Kind = Literal["cls", "mean"]
KINDS = (*get_args(Kind), "patches")


@overload
def load_features(folder: StrPath, *, kind: Kind = "cls") -> FeatureTable: ...
@overload
def load_features(folder: StrPath, *, kind: Literal["patches"]) -> PatchTable: ...
def load_features(folder: StrPath, *, kind: Kind | Literal["patches"] = "cls") -> FeatureTable | PatchTable:
    """Read what `midway-hub features` wrote as one table in memory. To train on it, see `FeatureDataset`.

    Args:
        folder: Its output folder, one of its files, or a table that `midway-hub embed` or `embed-clip` wrote.
        kind: `"cls"`: the CLS token of every frame; `"mean"`: the mean of its patches; `"patches"`: the patch maps of
            every stored block, from one file.

    Returns:
        One row per frame.

    Raises:
        FileNotFoundError: There is no such folder.
        ValueError: It contains no features, features of different networks or settings, or none of this kind.
    """
    if kind not in KINDS:
        raise ValueError(f"kind must be one of {', '.join(KINDS)}, got {kind!r}")
    place = Path(folder)
    if place.suffix == ".parquet" and place.is_file() and "source_name" not in read_metadata(place):
        return _read_embeddings(place, kind)

    files = index_folder(place, "features")
    if kind == "patches":
        file, *others = files
        if others:
            raise ValueError(
                f"kind='patches' reads one file, but there are {len(files)}; pass one, such as {file.path}"
            )
        return PatchTable.read(file, slice(0, len(file)))

    key = "cls" if kind == "cls" else "last"
    for file in files:
        if key not in file.layout:
            raise ValueError(f"{file.path} was written without {key!r}; extract with keep={key} (--keep {key})")
    counts = [len(file) for file in files]
    columns = _concatenate((_read_frames(file, key) for file in files), sum(counts))
    return FeatureTable(
        sources=_sources(files, counts),
        frames=columns["frame_indices"],
        timestamps=columns["timestamps"],
        features=columns[key],
        parts=_parts(files, counts),
    )


def save_table(folder: Path, path: Path) -> None:
    """Write the CLS tokens in a folder as one table, while other processes may still add files.

    If every process calls this when it is done, the table ends up complete, since each repeats it until the folder is
    the same before and after.
    """
    saved: list[Path] = []
    while (files := array_files(folder)) != saved:
        load_features(folder).save(path)
        saved = files


def _read_frames(file: ExtractedFile, key: str) -> dict[str, np.ndarray]:
    """Read a file's frame numbers, its times, and one vector per frame: `cls`, or the mean of the patches of `last`."""
    arrays = file.read(dict.fromkeys(("frame_indices", "timestamps", key), slice(None)))
    if key == "last":
        last = arrays[key]
        is_tokens = file.settings["output_format"] == "tokens"
        patches = last[:, 1:].swapaxes(1, 2) if is_tokens else last.reshape(*last.shape[:2], -1)
        arrays[key] = patches.mean(axis=2, dtype=np.float32).astype(last.dtype)
    return arrays


def _read_embeddings(path: Path, kind: str) -> FeatureTable:
    from pyarrow import parquet

    table = parquet.read_table(path.absolute())
    if missing := [name for name in ("file", "frame", "time", "vector") if name not in table.column_names]:
        raise ValueError(f"{path} is not a table of embeddings: it lacks the columns {', '.join(missing)}")
    if kind != "cls":
        raise ValueError(f"{path} has no patches for kind={kind!r}; extract them with `midway-hub features`")
    has_parts = set(PART_COLUMNS) <= set(table.column_names)
    return FeatureTable(
        sources=tuple(table["file"].to_pylist()),
        frames=table["frame"].to_numpy(),
        timestamps=table["time"].to_numpy(),
        features=np.stack(table["vector"].to_numpy()),
        parts=np.column_stack([table[name].to_numpy() for name in PART_COLUMNS]) if has_parts else None,
    )


class LatentsByLevel(dict[int, np.ndarray]):
    """Latents by the number of their level, which is not a position as in `Motion.latents`."""

    def __missing__(self, level: object) -> NoReturn:
        raise KeyError(f"the table has latents of the levels {[*self]}, got {level!r}; the finest is {min(self)}")


@dataclass(frozen=True)
class MotionTable:
    """Motion latents of pairs of frames, one row each, ordered by file name, part and pair.

    Attributes:
        sources: For each of the n rows, the name of its clip, or `A--B` for two images.
        pairs: (n, 2) int64, numbers of the source frame and the target frame.
        timestamps: (n, 2) float64, their times in seconds since the first frame; 0 for images, and NaN for frames
            that were read without a rate.
        latents: (n, M, Dm) by level, coarse to fine. They and their selections know their pairs, for `rollout`.
        parts: As in the table of `load_features`.
    """

    sources: tuple[str, ...]
    pairs: np.ndarray
    timestamps: np.ndarray
    latents: LatentsByLevel
    parts: np.ndarray | None = None

    def __len__(self) -> int:
        return len(self.sources)


def load_motion(folder: StrPath, *, level: int | None = None) -> MotionTable:
    """Read what `midway-hub motion` or `features --motion` wrote as one table in memory. See also `FeatureDataset`.

    Args:
        folder: Its output folder, or one of its files.
        level: Read only the latents of this level; default: all.

    Returns:
        One row per pair of frames.

    Raises:
        FileNotFoundError: There is no such folder.
        ValueError: It contains no motion latents, or those of different networks or settings, or lacks the level.
    """
    files = index_folder(Path(folder), "motion")
    levels = levels_of(files[0].layout)
    if level is not None and level not in levels:
        raise ValueError(f"{files[0].path} has the levels {sorted(levels)}, got level={level!r}")
    levels = levels if level is None else [level]

    counts = [file.layout["pairs"].shape[0] for file in files]
    columns = _concatenate((_read_pairs(file, levels) for file in files), sum(counts))
    pairs, timestamps = columns["pairs"], columns["timestamps"]

    # What the latents record of their pairs
    sources = _sources(files, counts)
    paths = {file.source: Path(file.source) for file in files}
    times = np.where(np.isnan(timestamps[:, 0]), pairs[:, 0] / FOLDER_FPS, timestamps[:, 0])
    firsts = zip(sources, pairs[:, 0].tolist(), times.tolist(), strict=True)
    origins = [FrameOrigin(paths[source], frame, time) for source, frame, time in firsts]
    by_file = zip(files, np.split(pairs, np.cumsum(counts[:-1], dtype=int)), strict=True)
    layouts = [latent_layout_of(file.settings, rows, levels[-1]) for file, rows in by_file]
    layout = shared_layout([each for each in layouts if each.ends] or layouts)
    model = files[0].settings["model"].removeprefix(REGISTERED)

    latents = LatentsByLevel()
    for each in levels:
        of_level = layout and replace(layout, level=each)
        latents[each] = ArrayResult.of(columns[f"{LATENTS}{each}"], origins, model, of_level)
    return MotionTable(sources, pairs, timestamps, latents, _parts(files, counts))


def latent_layout_of(metadata: Mapping[str, str], pairs: np.ndarray, level: int) -> LatentLayout:
    """Return the layout of one level's latents in a file, given its `pairs` (P, 2)."""
    processor = load_json(metadata["processor"])
    config = config_of(metadata)
    patch_share = None
    if config.get("predictor") in WARP_PREDICTORS:
        patch_share = float(config["patch_size"] / np.min(processor["size"] or load_json(metadata["frame_size"])))
    return LatentLayout(
        level=level,
        patch_share=patch_share,
        stretch=metadata.get("stretch") == "true",
        grid=grid_of(metadata),
        ends=tuple(pairs[:, 1].tolist()),
        is_cropped=processor["fit"] == "crop",
    )


def _read_pairs(file: ExtractedFile, levels: Sequence[int]) -> dict[str, np.ndarray]:
    """Read the `pairs` of a file, their `timestamps`, and the latents of some levels."""
    times = "timestamps" if file.settings["kind"] == "motion" else PAIR_TIMES
    names = {"pairs", times, *(f"{LATENTS}{level}" for level in levels)}
    arrays = file.read(dict.fromkeys(names, slice(None)))
    arrays["timestamps"] = arrays.pop(times)
    return arrays


def _concatenate(files: Iterable[dict[str, np.ndarray]], length: int) -> dict[str, np.ndarray]:
    """Join the arrays of files that have `length` rows in all, with only one file in memory beside the result."""
    columns: dict[str, np.ndarray] = {}
    start = 0
    for arrays in files:
        columns = columns or {name: np.empty((length, *rows.shape[1:]), rows.dtype) for name, rows in arrays.items()}
        stop = start + len(arrays["timestamps"])
        for name, column in columns.items():
            column[start:stop] = arrays[name]
        start = stop
    return columns


def _sources(files: Sequence[ExtractedFile], counts: Sequence[int]) -> tuple[str, ...]:
    return tuple(file.source for file, count in zip(files, counts, strict=True) for _ in range(count))


def _parts(files: Sequence[ExtractedFile], counts: Sequence[int]) -> np.ndarray | None:
    if not any(file.part for file in files):
        return None
    return np.repeat([file.part or WHOLE_VIDEO for file in files], counts, axis=0)
