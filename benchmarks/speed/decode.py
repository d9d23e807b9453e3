"""The CPU time of reading every frame, every 4th and every 15th, beside a plain loop over PyAV's frames.

    python benchmarks/speed/decode.py [VIDEO ...] [--repeats 3] [--threads 1]

Both open each video, and give the same frames in RGB. Times are milliseconds of CPU time per frame of the source, so
they hardly depend on what else the machine does; the best of the repeats counts. Only H.264 and HEVC gain from
skipping frames, and only if they have B-frames. Without VIDEO, it makes ten seconds of 720p with x264.
"""

import argparse
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import av
from pretrain_data import make_clip

from midway_hub.media.clip import Reading, VideoClip
from midway_hub.media.video import open_video

STEPS = (1, 4, 15)


def read_ours(path: Path, every: int, threads: int) -> int:
    """Read as the tasks do."""
    opener = partial(open_video, path, num_threads=threads)
    with VideoClip(opener(), opener, Reading(every=every)) as clip:
        return sum(1 for _ in clip)


def read_plain(path: Path, every: int, threads: int) -> int:
    with av.open(str(path)) as container:
        stream = container.streams.best("video")
        stream.codec_context.thread_count = threads
        stream.codec_context.thread_type = "AUTO"
        frames = (frame for number, frame in enumerate(container.decode(stream)) if number % every == 0)
        return sum(1 for frame in frames if frame.to_ndarray(format="rgb24", threads=1).size)


def cpu_seconds(read: Callable[[Path, int, int], int], paths: Sequence[Path], every: int, threads: int) -> float:
    start = time.process_time()
    for path in paths:
        read(path, every, threads)
    return time.process_time() - start


def compare(paths: Sequence[Path], repeats: int, threads: int) -> None:
    frames = sum(read_ours(path, 1, threads) for path in paths)
    print("| every | ours, ms | plain PyAV, ms | ratio |\n| --- | --- | --- | --- |")
    for every in STEPS:
        runs = [[cpu_seconds(read, paths, every, threads) for read in (read_ours, read_plain)] for _ in range(repeats)]
        ours, plain = (1000 * min(times) / frames for times in zip(*runs, strict=True))
        print(f"| {every} | {ours:.2f} | {plain:.2f} | {ours / plain:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("videos", nargs="*", type=Path)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--threads", type=int, default=1, help="decoding threads; 0: one per core")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="midway-hub-") as temporary:
        compare(args.videos or [make_clip(Path(temporary, "clip.mp4"), seconds=10)], args.repeats, args.threads)


if __name__ == "__main__":
    main()
