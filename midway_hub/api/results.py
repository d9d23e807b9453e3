"""What `flow`, `segment` and `track` return: NumPy arrays that can be drawn and saved."""

import io
import os
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from numbers import Integral
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
from PIL import Image

from midway_hub.analysis.tracks import TrackedFrame, Tracks
from midway_hub.api.inputs import FrameSource, StreamedFrame
from midway_hub.apply import writing
from midway_hub.apply.flow_colours import FlowLook, common_scale
from midway_hub.apply.frames import as_pixels
from midway_hub.apply.label_outputs import LabelLook, legend_of
from midway_hub.apply.tracks import TrackLook
from midway_hub.media.files import whole_file
from midway_hub.media.flow import FLOW_SUFFIXES, write_flow
from midway_hub.media.labels import Palette, label_map
from midway_hub.media.video.writer import VIDEO_ENDINGS
from midway_hub.models.heads.segmentation import SegmentationHeadConfig

NOTEBOOK_SIDE = 1280  # pixels that the image in a notebook is reduced to


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class Result(ABC):
    """Base of the results. They refer to their source and read its frames again to draw on them.

    Attributes:
        model: The name of the model that ran.
    """

    model: str
    _source: FrameSource
    _has_time_axis: bool

    _ARRAYS: ClassVar[tuple[str, ...]]  # names of the arrays, the main one first
    _DEFAULT_FRAME: ClassVar[int] = 0

    def plot(self, frame: int | None = None) -> Image.Image:
        """Draw the result of one frame.

        Args:
            frame: Index along the time axis; negatives count from the end. Default: the first, for tracks the last.

        Returns:
            An RGB image.

        Raises:
            IndexError: There is no such frame.
        """
        index = self._DEFAULT_FRAME if frame is None else frame
        if not isinstance(index, Integral) or not -self._length <= index < self._length:
            raise IndexError(f"frame must be an integer from 0 to {self._length - 1}, got {frame!r}")
        position = index % self._length
        return self._draw(position, as_pixels(self._source.frame(position).cpu()))

    def save(self, path: str | os.PathLike[str]) -> Path:
        """Write the result; the extension selects the format.

        Images (.png .jpg .webp) contain `plot()`, and videos (.mp4 .webm .gif) the same for every frame. The result's
        class lists the formats for its arrays.

        Args:
            path: The file, or without an extension the folder.

        Returns:
            The path.

        Raises:
            FileNotFoundError: Its folder does not exist.
            ValueError: The extension is unsupported, or the path is that of an input.
        """
        out = Path(path).expanduser()
        writing.check_places(self._source.files, [out])
        suffix = "" if out.is_dir() else out.suffix.lower()
        if suffix in writing.PICTURE_SUFFIXES:
            writing.save_picture(self.plot(), out)
        elif suffix in VIDEO_ENDINGS and self._has_time_axis:
            self._source.write_video(out, map(np.asarray, self._draw_all()))
        elif suffix == ".npy":
            with whole_file(out) as partial, partial.open("wb") as file:
                np.save(file, self._main_array(), allow_pickle=False)
        elif suffix in self._formats():
            self._save_arrays(out, suffix)
        else:
            videos = VIDEO_ENDINGS if self._has_time_axis else ()
            formats = [each or "or a folder" for each in (*writing.PICTURE_SUFFIXES, *videos, ".npy", *self._formats())]
            raise ValueError(f"cannot save this result as {out}; use {' '.join(dict.fromkeys(formats))}")
        return out

    def __repr__(self) -> str:
        arrays = ", ".join(f"{name}={_describe(getattr(self, name))}" for name in self._ARRAYS)
        return f"{type(self).__name__}({arrays}, model={self.model!r})"

    def _repr_png_(self) -> bytes:
        """Return the image that notebooks show."""
        image = self.plot()
        image.thumbnail((NOTEBOOK_SIDE, NOTEBOOK_SIDE))
        file = io.BytesIO()
        image.save(file, "PNG")
        return file.getvalue()

    @abstractmethod
    def _draw(self, position: int, frame: np.ndarray) -> Image.Image:
        """Draw the result at a position, given its frame (H, W, 3) uint8."""

    @abstractmethod
    def _formats(self) -> Sequence[str]:
        """Return the extensions that `_save_arrays` takes; the empty one stands for a folder."""

    @abstractmethod
    def _save_arrays(self, out: Path, suffix: str) -> None:
        """Write the arrays in one of `_formats`."""

    @property
    def _length(self) -> int:
        return len(self._per_frame(self._ARRAYS[0]))

    def _per_frame(self, name: str) -> Any:
        """Return an array with a time axis, whether or not the result has one."""
        array = getattr(self, name)
        return array if self._has_time_axis else array[None]

    def _main_array(self) -> np.ndarray:
        array = getattr(self, self._ARRAYS[0])
        if not isinstance(array, np.ndarray):
            raise ValueError("the images differ in size, so their results are not one array; save them to a folder")
        return array

    def _frames(self) -> Iterator[tuple[int, np.ndarray]]:
        for position, frame in zip(range(self._length), self._source, strict=False):
            yield position, as_pixels(frame.cpu())

    def _draw_all(self) -> Iterator[Image.Image]:
        return (self._draw(position, frame) for position, frame in self._frames())

    def _numbered_files(self, folder: Path, pattern: str) -> list[Path]:
        """Create a folder, and return a path in it for every frame, named by its number in the source."""
        source = self._source
        files = [folder / pattern.format(source.number(position)) for position in range(self._length)]
        if not isinstance(source, StreamedFrame):
            writing.folder_of_one_run(folder, (file.name for file in files))
        elif source.number(0) == 0 or not folder.is_dir():  # the first result checks the folder for the whole stream
            writing.folder_of_one_run(folder, map(pattern.format, range(0, source.length or 1, source.every)))
        writing.check_places(self._source.files, files)
        return files


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class FlowResult(Result):
    """Optical flow of a pair of images or of a video.

    `save` writes the flow as .npy or .npz; that of a pair also as .flo, .pfm or .flo5; to a folder, one .flo per pair.

    Attributes:
        flow: (H, W, 2) or (T-1, H, W, 2) float32 in pixels of the input; x to the right, then y downwards.
        reliable: () or (T-1,) bool; False where the flow is probably wrong, as at a cut or for very large motion.
        model: The name of the model that ran.
    """

    flow: np.ndarray
    reliable: np.ndarray

    _ARRAYS = ("flow", "reliable")

    def _draw(self, position: int, frame: np.ndarray) -> Image.Image:
        return FlowLook(beside=True).picture(self._per_frame("flow")[position], self._colour_scale, frame)

    @cached_property
    def _colour_scale(self) -> float:
        """One scale for all pairs, so that colours compare; unreliable pairs count only if there are no others."""
        reliable = self._per_frame("reliable")
        positions = np.flatnonzero(reliable) if reliable.any() else np.arange(len(reliable))
        return common_scale([self._per_frame("flow")[position] for position in _samples(positions)])

    def _formats(self) -> Sequence[str]:
        return (".npz", "") if self._has_time_axis else (*FLOW_SUFFIXES, "")

    def _save_arrays(self, out: Path, suffix: str) -> None:
        if suffix == ".npz":
            _save_npz(out, flow=self.flow, reliable=self.reliable)
        elif suffix:
            write_flow(out, self.flow)
        else:
            for file, flow in zip(self._numbered_files(out, "{:05d}.flo"), self._per_frame("flow"), strict=True):
                write_flow(file, flow)


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class SegmentationResult(Result):
    """Semantic segmentation of an image, of several images or of a video.

    `save` writes the labels as .npy, with the names as .npz, or to a folder as one indexed PNG per frame.

    Attributes:
        labels: (H, W) or (T, H, W) uint8, the class of every pixel; a list of (H, W) if the images differ in size.
        model: The name of the model that ran.
    """

    labels: np.ndarray | list[np.ndarray]
    _head: SegmentationHeadConfig

    _ARRAYS = ("labels",)

    @property
    def names(self) -> dict[int, str]:
        """The name of every class of the model, by its number."""
        return dict(enumerate(self._head.classes))

    @property
    def palette(self) -> Palette:
        """Red, green and blue of every class, from 0 to 255."""
        return self._head.palette

    def _draw(self, position: int, frame: np.ndarray) -> Image.Image:
        labels = self._per_frame("labels")[position]
        return LabelLook().picture(frame, labels, self._head.palette, legend_of(self._head, [labels]))

    def _draw_all(self) -> Iterator[Image.Image]:
        labels = self._main_array()
        legend = legend_of(self._head, list(labels[_samples(np.arange(len(labels)))]))
        for position, frame in self._frames():
            yield LabelLook().picture(frame, labels[position], self._head.palette, legend)

    def _formats(self) -> Sequence[str]:
        return (".npz", "")

    def _save_arrays(self, out: Path, suffix: str) -> None:
        if suffix:
            _save_npz(out, labels=self._main_array(), names=np.array(self._head.classes))
            return
        for file, labels in zip(self._numbered_files(out, "{:06d}.png"), self._per_frame("labels"), strict=True):
            writing.save_picture(label_map(labels, self._head.palette), file)


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class TrackResult(Result):
    """Positions of N points in T frames, or in one frame of a stream.

    `save` writes `tracks` as .npy, or everything as .csv, .npz or .json in the formats of `midway-hub track`.

    Attributes:
        tracks: (T, N, 2) or (N, 2) float32, x and y in pixels of the input; (0, 0) is the centre of the top left pixel.
        visible: (T, N) or (N,) bool; False where a point is occluded, lost or outside, and before its query frame.
        confidence: (T, N) or (N,) float32 from 0 to 1.
        model: The name of the model that ran.
    """

    tracks: np.ndarray
    visible: np.ndarray
    confidence: np.ndarray

    _ARRAYS = ("tracks", "visible", "confidence")
    _DEFAULT_FRAME = -1  # where the trails show

    def _draw(self, position: int, frame: np.ndarray) -> Image.Image:
        look = TrackLook()
        trail = range(max(0, position - look.trail), position + 1)
        caption = [f"frame {self._source.number(position)}"] if self._has_time_axis else []
        return look.picture(frame, [self._step(each) for each in trail], caption)

    def _step(self, position: int) -> TrackedFrame:
        tracks, visible, confidence = (self._per_frame(name)[position] for name in self._ARRAYS)
        return TrackedFrame(
            number=self._source.number(position), positions=tracks, confidence=confidence, lost=~visible
        )

    def _formats(self) -> Sequence[str]:
        return (".csv", ".npz", ".json")

    def _save_arrays(self, out: Path, suffix: str) -> None:
        about = {"model": self.model, "seconds": list(map(self._source.time, range(self._length)))}
        Tracks.collect(map(self._step, range(self._length)), about=about).save(out)


def _samples(positions: np.ndarray) -> np.ndarray:
    """Return a few evenly spaced entries."""
    return positions[np.unique(np.linspace(0, len(positions) - 1, writing.SAMPLES).round().astype(int))]


def _save_npz(out: Path, **arrays: Any) -> None:
    with whole_file(out) as partial, partial.open("wb") as file:
        np.savez_compressed(file, **arrays)


def _describe(array: np.ndarray | list[np.ndarray]) -> str:
    if isinstance(array, list):
        return f"<{len(array)} arrays>"
    return f"<{array.dtype} {array.shape}>" if array.ndim else str(array)
