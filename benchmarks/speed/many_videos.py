"""How `embed` and `index` scale with the number of videos, and what a rerun costs.

    python benchmarks/speed/many_videos.py
    python benchmarks/speed/many_videos.py --videos 100 1000 --commands embed

Four shards work on tiny videos, and one of them is killed halfway. Three shards then finish the job, and the table must
have each video exactly once. Last, four shards run with nothing to do. CPU time is summed over the shards. They are
forked from a process that has imported everything, so Python's start-up is measured once and added. Needs Linux.
"""

import argparse
import json
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from pyarrow import parquet
from safetensors import safe_open

from midway_hub import MidwayNetwork
from midway_hub.cli import app
from midway_hub.inference.retrieval.index import PARTS, TABLE
from midway_hub.jobs import embeddings
from midway_hub.media.video.writer import write_video

MODEL = "midway_pico"
SIDE = 32  # pixels
FRAMES = 4
FPS = 2
SHARDS = 4
OUTPUTS = {"embed": "embeddings.parquet", "index": "index"}


@dataclass(frozen=True)
class Cost:
    """What the shards of a run took together."""

    wall: float  # seconds
    cpu: float  # seconds
    memory: float  # MiB at the peak of the largest process


def write_videos(folder: Path, count: int) -> list[str]:
    """Write copies of one video of noise, and return their names."""
    folder.mkdir()
    names = [f"{number:06d}.mp4" for number in range(count)]
    write_video(
        folder / names[0], np.random.default_rng(0).integers(0, 256, (FRAMES, SIDE, SIDE, 3), np.uint8), fps=FPS
    )
    for name in names[1:]:
        shutil.copy(folder / names[0], folder / name)
    return names


def start_shard(command: str, folder: Path, shard: str) -> int:
    """Fork a process that runs a command, and return its id."""
    if pid := os.fork():
        return pid
    try:
        os.chdir(folder)
        options = ["-o", OUTPUTS[command], "-m", MODEL, "--size", str(SIDE), "--device", "cpu", "--shard", shard]
        with Path("log.txt").open("a") as log, redirect_stdout(log), redirect_stderr(log):
            status = app([command, "videos", *options], standalone_mode=False)
    except BaseException:
        traceback.print_exc()
        status = 1
    os._exit(status or 0)


def run_shards(command: str, folder: Path, shards: int, kill_after: Path | None = None) -> Cost:
    """Run a command in shards at once; the first is killed when the file `kill_after` appears."""
    sys.stdout.flush()
    started = time.perf_counter()
    pids = [start_shard(command, folder, f"{shard}/{shards}") for shard in range(shards)]
    if kill_after is not None:
        while not kill_after.exists() and not os.waitid(os.P_PID, pids[0], os.WEXITED | os.WNOHANG | os.WNOWAIT):
            time.sleep(0.02)
        os.kill(pids[0], signal.SIGKILL)

    _, statuses, usages = zip(*(os.wait4(pid, 0) for pid in pids), strict=True)
    expected = [0 if kill_after is None else -signal.SIGKILL] + [0] * (shards - 1)
    if [*map(os.waitstatus_to_exitcode, statuses)] != expected:
        raise RuntimeError(f"{command} failed:\n{(folder / 'log.txt').read_text()}")
    return Cost(
        wall=time.perf_counter() - started,
        cpu=sum(usage.ru_utime + usage.ru_stime for usage in usages),
        memory=max(usage.ru_maxrss for usage in usages) / 1024,
    )


def part_of(command: str, folder: Path, name: str) -> Path:
    """Return the file that a command writes for one video."""
    if command == "embed":
        return (folder / OUTPUTS[command]).with_suffix(embeddings.PARTS_SUFFIX) / f"{name}.safetensors"
    return folder.joinpath(OUTPUTS[command], PARTS, *folder.parts[1:], "videos", f"{name}.safetensors")


def check_table(command: str, folder: Path, names: list[str]) -> None:
    """Raise a RuntimeError unless the table has the rows of each video exactly once."""
    if command == "embed":
        files = parquet.read_table(folder / OUTPUTS[command], columns=["file"])["file"].to_pylist()
        is_right = Counter(files) == dict.fromkeys(names, FRAMES)
    else:
        with safe_open(folder / OUTPUTS[command] / TABLE, framework="numpy") as table:
            files = [Path(path).name for path in json.loads(table.metadata()["videos"])]
            is_right = files == names and table.get_tensor("video").tolist() == [*range(len(names))]
    if not is_right:
        raise RuntimeError(f"the table of {command} does not have each of the {len(names)} videos once")


def measure(command: str, folder: Path, names: list[str], start_up: float) -> tuple[float, float]:
    """Print the costs of one collection, and return the CPU seconds per video and the peak memory in MiB."""
    halfway = names[len(names) // 2 // SHARDS * SHARDS]
    killed = run_shards(command, folder, SHARDS, kill_after=part_of(command, folder, halfway))
    resumed = run_shards(command, folder, SHARDS - 1)
    check_table(command, folder, names)
    idle = run_shards(command, folder, SHARDS)

    print(f"{command}, {len(names):,} videos: each is in the table once")
    for name, cost in {"one shard killed": killed, "resumed": resumed, "nothing to do": idle}.items():
        print(f"  {name:<17}{cost.wall:7.1f} s wall {cost.cpu:7.1f} s CPU {cost.memory:6.0f} MiB")

    # The killed and the resumed run together do the work of one whole run.
    cpu = killed.cpu + resumed.cpu
    wall = killed.wall + resumed.wall
    with_start_up = (idle.cpu + SHARDS * start_up) / (cpu + SHARDS * start_up)
    print(f"  per video: {1e3 * wall / len(names):.1f} ms wall, {1e3 * cpu / len(names):.1f} ms CPU")
    print(
        f"  nothing to do over a whole run: {idle.wall / wall:.3f} wall, {idle.cpu / cpu:.3f} CPU, "
        f"{with_start_up:.3f} CPU with start-up"
    )
    return cpu / len(names), max(killed.memory, resumed.memory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--videos", type=int, nargs="+", default=[1000, 10_000])
    parser.add_argument("--commands", nargs="+", choices=OUTPUTS, default=[*OUTPUTS])
    arguments = parser.parse_args()

    torch.set_num_threads(1)
    MidwayNetwork.from_pretrained(MODEL)  # for the modules that it imports
    start_up = time.process_time()
    print(f"start-up of one process: {start_up:.1f} s CPU")

    with tempfile.TemporaryDirectory(prefix="midway-hub-") as temporary:
        folders = {count: Path(temporary).resolve() / str(count) for count in arguments.videos}
        names = {}
        for count, folder in folders.items():
            folder.mkdir()
            names[count] = write_videos(folder / "videos", count)

        for command in arguments.commands:
            costs = [measure(command, folders[count], names[count], start_up) for count in arguments.videos]
            seconds, memory = np.divide(costs[-1], costs[0])
            print(f"{command}, most over fewest videos: CPU per video {seconds:.2f}, peak memory {memory:.2f}")


if __name__ == "__main__":
    main()
