"""The result of `track`."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Self

import numpy as np
from PIL import Image

from midway_hub.inference.core.result import Result
from midway_hub.inference.points.drawing import TrackStyle
from midway_hub.inference.points.writer import draw_tracks, tracked_frame, tracks_header, write_tracks
from midway_hub.media.clip import Clip
from midway_hub.tracking.points.tracks import Tracks


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class TrackResult(Result):
    """Positions of N points in T frames, or in one frame.

    `save` writes `tracks` as .npy, or everything as .csv, .npz or .json. A .csv has one row per frame and point, with
    the columns `frame, time, point, x, y, visible, confidence`. An .npz has `positions` (the `tracks`), `lost` (the
    opposite of `visible`), `confidence` and `frames`.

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
        Tracks.collect(map(tracked_frame, self), about=about).save(
            out, partial(tracks_header, self._source, self.model)
        )
