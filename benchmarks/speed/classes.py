"""CPU time and peak memory of the command `segment` on a 1080p video, for each set of classes.

    python benchmarks/speed/classes.py [--frames 21] [--rounds 2]

The video is a shot of the sample clip, enlarged. Every run has a process of its own, and imports are not timed.
"""

import argparse
import json
import resource
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from PIL import Image

FIRST_FRAME = 140
SIZE = (1920, 1080)
CASES = {
    "midway_dinov2_v2": ["--model", "midway_dinov2_v2"],
    "default": [],
    "all classes": ["--classes", "all"],
}


def write_clip(path: Path, count: int) -> None:
    from midway_hub import open_video, sample_clip
    from midway_hub.media.video.writer import write_video

    with open_video(sample_clip()) as video:
        frames = video.get_frames(range(FIRST_FRAME, FIRST_FRAME + count))
        write_video(path, (np.array(Image.fromarray(frame).resize(SIZE)) for frame in frames), fps=video.fps)


def measure(video: str, arguments: list[str]) -> None:
    """Run the command in this process, and print its CPU time and the peak memory as the last line."""
    import midway_hub.jobs.segmentation  # noqa: F401
    from midway_hub.cli import app

    start = time.process_time()
    app(["segment", video, "-o", f"{video}.out.mp4", *arguments], standalone_mode=False)
    print(json.dumps([time.process_time() - start, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss]))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--frames", type=int, default=21)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--measure", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        measure(options.measure[0], CASES[options.measure[1]])
        return

    results: dict[str, list[list[float]]] = {case: [] for case in CASES}
    with TemporaryDirectory() as folder:
        video = Path(folder, "video.mp4")
        write_clip(video, options.frames)
        for case in [*CASES] * options.rounds:
            output = subprocess.check_output([sys.executable, __file__, "--measure", video, case], text=True)
            results[case].append(json.loads(output.splitlines()[-1]))

    for case, runs in results.items():
        seconds, memory = np.min(runs, 0) / np.min(results["default"], 0)
        print(f"{case:20} time {seconds:.2f}  memory {memory:.2f}")


if __name__ == "__main__":
    main()
