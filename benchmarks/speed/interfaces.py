"""Every task through each interface: the network, the function, the command and transformers' pipeline.

    python benchmarks/speed/interfaces.py SMALL.mp4 LARGE.mp4 --frames 8

Figures are CPU seconds for the first frames of a video, with the defaults, after a short run that warms up. All include
decoding. The network and the pipelines get one frame or pair at a time. Commands also load their model, draw and write.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from contextlib import chdir
from functools import cache, partial
from itertools import pairwise
from pathlib import Path

import torch
from everything import processor
from PIL import Image
from tasks import ENCODER_TASKS, TASKS, first_frames, run_command, seconds, write_mask
from transformers import pipeline

import midway_hub as mh
from midway_hub._utils import console
from midway_hub.inference.core.sizes import DEFAULT_SIDE
from midway_hub.registry import DEFAULT_CHECKPOINT, FLOW_MODEL

WARM_UP_FRAMES = 2
PIPELINES = {
    "embed": "image-feature-extraction",
    "features": "image-feature-extraction",
    "segment": "image-segmentation",
}

load_network = cache(mh.MidwayNetwork.from_pretrained)
load_pipeline = cache(partial(pipeline, model=DEFAULT_CHECKPOINT, device="cpu"))


@torch.no_grad()
def run_network(task: str, video: Path, count: int) -> None:
    net = load_network(FLOW_MODEL if task == "flow" else DEFAULT_CHECKPOINT)
    image_processor = net.image_processor.with_short_side(DEFAULT_SIDE if task in ENCODER_TASKS else None)
    frames = (image_processor(frame)["pixel_values"] for frame in first_frames(video, count))
    if task == "motion":
        for pair in pairwise(map(net.encode_frame, frames)):
            net.infer_motion(*pair)
    elif task == "flow":
        list(net.flow_of_clip(frames))
    else:
        list(map(net.segment if task == "segment" else net.encode, frames))


def run_function(task: str, video: Path, count: int) -> None:
    mask = ["mask.png"] if task == "propagate" else []
    getattr(mh, task)(video, *mask, end=count, progress=False)


def run_pipeline(task: str, video: Path, count: int) -> None:
    options = {"pool": True} if task == "embed" else {}
    load_pipeline(PIPELINES[task])([Image.fromarray(frame) for frame in first_frames(video, count)], **options)


INTERFACES: dict[str, tuple[Callable[[str, Path, int], None], tuple[str, ...]]] = {
    "network": (run_network, (*ENCODER_TASKS, "flow", "segment")),
    "function": (run_function, ENCODER_TASKS + TASKS),
    "command": (run_command, ENCODER_TASKS + TASKS),
    "pipeline": (run_pipeline, tuple(PIPELINES)),
}
"""How each interface runs a task, and the tasks that it has."""


def time_task(task: str, video: Path, count: int) -> list[str]:
    cells = []
    for run, tasks in INTERFACES.values():
        if task in tasks:
            run(task, video, WARM_UP_FRAMES)
            cells.append(f"{seconds(partial(run, task, video, count), time.process_time):.2f}")
        else:
            cells.append("")
    return cells


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("videos", type=lambda text: Path(text).absolute(), nargs="+")
    parser.add_argument("--tasks", choices=ENCODER_TASKS + TASKS, nargs="+", default=ENCODER_TASKS + TASKS)
    parser.add_argument("--frames", type=int, default=8, help="of each video")
    parser.add_argument("--threads", type=int, default=1)
    options = parser.parse_args()
    torch.set_num_threads(options.threads)

    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        for video in options.videos:
            write_mask(video)
            rows = [[task, *time_task(task, video, options.frames)] for task in options.tasks]
            title = f"{video.name}, {options.frames} frames, {processor()}, threads: {options.threads}"
            console.table(title, ["task", *INTERFACES], rows)


if __name__ == "__main__":
    main()
