"""Whether the tracker's confidence is calibrated on real videos.

    python benchmarks/quality/track_confidence.py DAVIS [-m NAME]

DAVIS contains real videos with tracked points, as for `evaluate tapvid --dataset tracks`. Positions that are reported
as visible are grouped by confidence. One is right if the point is visible and within the confidence's tolerance.
"""

import argparse
from pathlib import Path

import numpy as np
from rich.console import Console
from rich.progress import track
from rich.table import Table

import midway_hub as mh
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.tracking.points.network import PointNetwork
from midway_hub.training.evaluation.tapvid import PointVideo, sample_queries, to_pixels
from midway_hub.training.evaluation.tapvid_data import open_tracks

SIDE = 224  # short side in pixels that points are tracked at
BINS = 4


def outcomes(video: PointVideo, model: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the confidence (N,) of every position that is reported as visible, and whether it is right (N,)."""
    size = video.frames[0].shape[:2]
    queries, indices = sample_queries(video, "first")
    points = np.column_stack([queries.points.clip(0, np.array(size[::-1]) - 1), queries.frames])
    result = mh.track(list(video.frames), points, model=model, size=SIDE, progress=False)

    truth = to_pixels(video.points[indices], size).swapaxes(0, 1)
    errors = np.linalg.norm(result.tracks - truth, axis=2) * SIDE / min(size)
    is_right = ~video.occluded[indices].T & (errors < PointNetwork.tolerances[0])
    scored = result.visible & (np.arange(len(truth))[:, None] > queries.frames)
    return result.confidence[scored], is_right[scored]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("davis", type=Path)
    parser.add_argument("-m", "--model", default=DEFAULT_CHECKPOINT)
    arguments = parser.parse_args()

    videos = open_tracks(arguments.davis)
    results = [outcomes(videos[index], arguments.model) for index in track(range(len(videos)), "tracking")]
    confidence, is_right = (np.concatenate(column) for column in zip(*results, strict=True))

    table = Table("confidence", "positions", "mean confidence", "share that is right", title=arguments.model)
    bins = np.minimum((confidence * BINS).astype(int), BINS - 1)
    for number in np.unique(bins):
        chosen = bins == number
        means = (f"{values[chosen].mean():.2f}" for values in (confidence, is_right))
        table.add_row(f"{number / BINS:g} to {(number + 1) / BINS:g}", str(chosen.sum()), *means)
    Console(width=120).print(table)


if __name__ == "__main__":
    main()
