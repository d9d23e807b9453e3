"""What the tasks return: NumPy arrays that know their frames, and that can be drawn and saved."""

import inspect
import io
import json
import operator
import os
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from numbers import Integral
from pathlib import Path
from typing import Any, ClassVar, Self

import numpy as np
from PIL import Image

from midway_hub._utils.array_files import save_npy, save_npz
from midway_hub._utils.files import need_folder
from midway_hub._utils.shared_paths import without_folders
from midway_hub.inference import mask_outputs
from midway_hub.inference.drawing.flow import FlowStyle, common_scale
from midway_hub.inference.drawing.labels import Classes, LabelPainter, LabelStyle, Objects
from midway_hub.inference.drawing.tracks import TrackStyle
from midway_hub.inference.object_files import OBJECT_SUFFIXES, ObjectFile
from midway_hub.inference.writers.flow import backward_files, write_flow_files, write_flow_pair, write_flow_video
from midway_hub.inference.writers.labels import with_label_maps, write_label_video
from midway_hub.inference.writers.tracks import draw_tracks, tracked_frame, write_tracks
from midway_hub.media.clip import Clip, Frame, FrameOrigin
from midway_hub.media.flow import FLOW_SUFFIXES
from midway_hub.media.labels import Palette
from midway_hub.media.outputs import PICTURE_SUFFIXES, check_places, folder_of_one_run, output_suffix, save_picture
from midway_hub.media.video.writer import VIDEO_ENDINGS
from midway_hub.tracking.regions import box_of
from midway_hub.tracking.tracks import Tracks

HEADER = "result"  # the array of an .npz with what `load_result` needs besides the arrays: the bytes of JSON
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
        check_places(self._source.files, [out])
        look = self._checked_look(style)
        suffix = output_suffix(path)
        if suffix in self._formats():
            self._save_arrays(out, suffix, look)
        elif suffix in PICTURE_SUFFIXES:
            save_picture(self.plot(**style), out)
        elif suffix in VIDEO_ENDINGS and isinstance(self._source, Clip):
            self._write_video(map(self._row, range(len(self)), self._source), self._source, out, look)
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
        frames = [*map(self._frame, range(len(self)))]
        header = {
            "format": 1,
            "model": without_folders(self.model),
            "frames": [int(frame.origin.frame) for frame in frames],
            "times": [frame.origin.time for frame in frames],
            "images": [frame.origin.file.name if frame.stem and frame.origin.file else None for frame in frames],
            **self._header(),
        }
        arrays = {name.lstrip("_"): array for name, array in self._stacked().items()}
        save_npz(out, **arrays, **further, **{HEADER: np.frombuffer(json.dumps(header).encode(), np.uint8)})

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


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class FlowResult(Result):
    """Optical flow of a pair of images, of a batch of pairs, or of a video.

    `save` writes the flow as .npy or .npz; that of a pair also as .flo, .pfm or .flo5; to a folder, one .flo per pair.
    Backward flow and occlusions go into an .npz, or beside a pair's file as NAME_backward and NAME_occluded.png.

    The drawing options are `max_flow` (pixels at which the colours saturate; default: follows the motion), `arrows`,
    `legend`, and `side_by_side` (show the frame too; default: in videos).

    Attributes:
        flow: (H, W, 2) or (T-1, H, W, 2) float32 in pixels of the input; x to the right, then y downwards.
        reliable: () or (T-1,) bool; False where the flow is probably wrong, as at a cut or for very large motion.
        backward: With `bidirectional=True`, the flow from the second frame of each pair to the first.
        occluded: With `bidirectional=True`, (H, W) or (T-1, H, W) bool, the pixels that the second frame hides.
        uncertainty: With `uncertainty=True`, (H, W) or (T-1, H, W) float32, the logarithm of the expected error in
            pixels. Use it to rank pixels; it is not calibrated.
        max_displacement: The largest motion in pixels that the model finds at this size; None for a baseline.
        model: The name of the model that ran.
    """

    flow: np.ndarray
    reliable: np.ndarray
    backward: np.ndarray | None = None
    occluded: np.ndarray | None = None
    max_displacement: float | None = None
    uncertainty: np.ndarray | None = None

    _ARRAYS = ("flow", "reliable", "backward", "occluded", "uncertainty")
    _FORMATS = (".npz", "")

    @staticmethod
    def _look(
        *, max_flow: float | None = None, arrows: bool = False, legend: bool = True, side_by_side: bool | None = None
    ) -> FlowStyle:
        return FlowStyle(largest=max_flow, arrows=arrows, legend=legend, beside=side_by_side)

    def _draw(self, position: int, look: FlowStyle) -> Image.Image:
        pair = self[position]
        return look.picture(pair.flow, look.largest or common_scale([pair.flow]), pair.frame)

    def _write_video(self, rows: Iterable[Self], clip: Clip, out: Path, look: FlowStyle) -> None:
        write_flow_video(rows, clip, out, look)

    def _header(self) -> dict[str, Any]:
        return {"max_displacement": None if self.max_displacement is None else float(self.max_displacement)}

    def _formats(self) -> Sequence[str]:
        return self._FORMATS if self._has_time_axis else (*FLOW_SUFFIXES, *PICTURE_SUFFIXES, "")

    def _save_arrays(self, out: Path, suffix: str, look: FlowStyle) -> None:
        bidirectional = self.backward is not None
        if suffix == ".npz":
            self._save_npz(out)
        elif suffix:
            write_flow_pair([self], self._source.files, out, look, bidirectional=bidirectional)
        else:
            files = self._files(out, ".flo", digits=5, companions=["_backward"] * bidirectional)
            for pair, file in zip(self, files, strict=True):
                write_flow_files(pair, {file: True}, backward_files(file), look=look, largest=0)


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class SegmentationResult(Result):
    """The classes or objects in an image, in several images or in a video.

    `save` writes the labels as .npy, with the names as .npz, or to a folder as one PNG per frame. It writes boxes
    as .csv or in the MOT format as .txt, masks in COCO's format as .json, and cut-outs.
    The drawing options are `opacity` (0 to 1), `legend`, and `side_by_side` (show the plain frame too).

    Attributes:
        labels: (H, W) or (T, H, W) uint8, the class of every pixel; a list of (H, W) if the images differ in size.
        confidence: With `confidence=True`, the probability of each pixel's class, float32 and shaped like `labels`.
        model: The name of the model that ran.
    """

    labels: np.ndarray | list[np.ndarray]
    confidence: np.ndarray | list[np.ndarray] | None = None
    _head: Classes
    _uncertainty: np.ndarray | list[np.ndarray] | None = None  # shaped like `labels`; see `soft_masks`
    _explained: Mapping[str, float] | None = None  # of moving objects in some frames: `shares_explained_by` their masks

    _ARRAYS = ("labels", "confidence", "_uncertainty")
    _FORMATS = (".npz", *OBJECT_SUFFIXES, "")

    @property
    def names(self) -> dict[int, str]:
        """The name of every class, by its number."""
        return self._head.names

    @property
    def palette(self) -> Palette:
        """Red, green and blue of every class, from 0 to 255."""
        return self._head.palette

    @property
    def ids(self) -> list[int]:
        """The numbers of the N objects or classes, in the order of `boxes`, `areas` and `visible`."""
        return [number for number in self.names if number or not isinstance(self._head, Objects)]

    @property
    def boxes(self) -> np.ndarray:
        """(N, 4) or (T, N, 4) float32: x0, y0, x1, y1 along the outer edges of the pixels; NaN where there are none.

        The class `other` of a list is a background, and has no box.
        """
        boxes = self._measured(lambda mask: box_of(mask) if mask.any() else [np.nan] * 4, np.float32, 4)
        boxes[..., [number == self._head.other for number in self.ids], :] = np.nan
        return boxes

    @property
    def areas(self) -> np.ndarray:
        """(N,) or (T, N) int64, the number of pixels."""
        return self._measured(np.count_nonzero, np.int64)

    @property
    def visible(self) -> np.ndarray:
        """(N,) or (T, N) bool; False where an object is hidden, lost or outside, and before its first prompt."""
        return self.areas > 0

    def _measured(self, measure: Callable[[np.ndarray], Any], dtype: type, *shape: int) -> np.ndarray:
        """Apply a function with results of a shape to the mask of every object in every frame."""
        values = [measure(np.equal(row.labels, number)) for row in self for number in self.ids]
        array: np.ndarray = np.array(values, dtype).reshape(len(self), len(self.ids), *shape)
        return array if self._has_time_axis else array[0]

    def mask(self, name: str | int) -> np.ndarray | list[np.ndarray]:
        """Return where the pixels are of a class, given by name or number: bool, shaped like `labels`.

        Raises:
            ValueError: There is no such class.
        """
        numbers = self._head.labels_of(name)
        if isinstance(self.labels, list):
            return [np.isin(labels, numbers) for labels in self.labels]
        return np.isin(self.labels, numbers)

    def save(
        self,
        path: str | os.PathLike[str],
        *,
        cutout: mask_outputs.Chosen | None = False,
        images: str | os.PathLike[str] | None = None,
        **style: Any,
    ) -> Path:
        """Write the result; the extension selects the format, as for all results.

        Args:
            path: The file, or a folder: a path that has no extension or ends with a slash.
            cutout: Write the objects on a transparent background: as .webm, as .mov (ProRes 4444), the first frame as
                .png, or every frame to a folder. True is all but the background; or give names or numbers.
            images: For COCO's .json, a folder for the frames that it names.
            **style: The drawing options.

        Returns:
            The path.

        Raises:
            FileNotFoundError: Its folder does not exist.
            ValueError: The extension is unsupported, the path is that of an input, or there is no such class.

        Note:
            Edges and COCO's scores follow the probabilities of the masks. The frame of a prompt and label propagation
            have none, and `segment` keeps them only with a list of `classes` or `confidence=True`. Without them, the
            outline is only smoothed, and the score is 1.
        """
        out = Path(path).expanduser()
        cutout = False if cutout is None else cutout
        if cutout is False and images is None:
            return super().save(path, **style)
        self._checked_look(style)
        check_places(self._source.files, [out])
        clip = self._source if isinstance(self._source, Clip) else None
        folder = Path(images).expanduser() if isinstance(images, str | os.PathLike) else out
        if len(self._source.files) > 1 and folder.resolve() in {file.parent.resolve() for file in self._source.files}:
            raise ValueError(f"{folder} contains the input frames; choose another folder")
        rows = [self] if clip is None else map(self._row, range(len(self)), clip)

        if images is not None:
            if out.suffix.lower() != ".json" or cutout is not False or isinstance(images, bool):
                raise ValueError(f"images= names a folder for the frames of COCO's .json; got {images!r} for {out}")
            files = self._files(Path(images).expanduser(), ".jpg", mask_outputs.DIGITS)
            self._save_objects(mask_outputs.with_images(rows, files), ObjectFile(out, has_images=True))
            return out

        mask_outputs.chosen_labels(self._head, cutout)
        suffix = mask_outputs.cutout_suffix(os.fspath(path))
        files = [out] if suffix else self._files(out, ".png", mask_outputs.DIGITS)
        rows = [self[0]] if suffix == ".png" else rows
        deque(mask_outputs.with_cutouts(rows, clip, files, None if suffix else out, cutout), maxlen=0)
        return out

    @property
    def _frame_uncertainty(self) -> np.ndarray | None:
        """The uncertainty of the result of one frame, if its method has probabilities."""
        return None if self._uncertainty is None else np.asarray(self._uncertainty)

    @staticmethod
    def _look(*, opacity: float = LabelStyle.opacity, legend: bool = True, side_by_side: bool = False) -> LabelStyle:
        return LabelStyle(opacity=opacity, legend=legend, beside=side_by_side)

    def _draw(self, position: int, look: LabelStyle) -> Image.Image:
        row = self[position]
        return LabelPainter(look).draw(row.frame, np.asarray(row.labels), self._head)

    def _write_video(self, rows: Iterable[Self], clip: Clip, out: Path, look: LabelStyle) -> None:
        self._stacked()
        write_label_video(rows, clip, out, look)

    def _save_arrays(self, out: Path, suffix: str, look: LabelStyle) -> None:
        if suffix in OBJECT_SUFFIXES:
            self._save_objects(self, ObjectFile(out))
        elif suffix:
            self._save_npz(out, names=np.array(self._head.classes))
        else:
            deque(with_label_maps(self, self._files(out, ".png", self._head.digits)), maxlen=0)

    def _save_objects(self, rows: Iterable["SegmentationResult"], file: ObjectFile) -> None:
        deque(mask_outputs.with_object_files(rows, [file]), maxlen=0)

    def _header(self) -> dict[str, Any]:
        head = self._head
        return {
            "palette": np.asarray(head.palette).tolist(),
            "ids": [*map(int, head.ids)] if isinstance(head, Objects) else None,
            "other": head.other,
        }


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class TrackResult(Result):
    """Positions of N points in T frames, or in one frame.

    `save` writes `tracks` as .npy, or everything as .csv, .npz or .json.
    The drawing option is `trail`, the length of the points' trails in frames.

    Attributes:
        tracks: (T, N, 2) or (N, 2) float32, x and y in pixels of the input; (0, 0) is the centre of the top left pixel.
        visible: (T, N) or (N,) bool; False where a point is occluded, lost or outside, and before its query frame.
        confidence: (T, N) or (N,) float32 from 0 to 1.
        model: The name of the model that ran.
    """

    tracks: np.ndarray
    visible: np.ndarray
    confidence: np.ndarray
    _about: Mapping[str, Any] = field(default_factory=dict)  # how the points were tracked, which files record

    _ARRAYS = ("tracks", "visible", "confidence")
    _FORMATS = (".csv", ".npz", ".json")
    _DEFAULT_FRAME = -1  # where the trails show

    @staticmethod
    def _look(*, trail: int = TrackStyle.trail) -> TrackStyle:
        return TrackStyle(trail=trail)

    def _draw(self, position: int, look: TrackStyle) -> Image.Image:
        trail = [tracked_frame(self[each]) for each in range(max(0, position - look.trail), position + 1)]
        return draw_tracks(self[position], trail, look)

    def _write_video(self, rows: Iterable[Self], clip: Clip, out: Path, look: TrackStyle) -> None:
        write_tracks(rows, clip, out, look)

    def _save_arrays(self, out: Path, suffix: str, look: TrackStyle) -> None:
        about = {**self._about, "model": self.model, "seconds": [origin.time for origin in self.origins]}
        Tracks.collect(map(tracked_frame, self), about=about).save(out)


def _describe(array: np.ndarray | list[np.ndarray]) -> str:
    if isinstance(array, list):
        return f"<{len(array)} arrays>"
    return f"<{array.dtype} {array.shape}>" if array.ndim else str(array)
