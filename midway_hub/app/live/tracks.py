"""Tracks over many views, in which points come and go."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from midway_hub.app.live.pipeline import Prediction
from midway_hub.app.live.runner import View
from midway_hub.app.live.scaling import DISPLAY_SIDE, reduced_size, rescale_points
from midway_hub.tracking.points.tracks import TrackedFrame, Tracks


def collect_tracks(views: Sequence[View], index: int, source: str) -> Tracks | None:
    """Return the tracks of one pipeline in pixels of the original frames, or None if it had no points.

    Args:
        views: Of one size, and with the same pipelines.
        index: Of the pipeline.
        source: Name of the source, which is stored with the tracks.
    """
    predictions = [view.predictions[index] for view in views]
    ids = sorted({point_id for prediction in predictions for point_id in prediction.ids})
    if not ids:
        return None

    size = views[-1].original_size
    about = {
        "height": size[0],
        "width": size[1],
        "model": predictions[-1].name,
        "source": source,
        "seconds": [round(view.seconds, 3) for view in views],
    }
    tracks = Tracks.collect(aligned(predictions, ids), about=about)
    positions = rescale_points(tracks.positions, reduced_size(size, DISPLAY_SIDE), size)
    numbers = np.array([view.number for view in views], dtype=np.int64)
    return replace(tracks, positions=positions.astype(np.float32), frames=numbers)


def aligned(steps: Sequence[Prediction], ids: Sequence[int]) -> list[TrackedFrame]:
    """Arrange the predictions of consecutive frames so that every frame has the points `ids`, in that order.

    A point that is missing from a frame is marked as lost. It keeps its last known position, or its first position in
    the frames before it was added.
    """
    positions: dict[int, np.ndarray] = {}
    for step in reversed(steps):
        positions.update(zip(step.ids, step.points.positions, strict=True))

    frames = []
    for number, step in enumerate(steps):
        positions.update(zip(step.ids, step.points.positions, strict=True))
        confidence = dict(zip(step.ids, step.points.confidence, strict=True))
        lost = dict(zip(step.ids, step.points.lost, strict=True))
        frames.append(
            TrackedFrame(
                number=number,
                positions=np.array([positions[key] for key in ids], np.float32).reshape(-1, 2),
                confidence=np.array([confidence.get(key, 0) for key in ids], np.float32),
                lost=np.array([lost.get(key, True) for key in ids], bool),
            )
        )
    return frames
