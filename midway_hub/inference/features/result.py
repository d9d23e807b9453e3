"""The result of `features`."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
from PIL import Image

from midway_hub._utils.files.arrays import save_npy
from midway_hub.analysis.pca import PcaBasis
from midway_hub.inference.core.array_result import ArrayResult
from midway_hub.inference.core.result import Result
from midway_hub.inference.features.patch_table import EXTRACTION
from midway_hub.media.clip import Clip, Frame, as_pixels, size_of
from midway_hub.media.edits import Opening, without_blank
from midway_hub.media.video import VideoError
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.models.processing.geometry import Size, from_model, place
from midway_hub.models.provenance import BlockFeatures, FeatureOrigin

SAMPLES = 12  # frames of a clip that the colours are fitted on
COMPANIONS = ("layers", "latents")  # arrays that have files of their own in a folder


class SharedColours:
    """The PCA basis of some frames' features (D, h, w), which is fitted when it is first needed.

    Given the `frames` of the samples too, it leaves out the blank ones, which would take up the first component.
    """

    def __init__(self, samples: Sequence[np.ndarray], frames: Sequence[Frame] = ()) -> None:
        self._samples = samples
        self._frames = frames

    @cached_property
    def basis(self) -> PcaBasis:
        positions: Sequence[int] = ()
        with suppress(OSError, ValueError, VideoError):  # a result can be pickled after its video is gone
            positions = without_blank(self._frames)
        return PcaBasis.fit(map(torch.tensor, [self._samples[position] for position in positions] or self._samples))

    @classmethod
    def restore(cls, state: dict[str, Any]) -> Self:
        """Return the colours of a basis whose arrays were saved as lists."""
        colours = cls(())
        colours.__setstate__(state)
        return colours

    def __getstate__(self) -> dict[str, Any]:
        """Leave the other frames' features out of the pickle of one frame."""
        return {name: values.numpy() for name, values in vars(self.basis).items()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.basis = PcaBasis(**{name: torch.tensor(values) for name, values in state.items()})


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class FeatureResult(Result):
    """The patch features of an image, of several images or of a video.

    `save` writes them as .npy or .npz, or to a folder as one .npy per frame. Further layers and latents go into an
    .npz, or beside a frame's file as NAME_layers.npy and NAME_latents.npy.

    `plot` shows the first three principal components of the features as red, green and blue, with one basis for all
    frames and slices; a stream has that of its first frame that is not blank. What `size` has cropped away is black.
    The drawing option is `side_by_side` (show the frame too).

    Attributes:
        features: (D, h, w) or (T, D, h, w) float32, after the encoder's final norm; a list if the grids differ.
        layers: With `layers=`, (L, D, h, w) or (T, L, D, h, w) float32, the features of these blocks in their order.
        latents: With `motion=True`, what `midway_hub.motion` returns: (P, M, D) for the pairs that start in these
            frames. The last frames of a video start no pair. For one frame they are (M, D), or None.
        model: The name of the model that ran.
    """

    features: np.ndarray | list[np.ndarray]
    layers: np.ndarray | list[np.ndarray] | None = None
    latents: ArrayResult | None = None
    _has_latents: np.ndarray | None = None  # (T,) bool, the frames that start a pair
    _patch_size: int
    _fit: tuple[str, Size | None] = ("patches", None)  # of the processor, as `place` takes it
    _origin: FeatureOrigin | None = None
    _inherited_colours: SharedColours | None = None  # of the result or the stream that this is a part of

    _ARRAYS = ("features", "layers")
    _FORMATS = (".npz", "")

    def __getitem__(self, index: int | slice) -> Self:
        part = replace(super().__getitem__(index), _inherited_colours=self._shared_colours)
        if not isinstance(index, slice) or self.latents is None or self._has_latents is None:
            return part
        rows = np.cumsum(self._has_latents) - 1
        has_latents = self._has_latents[index]
        return replace(part, latents=self.latents[rows[index][has_latents]], _has_latents=has_latents)

    def _row(self, position: int, frame: Frame) -> Self:
        row = super()._row(position, frame)
        if self.latents is None or self._has_latents is None:
            return row
        earlier = np.count_nonzero(self._has_latents[:position])
        return replace(row, latents=self.latents[earlier] if self._has_latents[position] else None, _has_latents=None)

    def _stacked(self) -> dict[str, np.ndarray]:
        return super()._stacked() | ({} if self.latents is None else {"latents": np.asarray(self.latents)})

    def _block_features(self) -> BlockFeatures:
        arrays = {name: each if self._has_time_axis else each[None] for name, each in self._stacked().items()}
        layers = [] if self.layers is None else [*arrays["layers"].swapaxes(0, 1)]
        remedy = (
            "warping dynamics need features(..., layers=[{layers}]). For others, read the file of "
            f"{EXTRACTION} with load_features(FILE, kind='patches')"
        )
        return BlockFeatures([arrays["features"], *layers], (), self._origin, remedy)

    def _header(self) -> dict[str, Any]:
        has_latents = None if self._has_latents is None else self._has_latents.tolist()
        layout = None if self.latents is None else self.latents._layout
        basis = self._inherited_colours.__getstate__() if self._inherited_colours else {}
        return {
            "patch_size": self._patch_size,
            "fit": self._fit,
            "has_latents": has_latents,
            "layout": layout and asdict(layout),
            "origin": self._origin and self._origin.to_dict(),
            "colours": {name: values.tolist() for name, values in basis.items()},
        }

    @staticmethod
    def _look(*, side_by_side: bool = False) -> bool:
        return side_by_side

    @cached_property
    def _shared_colours(self) -> SharedColours:
        if self._inherited_colours or not self._has_time_axis:
            return self._inherited_colours or SharedColours([np.asarray(self.features)])
        positions = evenly_spaced(len(self), SAMPLES)
        return SharedColours([self.features[each] for each in positions], [*map(self._frame, positions)])

    def _save_arrays(self, out: Path, suffix: str, look: bool) -> None:
        if suffix:
            super()._save_arrays(out, suffix, look)
            return
        companions = [f"_{name}" for name in COMPANIONS if getattr(self, name) is not None]
        for row, file in zip(self, self._files(out, ".npy", digits=5, companions=companions), strict=True):
            save_npy(file, np.asarray(row.features))
            for name in COMPANIONS:
                if (array := getattr(row, name)) is not None:
                    save_npy(file.with_stem(f"{file.stem}_{name}"), np.asarray(array))

    def _draw(self, position: int, look: bool) -> Image.Image:
        return Image.fromarray(self._colours(self[position], side_by_side=look))

    def _write_video(self, rows: Iterable[Self], clip: Clip, out: Path, look: bool) -> None:
        self._stacked()
        clip.write_video(out, (self._colours(row, side_by_side=look) for row in rows))

    def _colours(self, row: Self, *, side_by_side: bool) -> np.ndarray:
        frame = row.frame
        placement, model_size = place(size_of(frame), *self._fit, self._patch_size)
        colours = self._shared_colours.basis.colours(torch.tensor(row.features)).movedim(-1, 0)
        image = as_pixels(from_model(colours, placement, model_size, "nearest", fill=0))
        return np.hstack([frame, image]) if side_by_side else image


def with_first_colours(results: Iterable[FeatureResult]) -> Iterator[FeatureResult]:
    """Let the results of a stream share the colours of the first one, or of the first after a blank opening."""
    opening = Opening()
    colours = None
    for result in results:
        if opening.includes(result._frame(0)):
            colours = SharedColours([np.array(result.features)])
        yield replace(result, _inherited_colours=colours)
