"""`fit-video` against `track`: accuracy on labelled tracks, and the time to fit and to look up.

    python benchmarks/quality/motion_field.py DAVIS [--videos NAME ...] [--fits FOLDER]

DAVIS is a folder with `tracks.json`, as in benchmarks/subsets.md. The fit sees neither the labels nor the queries.
"Median" moves each query by the median of the field's five nearest training tracks. Times are CPU seconds, and ratios
are to `track` for 20 points in the same video. Set OMP_NUM_THREADS=1, since waiting threads count too.
"""

import argparse
import resource
import tempfile
import time
from pathlib import Path

import numpy as np

import midway_hub as mh
from midway_hub.experimental.fitting import FittedVideo, fit_frames
from midway_hub.registry import FLOW_MODEL
from midway_hub.training.evaluation.tapvid import PointVideo, sample_queries, score_video
from midway_hub.training.evaluation.tapvid_data import open_tracks

TIMED_POINTS = 20
LOOKED_UP = 100_000  # tracks
NEAREST = 5
COLUMNS = ("field AJ", "track AJ", "median AJ", "field δ", "track δ", "field OA", "track OA")
TIME_COLUMNS = ("track s", "fit s", "fit ratio", "look-up s", "its ratio")


def median_of_nearest(fitted: FittedVideo, points: np.ndarray, frames: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the positions (P, T, 2) and the occlusion (P, T) that a query's nearest training tracks vote for."""
    tracks = fitted.field.tracks.numpy()
    scale = np.divide(fitted.about["size"], fitted.about["seen_at"])[::-1]
    positions = (tracks[..., :2] + 0.5) * scale - 0.5
    lost = tracks[..., 2] == 0

    distances = np.linalg.norm(positions[:, frames] - points, axis=-1)
    nearest = np.where(lost[:, frames], np.inf, distances).argsort(0)[:NEAREST]
    displacements = positions[nearest] - positions[nearest, frames][:, :, None]
    return points[:, None] + np.median(displacements, 0), lost[nearest].mean(0) > 0.5


def measure(video: PointVideo, net: mh.MidwayNetwork, folder: Path) -> list[float]:
    """Return a video's row of the table."""
    frames = np.stack(list(video.frames))
    max_xy = np.array(frames.shape[2:0:-1]) - 1
    random_points = np.random.default_rng(0).uniform(0, max_xy, (LOOKED_UP, 2))

    started = time.process_time()
    mh.track(frames, random_points[:TIMED_POINTS], progress=False)
    tracked = time.process_time()
    is_fresh = not folder.exists()
    fit_frames(net, list(frames), folder)
    fit_time = time.process_time() - tracked if is_fresh else np.nan
    track_time = tracked - started

    started = time.process_time()
    fitted = FittedVideo.load(folder)
    fitted.track(random_points)
    look_up_time = time.process_time() - started

    queries, _ = sample_queries(video, "first")
    points = queries.points.clip(0, max_xy)
    from_field = fitted.track(points, frame=queries.frames)
    direct = mh.track(frames, np.column_stack([points, queries.frames]), progress=False)
    field = score_video(video, from_field.positions.swapaxes(0, 1), from_field.lost.T)
    track = score_video(video, direct.tracks.swapaxes(0, 1), ~direct.visible.T)
    median = score_video(video, *median_of_nearest(fitted, points, queries.frames))
    scores = [field.aj, track.aj, median.aj, field.delta_avg, track.delta_avg, field.oa, track.oa]
    return [*scores, track_time, fit_time, fit_time / track_time, look_up_time, look_up_time / track_time]


def print_row(name: str, values: list[float]) -> None:
    print(f"{name:<16}", *(f"{value:9.2f}" for value in values), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("root", type=Path, help="videos with tracks.json")
    parser.add_argument("--videos", nargs="+", help="names of the videos; default: all")
    parser.add_argument("--fits", type=Path, help="keep the fits here; one that is resumed or reused is not timed")
    arguments = parser.parse_args()

    videos = open_tracks(arguments.root)
    net = mh.MidwayNetwork.from_pretrained(FLOW_MODEL)
    mh.track([videos[0].frames[0], videos[0].frames[1]], progress=False)  # loads the model, and warms up

    print(f"{'':<16}", *(f"{name:>9}" for name in (*COLUMNS, *TIME_COLUMNS)))
    rows = []
    with tempfile.TemporaryDirectory() as temporary:
        fits = arguments.fits or Path(temporary)
        fits.mkdir(exist_ok=True)
        for index in range(len(videos)):
            video = videos[index]
            if arguments.videos is None or video.name in arguments.videos:
                rows.append(measure(video, net, fits / video.name))
                print_row(video.name, rows[-1])
    if not rows:
        parser.error(f"{arguments.root} has none of the videos {arguments.videos}")
    print_row("mean", np.mean(rows, 0).tolist())
    print(f"peak memory: {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20:.1f} GB")


if __name__ == "__main__":
    main()
