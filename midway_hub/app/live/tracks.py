"""Tracks over many views, in which points come and go."""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from midway_hub.app.live.pipeline import Prediction
from midway_hub.app.live.runner import View
from midway_hub.app.live.scaling import DISPLAY_SIDE, reduced_size, rescale_points
from midway_hub.tracking.tracks import TrackedFrame, Tracks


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
    positions = np.zeros((len(steps), len(ids), 2), np.float32)
    confidence = np.zeros(positions.shape[:2], np.float32)
    lost = np.ones(positions.shape[:2], bool)
    present = np.zeros_like(lost)

    # Copy each frame's points to the columns of their ids.
    column_of = {point_id: column for column, point_id in enumerate(ids)}
    for row, step in enumerate(steps):
        indices = [index for index, point_id in enumerate(step.ids) if point_id in column_of]
        columns = [column_of[step.ids[index]] for index in indices]
        positions[row, columns] = step.points.positions[indices]
        present[row, columns] = True
        confidence[row, columns] = step.points.confidence[indices]
        lost[row, columns] = step.points.lost[indices]

    # Fill in the positions of missing points.
    for column in np.flatnonzero(present.any(axis=0)):
        known_rows = present[:, column].nonzero()[0]
        last_known = np.searchsorted(known_rows, np.arange(len(steps)), side="right") - 1
        positions[:, column] = positions[known_rows[np.clip(last_known, 0, None)], column]

    return [TrackedFrame(row, positions[row], confidence[row], lost[row]) for row in range(len(steps))]
