"""How `embed` and `index` scale with the number of videos, and what a rerun costs.

    python benchmarks/speed/many_videos.py
    python benchmarks/speed/many_videos.py --videos 100 1000 --commands embed

Four shards work on tiny videos, and one of them is killed halfway. Three shards then finish the job, and the table must
have each video exactly once. Last, four shards run with nothing to do. Times are summed over the processes, and are
given with and without their start-up, which a run on eight videos measures. Needs Linux.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from midway_hub.media.video.writer import write_video

MODEL = "midway_pico"
SIDE = 32  # pixels
FRAMES = 4
FPS = 2
SHARDS = 4
WARM_VIDEOS = 2 * SHARDS  # of the run that measures the start-up
OUTPUTS = {"embed": "embeddings.parquet", "index": "index"}


@dataclass(frozen=True)
class Cost:
    """What the shards of a run took together."""

    shards: int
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


def run_shards(command: str, folder: Path, shards: int, kill_after: Path | None = None) -> Cost:
    """Run a command in shards at once; the first is killed when the file `kill_after` appears."""
    line = [sys.executable, "-m", "midway_hub.cli", command, "videos", "-o", OUTPUTS[command], "-m", MODEL]
    line += ["--size", str(SIDE), "--device", "cpu"]
    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
    started = time.perf_counter()
    with (folder / "log.txt").open("w") as log:
        processes = [
            subprocess.Popen([*line, f"--shard={shard}/{shards}"], cwd=folder, env=environment, stdout=log, stderr=log)
            for shard in range(shards)
        ]

    if kill_after is not None:
        first = processes[0].pid
        while not kill_after.exists() and not os.waitid(os.P_PID, first, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            time.sleep(0.01)
        os.kill(first, signal.SIGKILL)

    usages = []
    for process in processes:
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        usages.append(usage)
    expected = [0 if kill_after is None else -signal.SIGKILL] + [0] * (shards - 1)
    if [process.returncode for process in processes] != expected:
        raise RuntimeError(f"{command} failed:\n{(folder / 'log.txt').read_text()}")
    return Cost(
        shards=shards,
        wall=time.perf_counter() - started,
        cpu=sum(usage.ru_utime + usage.ru_stime for usage in usages),
        memory=max(usage.ru_maxrss for usage in usages) / 1024,
    )


def part_of(command: str, folder: Path, name: str) -> Path:
    """Return the file that a command writes for one video."""
    if command == "embed":
        return folder / "embeddings.parts" / f"{name}.safetensors"
    return folder.joinpath("index", "videos", *folder.parts[1:], "videos", f"{name}.safetensors")


def check_table(command: str, folder: Path, names: list[str]) -> None:
    """Raise a RuntimeError unless the table has the rows of each video exactly once."""
    from pyarrow import parquet
    from safetensors import safe_open

    if command == "embed":
        files = parquet.read_table(folder / OUTPUTS[command], columns=["file"])["file"].to_pylist()
        is_right = Counter(files) == dict.fromkeys(names, FRAMES)
    else:
        with safe_open(folder / "index" / "windows.safetensors", framework="numpy") as table:
            files = [Path(path).name for path in json.loads(table.metadata()["videos"])]
            is_right = files == names and table.get_tensor("video").tolist() == [*range(len(names))]
    if not is_right:
        raise RuntimeError(f"the table of {command} does not have each of the {len(names)} videos once")


def measure(command: str, folder: Path, names: list[str], start_up: Cost) -> tuple[float, float]:
    """Print the costs of one collection, and return the CPU seconds per video and the peak memory in MiB."""
    halfway = names[len(names) // 2 // SHARDS * SHARDS]
    killed = run_shards(command, folder, SHARDS, kill_after=part_of(command, folder, halfway))
    resumed = run_shards(command, folder, SHARDS - 1)
    check_table(command, folder, names)
    idle = run_shards(command, folder, SHARDS)

    def working(cost: Cost) -> float:
        return cost.cpu - cost.shards * start_up.cpu / start_up.shards

    print(f"{command}, {len(names):,} videos: each is in the table once")
    for name, cost in {"one shard killed": killed, "resumed": resumed, "nothing to do": idle}.items():
        print(
            f"  {name:<17}{cost.wall:7.1f} s wall {cost.cpu:7.1f} s CPU {working(cost):7.1f} s CPU without start-up "
            f"{cost.memory:6.0f} MiB"
        )

    # The killed and the resumed run together do the work of one whole run.
    work = working(killed) + working(resumed)
    print(
        f"  {1e3 * work / len(names):.1f} ms CPU per video; nothing to do takes {idle.cpu / (work + start_up.cpu):.3f} "
        f"of a whole run, or {working(idle) / work:.3f} without start-up",
        flush=True,
    )
    return work / len(names), max(killed.memory, resumed.memory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--videos", type=int, nargs="+", default=[1000, 10_000])
    parser.add_argument("--commands", nargs="+", choices=OUTPUTS, default=[*OUTPUTS])
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="midway-hub-") as temporary:
        folders = {count: Path(temporary).resolve() / str(count) for count in (WARM_VIDEOS, *arguments.videos)}
        names = {}
        for count, folder in folders.items():
            folder.mkdir()
            names[count] = write_videos(folder / "videos", count)

        for command in arguments.commands:
            start_up = run_shards(command, folders[WARM_VIDEOS], SHARDS)
            print(f"{command}, start-up: {start_up.wall:.1f} s wall, {start_up.cpu:.1f} s CPU", flush=True)
            costs = [measure(command, folders[count], names[count], start_up) for count in arguments.videos]
            seconds, memory = np.divide(costs[-1], costs[0])
            print(f"{command}, most over fewest videos: CPU per video {seconds:.2f}, peak memory {memory:.2f}")


if __name__ == "__main__":
    main()
