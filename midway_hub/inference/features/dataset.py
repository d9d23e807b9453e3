"""`FeatureDataset`: a folder of features or motion latents as a torch `Dataset`."""

import operator
from bisect import bisect_right
from collections.abc import Collection, Iterable, Sequence
from functools import cached_property
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch.utils.data import Dataset

from midway_hub._utils.files.json import load_json
from midway_hub._utils.messages import some_of
from midway_hub._utils.validation import check_integer
from midway_hub._utils.warnings import warn_user
from midway_hub.inference.core.array_files import read_rows
from midway_hub.inference.features.folders import (
    LATENTS,
    PAIR_TIMES,
    WHOLE_VIDEO,
    ExtractedFile,
    grid_of,
    index_folder,
    levels_of,
)
from midway_hub.inference.features.patch_table import PatchTable
from midway_hub.media.sources import StrPath
from midway_hub.models.fingerprints import has_short_fingerprint
from midway_hub.models.provenance import DYNAMICS_FINGERPRINT, FeatureOrigin, other_weights_error
from midway_hub.models.running.rollouts import tokens_of_features

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork

LAYER = "layer_"  # begins the name of each further block's array


class FeatureDataset(Dataset[dict[str, Any]]):
    """Windows of the features and latents that `midway-hub features` or `motion` stored in a folder.

    An item is a window of T consecutive rows of one video, as a dict that a `DataLoader` can collate:

    - `source`: the name of the video below the input folder, as in `load_features`;
    - `frame_indices` (T,) int64, and `timestamps` (T,) float64 in seconds since the video's first frame;
    - `cls` (T, D); `last` and `layer_N` (T, D, h, w), or (T, 1+N, D) if they were stored as tokens;
    - `latents` (T-1, M, Dm), of the finest level. Row i is the motion from the window's frame i to its frame i+1;
    - `grid` (2,) int64, the patch grid (h, w), if the item has patch features;
    - `part` (2,) float64, if the folder has parts of videos: the part's start and end in seconds. A whole video has 0
      and infinity.

    In a folder of `motion`, a row is a pair of frames. An item then has `latents` (T, M, Dm), and the frame numbers
    and the times of these pairs as `pairs` and `timestamps` (T, 2).

    Values keep the precision that they were stored in. The dataset reads each file's header once, and then only the
    rows of an item. It keeps no file open, so it works with any workers. Of .npz and .parquet files, it has to read
    whole arrays for each item; extract long videos as safetensors, which is the default.

    Args:
        folder: The command's output folder, or one of its files.
        length: Rows in a window; default: each item is a whole video or part. A window never crosses two of them, and
            a warning counts those that are too short for one.
        stride: Rows from the start of one window to the start of the next.
        keys: The arrays to read: `latents`, or their names in the files, such as `cls`, `last`, `layer_2` and
            `latents_level_5`. Default: the features that all files have, and `latents` if all have them.
        sources: Use only these videos, with all their parts; default: all.

    Attributes:
        keys: The arrays that an item has.

    Raises:
        FileNotFoundError: There is no such folder.
        ValueError: A file is damaged, or lacks a key. Two files differ in their model, settings or patch grid. The
            latents are not those of consecutive rows. A source is not in the folder, or no video is long enough.

    Examples:
        >>> data = mh.FeatureDataset("features/train", length=8, keys=["cls", "latents"])
        >>> batch = next(iter(DataLoader(data, batch_size=64, shuffle=True)))
        >>> batch["cls"].shape, batch["latents"].shape
        (torch.Size([64, 8, 384]), torch.Size([64, 7, 256, 4]))
    """

    def __init__(
        self,
        folder: StrPath,
        length: int | None = None,
        *,
        stride: int = 1,
        keys: Sequence[str] | None = None,
        sources: Iterable[str] | None = None,
    ) -> None:
        if length is not None:
            check_integer("length", length, minimum=1)
        check_integer("stride", stride, minimum=1)
        for name, value in {"keys": keys, "sources": sources}.items():
            if isinstance(value, str):
                raise ValueError(f"{name} must be a list of names, got {value!r}; write {name}=[{value!r}]")
        self.length = length
        self.stride = stride

        # The files
        files = index_folder(Path(folder).expanduser().absolute())
        self._has_parts = any(file.part for file in files)
        if sources is not None:
            files = _of_sources(files, dict.fromkeys(sources), folder)
        self._files = files if length is None else _long_enough(files, length)
        self._stamps = [_stamp(file.path) for file in self._files]
        self._ends = [*accumulate(self._count(file) for file in self._files)]

        # Their arrays
        first = self._files[0]
        self._is_of_frames = first.settings["kind"] == "features"
        keys = _common_keys(self._files) if keys is None else keys
        self.keys = tuple(key for key in dict.fromkeys(keys) if key not in ("source", "grid", "part"))  # no arrays
        index_keys = ("frame_indices" if self._is_of_frames else "pairs", "timestamps")
        self._arrays = {key: _array_name(key, self._files) for key in (*index_keys, *self.keys)}
        self._grid = _shared_grid(self._files) if any(map(_has_patches, self.keys)) else None
        for key, name in self._arrays.items():
            _check_array(self._files, key, name)

    def __len__(self) -> int:
        return self._ends[-1]

    def __getitem__(self, index: int) -> dict[str, Any]:
        position = operator.index(index)
        if not -len(self) <= position < len(self):
            raise IndexError(f"the dataset has {len(self)} items, got the index {position}")
        position %= len(self)

        # The file, and the window in it
        number = bisect_right(self._ends, position)
        file = self._files[number]
        start = (position - (self._ends[number - 1] if number else 0)) * self.stride
        stop = start + (self.length or len(file))
        if _stamp(file.path) != self._stamps[number]:
            raise ValueError(f"{file.path} has changed since this dataset was created; create the dataset again")

        rows = slice(start, stop)
        pairs = slice(start, stop - 1) if self._is_of_frames else rows
        arrays = read_rows(file.path, {name: pairs if _has_pairs(name) else rows for name in self._arrays.values()})
        item = {"source": file.source} | {key: torch.from_numpy(arrays[name]) for key, name in self._arrays.items()}
        if self._grid is not None:
            item["grid"] = torch.tensor(self._grid, device="cpu")
        if self._has_parts:
            item["part"] = torch.tensor(file.part or WHOLE_VIDEO, dtype=torch.float64, device="cpu")
        return item

    def __repr__(self) -> str:
        items = "items" if self.length is None else f"windows of length {self.length}"
        return f"FeatureDataset({len(self)} {items} from {len(self._files)} files, keys={[*self.keys]})"

    @cached_property
    def sources(self) -> tuple[str, ...]:
        """The `source` of every item, for labels and samplers. No file is read."""
        return tuple(file.source for file in self._files for _ in range(self._count(file)))

    @cached_property
    def parts(self) -> tuple[tuple[float, float], ...]:
        """The `part` of every item, likewise."""
        return tuple(file.part or WHOLE_VIDEO for file in self._files for _ in range(self._count(file)))

    def check(self, net: MidwayNetwork) -> None:
        """Check that a network computed these files, and that its rollouts can start from their batches.

        A batch has plain tensors, which `rollout` cannot compare with its network. So call this once, before training.
        For a folder of `motion`, it checks only the weights.

        Args:
            net: A network with dynamics.

        Raises:
            ValueError: The files came from other weights, or lack what a rollout needs. The message names the options
                of the command, or the `keys`, that are missing.
        """
        net.dynamics_layers()
        has_latents = any(name.startswith(LATENTS) for name in self._arrays.values())
        for file in {id(file.settings): file for file in self._files}.values():
            origin = FeatureOrigin.of_file(file.settings)
            origin.check_encoder(net)
            dynamics = file.settings.get(DYNAMICS_FINGERPRINT)
            if has_latents and dynamics and not has_short_fingerprint(net.dynamics, dynamics):
                raise other_weights_error("latents", origin.encoder["model"])
            if self._is_of_frames:
                tokens_of_features(net, PatchTable.read(file, slice(0, 1))._block_features())

        layers = [f"{LAYER}{level}" for level in net.config.levels if level != net.config.depth - 1]
        if self._is_of_frames and (missing := [key for key in ("last", *layers) if key not in self.keys]):
            raise ValueError(f"a rollout also needs {missing}; add them to keys={[*self.keys]}")

    def _count(self, file: ExtractedFile) -> int:
        """Return the number of a file's items."""
        return 1 if self.length is None else (len(file) - self.length) // self.stride + 1


def _has_patches(key: str) -> bool:
    return key == "last" or key.startswith(LAYER)


def _has_pairs(name: str) -> bool:
    """Return whether an array has a row for each pair of frames."""
    return name.startswith(LATENTS) or name in ("pairs", PAIR_TIMES)


def _stamp(path: Path) -> tuple[int, int]:
    status = path.stat()
    return status.st_size, status.st_mtime_ns


def _of_sources(files: Sequence[ExtractedFile], sources: Collection[str], folder: StrPath) -> list[ExtractedFile]:
    known = {file.source for file in files}
    unknown = [repr(source) for source in sources if source not in known]
    if unknown or not sources:
        raise ValueError(
            f"sources must name videos in {folder}, such as {files[0].source!r}; got {some_of(unknown) or 'none'}"
        )
    return [file for file in files if file.source in sources]


def _long_enough(files: Sequence[ExtractedFile], length: int) -> list[ExtractedFile]:
    short = [file.source for file in files if len(file) < length]
    if len(short) == len(files):
        longest = max(files, key=len)
        raise ValueError(f"no video has length={length} rows; the longest, {longest.path}, has {len(longest)}")
    if short:
        warn_user(f"left out {len(short)} of {len(files)} videos, too short for length={length}: {some_of(short)}")
    return [file for file in files if len(file) >= length]


def _common_keys(files: Sequence[ExtractedFile]) -> list[str]:
    names = [name for name in files[0].shapes if all(name in file.shapes for file in files)]
    features = sorted(name for name in names if name == "cls" or _has_patches(name))
    keys = [*features, "latents"] if "pairs" in names else features
    if not keys:
        raise ValueError(f"{files[0].path} has no features that all other files have; extract them with one --keep")
    return keys


def _array_name(key: str, files: Sequence[ExtractedFile]) -> str:
    """Return what the files call the array of a key."""
    levels = levels_of(files[0].shapes)
    return f"{LATENTS}{levels[-1]}" if key == "latents" and levels else key


def _shared_grid(files: Sequence[ExtractedFile]) -> tuple[int, int]:
    """Return the patch grid of all files. Their shapes would not do: portrait and landscape have as many tokens."""
    first, *others = {file.settings["input_size"]: file for file in files}.values()
    if others:
        height, width = load_json(first.settings["input_size"])
        raise ValueError(
            f"{first.path} has a patch grid of {grid_of(first.settings)}, but {others[0].path} has "
            f"{grid_of(others[0].settings)}; extract all videos at one size, such as --size {height}x{width}, or leave "
            "the patch features out of keys"
        )
    return grid_of(first.settings)


def _check_array(files: Sequence[ExtractedFile], key: str, name: str) -> None:
    """Raise a ValueError unless all files have an array, with rows of one shape that line up with their frames."""
    first = files[0]
    for file in files:
        if name not in file.shapes:
            raise ValueError(f"{file.path} has no {key!r}, only {', '.join(sorted(file.shapes))}; {_remedy(key)}")
        if file.shapes[name][1:] != first.shapes[name][1:]:
            raise ValueError(
                f"the rows of {key!r} have the shape {file.shapes[name][1:]} in {file.path}, but "
                f"{first.shapes[name][1:]} in {first.path}; extract both with one --output-format"
            )
        if _has_pairs(name) and file.settings["kind"] == "features" and "gap" in file.settings:
            raise ValueError(
                f"{file.path} was extracted with --gap {file.settings['gap']}, so its pairs do not run from one stored "
                f"frame to the next; extract it without --gap, or leave {key!r} out of keys"
            )


def _remedy(key: str) -> str:
    if key in ("cls", "last"):
        return f"extract it with `midway-hub features --keep {key}`, or choose other keys"
    if key.startswith(LAYER):
        return f"extract it with `midway-hub features --layers {key.removeprefix(LAYER)}`, or choose other keys"
    if key == "latents" or _has_pairs(key):
        return "latents need `midway-hub features --motion`"
    return "choose other keys"
