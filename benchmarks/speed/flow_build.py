"""Time of the bundled checkpoints' flow over that of OpenCV's DIS, in one run, and their memory.

    python benchmarks/speed/flow_build.py [--threads 1] [--busy] [--video VIDEO] [--pairs FOLDER] [--before FOLDER]

From frames of uint8 to flow in numpy, as `midway-hub flow` does. Runs are interleaved; the figure is the median.
"""

from __future__ import annotations

import argparse
import multiprocessing
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import midway_hub  # noqa: F401  # before torch, as in the commands: it sets how threads wait

# isort: split
import cv2
import numpy as np
import torch
from encode import medians, process_memory
from PIL import Image
from rich.console import Console
from rich.table import Table

from midway_hub import MidwayNetwork
from midway_hub.inference.flow import FlowOptions, estimate_flow, predict_ahead
from midway_hub.inference.inputs import first_frames
from midway_hub.inference.writers import write_flow_video
from midway_hub.media.clip import VideoClip
from midway_hub.media.video import open_video
from midway_hub.models.flow_peers import FlowPeer, make_peer
from midway_hub.registry import DEFAULT_MODEL, FLOW_MODEL
from midway_hub.samples import sample_clip
from midway_hub.training.data.flow import PhotographedFlow, build_flow_dataset
from midway_hub.training.data.flow.files import FlowSample
from midway_hub.visualization.flow import FlowLook

PAIR, LARGE = (480, 640), (720, 1280)
FIRST_FRAME = 137  # of a textured shot of the sample clip
SHARES = (1, 0.85, 0.7, 0.5)


def clip(size: tuple[int, int], frames: int) -> list[np.ndarray]:
    """Return frames of the bundled clip, resized."""
    with open_video(sample_clip()) as video:
        found = video.get_frames(range(FIRST_FRAME, FIRST_FRAME + frames))
    return [np.asarray(Image.fromarray(frame).resize(size[::-1], Image.Resampling.BICUBIC)) for frame in found]


def run(net: MidwayNetwork | FlowPeer, frames: Sequence[np.ndarray], **options: Any) -> None:
    """Estimate the flow of a clip as `midway-hub flow` does."""
    for _ in estimate_flow(net, frames, FlowOptions(**options)):
        pass


def table(cases: dict[str, Callable[[], object]], rounds: int, title: str, frames: int) -> Table:
    """Time cases in turn; ratios are against the first."""
    taken = medians(cases, rounds, torch.device("cpu"))
    found = Table("what", "ms a frame", "frames/s", "time over DIS", title=title)
    first = next(iter(taken.values()))
    for name, seconds in taken.items():
        found.add_row(name, f"{1000 * seconds / frames:.0f}", f"{frames / seconds:.1f}", f"{seconds / first:.2f}")
    return found


def curve(net: MidwayNetwork, dis: FlowPeer, samples: Sequence[FlowSample], rounds: int) -> Table:
    """Error against time, as frames are seen smaller. In a clip each frame is encoded once for two pairs."""
    frames, cpu = clip(PAIR, 7), torch.device("cpu")
    cases = {str(share): partial(run, net, size=round(share * PAIR[0])) for share in SHARES}
    cases["DIS"] = lambda some: [dis(*pair) for pair in pairwise(some)]
    times = [
        medians({k: partial(case, some) for k, case in cases.items()}, rounds, cpu) for some in (frames[:2], frames)
    ]
    found = Table("size", "time over DIS, pair", "clip", *(each.name for each in samples), title="end-point error")
    for name in cases:
        errors = []
        for each in samples:
            size = None if name == "DIS" else round(float(name) * min(each.valid.shape))
            flow = next(estimate_flow(net if size else dis, [each.first, each.second], FlowOptions(size))).flow
            errors.append(np.linalg.norm(flow - each.flow, axis=2)[each.valid].mean())
        found.add_row(name, *(f"{value:.2f}" for value in (*(t[name] / t["DIS"] for t in times), *errors)))
    return found


def peak_of_720p(model: str, threads: int) -> float:
    """Return how much a process of its own grows by, in MiB, over one pair of 720x1280."""
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply(_peak, (model, threads))


def _peak(model: str, threads: int) -> float:
    torch.set_num_threads(threads)
    net, frames = MidwayNetwork.from_pretrained(model), clip(LARGE, 2)
    Path("/proc/self/clear_refs").write_text("5", encoding="utf-8")
    before = process_memory("VmRSS")
    run(net, frames)
    return (process_memory("VmHWM") - before) / 2**10


def write_video(net: MidwayNetwork | FlowPeer, video: str, out: str) -> None:
    with VideoClip.open(video) as frames:
        write_flow_video(predict_ahead(net, frames), first_frames(frames, "flow"), out, FlowLook())


def spin() -> None:
    while True:
        pass


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default=FLOW_MODEL, help="the checkpoint; default: the bundled one")
    parser.add_argument("--before", default=DEFAULT_MODEL, help="a checkpoint to compare with")
    parser.add_argument("--busy", action="store_true", help="another process takes a core meanwhile")
    parser.add_argument("--video", help="also time this one from file to file")
    parser.add_argument("--pairs", type=Path, help="pairs with true flow: also show error against time")
    parser.add_argument("--rounds", type=int, default=11, help="timed runs of every case")
    parser.add_argument("--threads", type=int, default=2, help="CPU threads")
    arguments = parser.parse_args()
    torch.set_num_threads(arguments.threads)
    cv2.setNumThreads(arguments.threads)
    if arguments.busy:
        multiprocessing.get_context("spawn").Process(target=spin, daemon=True).start()
    net, console, frames = MidwayNetwork.from_pretrained(arguments.model), Console(width=110), clip(PAIR, 2)
    both = {"OpenCV DIS": make_peer("dis"), arguments.model: net}
    cases: dict[str, Callable[[], object]] = {"OpenCV DIS": partial(both["OpenCV DIS"], *frames)}
    tensors = net.image_processor(frames)["pixel_values"].split(1)
    cases[f"{arguments.model}, net.flow alone"] = partial(torch.inference_mode()(net.flow), *tensors)
    cases[arguments.model] = partial(run, net, frames)
    cases[f"{arguments.model} --iterations 2"] = partial(run, net, frames, iterations=2)
    cases[f"{arguments.model} --size half"] = partial(run, net, frames, size="half")
    cases[arguments.before] = partial(run, MidwayNetwork.from_pretrained(arguments.before), frames)
    console.print(table(cases, arguments.rounds, f"a pair of 480×640, {arguments.threads} threads", 1))
    if arguments.pairs:
        samples = [*PhotographedFlow(), *build_flow_dataset("folder", arguments.pairs)]
        console.print(curve(net, both["OpenCV DIS"], samples, arguments.rounds))
    if arguments.video:
        with tempfile.TemporaryDirectory() as folder, open_video(arguments.video) as video:
            write = partial(write_video, video=arguments.video, out=f"{folder}/flow.mp4")
            cases = {name: partial(write, each) for name, each in both.items()}
            console.print(table(cases, 1, "decoding, flow, colours and encoding", len(video) - 1))
    grown = peak_of_720p(arguments.model, arguments.threads)
    console.print(f"one pair of 720×1280 takes {grown:.0f} MiB beyond the loaded network")


if __name__ == "__main__":
    main()
