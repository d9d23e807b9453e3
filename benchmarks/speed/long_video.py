"""Features of a long video, against decoding alone, computing alone, and plain loops with timm, in one run.

    python benchmarks/speed/long_video.py                          # a made clip of 720p, 600 frames
    python benchmarks/speed/long_video.py --frames 36000 --every 30 --rounds 1      # twenty minutes
    python benchmarks/speed/long_video.py --frames 20400 --memory 500
    python benchmarks/speed/long_video.py --tasks flow segment     # peak memory
    python benchmarks/speed/long_video.py --video holiday.mp4 --device cuda

`features` decodes the next frames while a batch is computed, so that it comes near the slower of the two wherever
these do not want the same cores. All see frames at 224 pixels. The plain loops read by PyAV and, where it is installed,
by torchcodec. `--memory N` watches what the process holds while every frame goes through the bundled network, and while
the video is opened, read and closed N times. `--tasks` reports the peak memory of top-level functions with their
defaults, after a tenth of the frames and after all.
"""

from __future__ import annotations

import argparse
import importlib.util
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import av
import torch
from encode import medians, process_memory, timm_vit
from moving_blocks import moving_blocks
from rich.console import Console
from rich.table import Table

import midway_hub
from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.inference import extract_features
from midway_hub.media.video import open_video
from midway_hub.media.video.writer import write_video

BATCH = 8
TASKS = ("flow", "segment", "track", "embed", "motion")


def made_clip(folder: Path, frames: int) -> Path:
    """Write moving blocks of 720p; what is longer than 600 frames repeats them, without compressing them again."""
    short = folder / "short.mp4"
    write_video(short, moving_blocks(min(frames, 600), 720, 1280, block=16, step=4), fps=30)
    if frames <= 600:
        return short
    with av.open(str(short)) as source, av.open(str(folder / "long.mp4"), "w") as sink:
        stream = source.streams.video[0]
        copy = sink.add_stream_from_template(stream)
        for turn in range(frames // 600):
            source.seek(0)
            for packet in source.demux(stream):
                if packet.size:
                    packet.pts, packet.dts = (time + turn * stream.duration for time in (packet.pts, packet.dts))
                    packet.stream = copy
                    sink.mux(packet)
    return folder / "long.mp4"


def features(
    net: MidwayNetwork, video: Path, every: int, side: int = 224, note: Callable[[Any], None] | None = None
) -> None:
    """Extract CLS tokens into a folder that is thrown away."""
    with tempfile.TemporaryDirectory() as folder:
        processor = net.image_processor.with_short_side(side)
        options: dict[str, Any] = {"processor": processor, "batch": BATCH, "every": every, "keep": ("cls",)}
        extract_features(net, video, folder, progress=note, **options)


def read_by_pyav(video: Path, every: int) -> Iterator[torch.Tensor]:
    """Yield (B, 3, H, W) uint8 batches."""
    frames = []
    with av.open(str(video)) as container:
        for number, frame in enumerate(container.decode(video=0)):
            if number % every:
                continue
            frames.append(torch.from_numpy(frame.to_ndarray(format="rgb24")))
            if len(frames) == BATCH:
                yield torch.stack(frames).movedim(-1, 1)
                frames.clear()
    if frames:
        yield torch.stack(frames).movedim(-1, 1)


def read_by_torchcodec(video: Path, every: int) -> Iterator[torch.Tensor]:
    """Yield (B, 3, H, W) uint8 batches."""
    from torchcodec.decoders import VideoDecoder

    decoder = VideoDecoder(str(video), num_ffmpeg_threads=0)
    for start in range(0, len(decoder), BATCH * every):
        yield decoder.get_frames_in_range(start, min(start + BATCH * every, len(decoder)), every).data


def plain_loop(
    read: Callable[[Path, int], Iterator[torch.Tensor]], video: Path, every: int, device: torch.device
) -> Callable[[], None]:
    """What one would write first: read a batch, compute it, read the next."""
    bare = timm_vit(224, 400).to(device)

    @torch.inference_mode()
    def run() -> None:
        for frames in read(video, every):
            bare.forward_features(_small(frames.to(device)))

    return run


def _small(frames: torch.Tensor) -> torch.Tensor:
    pixels = frames.float() / 127.5 - 1
    return torch.nn.functional.interpolate(pixels, (224, 400), mode="bilinear", antialias=True)


def memory_over_frames(video: Path) -> str:
    """Every frame through the bundled network: what the process holds early, and at the end."""
    early = 0

    def note(state: Any) -> None:
        nonlocal early
        if not early and state.total and state.done * 20 >= state.total:
            early = process_memory("VmRSS") // 1024

    features(MidwayNetwork.from_pretrained("midway_pico"), video, 1, 96, note)
    late = process_memory("VmRSS") // 1024
    return f"every frame through the bundled network: {early} MiB after a twentieth of them, {late} MiB after all"


def memory_of_task(task: str, video: Path, device: str) -> str:
    """Stream a top-level function's results and draw them; return the peak memory early and at the end."""
    peaks = {}

    def note(step: str, done: int, total: int) -> None:
        if done in (total // 10, total):
            peaks[done] = process_memory("VmHWM") // 1024

    for result in getattr(midway_hub, task)(video, device=device, stream=True, progress=note):
        if hasattr(result, "plot"):
            result.plot()
    return f"{task}: peak " + ", ".join(f"{peak} MiB after {done} frames" for done, peak in peaks.items())


def memory_over_videos(video: Path, times: int) -> str:
    """A video opened, read and closed: what the process holds early, and at the end."""
    early = 0
    for number in range(times):
        with open_video(video) as reader:
            reader.get_frames([0, 10])
        if number == times // 10:
            early = process_memory("VmRSS") // 1024
    late = process_memory("VmRSS") // 1024
    return f"a video opened {times} times: {early} MiB after a tenth of them, {late} MiB after all"


def speed(video: Path, every: int, rounds: int, device: torch.device) -> Table:
    """Time all ways in turn."""
    net = MidwayNetwork(MidwayConfig()).eval().to(device)
    images = torch.randn(BATCH, 3, 224, 400, device=device)
    with open_video(video) as reader:
        batches = -(-len(range(0, len(reader), every)) // BATCH)

    def decode() -> None:
        with open_video(video) as reader:
            for _ in reader.iterate(step=every, batch=BATCH):
                pass

    @torch.inference_mode()
    def compute() -> None:
        for _ in range(batches):
            net.encode(images)

    cases = {"features": lambda: features(net, video, every), "decoding alone": decode, "computing alone": compute}
    cases["plain loop, PyAV and timm"] = plain_loop(read_by_pyav, video, every, device)
    if importlib.util.find_spec("torchcodec"):
        cases["plain loop, torchcodec and timm"] = plain_loop(read_by_torchcodec, video, every, device)
    seconds = medians(cases, rounds, device, warm_up=rounds > 1)
    slower = max(seconds["decoding alone"], seconds["computing alone"])
    table = Table("what", "seconds", "over the slower part", title=f"{batches * BATCH} frames of a video, ViT-S")
    for name, taken in seconds.items():
        table.add_row(name, f"{taken:.1f}", f"{taken / slower:.2f}")
    return table


def main() -> None:
    """Make a clip, and measure speed or memory."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--video", type=Path)
    parser.add_argument("--frames", type=int, default=600, help="of the made clip, above 600 in steps of 600")
    parser.add_argument("--every", type=int, default=5)
    parser.add_argument("--device", default="cpu")
    parser.add_argument("--rounds", type=int, default=3, help="timed runs of every case; one is without a warm-up")
    parser.add_argument("--memory", type=int, metavar="N", help="watch memory instead, and open the video N times")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, help="report the peak memory of these instead")
    wanted = parser.parse_args()
    torch.manual_seed(0)
    with tempfile.TemporaryDirectory() as folder:
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:  # so that making the clip does not count as memory
            video = wanted.video or pool.submit(made_clip, Path(folder), wanted.frames).result()
        if wanted.tasks:
            for task in wanted.tasks:
                with ProcessPoolExecutor(1, get_context("spawn")) as pool:  # a peak is that of a whole process
                    print(pool.submit(memory_of_task, task, video, wanted.device).result(), flush=True)
        elif wanted.memory:
            print(memory_over_frames(video), memory_over_videos(video, wanted.memory), sep="\n")
        else:
            table = speed(video, wanted.every, wanted.rounds, torch.device(wanted.device))
            Console(width=110).print(table)


if __name__ == "__main__":
    main()
