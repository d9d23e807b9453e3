"""How fast pairs come from shards behind a server, as a ratio to the same shards as local files.

    python benchmarks/speed/remote_data.py [--latency 50] [--shards 8] [--videos 8] [--rounds 3] [--workers 1]

A loopback HTTP server in a process of its own waits `--latency` milliseconds before every answer. One pass over the
shards is read as training reads it: by reading processes, two shards mixed, the next ones fetched ahead. `far` starts
with an empty cache each time, `cached` finds all shards in it. Pairs per second count from the first micro-batch on;
what that one took is told beside it. The three take turns, and the ratios are of the medians.
"""

import argparse
import io
import re
import statistics
import tarfile
import tempfile
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing import get_context
from pathlib import Path

import av
import numpy as np
import torch
from PIL import Image

from midway_hub.media.video import open_video
from midway_hub.samples import sample_clip
from midway_hub.training.data.loader import ClipBatches
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.sources import build_source
from midway_hub.training.data.views import ViewSettings
from midway_hub.training.engine.protocol import RunLength

PAIRS, VISITS = 4, 4
VIEWS = ViewSettings(global_size=32, local_size=32, dense_size=32, local_count=1, initial_area=None)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--latency", type=float, default=50, help="milliseconds before every answer (default 50)")
    parser.add_argument("--shards", type=int, default=8, help="default 8")
    parser.add_argument("--videos", type=int, default=8, help="of a shard (default 8)")
    parser.add_argument("--rounds", type=int, default=3, help="passes of each kind (default 3)")
    parser.add_argument("--workers", type=int, default=1, help="reading processes (default 1)")
    args = parser.parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory(prefix="midway-hub-") as temporary:
        folder = Path(temporary) / "shards"
        folder.mkdir()
        size = write_shards(folder, args.shards, args.videos)
        print(f"{args.shards} shards of {args.videos} videos, {size / 1e6:.1f} MB each; {args.latency:g} ms latency")
        context = get_context("spawn")
        ours, theirs = context.Pipe()
        server = context.Process(target=serve, args=(folder, args.latency / 1000, theirs), daemon=True)
        server.start()
        try:
            far = f"http://127.0.0.1:{ours.recv()}/{{00..{args.shards - 1:02d}}}.tar"
            measure({"local": str(folder), "far": far, "cached": far}, folder, args.rounds, args.workers)
        finally:
            server.terminate()
            server.join()


def write_shards(folder: Path, shards: int, videos: int) -> int:
    """Write tar shards of the bundled clip at 180 pixels, again and again; returns the bytes of one."""
    with open_video(sample_clip()) as reader:
        frames = reader.get_frames(range(min(60, len(reader))))
    clip = io.BytesIO()
    with av.open(clip, "w", format="mp4") as container:
        stream = container.add_stream("libx264", rate=30, options={"g": "12", "preset": "veryfast"})
        stream.width, stream.height, stream.pix_fmt = 320, 180, "yuv420p"
        for frame in frames:
            small = np.asarray(Image.fromarray(frame).resize((320, 180)))
            container.mux(stream.encode(av.VideoFrame.from_ndarray(small, format="rgb24")))
        container.mux(stream.encode(None))
    for shard in range(shards):
        with tarfile.open(folder / f"{shard:02d}.tar", "w") as tar:
            for video in range(videos):
                member = tarfile.TarInfo(f"{shard:02d}_{video:03d}.mp4")
                member.size = len(clip.getvalue())
                tar.addfile(member, io.BytesIO(clip.getvalue()))
    return (folder / "00.tar").stat().st_size


def measure(paths: dict[str, str], folder: Path, rounds: int, workers: int) -> None:
    """Read a pass of each kind in turn, and print pairs per second."""
    rates: dict[str, list[float]] = {name: [] for name in paths}
    firsts: dict[str, list[float]] = {name: [] for name in paths}
    for turn in range(rounds):
        for name, path in paths.items():
            cache = folder.parent / f"cache{turn}"
            first, rate = read_pass(path, cache, workers)
            firsts[name].append(first)
            rates[name].append(rate)
    local = statistics.median(rates["local"])
    print(f"{'shards':8}{'pairs/s':>10}{'over local':>12}{'first micro-batch, s':>22}")
    for name, found in rates.items():
        rate = statistics.median(found)
        print(f"{name:8}{rate:10.1f}{rate / local:12.2f}{statistics.median(firsts[name]):22.2f}")


def read_pass(path: str, cache: Path, workers: int) -> tuple[float, float]:
    """Read all videos once; returns seconds to the first micro-batch, and pairs per second after it."""
    settings = DataSettings(
        source="webdataset", path=path, cache=cache, mixed_shards=2, pairs_per_visit=PAIRS, workers=workers
    )
    source = build_source(settings)
    steps = len(source) // VISITS
    length = RunLength(steps=steps, steps_per_epoch=steps, batch_size=VISITS * PAIRS, visits_per_step=VISITS)
    batches = ClipBatches(source, data=settings, needs=VIEWS.needs(), seed=0, run_length=length)
    started = time.perf_counter()
    reading = batches.iterate(0, steps)
    next(reading)
    first = time.perf_counter()
    for _ in reading:
        pass
    return first - started, (steps - 1) * VISITS * PAIRS / (time.perf_counter() - first)


def serve(folder: Path, latency: float, told: object) -> None:
    """Serve files with ranges, each answer after a wait; sends the port through a pipe."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def log_message(self, *args: object) -> None:
            pass

        def do_GET(self) -> None:
            time.sleep(latency)
            data = (folder / self.path.strip("/")).read_bytes()
            asked = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
            part = data[int(asked[1]) : int(asked[2]) + 1] if asked else data
            self.send_response(206 if asked else 200)
            self.send_header("Content-Length", str(len(part)))
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(part)

        do_HEAD = do_GET  # noqa: N815

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    told.send(server.server_address[1])  # type: ignore[attr-defined]
    server.serve_forever()


if __name__ == "__main__":
    main()
