"""Search on real videos: does a query find the moment that it overlaps, and tell it from the same played backward?

    python benchmarks/quality/search_on_davis.py DAVIS [-m NAME ...]

DAVIS contains JPEGImages/480p, with one folder of frames per video. The index contains two half seconds of each video,
forward and backward. A query starts three frames after one of them. The index samples two frames of a moment, the same
in both directions, so only motion can tell the direction.
"""

import argparse
import tempfile
from itertools import product
from pathlib import Path

import numpy as np
from rich.console import Console
from rich.table import Table

from midway_hub import MidwayNetwork
from midway_hub.inference.retrieval.descriptors import WindowSettings, describe_moment, index_processor
from midway_hub.inference.retrieval.index import SEARCH_MODES, MomentIndex
from midway_hub.jobs.index import build_index
from midway_hub.media.finding import files_in
from midway_hub.media.picture_files import read_picture
from midway_hub.media.video.writer import write_video

FPS = 24
FRAMES = 13  # of a moment
STARTS = (0, 16)  # its first frame
DELAY = 3  # frames from there to the first frame of its query


def write_moments(davis: Path, folder: Path) -> list[str]:
    """Write `queries/NAME.mp4`, `videos/NAME.mp4` and `videos/NAME backward.mp4`, and return the names."""
    (folder / "queries").mkdir()
    (folder / "videos").mkdir()
    names = []
    for video, start in product(sorted((davis / "JPEGImages/480p").iterdir()), STARTS):
        frames = [read_picture(file) for file in files_in(video)[start : start + DELAY + FRAMES]]
        names.append(f"{video.name} {start}")
        write_video(folder / f"queries/{names[-1]}.mp4", frames[DELAY:], fps=FPS)
        write_video(folder / f"videos/{names[-1]}.mp4", frames[:FRAMES], fps=FPS)
        write_video(folder / f"videos/{names[-1]} backward.mp4", frames[:FRAMES][::-1], fps=FPS)
    return names


def measure(model: str, names: list[str], folder: Path) -> dict[str, np.ndarray]:
    """Count, for each way to search, the queries with the right moment first, the right direction, and both."""
    net = MidwayNetwork.from_pretrained(model)
    build_index(net, folder / "videos", folder / "index", overwrite=True)
    index = MomentIndex.open(folder / "index")

    counts = {by: np.zeros(3, int) for by in SEARCH_MODES}
    for name in names:
        clip = folder / f"queries/{name}.mp4"
        query, _, _ = describe_moment(net, clip, windows=WindowSettings(), processor=index_processor(net))
        for by in SEARCH_MODES:
            ranking = [Path(moment.video).stem for moment in index.nearest(query, by=by, count=len(index))]
            backward = f"{name} backward"
            is_forward = ranking.index(name) < ranking.index(backward)
            counts[by] += [ranking[0] in (name, backward), is_forward, ranking[0] == name]
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("davis", type=Path)
    parser.add_argument("-m", "--models", nargs="+", default=["midway_dinov2_v3", "midway_pico"])
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="midway-hub-") as temporary:
        names = write_moments(arguments.davis, Path(temporary))
        table = Table("model", "by", "right moment", "right direction", "both", title=f"of {len(names)} queries")
        for model in arguments.models:
            for by, counts in measure(model, names, Path(temporary)).items():
                table.add_row(model, by, *map(str, counts))
    Console(width=120).print(table)


if __name__ == "__main__":
    main()
