"""Segmentation with the encoder on keyframes against the encoder on every frame: mIoU and time, in one run.

    python benchmarks/quality/keyframes.py camvid/train camvid/val [--keyframes 5 10] [--model dinov2_small]

Both folders contain `images/` and `labels/`. A head is fitted to the first; the second is the consecutive frames of a
video. "Held" repeats the labels of every N-th frame without any flow. The methods take turns frame by frame, so that a
busy machine slows all alike; times are CPU seconds and include preprocessing.
"""

import argparse
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import numpy as np

import midway_hub as mh
from midway_hub import MidwayNetwork
from midway_hub.inference.masks.keyframes import DEFAULT_INTERVAL
from midway_hub.media.finding import files_in
from midway_hub.media.labels import read_label_map
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.segmentation import fit_examples


def fit(net: MidwayNetwork, examples: Path, classes: int) -> MidwayNetwork:
    """Fit a head to the first `classes` label values, so that void is not learned as a class."""
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        for name in ("images", "labels"):
            (folder / name).symlink_to((examples / name).resolve())
        (folder / "classes.txt").write_text("".join(f"class {number}\n" for number in range(classes)), encoding="utf-8")
        return fit_examples(net, folder)


def confusion(truth: np.ndarray, labels: np.ndarray, classes: int) -> np.ndarray:
    """Count pixels by true and predicted class; true values from `classes` on are ignored."""
    size = 256  # every value of a label map
    counts = np.bincount(truth.ravel().astype(int) * size + labels.ravel(), minlength=size**2)
    return counts.reshape(size, size)[:classes]


def mean_iou(counts: np.ndarray) -> float:
    """Return the mIoU in percent over the classes that occur."""
    hits = counts.diagonal()
    true = counts.sum(1)
    union = true + counts.sum(0)[: len(counts)] - hits
    return float(100 * (hits[true > 0] / union[true > 0]).mean())


def compare(net: MidwayNetwork, video: Path, intervals: list[int], classes: int) -> None:
    """Print mIoU and speed of every interval."""
    images = files_in(video / "images")
    streams = {
        interval: (
            each.labels for each in mh.segment(images, model=net, keyframes=interval, stream=True, progress=False)
        )
        for interval in (1, *intervals)
    }
    mh.segment(images[:2], model=net, keyframes=2)  # loads the flow head, and warms up

    seconds = defaultdict(float)
    counts = defaultdict(int)
    held = {}
    for number, image in enumerate(images):
        truth = read_label_map(video / "labels" / f"{image.stem}.png")
        for interval, stream in streams.items():
            started = time.process_time()
            labels = next(stream)
            seconds[interval] += time.process_time() - started
            counts[interval, "flow"] += confusion(truth, labels, classes)
            if interval == 1:
                held |= {each: labels for each in streams if number % each == 0}
            counts[interval, "held"] += confusion(truth, held[interval], classes)

    print(f"{len(images)} frames\n{'keyframes':>9} {'mIoU':>6} {'held':>6} {'s/frame':>8} {'speed-up':>9}")
    for interval in streams:
        scores = " ".join(f"{mean_iou(counts[interval, method]):6.1f}" for method in ("flow", "held"))
        print(f"{interval:9d} {scores} {seconds[interval] / len(images):8.2f} {seconds[1] / seconds[interval]:8.1f}x")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("examples", type=Path, help="labelled images to fit the head to")
    parser.add_argument("video", type=Path, help="labelled consecutive frames")
    parser.add_argument("--model", default=DEFAULT_CHECKPOINT)
    parser.add_argument("--keyframes", type=int, nargs="+", default=[DEFAULT_INTERVAL], help="intervals to compare")
    parser.add_argument("--classes", type=int, default=11, help="label values from this one on are void")
    arguments = parser.parse_args()
    net = fit(MidwayNetwork.from_pretrained(arguments.model), arguments.examples, arguments.classes)
    compare(net, arguments.video, arguments.keyframes, arguments.classes)


if __name__ == "__main__":
    main()
