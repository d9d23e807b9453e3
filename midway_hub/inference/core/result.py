"""The base of the tasks' results: NumPy arrays that know their frames, and that can be drawn and saved."""

import inspect
import io
import operator
import os
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from numbers import Integral
from pathlib import Path
from typing import Any, ClassVar, Self

import numpy as np
from PIL import Image

from midway_hub._utils.files.arrays import save_npy, save_npz
from midway_hub._utils.files.atomic import need_folder
from midway_hub.inference.core.saved_frames import describe_frames, header_array
from midway_hub.media.clip import Clip, Frame, FrameOrigin
from midway_hub.media.outputs import PICTURE_SUFFIXES, check_places, folder_of_one_run, output_suffix, save_picture
from midway_hub.media.video.writer import VIDEO_ENDINGS

NOTEBOOK_SIDE = 1280  # pixels that the image in a notebook is reduced to


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class Result(ABC):
    """The result of one frame, or of a clip, whose arrays then have a leading time axis.

    `len(result)` is the number of frames. `result[i]` and iteration give the results of single frames, and
    `result[a:b]` that of a part. The result of a clip reads its frames again to draw on them.

    Attributes:
        model: The name of the model that ran.
    """

    model: str
    _source: Clip | Frame
    _has_time_axis: bool
    _sliced_from: Clip | None = None  # the frames of the whole result, if this is a slice
    _other_inputs: Sequence[Path] = ()  # lists, masks and points, which `save` must not replace either

    _ARRAYS: ClassVar[tuple[str, ...]]  # names of the per-frame arrays, the main one first; others may be None
    _FORMATS: ClassVar[tuple[str, ...]] = (".npz",)  # that `_save_arrays` takes; the empty one stands for a folder
    _DEFAULT_FRAME: ClassVar[int] = 0

    @property
    def origins(self) -> list[FrameOrigin]:
        """The `file`, `frame` number and `time` of every frame; for flow, of the first frame of every pair."""
        return [each.origin for each in self]

    @property
    def origin(self) -> FrameOrigin:
        """The `file`, `frame` number and `time` of the frame; of a clip, those of its first frame."""
        return self._frame(0).origin

    @property
    def frame(self) -> np.ndarray:
        """The frame itself, (H, W, 3) uint8 RGB; of a clip, the first."""
        return self._frame(0).rgb

    def __len__(self) -> int:
        return len(getattr(self, self._ARRAYS[0])) if self._has_time_axis else 1

    def __iter__(self) -> Iterator[Self]:
        return (self[position] for position in range(len(self)))

    def __getitem__(self, index: int | slice) -> Self:
        if not isinstance(index, slice):
            position = self._position(index)
            return self._row(position, self._frame(position))
        if isinstance(self._source, Frame) or (index.step or 1) < 0 or not range(len(self))[index]:
            raise IndexError(f"a slice must select frames of a clip, in their order; got {index} of {len(self)}")
        arrays: dict[str, Any] = {name: array[index] for name, array in self._arrays().items()}
        return replace(self, **arrays, _source=self._source.part(index), _sliced_from=self._sliced_from or self._source)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        """Let NumPy store a result as one object. As a sequence, that of a single frame would contain itself."""
        if dtype is not None and np.dtype(dtype) != object:
            raise TypeError(f"a {type(self).__name__} is not an array of {dtype}; use its .{self._ARRAYS[0]}")
        array = np.empty(1, dtype=object)
        array[0] = self
        return array.reshape(())

    def plot(self, frame: int | None = None, **style: Any) -> Image.Image:
        """Draw the result of one frame.

        Args:
            frame: Index along the time axis; negatives count from the end. Default: the first, for tracks the last.
            **style: The drawing options that the result's class lists.

        Returns:
            An RGB image.

        Raises:
            IndexError: There is no such frame.
        """
        return self._draw(self._position(self._DEFAULT_FRAME if frame is None else frame), self._checked_look(style))

    def save(self, path: str | os.PathLike[str], **style: Any) -> Path:
        """Write the result as the command does; the extension selects the format.

        Images (.png .jpg .webp) contain `plot()`, and videos (.mp4 .webm .gif) show every frame. The result's class
        lists the formats for its arrays. Files in a folder are named after their images, or else by frame number.
        A .gif drops frames above 50 frames per second.

        Args:
            path: The file, or a folder: a path that has no extension or ends with a slash.
            **style: The drawing options that the result's class lists.

        Returns:
            The path.

        Raises:
            FileNotFoundError: Its folder does not exist.
            ValueError: The extension is unsupported, or the path is that of an input.
        """
        out = Path(path).expanduser()
        self._check_output(out)
        look = self._checked_look(style)
        suffix = output_suffix(path)
        if suffix in self._formats():
            self._save_arrays(out, suffix, look)
        elif suffix in PICTURE_SUFFIXES:
            save_picture(self.plot(**style), out)
        elif suffix in VIDEO_ENDINGS and isinstance(self._source, Clip):
            self._write_video(map(self._row, range(len(self)), self._source, strict=False), self._source, out, look)
        elif suffix == ".npy":
            save_npy(out, self._stacked()[self._ARRAYS[0]])
        else:
            videos = VIDEO_ENDINGS if self._has_time_axis else ()
            formats = [each or "or a folder" for each in (*PICTURE_SUFFIXES, *videos, ".npy", *self._formats())]
            raise ValueError(f"cannot save this result as {out}; use {' '.join(dict.fromkeys(formats))}")
        return out

    def __repr__(self) -> str:
        arrays = ", ".join(f"{name}={_describe(array)}" for name, array in self._arrays().items() if name[0] != "_")
        return f"{type(self).__name__}({arrays}, model={self.model!r})"

    def _repr_png_(self) -> bytes:
        """Return the image that notebooks show."""
        image = self.plot()
        image.thumbnail((NOTEBOOK_SIDE, NOTEBOOK_SIDE))
        file = io.BytesIO()
        image.save(file, "PNG")
        return file.getvalue()

    def _check_output(self, out: Path) -> None:
        """Raise the errors of `check_places`."""
        check_places(chain(self._source.files, self._other_inputs), [out])

    def _checked_look(self, style: Mapping[str, Any]) -> Any:
        """Do as `_look`; a TypeError for an unknown option lists the known ones."""
        options = [*inspect.signature(self._look).parameters]
        if unknown := [name for name in style if name not in options]:
            options += [name for name in inspect.signature(self.save).parameters if name not in ("path", "style")]
            raise TypeError(
                f"a {type(self).__name__} has no option {unknown[0]!r}; its options are: {', '.join(options)}"
            )
        return self._look(**style)

    @staticmethod
    @abstractmethod
    def _look() -> Any:
        """Turn the drawing options of `plot` and `save` into a look."""

    @abstractmethod
    def _draw(self, position: int, look: Any) -> Image.Image:
        """Draw the result at a position."""

    def _write_video(self, rows: Iterable[Self], clip: Clip, out: Path, look: Any) -> None:
        """Write the results of a clip's frames as a video."""
        raise NotImplementedError  # a result that never has a time axis needs none

    def _save_arrays(self, out: Path, suffix: str, look: Any) -> None:
        """Write the arrays in one of `_formats`."""
        self._save_npz(out)

    def _save_npz(self, out: Path, **further: np.ndarray) -> None:
        arrays = {name.lstrip("_"): array for name, array in self._stacked().items()}
        save_npz(
            out, **arrays, **further, **header_array(self.model, **describe_frames(self._source), **self._header())
        )

    def _header(self) -> dict[str, Any]:
        """Return what an .npz records of this kind of result, as JSON values."""
        return {}

    def _formats(self) -> Sequence[str]:
        return self._FORMATS

    def _arrays(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in self._ARRAYS if getattr(self, name) is not None}

    def _stacked(self) -> dict[str, np.ndarray]:
        arrays = self._arrays()
        if isinstance(arrays[self._ARRAYS[0]], list):
            raise ValueError("the images differ in size, so their results are not one array; save them to a folder")
        return arrays

    def _position(self, index: Any) -> int:
        if not isinstance(index, Integral) or not -len(self) <= operator.index(index) < len(self):
            raise IndexError(f"frame must be an integer from 0 to {len(self) - 1}, got {index!r}")
        return operator.index(index) % len(self)

    def _frame(self, position: int) -> Frame:
        return self._source if isinstance(self._source, Frame) else self._source.frame(position)

    def _row(self, position: int, frame: Frame) -> Self:
        """Return the result at a position, with its frame."""
        if not self._has_time_axis:
            return self
        rows: dict[str, Any] = {name: np.asarray(array[position]) for name, array in self._arrays().items()}
        return replace(self, **rows, _source=frame, _has_time_axis=False)

    def _files(self, folder: Path, suffix: str, digits: int, companions: Sequence[str] = ()) -> list[Path]:
        """Create a folder, and return a path in it for every frame.

        The slices of a result may share a folder, and a single frame may join any files. `companions` are the endings
        of the stems of further files that every frame has.
        """
        if isinstance(self._source, Clip):
            stems = (self._sliced_from or self._source).names(digits)
            names = [stem + ending + suffix for ending in ("", *companions) for stem in stems]
            folder_of_one_run(folder, names)
            check_places(self._source.files, [folder / name for name in names])
            return [folder / f"{stem}{suffix}" for stem in self._source.names(digits)]
        need_folder(folder)
        folder.mkdir(exist_ok=True)
        file = folder / f"{self._source.name(digits)}{suffix}"
        check_places(self._source.files, [file])
        return [file]


def _describe(array: np.ndarray | list[np.ndarray]) -> str:
    if isinstance(array, list):
        return f"<{len(array)} arrays>"
    return f"<{array.dtype} {array.shape}>" if array.ndim else str(array)
