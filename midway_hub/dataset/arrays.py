"""The arrays that a dataset's items have, and the checks that all of its files agree on them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np
import torch

from midway_hub._utils.files.json import load_json
from midway_hub.inference.features.folders import LATENTS, PAIR_TIMES, ExtractedFile, grid_of, levels_of

LAYER = "layer_"  # begins the name of each further block's array
OTHER_KEYS = ("source", "grid", "part", "row", "label")  # of an item, which are no arrays of a file


@dataclass(frozen=True)
class ItemArrays:
    """The arrays of an item.

    Attributes:
        keys: Those that the user asked for.
        names: What the files call each array, by its key. The frames' numbers and times are among them.
        grid: The patch grid (h, w), if there are patch features.
        is_of_frames: Whether a row is a frame, as in a folder of `features`. Otherwise it is a pair of frames.
    """

    keys: tuple[str, ...]
    names: Mapping[str, str]
    grid: tuple[int, int] | None
    is_of_frames: bool

    @classmethod
    def of(cls, files: Sequence[ExtractedFile], keys: Sequence[str] | None) -> Self:
        """Find the arrays of some keys, or those that all files have; a ValueError says which file does not fit."""
        is_of_frames = files[0].is_of_frames
        keys = tuple(
            key for key in dict.fromkeys(_common_keys(files) if keys is None else keys) if key not in OTHER_KEYS
        )
        index_keys = ("frame_indices" if is_of_frames else "pairs", "timestamps")
        names = {key: _array_name(key, files) for key in (*index_keys, *keys)}
        grid = _shared_grid(files) if any(map(_has_patches, keys)) else None
        for key, name in names.items():
            _check_array(files, key, name)
        return cls(keys, names, grid, is_of_frames)

    @property
    def has_latents(self) -> bool:
        return any(name.startswith(LATENTS) for name in self.names.values())

    @property
    def has_pairs(self) -> bool:
        return any(map(_has_pairs, self.names.values()))

    def is_computed(self, key: str) -> bool:
        """Return whether the command computes the array of a key, unlike one that a user has added to the files."""
        return key in ("cls", "frame_indices", "timestamps") or _has_patches(key) or _has_pairs(self.names[key])

    def rows(self, start: int, stop: int) -> dict[str, slice]:
        """Return the rows of each stored array that belong to a window."""
        pairs = slice(start, stop - 1 if self.is_of_frames else stop)
        return {name: pairs if _has_pairs(name) else slice(start, stop) for name in self.names.values()}

    def tensors(self, stored: Mapping[str, np.ndarray]) -> dict[str, torch.Tensor]:
        """Return the tensors of an item, given the `rows` of its window."""
        tensors = {key: torch.from_numpy(stored[name]) for key, name in self.names.items()}
        if self.grid is not None:
            tensors["grid"] = torch.tensor(self.grid, device="cpu")
        return tensors


def _has_patches(key: str) -> bool:
    return key == "last" or key.startswith(LAYER)


def _has_pairs(name: str) -> bool:
    """Return whether an array has a row for each pair of frames."""
    return name.startswith(LATENTS) or name in ("pairs", PAIR_TIMES)


def _common_keys(files: Sequence[ExtractedFile]) -> list[str]:
    names = [name for name in files[0].layout if all(name in file.layout for file in files)]
    features = sorted(name for name in names if name == "cls" or _has_patches(name))
    keys = [*features, "latents"] if "pairs" in names else features
    if not keys:
        raise ValueError(f"{files[0].path} has no features that all other files have; extract them with one --keep")
    return keys


def _array_name(key: str, files: Sequence[ExtractedFile]) -> str:
    """Return what the files call the array of a key."""
    levels = levels_of(files[0].layout)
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
        if name not in file.layout:
            raise ValueError(f"{file.path} has no {key!r}, only {', '.join(sorted(file.layout))}; {_remedy(key)}")
        if file.layout[name].shape[1:] != first.layout[name].shape[1:]:
            raise ValueError(
                f"the rows of {key!r} have the shape {file.layout[name].shape[1:]} in {file.path}, but "
                f"{first.layout[name].shape[1:]} in {first.path}; extract both with one --output-format"
            )
        if _has_pairs(name) and file.is_of_frames and "gap" in file.settings:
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
