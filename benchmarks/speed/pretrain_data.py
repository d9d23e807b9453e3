"""How many CPU cores the pretraining loader needs per GPU: from packs, and from the videos themselves.

    python benchmarks/speed/pretrain_data.py [CLIP] [--seconds 20] [--batches 5] [--augment device|cpu]

It runs the loader of `paper/bdd_vits`, the pretraining of `reproduce midway_vits`, with one worker process. The rates
are pairs per second of *CPU time*, of the worker and the training process together, so per core and whatever else the
machine does. They include decoding, drawing or making the views, collation, and the transfer between the processes.
They leave out storage, since the files are in the page cache, and what the GPU does.

The paper's pace is 300 epochs of 70,000 pairs in 66 hours on two A100. Packs are meant to keep it with two cores.
Without CLIP, the sample clip goes to and fro for `--seconds` at 720p, with a key frame every 250 frames.
"""

import argparse
import os
import tempfile
from fractions import Fraction
from itertools import cycle, islice
from pathlib import Path

import av
import torch

from midway_hub.media.samples import sample_clip
from midway_hub.media.video import open_video
from midway_hub.training.data.loader import ClipBatches
from midway_hub.training.data.packs import PackSettings, pack
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.runs.pretraining import open_source
from midway_hub.training.runs.pretraining_config import load_config

KEY_FRAMES = 250
PAPER_PACE = 300 * 70_000 / (66 * 3600) / 2  # pairs per second and A100 (paper Table 10)
PAPER_VISITS = 20  # per GPU and step
MAX_CORES = 2
PACKS = {
    "jpeg pack, 360p": PackSettings(processes=1),
    "h264 pack, 360p": PackSettings(form="h264", processes=1),
    "jpeg pack, full size": PackSettings(short_side=None, processes=1),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("clip", type=Path, nargs="?", help="a video; by default one is made")
    parser.add_argument("--seconds", type=float, default=20, help="length of the clip that is made (default 20)")
    parser.add_argument("--batches", type=int, default=5, help="micro-batches per source (default 5)")
    parser.add_argument("--augment", choices=("device", "cpu"), default="device", help="data.augment (default device)")
    args = parser.parse_args()
    torch.set_num_threads(1)

    with tempfile.TemporaryDirectory(prefix="midway-hub-") as temporary:
        folder = Path(temporary)
        clip = args.clip or make_clip(folder / "clip.mp4", args.seconds)
        with open_video(clip) as video:
            print(f"{clip.name}: {video.width}x{video.height}, {len(video)} frames; data.augment={args.augment}")

        # A visit to the video takes as long as a whole micro-batch from a pack
        rates = {"the video": measure("videos", clip, args.augment, args.batches, visits=1)}
        for number, (name, settings) in enumerate(PACKS.items()):
            pack(clip, folder / str(number), settings)
            rates[name] = measure("pack", folder / str(number), args.augment, args.batches, visits=PAPER_VISITS)

    print(f"\n{'source':22}{'pairs per CPU second':>22}{'over the video':>16}{f'cores for {PAPER_PACE:.0f}/s':>16}")
    for name, rate in rates.items():
        print(f"{name:22}{rate:22.1f}{rate / rates['the video']:16.1f}{PAPER_PACE / rate:16.2f}")
    is_enough = all(PAPER_PACE / rates[name] <= MAX_CORES for name in PACKS)
    print(f"every pack keeps the paper's pace with {MAX_CORES} cores: {'yes' if is_enough else 'NO'}")


def measure(source: str, path: Path, augment: str, batches: int, *, visits: int) -> float:
    """Return the pairs per CPU second of some micro-batches of `visits` visits each."""
    overrides = [f"data.source={source}", f"data.path={path}", f"data.augment={augment}"]
    config = load_config("paper/bdd_vits", [*overrides, "data.pattern='*'", "data.workers=1"])
    pairs = visits * config.data.pairs_per_visit
    run_length = RunLength(steps=batches, steps_per_epoch=batches, batch_size=pairs, visits_per_step=visits)
    loader = ClipBatches(open_source(config), data=config.data, needs=config.needs, seed=0, run_length=run_length)

    started = cpu_seconds()
    count = sum(len(batch["clips"]) for batch in loader.iterate(0, batches))
    return count / (cpu_seconds() - started)


def cpu_seconds() -> float:
    """Return the CPU time of this process and of its workers that have ended."""
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def make_clip(path: Path, seconds: float) -> Path:
    """Encode the bundled clip, to and fro, with few key frames, as cameras do."""
    with open_video(sample_clip()) as reader:
        frames = reader.get_frames(range(len(reader)))
    order = [*range(len(frames)), *range(len(frames) - 2, 0, -1)]
    with av.open(str(path), "w") as container:
        options = {"preset": "fast", "crf": "23", "x264-params": f"keyint={KEY_FRAMES}:min-keyint=25:scenecut=0"}
        stream = container.add_stream("libx264", rate=30, options=options)
        context = stream.codec_context
        context.height, context.width = 720, 1280  # the encoder resizes the frames
        context.pix_fmt = "yuv420p"
        for time_, place in enumerate(islice(cycle(order), round(30 * seconds))):
            frame = av.VideoFrame.from_ndarray(frames[place], format="rgb24")
            frame.pts, frame.time_base = time_, Fraction(1, 30)
            container.mux(stream.encode(frame))
        container.mux(stream.encode(None))
    return path


if __name__ == "__main__":
    main()
