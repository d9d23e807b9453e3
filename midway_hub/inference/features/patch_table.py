"""The patch features of one video, as `load_features` reads them."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Self

import numpy as np

from midway_hub.inference.features.folders import ExtractedFile, grid_of
from midway_hub.models.provenance import BlockFeatures, FeatureOrigin

EXTRACTION = "`midway-hub features --layers {layers} --keep last --output-format tokens --network {network}`"


@dataclass(frozen=True, eq=False)
class PatchTable:
    """Patch features of the frames of one image or video. `table[i]` selects rows, which `rollout` can start from.

    Attributes:
        frames: (n,) int64, frame numbers.
        timestamps: (n,) float64, seconds since the first frame.
        features: (n, D, h, w), of the last block.
        layers: Those of the further blocks that were stored, by block.
    """

    frames: np.ndarray
    timestamps: np.ndarray
    features: np.ndarray = field(repr=False)
    layers: dict[int, np.ndarray] = field(repr=False)
    _cls: tuple[np.ndarray | None, ...] = field(repr=False)  # (n, D) of `features` and each layer, if it was stored
    _origin: FeatureOrigin = field(repr=False)

    @classmethod
    def read(cls, file: ExtractedFile, rows: slice) -> Self:
        """Read some frames of a file.

        Raises:
            ValueError: It has no patch features of the last block.
        """
        if "last" not in file.layout:
            raise ValueError(f"{file.path} was written without 'last'; extract with keep=last (--keep last)")
        origin = FeatureOrigin.of_file(file.settings)
        layer_names = {block: f"layer_{block}" for block in origin.blocks[1:]}
        names = ["frame_indices", "timestamps", "last", "cls", *layer_names.values()]
        arrays = file.read({name: rows for name in names if name in file.layout})

        layers = {block: arrays[name] for block, name in layer_names.items()}
        if file.settings["output_format"] == "tokens":
            cls_tokens: list[np.ndarray | None] = [each[:, 0] for each in (arrays["last"], *layers.values())]
        else:
            cls_tokens = [arrays.get("cls"), *[None] * len(layers)]
        return cls(
            frames=arrays["frame_indices"],
            timestamps=arrays["timestamps"],
            features=as_grid(arrays["last"], file.settings),
            layers={block: as_grid(each, file.settings) for block, each in layers.items()},
            _cls=tuple(cls_tokens),
            _origin=origin,
        )

    def __len__(self) -> int:
        return len(self.frames)

    def __getitem__(self, index: Any) -> Self:
        rows = np.atleast_1d(np.arange(len(self))[index])
        return replace(
            self,
            frames=self.frames[rows],
            timestamps=self.timestamps[rows],
            features=self.features[rows],
            layers={block: each[rows] for block, each in self.layers.items()},
            _cls=tuple(None if each is None else each[rows] for each in self._cls),
        )

    def _block_features(self) -> BlockFeatures:
        maps = (self.features, *self.layers.values())
        return BlockFeatures(maps, self._cls, self._origin, f"extract them with {EXTRACTION}")


def as_grid(features: np.ndarray, metadata: Mapping[str, str]) -> np.ndarray:
    """Return a file's features as (T, D, h, w), also those that were stored as tokens (T, 1+N, D)."""
    if metadata["output_format"] == "grid":
        return features
    return features[:, 1:].swapaxes(1, 2).reshape(len(features), features.shape[2], *grid_of(metadata))
