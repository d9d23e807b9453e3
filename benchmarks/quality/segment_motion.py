"""Masks learned from motion alone against thresholded flow, on held-out worlds of one or two moving things.

    python benchmarks/quality/segment_motion.py --out runs/segment_motion --seeds 0 1 2

Every seed trains `small/segment_motion`, or takes the run as it is if it is there. J is region similarity under the
better assignment of two sides to object and background, mean over worlds; 1 is best. Thresholds are Otsu's, of every
frame: on flow that OpenCV's DIS estimates, as of any video, and on the exact flow that worlds alone know.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path

from rich.console import Console
from seeded_runs import FIRST, folder, seed_table

from midway_hub.experimental.motion_segmenter import MotionSegmenter
from midway_hub.training.data.flow_provider import FlowProviderSettings, open_flow_provider
from midway_hub.training.data.synthetic import held_out_seeds
from midway_hub.training.evaluation.motion import ThresholdedFlow, WorldVideos, evaluate_motion
from midway_hub.training.experimental.segmenter_masks import SegmenterMasks
from midway_hub.training.experimental.segmenting_motion import SegmentingMotion

RECIPE = "small/segment_motion"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=Path("runs/segment_motion"), help="where runs are kept")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--worlds", type=int, default=12, help="held-out worlds")
    parser.add_argument("--steps", type=int, default=25, help="of learning from a video, where it is learned from")
    parser.add_argument("--set", nargs="*", default=[], help="overrides of the recipe")
    arguments = parser.parse_args()
    console, rows = Console(width=140), {}
    for seed in arguments.seeds:
        run_dir, begun = folder(arguments.out, "masks", seed), time.process_time()
        config = SegmentingMotion.load(RECIPE, [f"seed={seed}", "data.workers=0", *arguments.set])
        if not (run_dir / "export").is_dir():
            SegmentingMotion(config, run_dir).run()
        trained = time.process_time() - begun
        net, size = MotionSegmenter.from_pretrained(run_dir / "export"), min(config.data.size)
        worlds = WorldVideos(config.data.world, held_out_seeds(arguments.worlds, FIRST), frames=4)
        makers = [
            SegmenterMasks(net, name="masks", short_side=size),
            SegmenterMasks(
                net, name="masks, learned on from each video", short_side=size, steps=arguments.steps, lr=2e-3
            ),
        ]
        found = dict(evaluate_motion(worlds, makers, out=run_dir / "evaluation").numbers)
        thresholds = [ThresholdedFlow(), ThresholdedFlow(relative=True)]
        for flow, provider in (("DIS", open_flow_provider(FlowProviderSettings(provider="dis"))), ("exact", None)):
            measured = evaluate_motion(worlds, thresholds, provider=provider).numbers
            found |= {f"{flow} {name}": scores for name, scores in measured.items()}
        for name, scores in found.items():
            rows.setdefault(name, []).append(scores.j / 100)
        console.print(f"seed {seed}: {trained:.0f} CPU seconds of training; {found}")
    console.print(seed_table(arguments.seeds, rows, title=f"J on {arguments.worlds} held-out worlds"))


if __name__ == "__main__":
    main()
