"""Tracks on DAVIS, against its masks: do points stay on their object, and do they return to their start?

    python benchmarks/quality/tracks_on_davis.py /data/DAVIS --model midway_pico_flow [--features dinov2_small]

Points start on a grid over the first frame's mask. "On" and "off" are the shares of their later positions that are
reported visible on the object and away from it; the rest is reported lost. The clip is then played back to its first
frame: "back" is the share of points that end within 8 pixels of their start, visible or not. `track` remembers its
queries, so this also measures how well it finds them again.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np
from rich.console import Console
from rich.table import Table
from scipy.ndimage import binary_dilation

from midway_hub import MidwayNetwork, open_video
from midway_hub.media.labels import read_binary_mask
from midway_hub.tracking.queries import mask_points
from midway_hub.training.evaluation import trackers
from midway_hub.training.evaluation.tapvid import PointTracker, Queries

MARGIN = 3  # pixels around a mask that count as on the object
RETURNED = 8  # pixels


def scores(tracker: PointTracker, frames: list[np.ndarray], masks: np.ndarray) -> tuple[float, float, float]:
    """Return the shares of points on the object, off it, and back at their start; masks are (T, H, W)."""
    start = mask_points(masks[0])
    positions, lost = tracker(frames + frames[-2::-1], Queries(np.zeros(len(start), int), start, both_ways=False))
    returned = np.linalg.norm(positions[:, -1] - start, axis=1) < RETURNED

    later = np.arange(1, len(frames))
    x, y = positions[:, later].round().astype(int).clip(0, np.array(masks.shape[:0:-1]) - 1).transpose(2, 0, 1)
    on = np.stack([binary_dilation(mask, iterations=MARGIN) for mask in masks])[later, y, x]
    visible = ~lost[:, later]
    return float((visible & on).mean()), float((visible & ~on).mean()), float(returned.mean())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("root", type=Path, help="the folder of DAVIS, with JPEGImages/480p and Annotations/480p")
    parser.add_argument("--model", default="midway_pico_flow", help="a checkpoint with a flow head")
    parser.add_argument("--features", help="a separate encoder, such as dinov2_small")
    parser.add_argument("--sequences", nargs="+", default=["camel", "dog", "libby"], help="names of sequences")
    parser.add_argument("--frames", type=int, default=40, help="of every sequence, at most")
    parser.add_argument("--size", type=int, default=224, help="short side in pixels of `track`")
    arguments = parser.parse_args()

    net = MidwayNetwork.from_pretrained(arguments.model)
    encoder = MidwayNetwork.from_pretrained(arguments.features) if arguments.features else None
    methods: list[PointTracker] = [
        trackers.PointTracks(net, short_side=arguments.size, encoder=encoder, name="track"),
        trackers.ChainedDIS(),
        trackers.LucasKanade(),
    ]
    table = Table("sequence", *(method.name for method in methods), title="on / off / back, %")
    for name in arguments.sequences:
        with open_video(arguments.root / "JPEGImages" / "480p" / name) as video:
            frames = list(video.get_frames(range(min(arguments.frames, len(video)))))
        files = (arguments.root / "Annotations" / "480p" / name / f"{number:05d}.png" for number in range(len(frames)))
        masks = np.stack([read_binary_mask(file) for file in files])
        rows = (scores(method, frames, masks) for method in methods)
        table.add_row(name, *(" / ".join(f"{100 * share:.0f}" for share in row) for row in rows))
    Console(width=120).print(table)


if __name__ == "__main__":
    main()
