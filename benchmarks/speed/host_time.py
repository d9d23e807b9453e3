"""An estimate of the host's time per frame of each command if the GPU took none, and of the rate that it can feed.

    python benchmarks/speed/host_time.py VIDEO.mp4
    python benchmarks/speed/host_time.py VIDEO.mp4 --commands embed "features --motion" --lines
    PYTHONPATH=OTHER_CHECKOUT python benchmarks/speed/host_time.py VIDEO.mp4       # another build

These are estimates; `gpu_day.py` times a real GPU. The commands run on a simulated device, as if beside 16 cores. The
CPU time in which a thread stands in for the device is taken off its own, and each operation then costs it 7 µs.
*Serial* is the time of the busiest thread outside a pool, which more cores do not shorten. Python's lock is not
modelled. A short run is subtracted from one of three times its frames; each figure is the least of several runs.
The device computes on the CPU, so a command takes minutes.
"""

import argparse
import contextlib
import ctypes
import gc
import io
import os
import re
import shlex
import shutil
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
from counts import REQUIREMENTS, Cost, counted, is_supported, pretend_gpu, print_lines
from PIL import Image

import midway_hub as mh
from midway_hub import cli

LAUNCH_SECONDS = 7e-6  # that an operation costs the host beside a real GPU; an assumption
CORES = 16
POOL_THREADS = 3  # of one name at once, from which they count as a pool
LONG_RUN = 3  # times the frames of the short one
ALL = "all"
COMMANDS = ("embed", "features --motion", "flow", "segment", "track", "propagate", "segment-motion")
ONE_VIDEO = {"track": "--tracks out.npz", "propagate": "--mask ../mask.png -o out", "segment-motion": "-o out"}
"""The commands that take no collection, and their further arguments."""
GLIBC_OPTIONS = {"M_MMAP_MAX": (-4, 0), "M_TRIM_THRESHOLD": (-1, -1), "M_ARENA_MAX": (-8, 1)}
"""Returning the device's tensors to the system would count as the host's work."""


@dataclass
class Run:
    seconds: dict[str, float]  # of the whole host, and of each kind of thread that forms no pool
    cost: Cost


def kind_of(thread: threading.Thread) -> str:
    return re.sub(r"[-_]?\d+", "", thread.name).replace("MainThread", "main")


@contextlib.contextmanager
def thread_times() -> Iterator[tuple[Counter[str], set[str]]]:
    """Yield the CPU seconds of a block by the kind of thread, and the kinds that formed a pool."""
    seconds: Counter[str] = Counter()
    alive: Counter[str] = Counter()
    pools = set()
    run = threading.Thread.run

    def timed_run(thread: threading.Thread) -> None:
        kind = kind_of(thread)
        alive[kind] += 1
        if alive[kind] >= POOL_THREADS:
            pools.add(kind)
        try:
            run(thread)
        finally:
            alive[kind] -= 1
            seconds[kind] += time.thread_time()

    start, main_start = time.process_time(), time.thread_time()
    with patch.object(threading.Thread, "run", timed_run):
        yield seconds, pools
    seconds.update({ALL: time.process_time() - start, "main": time.thread_time() - main_start})


def load_once() -> contextlib.AbstractContextManager[object]:
    """Let the commands share their networks. The time of loading one varies by more than a run's frames take."""
    load = mh.MidwayNetwork.from_pretrained
    networks = {}

    def from_pretrained(*args: object, **options: object) -> mh.MidwayNetwork:
        if (key := repr([args, options])) not in networks:
            networks[key] = load(*args, **options)
        return networks[key]

    return patch.object(mh.MidwayNetwork, "from_pretrained", from_pretrained)


def simulation_seconds() -> float:
    """Return what an operation on the simulated device takes beyond the time that is noted as the device's."""
    values = torch.zeros(2, device="cuda")
    with torch.inference_mode(), counted() as cost:
        start = time.thread_time()
        for _ in range(2000):
            values + values
        return (time.thread_time() - start - cost.seconds.total()) / cost.calls.total()


def arguments_of(command: str, frames: int, copies: int) -> list[str]:
    """Return a command line for so many copies of the video, or for one that is so many times as long."""
    name, *options = shlex.split(command)
    if name in ONE_VIDEO:
        inputs = ["../0.mp4", "--end", str(frames * copies), *ONE_VIDEO[name].split()]
    else:
        output = "out.parquet" if name.startswith("embed") else "out"
        inputs = [*(f"../{copy}.mp4" for copy in range(copies)), "--end", str(frames), "-o", output]
    return ["midway-hub", name, *inputs, *options, "--device", "cuda"]


def measure(arguments: list[str], overhead: float) -> Run:
    gc.collect()
    log = io.StringIO()
    with (
        tempfile.TemporaryDirectory(dir=".") as folder,
        contextlib.chdir(folder),
        patch.object(sys, "argv", arguments),
        contextlib.redirect_stdout(log),
        contextlib.redirect_stderr(log),
        counted() as cost,
        thread_times() as (seconds, pools),
    ):
        try:
            cli.main()
        except SystemExit as end:
            if end.code:
                raise SystemExit(log.getvalue()) from None

    for thread, device_seconds in cost.seconds.items():
        seconds.subtract(dict.fromkeys([ALL, kind_of(thread)], device_seconds + overhead * cost.calls[thread]))
    return Run({kind: value for kind, value in seconds.items() if kind not in pools}, cost)


def print_command(command: str, frames: int, repeats: int, overhead: float, *, lines: bool) -> None:
    short, long = (
        [measure(arguments_of(command, frames, copies), overhead) for _ in range(repeats)] for copies in (1, LONG_RUN)
    )
    added = (LONG_RUN - 1) * frames

    def least(runs: list[Run], kind: str) -> float:
        return min(run.seconds.get(kind, 0) for run in runs)

    milliseconds = {kind: 1000 * (least(long, kind) - least(short, kind)) / added for kind in long[-1].seconds}
    total = milliseconds.pop(ALL)
    busiest = max(milliseconds, key=milliseconds.__getitem__)
    serial = milliseconds[busiest]

    cost = long[-1].cost
    cost.kernels.subtract(short[-1].cost.kernels)
    cost.waits.subtract(short[-1].cost.waits)
    cells = [f"`{command}`", f"{total:.1f}", f"{serial:.1f}", busiest, f"{1000 / serial:.0f}"]
    cells += [f"{cost.kernels.total() / added:.0f}", f"{cost.waits.total() / added:.2f}"]
    print(f"| {' | '.join(cells)} |", flush=True)
    if lines:
        print_lines(cost, added)


def write_inputs(video: Path, frames: int) -> None:
    """Copy the video, and write the mask of a rectangle near its middle."""
    with mh.open_video(video) as reader:
        if len(reader) < LONG_RUN * frames:
            raise SystemExit(f"{video} has {len(reader)} frames, but --frames {frames} needs {LONG_RUN * frames}")
        mask = np.zeros((reader.height, reader.width), np.uint8)
    mask[reader.height // 3 : reader.height // 2, reader.width // 3 : reader.width // 2] = 255
    Image.fromarray(mask).save("mask.png")
    for copy in range(LONG_RUN):
        shutil.copyfile(video, f"{copy}.mp4")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("video", type=lambda text: Path(text).resolve(), help="an .mp4")
    parser.add_argument("--commands", nargs="+", default=COMMANDS, help="each with its options, in quotes")
    parser.add_argument("--frames", type=int, default=32, help="of the short run; use whole batches")
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--lines", action="store_true", help="name the lines that wait and that launch most")
    options = parser.parse_args()
    if not is_supported():
        parser.error(REQUIREMENTS)
    if min(options.frames, options.repeats) < 1:
        parser.error(f"--frames and --repeats must be positive, got {options.frames} and {options.repeats}")

    torch.set_num_threads(1)
    gc.disable()  # its passes over the simulation's objects fall on one run or another
    for option in GLIBC_OPTIONS.values():
        ctypes.CDLL(None).mallopt(*option)
    with (
        tempfile.TemporaryDirectory() as folder,
        contextlib.chdir(folder),
        patch.object(os, "process_cpu_count", lambda: CORES),
        pretend_gpu(),
        load_once(),
    ):
        write_inputs(options.video, options.frames)
        overhead = min(simulation_seconds() for _ in range(5)) - LAUNCH_SECONDS
        print("| per frame | all, ms | serial, ms | busiest thread | frames/s | kernels | waits |")
        print("| --- | --- | --- | --- | --- | --- | --- |")
        for command in options.commands:
            measure(arguments_of(command, 3, 1), overhead)  # imports, and loads the models
            print_command(command, options.frames, options.repeats, overhead, lines=options.lines)


if __name__ == "__main__":
    main()
