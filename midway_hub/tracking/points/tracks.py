"""Point tracks of a single frame and of a whole video, and their file formats."""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import numpy as np

from midway_hub._utils.files.arrays import save_npz
from midway_hub._utils.files.atomic import refuse_irregular, write_text
from midway_hub._utils.files.json import load_json
from midway_hub._utils.files.shared_paths import shown_name
from midway_hub._utils.messages import shown
from midway_hub.media.csv_numbers import read_table
from midway_hub.media.tables import write_csv
from midway_hub.models.processing.validation import need_finite

FORMAT = "midway-hub tracks 1"
COLUMNS = {"positions": np.float32, "confidence": np.float32, "lost": np.bool_}
NAMES_IN_ABOUT = ("model", "source", "video")  # the entries of `Tracks.about` that may be paths
CSV_HEADER = ("frame", "time", "point", "x", "y", "visible", "confidence")


@dataclass(frozen=True)
class TrackedFrame:
    """The positions of P points in one frame."""

    number: int  # index among the tracked frames, from 0
    # (P, 2) float32 in pixels of the frame, x to the right, then y downwards; the centre of the top left pixel is (0,
    # 0). A lost point has its last known or an estimated position.
    positions: np.ndarray
    confidence: np.ndarray  # (P,) float32 from 0 to 1, see `track_points`; 0 for a lost point
    lost: np.ndarray  # (P,) bool, whether the point is occluded, outside the frame or not found


@dataclass(frozen=True)
class Tracks:
    """The positions of P points in T frames."""

    positions: np.ndarray  # (T, P, 2) float32 in pixels, x to the right, then y downwards, as in `TrackedFrame`
    confidence: np.ndarray  # (T, P) float32 from 0 to 1
    lost: np.ndarray  # (T, P) bool
    frames: np.ndarray  # (T,) int64, numbers of the frames in the video
    # JSON-serialisable metadata, such as the video, its frame rate, the model and the options; `points` has the
    # points' numbers if some may have been removed
    about: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        shape = self.positions.shape
        fits = len(shape) == 3 and shape[2] == 2 and self.frames.shape == shape[:1]
        if not (fits and self.confidence.shape == self.lost.shape == shape[:2]):
            shapes = [array.shape for array in (self.positions, self.confidence, self.lost, self.frames)]
            raise ValueError(f"tracks must be (T, P, 2), (T, P), (T, P) and (T,), got {shapes}")

    @classmethod
    def collect(cls, steps: Iterable[TrackedFrame], *, every: int = 1, about: Mapping[str, Any] | None = None) -> Self:
        """Stack the results of `track_points`.

        Args:
            steps: One result per frame.
            every: The stride at which the video's frames were read.
            about: Metadata.

        Returns:
            The tracks.

        Raises:
            ValueError: `steps` is empty.
        """
        kept = list(steps)
        if not kept:
            raise ValueError("there are no tracked frames to collect")
        return cls(
            positions=np.stack([step.positions for step in kept]),
            confidence=np.stack([step.confidence for step in kept]),
            lost=np.stack([step.lost for step in kept]),
            frames=np.array([step.number * every for step in kept], dtype=np.int64),
            about=dict(about or {}),
        )

    def save(self, path: str | Path, further: Callable[[], Mapping[str, np.ndarray]] = dict) -> None:
        """Write the tracks as .npz (one array per attribute), .json (one entry per point) or .csv.

        A CSV file has one row per frame and point: frame (from 0), time (seconds; empty if unknown), point (from 1, as
        in the drawn video), x, y, visible (1 or 0) and confidence. It does not contain `about`. An .npz also gets the
        arrays that `further` returns.

        Raises:
            ValueError: The extension is unsupported, or positions or confidences are not finite.
        """
        path = checked_tracks_file(path)
        need_finite(self.positions, "a track")
        need_finite(self.confidence, "a track's confidence")
        if path.suffix.lower() == ".csv":
            write_csv(path, CSV_HEADER, self._rows())
            return
        about = {
            key: shown_name(value) if key in NAMES_IN_ABOUT and value else value for key, value in self.about.items()
        }
        header: dict[str, Any] = {"format": FORMAT, "about": about}
        if path.suffix.lower() == ".json":
            points = [
                {name: getattr(self, name)[:, point].tolist() for name in COLUMNS}
                for point in range(self.lost.shape[1])
            ]
            write_text(path, json.dumps({**header, "frames": self.frames.tolist(), "points": points}, allow_nan=False))
        else:
            arrays = {name: getattr(self, name) for name in (*COLUMNS, "frames")}
            save_npz(path, header=np.array(json.dumps(header)), **arrays, **further())

    def _rows(self) -> Iterator[tuple[object, ...]]:
        """Yield the rows of the CSV file."""
        fps = self.about.get("fps")
        numbers = self.about.get("points") or range(1, self.lost.shape[1] + 1)
        times = self.about.get("seconds") or [round(frame / fps, 9) if fps else None for frame in self.frames.tolist()]
        for index, (frame, time) in enumerate(zip(self.frames.tolist(), times, strict=True)):
            positions = self.positions[index].astype(np.float64).round(4).tolist()
            confidence = self.confidence[index].astype(np.float64).round(4).tolist()
            for point, (x, y) in enumerate(positions):
                yield frame, time, numbers[point], x, y, int(not self.lost[index, point]), confidence[point]

    @classmethod
    def _of_csv(cls, path: Path) -> Self:
        names = ("frame", "point", "x", "y", "visible", "confidence")
        rows = read_table(path, names).numbers(names)
        frames, points = np.unique(rows[:, 0]), np.unique(rows[:, 1])
        if not len(rows) == len(np.unique(rows[:, :2], axis=0)) == len(frames) * len(points):
            raise ValueError(f"{path} must have one row for each of its {len(frames)} frames and {len(points)} points")
        cells = rows[np.lexsort((rows[:, 1], rows[:, 0]))].reshape(len(frames), len(points), -1).astype(np.float32)
        about = {} if points.tolist() == [*range(1, len(points) + 1)] else {"points": points.astype(int).tolist()}
        return cls(cells[..., 2:4], cells[..., 5], cells[..., 4] == 0, frames.astype(np.int64), about)

    @classmethod
    def load(cls, path: str | Path) -> Self:
        """Read a file that `save` wrote; any other file raises a ValueError."""
        path = checked_tracks_file(path)
        refuse_irregular(path)
        if path.suffix.lower() == ".csv":
            return cls._of_csv(path)
        try:
            if path.suffix.lower() == ".json":
                header = load_json(path.read_text(encoding="utf-8"))
                _check_format(header)
                points = header["points"]
                columns: dict[str, Any] = {
                    name: np.stack([np.array(point[name], kind) for point in points], axis=1)
                    for name, kind in COLUMNS.items()
                }
                return cls(**columns, frames=np.array(header["frames"], np.int64), about=header["about"])
            with np.load(path, allow_pickle=False) as stored:
                header = load_json(str(stored["header"]))
                _check_format(header)
                return cls(**{name: stored[name] for name in (*COLUMNS, "frames")}, about=header["about"])
        except OSError:
            raise
        except Exception as error:  # a broken zip, array or document fails in its library's own way
            raise ValueError(f"{path} is not a tracks file that this version can read: {error}") from error


def checked_tracks_file(path: str | Path) -> Path:
    """Return the path of a tracks file; an unsupported extension raises a ValueError."""
    if Path(path).suffix.lower() not in (".csv", ".npz", ".json"):
        raise ValueError(f"a tracks file must end in .csv, .npz or .json, got {path}")
    return Path(path)


def checked_inside(points: np.ndarray, size: tuple[int, int]) -> None:
    """Raise a ValueError if any of the points (P, 2) is outside a frame of size (height, width)."""
    height, width = size
    for number, (x, y) in enumerate(points.tolist(), start=1):
        if not (0 <= x <= width - 1 and 0 <= y <= height - 1):
            raise ValueError(
                f"point {number}, ({x:g}, {y:g}), lies outside the frame of {width}×{height} pixels; x must be "
                f"from 0 to {width - 1}, y from 0 to {height - 1}"
            )


def check_not_fractions(coordinates: np.ndarray) -> None:
    """Raise a ValueError if points (P, 2) or a box (4,) lie within the first pixel, as fractions of the frame do."""
    are_whole_pixels = coordinates.ndim == 2 and (coordinates % 1 == 0).all()
    if coordinates.size and not are_whole_pixels and coordinates.min() >= 0 and coordinates.max() <= 1:
        raise ValueError(
            f"coordinates are in pixels, got {shown(coordinates.tolist())}; multiply fractions by the frame's width "
            "and height"
        )


def _check_format(header: Mapping[str, Any]) -> None:
    if header.get("format") != FORMAT:
        raise ValueError(f"its format is {header.get('format')!r}, expected {FORMAT!r}")
