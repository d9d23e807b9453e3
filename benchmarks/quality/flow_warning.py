"""How often the note about unreliable flow is right: on pairs with ground truth, and at the cuts of the sample clip.

    python benchmarks/quality/flow_warning.py [--models midway_pico_fast dis] [PAIRS.txt ...]

A line of PAIRS.txt names two images and their flow, as for `evaluate flow --dataset folder`.
"""

import argparse
from collections import defaultdict
from pathlib import Path

import numpy as np

from midway_hub import MidwayNetwork, open_video
from midway_hub.cli.options import load_estimator
from midway_hub.inference.flow.function import estimate_flow
from midway_hub.media.flow import read_flow
from midway_hub.media.samples import sample_clip
from midway_hub.models.running.flow_baselines import FlowPeer
from midway_hub.registry import FLOW_MODEL

CUTS = (30, 76, 137, 187, 242)  # first frames of the sample clip's scenes
GOOD_ERROR = 3  # pixels of mean end-point error below which a note is a false alarm
BAD_ERROR = 10  # pixels above which a note is due


def notes_by_group(estimator: MidwayNetwork | FlowPeer, listings: list[Path]) -> dict[str, list[bool]]:
    """Return whether each pair got the note, by what is true of the pair."""
    notes = defaultdict(list)
    with open_video(sample_clip()) as video:
        frames = (frame for _, batch in video.iterate() for frame in batch)
        for target, estimate in enumerate(estimate_flow(estimator, frames), start=1):
            notes["cuts" if target in CUTS else "pairs within a scene"].append(estimate.out_of_reach)

    for listing in listings:
        for line in listing.read_text(encoding="utf-8").splitlines():
            first, second, flow = (listing.parent / name for name in line.split())
            truth = read_flow(flow)
            (estimate,) = estimate_flow(estimator, [first, second])
            error = np.linalg.norm(estimate.flow - truth.flow, axis=-1)[truth.valid].mean()
            if error < GOOD_ERROR:
                group = f"error below {GOOD_ERROR} px"
            elif error > BAD_ERROR:
                group = f"error above {BAD_ERROR} px"
            else:
                group = "error in between"
            notes[group].append(estimate.out_of_reach)
    return notes


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("listings", nargs="*", type=Path, metavar="PAIRS.txt")
    parser.add_argument("--models", nargs="+", default=[FLOW_MODEL, "dis"])
    arguments = parser.parse_args()
    for name in arguments.models:
        estimator = load_estimator(name, device=None, offline=False)
        for group, notes in sorted(notes_by_group(estimator, arguments.listings).items()):
            print(f"{name:<20} {group:<22} {sum(notes):3d} of {len(notes):3d} noted")


if __name__ == "__main__":
    main()
