"""Embeddings and motion latents, as NumPy arrays that know their frames."""

import copyreg
import os
import pkgutil
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from itertools import chain, pairwise
from pathlib import Path
from types import EllipsisType
from typing import Any, Self

import numpy as np
import torch
from PIL import Image, ImageOps

from midway_hub._utils.files.arrays import save_npy, save_npz
from midway_hub._utils.files.atomic import need_folder
from midway_hub.inference.core.feature_table import TABLES, FeatureTable
from midway_hub.inference.core.saved_frames import header_array, relative_names
from midway_hub.media.clip import FrameOrigin, Reading
from midway_hub.media.identity import InputFiles
from midway_hub.media.image_clips import SingleImage
from midway_hub.media.inputs import open_clip
from midway_hub.media.outputs import check_not_inputs
from midway_hub.models.provenance import LatentOrigin


class _ArrayResultType(type):
    """Lets pickle find the class `ArrayResult`, whose `__module__` is NumPy's. joblib pickles it to hash an array."""


def _reduce_array_type(cls: type) -> Any:
    return (pkgutil.resolve_name, (f"{__name__}:ArrayResult",)) if cls is ArrayResult else cls.__qualname__


copyreg.pickle(_ArrayResultType, _reduce_array_type)


@dataclass(frozen=True)
class LatentLayout:
    """What is needed to draw motion latents, and to check them against the frames that they are applied to.

    Attributes:
        level: The level that they are from.
        patch_share: If they lie on a grid, the side of a patch relative to the short side of the network's input.
        stretch: Whether their frames were read with `stretch`.
        grid: The patch grid (h, w) of their frames, if all have the same.
        ends: If the rows are pairs of clips, the number of each one's second frame.
        is_cropped: Whether only the centre of their frames was used, in the proportions of `grid`.
    """

    level: int
    patch_share: float | None
    stretch: bool
    grid: tuple[int, int] | None = None
    ends: tuple[int, ...] | None = None
    is_cropped: bool = False


def shared_layout(layouts: Sequence[LatentLayout | None]) -> LatentLayout | None:
    """Return the layout of latents that are joined: the last one, with all ends, and a grid only if they share it."""
    last = layouts[-1]
    if last is None:
        return None
    ends = [each.ends for each in layouts if each and each.ends]
    return replace(
        last,
        grid=last.grid if all(each and each.grid == last.grid for each in layouts) else None,
        ends=tuple(chain.from_iterable(ends)) if len(ends) == len(layouts) else None,
    )


class ArrayResult(np.ndarray, metaclass=_ArrayResultType):
    """Embeddings or motion latents: a NumPy array that knows its frames.

    Copies, pickles, `astype` and selections of frames keep the attributes. Arithmetic returns plain arrays.

    Attributes:
        origins: The `file`, `frame` number and `time` of every row; for motion, of the first frame of every pair.
        model: The name of the model that ran.
    """

    __module__ = "numpy"  # torch's `default_convert` recognises arrays by this alone

    origins: Sequence[FrameOrigin] = ()
    model = ""
    _layout: LatentLayout | None = None
    _inputs: Sequence[Path] = ()  # what the function was given, such as a table of clips

    @classmethod
    def of(
        cls,
        array: np.ndarray,
        origins: Sequence[FrameOrigin],
        model: str,
        layout: LatentLayout | None = None,
        inputs: Sequence[Path] = (),
    ) -> Self:
        """Attach origins and a model's name to an array, without copying it."""
        result = array.view(cls)
        result.origins = origins
        result.model = model
        result._layout = layout
        result._inputs = inputs
        return result

    def plot(self, frame: int = 0, *, image: Any = None) -> Image.Image:
        """Draw motion latents: those on a grid as arrows over the frame or its crop, and others as a path over time.

        Args:
            frame: For latents on a grid, the index along the time axis.
            image: The first frame of that pair. It is needed only if the frames did not come from a file.

        Returns:
            An RGB image.

        Raises:
            IndexError: There is no such frame.
            ValueError: These are not motion latents, `image` is needed, or a path has fewer than two pairs.
        """
        from midway_hub.inference.core.latent_drawing import (  # it imports the network
            draw_latent_grids,
            plot_latent_path,
        )

        layout = self._layout
        if layout is None or not self.origins:
            raise ValueError("only the result of midway_hub.motion can be plotted; midway_hub.features shows features")
        latents = np.asarray(self).reshape(-1, *self.shape[-2:])
        if layout.patch_share is None:
            return plot_latent_path(latents, self.origins, layout.level)

        origin = self.origins[frame]
        if image is None and not (origin.file and origin.file.is_absolute()):  # a saved result has only the names
            raise ValueError(
                f"frame {origin.frame} was not kept; pass it as image=, or its files to load_result(PATH, SOURCE)"
            )
        with open_clip(origin.file if image is None else image, Reading(stretch=layout.stretch)) as clip:
            source = Image.fromarray(clip.frame(0 if isinstance(clip, SingleImage) else origin.frame).rgb)
        if layout.is_cropped and layout.grid is not None:
            rows, columns = layout.grid
            scale = min(source.height / rows, source.width / columns)
            source = ImageOps.fit(source, (round(columns * scale), round(rows * scale)))
        return draw_latent_grids([source], torch.tensor(latents[[frame]]), layout.patch_share)[0]

    def save(self, path: str | os.PathLike[str]) -> Path:
        """Write the array as .npy; or with the file, frame and time of every row, as .npz or, for embeddings, .csv.

        Raises:
            FileNotFoundError: Its folder does not exist.
            ValueError: The extension is unsupported, or the path is that of an input.
        """
        out = Path(path).expanduser()
        has_time_axis = self.ndim > (1 if self._layout is None else 2)
        has_origins = (len(self) if has_time_axis else 1) == len(self.origins)
        is_table = has_origins and self._layout is None and self.ndim in (1, 2)
        self.check_path(out, TABLES if is_table else (".npz",) if has_origins else ())
        check_not_inputs(self._inputs, [out])
        if out.suffix == ".npy":
            save_npy(out, np.asarray(self))
            return out

        table = FeatureTable(
            sources=tuple(name or "" for name in relative_names([origin.file for origin in self.origins])),
            frames=np.array([origin.frame for origin in self.origins], dtype=np.int64),
            timestamps=np.array([origin.time for origin in self.origins]),
            features=np.atleast_2d(np.asarray(self)),
        )
        if out.suffix == ".csv":
            return table.save(out)
        arrays = table.arrays()
        if not is_table:
            del arrays["features"]
            arrays["latents"] = np.asarray(self)
        save_npz(out, **arrays, **header_array(self.model, has_time_axis=has_time_axis, **self._header()))
        return out

    def _latent_origin(self) -> LatentOrigin:
        """Return what `rollout` and `predict` check."""
        layout = self._layout
        if layout is None:
            return LatentOrigin()
        breaks = (
            (row, end, origin.frame)
            for row, (end, (before, origin)) in enumerate(
                zip(layout.ends or (), pairwise(self.origins), strict=False), 1
            )
            if origin != before and origin.frame != end
        )
        return LatentOrigin(layout.grid, layout.patch_share and 1 / layout.patch_share, next(breaks, None))

    def _header(self) -> dict[str, Any]:
        """Return what an .npz records so that latents are drawn on their own frames."""
        if self._layout is None:
            return {}
        files = [origin.file for origin in self.origins]
        has_files = all(file and file.is_absolute() for file in files)
        return {
            "layout": asdict(self._layout),
            "reading": {"stretch": bool(self._layout.stretch)},
            "stems": [file and file.stem for file in files],
            "checksum": InputFiles(filter(None, dict.fromkeys(files))).checksum if has_files else None,
        }

    @staticmethod
    def check_path(path: Path, others: Sequence[str] = TABLES) -> None:
        """Raise the errors of `save`, given the extensions that it takes besides .npy."""
        formats = (".npy", *others)
        if path.suffix not in formats:
            raise ValueError(f"cannot save this result as {path}; use {' '.join(formats)}")
        need_folder(path)

    def __getitem__(self, index: Any) -> Any:
        selected = np.asarray(self)[index]
        rows, *others = index if isinstance(index, tuple) and index else (index,)
        has_time_axis = self.ndim > 1 and len(self) == len(self.origins)
        keeps_other_axes = all(isinstance(each, slice | EllipsisType) for each in others)
        if self._layout:  # an axis of sequences or of steps, for `rollout`
            if index is None or (not self.origins and np.shape(selected)[-1:] == self.shape[-1:]):
                return self.of(selected, self.origins, self.model, self._layout)
            if has_time_axis and isinstance(rows, slice) and len(others) == 1 and others[0] is None:
                return self.of(selected, self.origins[rows], self.model, replace(self._layout, ends=None))
        if not (has_time_axis and keeps_other_axes) or isinstance(rows, bool | np.bool_ | None) or np.ndim(rows) > 1:
            return selected
        positions = [rows] if isinstance(rows, int) else np.atleast_1d(np.arange(len(self))[rows]).tolist()
        layout = self._layout if selected.shape[-2:] == self.shape[-2:] else None
        if layout and layout.ends:
            layout = replace(layout, ends=tuple(layout.ends[position] for position in positions))
        return self.of(selected, [self.origins[position] for position in positions], self.model, layout, self._inputs)

    def copy(self, order: Any = "C") -> Self:
        return self.of(np.asarray(self).copy(order), self.origins, self.model, self._layout, self._inputs)

    def astype(self, *args: Any, **kwargs: Any) -> Any:
        converted = super().astype(*args, **kwargs)
        if not isinstance(converted, ArrayResult):  # with subok=False
            return converted
        return self.of(converted, self.origins, self.model, self._layout, self._inputs)

    def __array_finalize__(self, parent: Any) -> None:
        """Keep the grid of latents in what NumPy derives from them, as by `reshape`. Its rows may be any others."""
        if isinstance(parent, ArrayResult) and parent._layout is not None:
            self._layout = replace(parent._layout, ends=None)

    def __copy__(self) -> Self:
        return self.copy("K")

    def __deepcopy__(self, memo: Any) -> Self:
        return self.copy("K")

    def __array_wrap__(self, array: Any, context: Any = None, return_scalar: bool = False) -> Any:
        plain = np.asarray(array)
        return plain[()] if plain.ndim == 0 else plain

    def __reduce_ex__(self, protocol: Any) -> Any:
        return _restore_array, (np.asarray(self), self.origins, self.model, self._layout)

    def __repr__(self) -> str:
        return repr(np.asarray(self))


def _restore_array(
    array: np.ndarray, origins: Sequence[FrameOrigin], model: str, layout: LatentLayout | None = None
) -> ArrayResult:
    """Unpickle an `ArrayResult`."""
    return ArrayResult.of(array, origins, model, layout)
