"""What each task costs on whole videos with its defaults, relative to OpenCV's DIS (medium) in the same run.

    python benchmarks/speed/tasks.py FIXED.mp4 MOVING.mp4 1080P.mp4
    python benchmarks/speed/tasks.py LONG.mp4 --frames 300 3000 --functions-only
    python benchmarks/speed/tasks.py FIXED.mp4 --frames 40 --int8

Functions run on one core, from the file to streamed results. Commands also load their model, draw and write; their
imports are not timed. It needs Linux and two idle cores.
"""

import argparse
import io
import multiprocessing
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import chdir, redirect_stderr, redirect_stdout
from functools import partial
from itertools import pairwise, product
from pathlib import Path
from statistics import median
from typing import Any

import cv2
import numpy as np
from PIL import Image

import midway_hub as mh
from midway_hub._utils import console
from midway_hub.registry import FLOW_MODEL

TASKS = ("flow", "track", "segment_motion", "segment", "propagate")
ENCODER_TASKS = ("embed", "features", "motion")  # only their functions are timed
INT8_TASKS = ("embed", "motion", "segment")
ROUNDS = 3
DIS_PAIRS = 10
WARM_UP_FRAMES = 3
PAIR_SIZE = (640, 480)


def on_cores(count: int, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function in a new process that has so many cores and threads."""
    cores = os.sched_getaffinity(0)
    os.environ["OMP_NUM_THREADS"] = os.environ["OPENCV_FOR_THREADS_NUM"] = str(count)
    os.sched_setaffinity(0, sorted(cores)[:count])
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        os.sched_setaffinity(0, cores)
        return pool.apply(function, arguments)


def seconds(call: Callable[[], object], clock: Callable[[], float] = time.perf_counter) -> float:
    start = clock()
    call()
    return clock() - start


def run_dis(frames: list[np.ndarray]) -> None:
    dis = cv2.DISOpticalFlow_create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
    for source, target in pairwise(cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in frames):
        dis.calc(source, target, None)


def first_frames(video: Path, count: int) -> list[np.ndarray]:
    with mh.open_video(video) as reader:
        return list(reader.get_frames(range(min(count, len(reader)))))


def time_function(task: str, video: Path, end: int) -> list[str]:
    """Return the CPU time per frame over DIS's, the frames per second, and the peak memory."""
    function = partial(getattr(mh, task), video, stream=True, progress=False)
    if task == "propagate":
        function = partial(function, "mask.png")
    frames = first_frames(video, DIS_PAIRS + 1)
    list(function(end=WARM_UP_FRAMES))

    dis_before = seconds(partial(run_dis, frames), time.process_time)
    start = time.process_time()
    count = sum(1 for _ in function(end=end))
    per_frame = (time.process_time() - start) / count
    dis_after = seconds(partial(run_dis, frames), time.process_time)

    dis = (dis_before + dis_after) / 2 / (len(frames) - 1)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20
    return [f"{per_frame / dis:.1f}", f"{1 / per_frame:.1f}", f"{peak:.2f}"]


def time_precision(task: str, variant: str, video: Path, end: int) -> tuple[float, float]:
    """Return the CPU seconds and the peak GiB of a task in a precision, or of `embed` with timm's DINOv2-small."""
    # Random weights take as long as trained ones
    options = {"model": "timm:vit_small_patch14_dinov2@untrained"} if variant == "timm" else {"dtype": variant}
    function = partial(getattr(mh, task), video, stream=True, progress=False, **options)
    list(function(end=WARM_UP_FRAMES))
    elapsed = seconds(lambda: sum(1 for _ in function(end=end)), time.process_time)
    return elapsed, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20


def compare_precisions(video: Path, end: int) -> None:
    rows = []
    for task in INT8_TASKS:
        console.say(f"timing {task}")
        variants = ["float32", "int8", *(["timm"] if task == "embed" else [])]
        runs = np.array(
            [[on_cores(1, time_precision, task, each, video, end) for each in variants] for _ in range(ROUNDS)]
        )
        for variant, (duration, memory) in zip(variants[1:], np.median(runs[:, 1:] / runs[:, :1], 0), strict=True):
            rows.append([task, variant, f"{1 / duration:.2f}", f"{memory:.2f}"])
    console.table(f"{video.name}, relative to float32", ["task", "variant", "speed", "peak memory"], rows)


def run_command(task: str, video: Path, frames: int) -> None:
    from midway_hub.cli import main

    mask = ["--mask", str(Path("mask.png").absolute())] if task == "propagate" else []
    sys.argv = ["midway-hub", task.replace("_", "-"), str(video), "--end", str(frames), *mask]
    output = io.StringIO()
    with tempfile.TemporaryDirectory() as folder, chdir(folder), redirect_stdout(output), redirect_stderr(output):
        try:
            main()
        except SystemExit as error:
            if error.code:
                raise RuntimeError(output.getvalue()) from error


def time_command(task: str, video: Path, end: int) -> float:
    run = partial(run_command, task, video)
    run(WARM_UP_FRAMES)
    return seconds(partial(run, end))


def time_pair(video: Path) -> float:
    """Return the time of `net.flow` on one pair over DIS's."""
    net = mh.MidwayNetwork.from_pretrained(FLOW_MODEL).requires_grad_(False)
    frames = [cv2.resize(frame, PAIR_SIZE) for frame in first_frames(video, 2)]
    flow = partial(net.flow, *net.image_processor(frames)["pixel_values"].split(1))
    dis = cv2.DISOpticalFlow_create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
    greys = [cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in frames]

    def typical(call: Callable[[], object]) -> float:
        return median(seconds(call) for _ in range(5))  # in a row, since the other library's threads spin at first

    return median(typical(flow) / typical(partial(dis.calc, *greys, None)) for _ in range(7))


def time_cold_start(video: Path) -> float:
    """Return the time of a program that estimates one flow, over that of one that imports torch."""

    def run(program: str) -> float:
        return seconds(partial(subprocess.run, [sys.executable, "-c", program, video], check=True))

    flow = "import sys, midway_hub; midway_hub.flow(sys.argv[1], end=2)"
    return median(run(flow) / run("import torch") for _ in range(3))


def write_mask(video: Path) -> None:
    """Mark the middle of the first frame as the object to follow."""
    height, width, _ = first_frames(video, 1)[0].shape
    mask = Image.new("L", (width, height))
    mask.paste(1, (width // 3, height // 3, 2 * width // 3, 2 * height // 3))
    mask.save("mask.png")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("videos", type=lambda text: Path(text).absolute(), nargs="+")
    parser.add_argument("--tasks", choices=TASKS + ENCODER_TASKS, nargs="+", default=TASKS + ENCODER_TASKS)
    parser.add_argument("--frames", type=int, nargs="+", default=[150], help="the most frames to use of each video")
    parser.add_argument("--functions-only", action="store_true", help="leave out whatever needs two cores")
    parser.add_argument("--int8", action="store_true", help="compare int8 with float32 and timm instead")
    options = parser.parse_args()
    if options.int8:
        for video, end in product(options.videos, options.frames):
            compare_precisions(video, end)
        return

    header = ["task", "time over DIS", "frames/s", "peak GiB", "command: two cores over one"]
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        for video, end in product(options.videos, options.frames):
            write_mask(video)
            rows = []
            for task in options.tasks:
                console.say(f"timing {task}")
                scaling = ""
                if task in TASKS and not options.functions_only:
                    one, two = (on_cores(count, time_command, task, video, end) for count in (1, 2))
                    scaling = f"{two / one:.2f}"
                rows.append([task, *on_cores(1, time_function, task, video, end), scaling])
            console.table(f"{video.name}, up to {end} frames", header, rows)

    if "flow" in options.tasks and not options.functions_only:
        console.say(f"net.flow at 480×640 over DIS, two threads each: {on_cores(2, time_pair, options.videos[0]):.1f}")
        console.say(f"first mh.flow over `import torch`: {on_cores(2, time_cold_start, options.videos[0]):.2f}")


if __name__ == "__main__":
    main()
