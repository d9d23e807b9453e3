"""The time of features and motion latents from one pass, and from two, over that of features alone.

    python benchmarks/speed/with_latents.py VIDEO

Figures are medians with the default model, from the file to the result.
"""

import argparse
from functools import partial
from pathlib import Path

import torch
from encode import Case, medians
from everything import processor

import midway_hub as mh
from midway_hub._utils import console


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("video", type=Path)
    parser.add_argument("--frames", type=int, default=32)
    parser.add_argument("--threads", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()

    features = partial(mh.features, options.video, end=options.frames, progress=False)
    motion = partial(mh.motion, options.video, end=options.frames, progress=False)
    cases: dict[str, Case] = {
        "features": features,
        "one pass": partial(features, motion=True),
        "two passes": lambda: (features(), motion()),
    }

    rows = []
    for threads in options.threads:
        torch.set_num_threads(threads)
        alone, *with_latents = medians(cases, options.rounds, torch.device("cpu")).values()
        rows.append([str(threads), f"{alone:.2f}", *(f"{seconds / alone:.2f}" for seconds in with_latents)])
    console.table(processor(), ["threads", "seconds of features", "one pass", "two passes"], rows)


if __name__ == "__main__":
    main()
