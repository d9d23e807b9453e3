"""The index of a folder that the commands `features` and `motion` wrote: its files, and what they must share.

`load_features`, `load_motion` and `FeatureDataset` find and check their files here, and the commands use the same rule
before they add a file. This module imports no model code, since every worker of a `DataLoader` imports it.

The files of a folder share their command, model, `--motion`, `--size`, `--dtype`, `--network` and `--stretch`. Files
with latents also share `--gap` and `--sample-fps`. `--keep`, `--layers`, `--every` and `--frame-rate` may differ.
"""

import json
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.json import load_json
from midway_hub._utils.files.listing import files_below
from midway_hub.inference.core.array_files import FORMATS, Layout, read_layout, read_rows
from midway_hub.media.lists.locations import LOCATION
from midway_hub.migrations.array_files import path_without_root, seconds_in_name, source_of_linked_folder

LATENTS = "latents_level_"  # begins the name of each level's array
PAIR_TIMES = "pair_timestamps"  # in a file that also has features, whose `timestamps` are those of single frames
DURATION = "duration"  # key of the metadata: the seconds of the whole video, or null if it has no times
KINDS = ("features", "motion")  # the commands that write such folders
WHOLE_VIDEO = (0.0, math.inf)  # seconds, in place of those of a part

SHARED_SETTINGS = ("kind", "network_sha256", "network", "dtype", "processor", "stretch")
"""The metadata that all files of a folder must share, so that their rows can be compared."""
_SETTINGS = (
    *SHARED_SETTINGS,
    *("model", "request", "weights_sha256", "encoder_fingerprint", "dynamics_fingerprint"),
    *("every", "sample_fps", "frame_rate", "start", "end"),
    *("gap", "motion", "layers", "output_format", "frame_size", "input_size"),
)


@dataclass(frozen=True, slots=True)
class ExtractedFile:
    """A feature or motion file. Equal settings and layouts are one object, so that a large index stays small.

    Attributes:
        path: Where it is.
        source: The name of its image or video, below the input folder.
        part: The start and the end in seconds of the part of that video; None if it is the whole video.
        location: Its video's `Location` as JSON; empty if it records none.
        rootless_path: What it records of its video's path instead; empty if it has a location.
        duration: The seconds of its whole video; None if it records none.
        settings: The metadata that says how it was computed.
        layout: Its arrays, by name.
    """

    path: Path
    source: str
    part: tuple[float, float] | None
    location: str
    rootless_path: str
    duration: float | None
    settings: Mapping[str, str]
    layout: Layout

    @property
    def is_of_frames(self) -> bool:
        """Whether a row is a frame, as in a file of `features`. Otherwise it is a pair of frames."""
        return self.settings["kind"] == "features"

    def __len__(self) -> int:
        """Return the number of its frames, or for a file of `motion` that of its pairs."""
        return self.layout["timestamps"].shape[0]

    def read(self, rows: Mapping[str, slice]) -> dict[str, np.ndarray]:
        """Read consecutive rows of some arrays, by name."""
        return read_rows(self.path, self.layout, rows)


def index_folder(place: Path, kind: str | None = None) -> list[ExtractedFile]:
    """Read the headers of the files in a folder, and check that their rows can be compared.

    Files that other programs wrote, such as a table of labels, are left out.

    Args:
        place: The folder, or one of its files.
        kind: What the files must contain, `"features"` or `"motion"`; default: either.

    Returns:
        The files in the order of their names. The parts of one video are in the order of time.

    Raises:
        FileNotFoundError: There is no such folder.
        ValueError: It has no such files, a file is damaged or of another kind, two differ in `SHARED_SETTINGS`,
            or two have one source.
    """
    command = f"`midway-hub {kind or 'features'}`"
    if not place.exists():
        raise FileNotFoundError(f"there is no folder {place}; {command} creates it")
    depth = len((place if place.is_dir() else place.parent).parts)

    files: list[ExtractedFile] = []
    mappings: dict[tuple[Any, ...], Mapping[str, Any]] = {}

    def shared(mapping: Mapping[str, Any]) -> Mapping[str, Any]:
        return mappings.setdefault(tuple(mapping.items()), mapping)

    for path in array_files(place):
        try:
            metadata, layout = read_layout(path)
        except ValueError as error:
            advice = f"Move it out of the folder. If {command} wrote it, run that command again"
            raise ValueError(f"{str(error).rstrip('.')}. {advice}") from error
        if "request" not in metadata and metadata.get("kind") not in KINDS:
            continue
        _check_kind(path, metadata, kind)
        if files and (differing := differing_settings(metadata, files[0].settings)):
            raise ValueError(
                f"{path} and {files[0].path} were made with different models or settings ({', '.join(differing)}); "
                "move one of them to another folder, or extract both with one command and --overwrite"
            )
        if "source_name" not in metadata:
            raise ValueError(f"{path} is a table of many inputs; pass it alone, or move it out of {place}")

        source = "/".join([*path.parts[depth:-1], "--".join(load_json(metadata["source_name"]))])
        settings = {key: metadata[key] for key in _SETTINGS if key in metadata}
        location = metadata.get(LOCATION, "")
        rootless_path = "" if location else path_without_root(metadata, source_of_linked_folder(source, path, metadata))
        file = ExtractedFile(
            path=path,
            source=source,
            part=part_of(path, metadata),
            location=location,
            rootless_path=rootless_path,
            duration=json.loads(metadata.get(DURATION, "null")),
            settings=shared(settings),
            layout=shared(layout),
        )
        files.append(file)

    if not files:
        raise ValueError(
            f"{place} contains no {kind or 'features'}; expected files that {command} wrote as {', '.join(FORMATS)}"
        )
    return sorted(_with_distinct_sources(files), key=_order)


def array_files(place: Path) -> list[Path]:
    """Return the files of arrays in a folder and below it, or the one file that `place` is."""
    files = [place] if place.is_file() else files_below(place)
    return sorted((path for path in files if path.suffix[1:] in FORMATS), key=lambda path: path.parts)


def differing_settings(first: Mapping[str, str], second: Mapping[str, str]) -> list[str]:
    """Return the `SHARED_SETTINGS` in which the metadata of two files differ."""
    return [key for key in SHARED_SETTINGS if first.get(key) != second.get(key)]


def part_of(path: Path, metadata: Mapping[str, str]) -> tuple[float, float] | None:
    """Return the seconds of the part of a video that a file has; None if it has the whole video."""
    seconds = load_json(metadata["seconds"]) if "seconds" in metadata else seconds_in_name(path, metadata)
    return None if seconds is None else (float(seconds[0]), float(seconds[1]))


def levels_of(arrays: Mapping[str, Any]) -> list[int]:
    """Return the levels whose latents are among the arrays of a file, coarse to fine."""
    return sorted((int(name.removeprefix(LATENTS)) for name in arrays if name.startswith(LATENTS)), reverse=True)


def grid_of(metadata: Mapping[str, str]) -> tuple[int, int]:
    """Return the patch grid (h, w) of a file's frames."""
    height, width = load_json(metadata["input_size"])
    patch_size = config_of(metadata).get("patch_size") or load_json(metadata["processor"])["multiple"]
    return height // patch_size, width // patch_size


def config_of(metadata: Mapping[str, str]) -> Mapping[str, Any]:
    """Return the configuration of the network that computed a file; empty if it records none."""
    return load_json(metadata.get("request", "{}")).get("identity", {}).get("network", {}).get("config", {})


def _check_kind(path: Path, metadata: Mapping[str, str], kind: str | None) -> None:
    contents = {metadata.get("kind"), "motion" if metadata.get("motion") == "true" else None}
    if contents.isdisjoint([kind] if kind else KINDS):
        raise ValueError(
            f"{path} contains {metadata.get('kind', 'other data')}, not {kind or ' or '.join(KINDS)}; move it "
            "elsewhere, or pass another folder"
        )


def _with_distinct_sources(files: Sequence[ExtractedFile]) -> list[ExtractedFile]:
    """Raise a ValueError if two files have one source and part, since labels could not tell them apart."""
    counts = Counter((file.source, file.part) for file in files)
    distinct: dict[tuple[str, tuple[float, float] | None], ExtractedFile] = {}
    for file in files:
        if counts[file.source, file.part] > 1:
            file = replace(file, source=source_of_linked_folder(file.source, file.path, read_layout(file.path)[0]))
        if (first := distinct.setdefault((file.source, file.part), file)) is not file:
            raise ValueError(
                f"{first.path} and {file.path} both record the source {file.source}, as after one was renamed or "
                "copied; delete a copy, or move the features of another video into a subfolder"
            )
    return [*distinct.values()]


def _order(file: ExtractedFile) -> tuple[Any, ...]:
    """Sort by path, with each part in the place of its whole video."""
    *folders, name = file.path.parts
    if file.part is not None:
        name = file.source.rpartition("/")[2] + file.path.suffix
    return [*folders, name], file.part or (-math.inf,)
