"""Whether `adapt-flow` lowers the true error on a real video, which is measured at the points that people tracked.

    python benchmarks/quality/adapt_flow.py DAVIS [-m NAME] [--minutes 3] [--every 5]

DAVIS contains real videos with tracked points, as for `evaluate flow --dataset tracks`. Adaptation sees the frames
alone, at the size that they are evaluated at. Its weights are discarded.
"""

import argparse
import statistics
import tempfile
from pathlib import Path

from rich.console import Console
from rich.table import Table

from midway_hub import MidwayNetwork
from midway_hub.experimental.adaptation import NotBetterError, adapt_flow
from midway_hub.models.flow_peers import DIS, FlowPeer
from midway_hub.registry import FLOW_MODEL
from midway_hub.training.evaluation.flow import NetworkFlow
from midway_hub.training.evaluation.point_flow import SIZE, point_pairs
from midway_hub.training.evaluation.tapvid import PointVideo
from midway_hub.training.evaluation.tapvid_data import open_tracks

GAPS = (1, 4)  # frames between the two of a pair; adaptation trains at the first


def errors(estimator: FlowPeer, video: PointVideo) -> list[float]:
    """Return the mean error in pixels at each gap."""
    pairs = list(point_pairs(video))
    return [
        statistics.mean(pair.error(estimator(pair.first, pair.second)) for pair in pairs if pair.gap == gap)
        for gap in GAPS
    ]


def adapted(net: MidwayNetwork, frames: Path, minutes: float) -> tuple[MidwayNetwork, float]:
    """Return the network that adaptation leaves the user with, and the share by which the photometric error fell."""
    with tempfile.TemporaryDirectory(prefix="midway-hub-") as folder:
        try:
            result = adapt_flow(net, frames, folder, minutes=minutes, size=SIZE[0])
        except NotBetterError:
            return net, 0.0
        return MidwayNetwork.from_pretrained(folder), result.fell_by


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("davis", type=Path)
    parser.add_argument("-m", "--model", default=FLOW_MODEL)
    parser.add_argument("--minutes", type=float, default=3.0, help="of adaptation to each video")
    parser.add_argument("--every", type=int, default=5, help="take every n-th video")
    arguments = parser.parse_args()

    net = MidwayNetwork.from_pretrained(arguments.model)
    videos = open_tracks(arguments.davis)
    columns = [f"{name}, gap {gap}" for name in ("DIS", "before", "after") for gap in GAPS]
    table = Table("video", "photometric error", *columns, title="error at tracked points in pixels")
    rows = []
    for index in range(0, len(videos), arguments.every):
        video = videos[index]
        after, fell_by = adapted(net, arguments.davis / "JPEGImages/480p" / video.name, arguments.minutes)
        estimators = (DIS(), NetworkFlow(net, name="before"), NetworkFlow(after, name="after"))
        rows.append([error for estimator in estimators for error in errors(estimator, video)])
        table.add_row(video.name, f"{-fell_by:+.1%}", *(f"{error:.2f}" for error in rows[-1]))

    means = [statistics.geometric_mean(column) for column in zip(*rows, strict=True)]
    table.add_row("geometric mean", "", *(f"{mean:.2f}" for mean in means))
    Console(width=140).print(table)


if __name__ == "__main__":
    main()
