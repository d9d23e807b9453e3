"""The result of the tasks that give masks: `segment`, `propagate` and `segment_motion`."""

import os
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import numpy as np
from PIL import Image

from midway_hub.inference.core.result import Result
from midway_hub.inference.masks.boxes import OBJECT_SUFFIXES, ObjectFile, with_images, with_object_files
from midway_hub.inference.masks.cutouts import Chosen, chosen_labels, cutout_suffix, with_cutouts
from midway_hub.inference.masks.drawing import Classes, LabelPainter, LabelStyle, Objects
from midway_hub.inference.masks.writer import with_label_maps, write_label_video
from midway_hub.media.clip import Clip
from midway_hub.media.labels import Palette
from midway_hub.media.outputs import check_places
from midway_hub.tracking.regions import box_of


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
    _examples: Path | None = None  # the folder of labelled images that the head was fitted to

    _ARRAYS = ("labels", "confidence", "_uncertainty")
    _FORMATS = (".npz", *OBJECT_SUFFIXES, "")

    @property
    def names(self) -> dict[int, str]:
        """The name of every class, by its number. `names[1] = "dog"` renames one, also in this result's frames."""
        return self._head.names

    @property
    def palette(self) -> Palette:
        """Red, green and blue of every class, from 0 to 255."""
        return self._head.palette

    @property
    def ids(self) -> list[int]:
        """The numbers of the N objects or classes, in the order of `boxes`, `areas` and `visible`."""
        return [number for number in self._head.labels if number or not isinstance(self._head, Objects)]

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
        cutout: Chosen | None = False,
        sound: bool = True,
        images: str | os.PathLike[str] | None = None,
        **style: Any,
    ) -> Path:
        """Write the result; the extension selects the format, as for all results.

        Args:
            path: The file, or a folder: a path that has no extension or ends with a slash.
            cutout: Write the objects on a transparent background: as .webm, as .mov (ProRes 4444), the first frame as
                .png, or every frame to a folder. True is all but the background; or give names or numbers.
                Of the 27 groups, `person` includes the accessories that a person encloses, such as a tie.
            sound: Give a cut-out the sound of its video, with all tracks. No other output has sound.
            images: For COCO's .json, a folder for the frames that it names. Several videos can share it.
            **style: The drawing options.

        Returns:
            The path.

        Raises:
            FileExistsError: `images` has other images with the names of these frames.
            FileNotFoundError: Its folder does not exist.
            ValueError: The extension is unsupported, the path is that of an input, or there is no such class.

        Note:
            Edges and COCO's scores follow the probabilities of the masks. The frame of a prompt and label propagation
            have none, so their outline is only smoothed, and the score is 1. If no class is a background, as in the
            27 groups, edges follow the probabilities only with `confidence=True`.

            A cut-out's colours are not premultiplied, and its background is erased, except close to the outline. A PNG
            keeps the colour profile of its image. Each sound track becomes mono or stereo.

            In COCO's JSON, an image's `id` is its frame plus 1. `track_id` and `attributes.track_id` are the object's
            id. So is `category_id`, plus 1 if the ids count from 0, as the classes of `segment` do. Objects of one name
            share the first one's category. `score` is the mean probability of the mask's pixels. CVAT imports each
            frame's masks separately, because it cannot link masks into tracks.

            The frames in `images` are JPEG files such as `clip_00012.jpg`. An image there is replaced only if the JSON
            that is replaced names it.
        """
        out = Path(path).expanduser()
        cutout = False if cutout is None else cutout
        if cutout is False and images is None:
            return super().save(path, **style)
        self._checked_look(style)
        self._check_output(out)
        clip = self._source if isinstance(self._source, Clip) else None
        folder = Path(images).expanduser() if isinstance(images, str | os.PathLike) else out
        if len(self._source.files) > 1 and folder.resolve() in {file.parent.resolve() for file in self._source.files}:
            raise ValueError(f"{folder} contains the input frames; choose another folder")
        rows = [self] if clip is None else map(self._row, range(len(self)), clip, strict=False)

        if images is not None:
            if out.suffix.lower() != ".json" or cutout is not False or isinstance(images, bool):
                raise ValueError(f"images= names a folder for the frames of COCO's .json; got {images!r} for {out}")
            check_places(self._source.files, [out, folder])
            frames = [*map(self._frame, range(len(self)))]
            self._save_objects(with_images(rows, frames, folder, [out]), ObjectFile(out, has_images=True))
            return out

        chosen_labels(self._head, cutout)
        suffix = cutout_suffix(os.fspath(path))
        files = [out] if suffix else self._files(out, ".png", Objects.digits)
        rows = [self[0]] if suffix == ".png" else rows
        deque(with_cutouts(rows, clip, files, None if suffix else out, cutout, sound=sound), maxlen=0)
        return out

    def _check_output(self, out: Path) -> None:
        super()._check_output(out)
        if self._examples is not None and self._examples.is_dir():
            from midway_hub.segmentation.labels.folder import check_not_examples  # its package imports the network

            check_not_examples(self._examples, [out])

    @property
    def _frame_uncertainty(self) -> np.ndarray | None:
        """The uncertainty that the edges of one frame's cut-out follow, if its method has probabilities.

        Without a background, doubt beside an outline is mostly between other classes, and would give it a halo.
        """
        is_used = self._head.background is not None or self.confidence is not None
        return np.asarray(self._uncertainty) if self._uncertainty is not None and is_used else None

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
            self._save_npz(out, names=np.array(self._head.current_names))
        else:
            deque(with_label_maps(self, self._files(out, ".png", self._head.digits)), maxlen=0)

    def _save_objects(self, rows: Iterable[SegmentationResult], file: ObjectFile) -> None:
        deque(with_object_files(rows, [file]), maxlen=0)

    def _header(self) -> dict[str, Any]:
        head = self._head
        return {
            "palette": np.asarray(head.palette).tolist(),
            "ids": [*map(int, head.ids)] if isinstance(head, Objects) else None,
            "other": head.other,
        }
