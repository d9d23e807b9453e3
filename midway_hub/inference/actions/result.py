"""The result of `classify`: as arrays, a table, a chart or a captioned video."""

import io
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from midway_hub._utils.files.shared_paths import stored_name
from midway_hub.inference.actions.classifier import ClipClassifier
from midway_hub.inference.actions.drawing import draw_caption, draw_probabilities
from midway_hub.inference.core.file_guards import clip_files
from midway_hub.inference.masks.printable_names import drawable_names
from midway_hub.media.clip import Clip, FrameOrigin
from midway_hub.media.outputs import PICTURE_SUFFIXES, check_places, output_suffix, save_picture
from midway_hub.media.tables import write_csv
from midway_hub.media.video.writer import VIDEO_ENDINGS

SHOWN_FRAMES = 6
LABEL_SEPARATOR = "; "  # between the labels of one clip, in a table or a caption


@dataclass(frozen=True, eq=False, repr=False)
class ClassificationResult:
    """The class of one clip; or of R windows or videos, in which case every attribute has one row for each.

    Attributes:
        probabilities: (K,) or (R, K) float32, in the order of `names`.
        classifier: What was fitted or loaded; it has `accuracy`, `summary()` and `save(path)`.
        model: The name of the model that ran.
    """

    probabilities: np.ndarray
    classifier: ClipClassifier
    model: str
    _windows: Sequence[Clip]
    _is_one_video: bool
    _other_inputs: Sequence[Path] = ()  # lists and examples, which `save` must not replace either

    @property
    def names(self) -> dict[int, str]:
        """The name of every class, by its number."""
        return dict(enumerate(self.classifier.names))

    @property
    def label(self) -> str | list[Any]:
        """The name of the most probable class; for a multi-label classifier, a list of those above a half."""
        labels = [self._label_of(row) for row in np.atleast_2d(self.probabilities)]
        return labels if self.probabilities.ndim == 2 else labels[0]

    def _label_of(self, probabilities: np.ndarray) -> str | list[str]:
        names = [self.classifier.names[each] for each in self.classifier.classes_of(probabilities)]
        return names if self.classifier.is_multi_label else names[0]

    @property
    def times(self) -> np.ndarray:
        """(2,) or (R, 2), start and end in seconds."""
        times = [(clip.time(clip.numbers[0]), clip.time(clip.stop)) for clip in self._windows]
        return np.reshape(times, (*self.probabilities.shape[:-1], 2)).round(6)

    @property
    def origins(self) -> list[FrameOrigin]:
        """The `file`, `frame` number and `time` of every row's first frame."""
        return [clip.origin(clip.numbers[0]) for clip in self._windows]

    def rows(self) -> list[dict[str, Any]]:
        """Return the `file`, `start`, `end`, `label` and `probabilities` of every row, as plain data."""
        names = self.classifier.names
        columns = (self._windows, np.atleast_2d(self.times).tolist(), np.atleast_2d(self.probabilities))
        return [
            {
                "file": str(clip.files[0]) if clip.files else "",
                "start": start,
                "end": end,
                "label": self._label_of(values),
                "probabilities": dict(zip(names, values.astype(float).round(4).tolist(), strict=True)),
            }
            for clip, (start, end), values in zip(*columns, strict=True)
        ]

    def plot(self) -> Image.Image:
        """Draw some frames above the probabilities of the classes, over time or by row."""
        times = np.atleast_2d(self.times)
        edges = np.append(times[:, 0], times[-1, 1]) if self._is_one_video else np.arange(len(times) + 1) - 0.5
        moments = np.linspace(edges[0], edges[-1], 2 * SHOWN_FRAMES + 1)[1::2]
        frames = []
        for row in np.interp(moments, edges, np.arange(len(edges))):
            clip = self._windows[int(row)]
            frames.append(clip.frame(int(row % 1 * len(clip.numbers))).rgb)
        unit = "seconds" if self._is_one_video else "row"
        names = drawable_names(self.classifier.names)
        return draw_probabilities(frames, np.atleast_2d(self.probabilities), names, edges, unit)

    def save(self, path: str | os.PathLike[str]) -> Path:
        """Write a .csv table, `plot()` as an image, or one video with captions (.mp4 .webm .gif); returns the path.

        Raises:
            FileNotFoundError: Its folder does not exist.
            ValueError: The extension is unsupported, or the path is that of an input.
        """
        out = Path(path).expanduser()
        suffix = self.check_suffix(out, is_one_video=self._is_one_video)
        files = {file for clip in self._windows for file in clip.files}
        check_places(chain(files, clip_files(self._other_inputs)), [out])
        if suffix == ".csv":
            columns = ("file", "start", "end", "label")
            rows = self.rows()
            for row in rows:
                row["file"] = stored_name(row["file"], out.parent)
                row["label"] = LABEL_SEPARATOR.join(labels_in(row))
            cells = ([*map(row.get, columns), *row["probabilities"].values()] for row in rows)
            write_csv(out, [*columns, *(f"p({name})" for name in self.classifier.names)], cells)
        elif suffix in PICTURE_SUFFIXES:
            save_picture(self.plot(), out)
        else:
            video = self._windows[0].part(slice(None))
            video.numbers = [number for clip in self._windows for number in clip.numbers]
            video.write_video(out, self._captioned(video))
        return out

    @staticmethod
    def check_suffix(path: Path, *, is_one_video: bool) -> str:
        """Return the extension of an output; a ValueError refuses one that `save` cannot write."""
        formats = (".csv", *PICTURE_SUFFIXES, *(VIDEO_ENDINGS if is_one_video else ()))
        if output_suffix(path) not in formats:
            raise ValueError(f"cannot save this result as {path}; use {' '.join(formats)}")
        return output_suffix(path)

    def _captioned(self, video: Clip) -> Iterator[np.ndarray]:
        names = drawable_names(self.classifier.names)
        windows = zip(np.atleast_2d(self.probabilities), self._windows, strict=True)
        captions = (
            LABEL_SEPARATOR.join(f"{names[each]} {row[each]:.0%}" for each in self.classifier.classes_of(row))
            for row, clip in windows
            for _ in clip.numbers
        )
        for frame, caption in zip(video, captions, strict=True):
            yield draw_caption(frame.rgb, caption) if caption else frame.rgb

    def __repr__(self) -> str:
        return f"ClassificationResult(label={self.label!r}, model={self.model!r})"

    def _repr_png_(self) -> bytes:
        """Return the image that notebooks show."""
        file = io.BytesIO()
        self.plot().save(file, "PNG")
        return file.getvalue()


def labels_in(row: dict[str, Any]) -> list[str]:
    """Return the one label, or the several, of an item of `ClassificationResult.rows`."""
    return row["label"] if isinstance(row["label"], list) else [row["label"]]
