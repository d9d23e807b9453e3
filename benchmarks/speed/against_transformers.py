"""The default model's speed over that of transformers' DINOv2-small, which has the same encoder.

    python benchmarks/speed/against_transformers.py                   # encoding, preprocessing, loading
    python benchmarks/speed/against_transformers.py --videos FOLDER   # also `features`, over a script with PyAV

Both run in float32 at the same size, in turn. Figures are medians. Only `from_pretrained` includes loading the models,
from the cache.
"""

import argparse
import time
from collections.abc import Iterator
from functools import partial
from itertools import islice
from pathlib import Path

import av
import numpy as np
import torch
from encode import Case, medians
from everything import processor
from transformers import AutoImageProcessor, AutoModel
from transformers.utils.logging import disable_progress_bar

import midway_hub as mh
from midway_hub._utils import console

MODEL = "midway_dinov2_v3"
BASELINE = "facebook/dinov2-small"
SHAPES = ((1, 3, 224, 224), (4, 3, 224, 406), (1, 3, 336, 588))
FRAME_SHAPES = ((1, 1080, 1920, 3), (8, 1080, 1920, 3), (1, 240, 320, 3), (8, 240, 320, 3))  # for the processor
SHORT_SIDE = 224  # pixels that the processors resize to
PROCESSOR_ROUNDS = 51
NUM_VIDEOS = 20
BATCH_SIZE = 8  # frames, of the script


def processor_cases(net: mh.MidwayNetwork, shape: tuple[int, ...]) -> dict[str, Case]:
    frames = list(np.random.default_rng(0).integers(256, size=shape, dtype=np.uint8))
    ours = net.image_processor.with_short_side(SHORT_SIDE)
    height, width = ours.resized(frames[0].shape[:2])
    size = {"height": height, "width": width}
    baseline = AutoImageProcessor.from_pretrained(BASELINE, size=size, do_center_crop=False)
    return {"ours": partial(ours, frames), "baseline": partial(baseline, frames, return_tensors="pt")}


def feature_cases(net: mh.MidwayNetwork, baseline: torch.nn.Module, videos: list[Path], every: int) -> dict[str, Case]:
    image_processor = AutoImageProcessor.from_pretrained(BASELINE, do_center_crop=False)
    grids = {video: mh.features(video, model=net, end=1, progress=False).features.shape[-2:] for video in videos}

    def script() -> None:
        for video, (rows, columns) in grids.items():
            with av.open(video) as container:
                frames = [each.to_ndarray(format="rgb24") for each in islice(container.decode(video=0), 0, None, every)]
            size = {"height": rows * net.patch_size, "width": columns * net.patch_size}
            pixels = image_processor(frames, size=size, return_tensors="pt")["pixel_values"]
            torch.cat([baseline(batch).last_hidden_state for batch in pixels.split(BATCH_SIZE)]).numpy()

    def function() -> None:
        for video in videos:
            mh.features(video, model=net, every=every, progress=False)

    return {"ours": function, "baseline": script}


def comparisons(options: argparse.Namespace) -> Iterator[tuple[str, dict[str, Case], int]]:
    """Yield the title, the two cases and the number of rounds of each comparison."""
    net = mh.MidwayNetwork.from_pretrained(MODEL)
    baseline = AutoModel.from_pretrained(BASELINE)
    for shape in SHAPES:
        images = torch.randn(shape)
        cases = {"ours": partial(net.encode, images), "baseline": partial(baseline, images)}
        yield f"net.encode, {shape[0]} of {shape[2]}×{shape[3]}", cases, options.rounds
    for shape in FRAME_SHAPES:
        yield f"processor, {shape[0]} of {shape[1]}×{shape[2]}", processor_cases(net, shape), PROCESSOR_ROUNDS

    cases = {
        "ours": partial(mh.MidwayNetwork.from_pretrained, MODEL),
        "baseline": partial(AutoModel.from_pretrained, BASELINE),
    }
    yield "from_pretrained", cases, options.rounds

    if options.videos:
        videos = sorted(options.videos.rglob("*.mp4"))[:NUM_VIDEOS]
        yield f"features, {len(videos)} videos", feature_cases(net, baseline, videos, options.every), 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--videos", type=Path, help=f"a folder, whose first {NUM_VIDEOS} MP4 files are read")
    parser.add_argument("--every", type=int, default=5, help="read every n-th frame")
    parser.add_argument("--threads", type=int, nargs="+", default=[1, 2])
    parser.add_argument("--rounds", type=int, default=7, help="of net.encode and from_pretrained")
    parser.add_argument("--cpu-time", action="store_true", help="measure CPU time, as on a busy machine")
    options = parser.parse_args()
    clock = time.process_time if options.cpu_time else time.perf_counter

    torch.set_grad_enabled(False)
    disable_progress_bar()
    rows = []
    for title, cases, rounds in comparisons(options):
        for threads in options.threads:
            torch.set_num_threads(threads)
            ours, baseline = medians(cases, rounds, torch.device("cpu"), clock, warm_up=rounds > 1).values()
            rows.append([title, str(threads), f"{ours:.4f}", f"{baseline:.4f}", f"{baseline / ours:.2f}"])
    console.table(processor(), ["what", "threads", "seconds", "transformers", "speed-up"], rows)


if __name__ == "__main__":
    main()
