"""Time and peak memory of the default tasks on one CPU core, beside an earlier build.

    python benchmarks/speed/cpu_tasks.py VIDEO.mp4 --against fa807db2
    python benchmarks/speed/cpu_tasks.py VIDEO.mp4 --against fa807db2 --tasks flow --heights 180

The video is resized to each height. Every case runs in one new process per build, and the two take turns. Times are
medians of CPU time, decoding included, which other programs disturb less than the clock. It needs Linux.
"""

import argparse
import re
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import numpy as np
import psutil
from other_process import Case, OtherProcess, serve
from PIL import Image
from video_tasks import BASELINES, TASKS

import midway_hub as mh
from midway_hub.media.video.writer import write_video

ROOT = Path(__file__).resolve().parents[2]
OUR_TASKS = [name for name in TASKS if name not in BASELINES]
FRAMES = {180: 65, 360: 17, 1080: 11}  # by height


def write_resized(video: Path, height: int, out: Path) -> None:
    with mh.open_video(video) as reader:
        size = (2 * round(height * reader.width / reader.height / 2), height)
        frames = reader.get_frames(range(FRAMES[height]))
    write_video(out, (np.asarray(Image.fromarray(frame).resize(size)) for frame in frames), fps=25)


def build_case(name: str, video: Path) -> Case:
    with mh.open_video(video) as reader:
        return partial(TASKS[name](video, "cpu"), len(reader))


def cpu_seconds(process: OtherProcess) -> float:
    """Run the prepared case, and return the CPU time of all of its threads."""
    observed = psutil.Process(process.pid)
    before = sum(observed.cpu_times()[:2])
    process()
    return sum(observed.cpu_times()[:2]) - before


def peak_megabytes(process: OtherProcess) -> float:
    (kilobytes,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())
    return int(kilobytes) / 1000


def compare(name: str, video: Path, earlier: Path, rounds: int) -> tuple[list[float], list[float]]:
    """Return the seconds and the megabytes of this build and of the earlier one."""
    command = [sys.executable, __file__, str(video), "--serve"]
    with ExitStack() as stack:
        builds = [
            stack.enter_context(closing(OtherProcess(command, PYTHONPATH=str(folder), OMP_NUM_THREADS="1")))
            for folder in (ROOT, earlier)
        ]
        if not all(process.prepare(name) for process in builds):
            raise SystemExit(f"{name} failed: see above")
        timings = [[cpu_seconds(process) for process in builds] for _ in range(rounds)]
        return [*map(statistics.median, zip(*timings, strict=True))], [*map(peak_megabytes, builds)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("video", type=Path, help=f"it needs {max(FRAMES.values())} frames")
    parser.add_argument("--against", metavar="REV", help="commit, tag or branch of the earlier build")
    parser.add_argument("--tasks", nargs="+", choices=OUR_TASKS, default=OUR_TASKS)
    parser.add_argument("--heights", nargs="+", type=int, choices=FRAMES, default=list(FRAMES))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        serve({name: partial(build_case, name, options.video) for name in OUR_TASKS})
        return
    if options.against is None:
        parser.error("--against names the earlier build")

    print("| task | height | ms per frame | speed-up | MB | memory, relative |\n| --- | --- | --- | --- | --- | --- |")
    with tempfile.TemporaryDirectory() as folder:
        archive = subprocess.run(["git", "archive", options.against], cwd=ROOT, stdout=subprocess.PIPE, check=True)
        subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
        for height in options.heights:
            video = Path(folder) / f"{height}.mp4"
            write_resized(options.video, height, video)
            for name in options.tasks:
                (seconds, seconds_before), (memory, memory_before) = compare(name, video, Path(folder), options.rounds)
                print(
                    f"| {name} | {height} | {1000 * seconds / FRAMES[height]:.0f} | {seconds_before / seconds:.2f} "
                    f"| {memory:.0f} | {memory / memory_before:.2f} |",
                    flush=True,
                )


if __name__ == "__main__":
    main()
