"""Speed of `track`, as ratios in one run: against another build, against the encoder alone, and by number of points.

    python benchmarks/speed/flow_tracking.py --model midway_pico_flow --before CHECKOUT
    python benchmarks/speed/flow_tracking.py --model midway_dinov2_v2

All cases start from the same decoded frames and run in turn; the figure is the median. `--before` is a checkout of
another build, which tracks 25 points with `--before-model` in a process of its own.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import torch
from other_process import OtherProcess, serve
from rich.console import Console
from rich.table import Table

from midway_hub import MidwayNetwork, open_video
from midway_hub.tracking.points import track_points

SIZE = 224  # the default of `track`
FEW = 25
MANY = 1000
SAMPLE_START = 137  # first frame of a textured shot of the sample clip


def track(net: MidwayNetwork, frames: np.ndarray, count: int, encoder: MidwayNetwork | None = None) -> None:
    """Track random points through the frames."""
    points = np.random.default_rng(0).random((count, 2)) * (np.array(frames.shape[2:0:-1]) - 1)
    for _ in track_points(net, frames, points, size=SIZE, encoder=encoder):
        pass


@torch.inference_mode()
def encode(encoder: MidwayNetwork, frames: np.ndarray) -> None:
    """Encode the frames one by one at the size that they are tracked at."""
    processor = encoder.image_processor.with_short_side(SIZE)
    for frame in frames:
        encoder.encode(processor([frame])["pixel_values"].to(encoder.device))


def measure(arguments: argparse.Namespace) -> Table:
    """Time all cases."""
    # The other build runs this file too, and does not have these modules.
    from encode import medians

    from midway_hub.samples import sample_clip
    from midway_hub.tracking.point_features import pretrained_encoder

    start = 0 if arguments.video else SAMPLE_START
    with open_video(arguments.video or sample_clip()) as video:
        frames = video.get_frames(range(start, start + arguments.frames))
    net = MidwayNetwork.from_pretrained(arguments.model)
    encoder = MidwayNetwork.from_pretrained(arguments.features) if arguments.features else pretrained_encoder(net)

    few = f"{FEW} points"
    cases: dict[str, Callable[[], object]] = {
        f"{count} points": partial(track, net, frames, count, encoder) for count in (FEW, MANY)
    }
    if encoder is not None:
        cases["the encoder alone"] = partial(encode, encoder, frames)
    other = None
    if arguments.before:
        with TemporaryDirectory() as folder:
            np.save(file := Path(folder) / "frames.npy", frames)
            options = ["--serve", str(file), "--model", arguments.before_model, "--threads", str(arguments.threads)]
            other = OtherProcess([sys.executable, __file__, *options], PYTHONPATH=str(arguments.before.resolve()))
            prepared = other.prepare("track")
        if not prepared:
            raise SystemExit(f"the build in {arguments.before} cannot track with {arguments.before_model}")
        cases[f"the other build, {few}"] = other
    taken = medians(cases, arguments.rounds, torch.device("cpu"))
    if other is not None:
        other.close()

    title = (
        f"{arguments.model}, {len(frames)} frames of {frames.shape[2]}×{frames.shape[1]}, {arguments.threads} threads"
    )
    table = Table("case", "ms per frame", f"time over that of {few}", f"time of {few} over it", title=title)
    for name, seconds in taken.items():
        ratio = seconds / taken[few]
        table.add_row(name, f"{1000 * seconds / len(frames):.0f}", f"{ratio:.2f}", f"{1 / ratio:.2f}")
    return table


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="midway_pico_flow", help="a checkpoint with a flow head")
    parser.add_argument("--features", help="a separate encoder, such as dinov2_small")
    parser.add_argument("--before", type=Path, help="a checkout of another build")
    parser.add_argument("--before-model", default="midway_pico_fast", help="the checkpoint of that build")
    parser.add_argument("--video", help="a clip; default: the sample clip")
    parser.add_argument("--frames", type=int, default=16, help="frames of the clip")
    parser.add_argument("--rounds", type=int, default=3, help="timed runs of every case")
    parser.add_argument("--threads", type=int, default=2, help="CPU threads")
    parser.add_argument("--serve", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    torch.set_num_threads(arguments.threads)
    if arguments.serve:
        net, frames = MidwayNetwork.from_pretrained(arguments.model), np.load(arguments.serve)
        serve({"track": lambda: partial(track, net, frames, FEW)})
    else:
        Console(width=120).print(measure(arguments))


if __name__ == "__main__":
    main()
