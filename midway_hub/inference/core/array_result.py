"""Embeddings and motion latents, as NumPy arrays that know their frames."""

import copyreg
import os
import pkgutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from types import EllipsisType
from typing import Any, Self

import numpy as np
import torch
from PIL import Image

from midway_hub._utils.files.arrays import save_npy
from midway_hub._utils.files.atomic import need_folder
from midway_hub.inference.core.array_files import TABLES, FeatureTable
from midway_hub.inference.core.inputs import SingleImage, open_clip
from midway_hub.media.clip import FrameOrigin, Reading


class _ArrayResultType(type):
    """Lets pickle find the class `ArrayResult`, whose `__module__` is NumPy's. joblib pickles it to hash an array."""


def _reduce_array_type(cls: type) -> Any:
    return (pkgutil.resolve_name, (f"{__name__}:ArrayResult",)) if cls is ArrayResult else cls.__qualname__


copyreg.pickle(_ArrayResultType, _reduce_array_type)


@dataclass(frozen=True)
class LatentLayout:
    """What is needed to draw motion latents.

    Attributes:
        level: The level that they are from.
        patch_share: If they lie on a grid, the side of a patch relative to the short side of the network's input.
        stretch: Whether their frames were read with `stretch`.
    """

    level: int
    patch_share: float | None
    stretch: bool


class ArrayResult(np.ndarray, metaclass=_ArrayResultType):
    """Embeddings or motion latents: a NumPy array that knows its frames.

    Copies, pickles and selections of frames keep the attributes. Arithmetic returns plain arrays.

    Attributes:
        origins: The `file`, `frame` number and `time` of every row; for motion, of the first frame of every pair.
        model: The name of the model that ran.
    """

    __module__ = "numpy"  # torch's `default_convert` recognises arrays by this alone

    origins: Sequence[FrameOrigin] = ()
    model = ""
    _layout: LatentLayout | None = None

    @classmethod
    def of(
        cls, array: np.ndarray, origins: Sequence[FrameOrigin], model: str, layout: LatentLayout | None = None
    ) -> Self:
        """Attach origins and a model's name to an array, without copying it."""
        result = array.view(cls)
        result.origins = origins
        result.model = model
        result._layout = layout
        return result

    def plot(self, frame: int = 0, *, image: Any = None) -> Image.Image:
        """Draw motion latents: those on a grid as arrows over a frame, and others as their path over time.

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
        if layout is None:
            raise ValueError("only the result of midway_hub.motion can be plotted; midway_hub.features shows features")
        latents = np.asarray(self).reshape(-1, *self.shape[-2:])
        if layout.patch_share is None:
            return plot_latent_path(latents, self.origins, layout.level)

        origin = self.origins[frame]
        if image is None and origin.file is None:
            raise ValueError(f"frame {origin.frame} did not come from a file, and was not kept; pass it as image=")
        with open_clip(origin.file if image is None else image, Reading(stretch=layout.stretch)) as clip:
            source = Image.fromarray(clip.frame(0 if isinstance(clip, SingleImage) else origin.frame).rgb)
        return draw_latent_grids([source], torch.tensor(latents[[frame]]), layout.patch_share)[0]

    def save(self, path: str | os.PathLike[str]) -> Path:
        """Write the array as .npy; or embeddings as .npz or .csv, with the file, frame and time of every row.

        Raises:
            FileNotFoundError: Its folder does not exist.
            ValueError: The extension is unsupported.
        """
        out = Path(path).expanduser()
        is_table = self.ndim in (1, 2) and len(np.atleast_2d(self)) == len(self.origins)
        self.check_path(out, table=is_table)
        if out.suffix == ".npy":
            save_npy(out, np.asarray(self))
            return out

        files = [origin.file for origin in self.origins if origin.file]
        root = os.path.commonpath([file.parent for file in files]) if files else ""
        return FeatureTable(
            sources=tuple(each.file.relative_to(root).as_posix() if each.file else "" for each in self.origins),
            frames=np.array([origin.frame for origin in self.origins], dtype=np.int64),
            timestamps=np.array([origin.time for origin in self.origins]),
            features=np.atleast_2d(np.asarray(self)),
        ).save(out)

    @staticmethod
    def check_path(path: Path, *, table: bool = True) -> None:
        """Raise the errors of `save`; `table` says whether the rows are embeddings."""
        formats = (".npy", *(TABLES if table else ()))
        if path.suffix not in formats:
            raise ValueError(f"cannot save this result as {path}; use {' '.join(formats)}")
        need_folder(path)

    def __getitem__(self, index: Any) -> Any:
        selected = np.asarray(self)[index]
        rows, *others = index if isinstance(index, tuple) and index else (index,)
        has_time_axis = self.ndim > 1 and len(self) == len(self.origins)
        keeps_other_axes = all(isinstance(each, slice | EllipsisType) for each in others)
        if not (has_time_axis and keeps_other_axes) or isinstance(rows, bool | np.bool_ | None) or np.ndim(rows) > 1:
            return selected
        positions = [rows] if isinstance(rows, int) else np.atleast_1d(np.arange(len(self))[rows]).tolist()
        layout = self._layout if selected.shape[-2:] == self.shape[-2:] else None
        return self.of(selected, [self.origins[position] for position in positions], self.model, layout)

    def copy(self, order: Any = "C") -> Self:
        return self.of(np.asarray(self).copy(order), self.origins, self.model, self._layout)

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
