"""The masks of `segment_motion` and `propagate`: accuracy, flicker and CPU time, beside those of an earlier build.

    python benchmarks/quality/masks.py DAVIS
    python benchmarks/quality/masks.py DAVIS --against ce83d9a6 --tasks propagate

DAVIS has JPEGImages/480p and Annotations/480p. `segment_motion` runs on the videos whose masks are binary, and
`propagate` starts from the first mask. Each build runs in a process of its own, on one thread, and both at once.

J and F are means over the objects, in %. `first` and `last` are J in those quarters of a video. Flicker is 100 - J
between a mask and the next one, which OpenCV's DIS flow brings back to it. The true masks flicker too, by the error of
that flow.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import cv2
import numpy as np
from PIL import Image
from rich.console import Console
from rich.table import Table

import midway_hub as mh
from midway_hub.training.evaluation.propagation_scores import region_similarity, score_frame

ROOT = Path(__file__).resolve().parents[2]
TASKS = ("segment_motion", "propagate")
COLUMNS = ("J", "F", "first", "last", "flicker")
BINARY = 255  # the value of the object in a binary mask


def annotations(video: Path) -> list[Path]:
    return sorted((video.parents[2] / "Annotations/480p" / video.name).glob("*.png"))


def videos_of(davis: Path, task: str) -> Iterator[Path]:
    for video in sorted((davis / "JPEGImages/480p").iterdir()):
        if task == "propagate" or np.max(Image.open(annotations(video)[0])) == BINARY:
            yield video


def predict(davis: Path, tasks: Sequence[str], out: Path) -> None:
    """Save the labels and the CPU seconds of every task and video."""
    for task in tasks:
        for number, video in enumerate(videos_of(davis, task)):
            prompts = [annotations(video)[0]] if task == "propagate" else []
            if not number:
                getattr(mh, task)(video, *prompts, end=2, progress=False)  # loads the networks
            start = time.process_time()
            labels = getattr(mh, task)(video, *prompts, progress=False).labels
            np.savez_compressed(out / f"{task}_{video.name}", labels=labels, seconds=time.process_time() - start)


def flow_targets(video: Path) -> list[np.ndarray]:
    """Return where each pixel of every frame but the last is in the next one, (H, W, 2)."""
    frames = [cv2.imread(str(file), cv2.IMREAD_GRAYSCALE) for file in sorted(video.glob("*.jpg"))]
    pixels = np.indices(frames[0].shape, np.float32)[::-1].transpose(1, 2, 0)
    dis = cv2.DISOpticalFlow_create(cv2.DISOPTICAL_FLOW_PRESET_FAST)
    return [np.ascontiguousarray(pixels + dis.calc(first, second, None)) for first, second in pairwise(frames)]


def score(labels: np.ndarray, truth: np.ndarray, targets: Sequence[np.ndarray], task: str) -> np.ndarray:
    """Return the `COLUMNS` of every object, (objects, 5)."""
    ids = [each for each in np.unique(truth[0]).tolist() if each]
    scored = slice(1, -1) if task == "propagate" else slice(None)  # as in DAVIS's protocols
    pairs = zip(labels[scored], truth[scored], strict=True)
    j, f = np.array([score_frame(*pair, ids) for pair in pairs]).swapaxes(0, 1)
    first, *_, last = (quarter.mean(0) for quarter in np.array_split(j, 4))

    flicker = []
    for (current, following), target in zip(pairwise(labels), targets, strict=True):
        brought_back = cv2.remap(following, target, None, cv2.INTER_NEAREST, borderMode=cv2.BORDER_REPLICATE)
        flicker.append([1 - region_similarity(current == each, brought_back == each) for each in ids])
    return 100 * np.stack([j.mean(0), f.mean(0), first, last, np.mean(flicker, 0)], 1)


def table(davis: Path, task: str, builds: dict[str, Path]) -> Table:
    result = Table("video", *COLUMNS, "of the truth", "seconds", title=f"{task}: {', then '.join(builds)}")

    def add_row(name: str, scores: np.ndarray, seconds: np.ndarray) -> None:
        *of_builds, of_truth = scores.mean(1)
        columns = [*np.transpose(of_builds), of_truth[-1:], seconds]
        result.add_row(name, *(" → ".join(f"{value:.1f}" for value in column) for column in columns))

    all_scores = []
    all_seconds = []
    for video in videos_of(davis, task):
        truth = np.stack([np.array(Image.open(file)) for file in annotations(video)])
        truth = (truth > 0).astype(np.uint8) if truth[0].max() == BINARY else truth
        targets = flow_targets(video)
        stored = [dict(np.load(folder / f"{task}_{video.name}.npz")) for folder in builds.values()]
        labels = [*(each["labels"] for each in stored), truth]
        all_scores.append(np.stack([score(each, truth, targets, task) for each in labels]))
        all_seconds.append(np.array([each["seconds"] for each in stored]))
        add_row(video.name, all_scores[-1], all_seconds[-1])
    add_row("all", np.concatenate(all_scores, 1), np.sum(all_seconds, 0))
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("davis", type=Path)
    parser.add_argument("--against", metavar="REV", help="commit, tag or branch of an earlier build")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--predict", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.predict:
        predict(options.davis, options.tasks, options.predict)
        return

    with tempfile.TemporaryDirectory() as work:
        sources = {"this build": ROOT}
        if options.against:
            packed = subprocess.run(["git", "archive", options.against], cwd=ROOT, stdout=subprocess.PIPE, check=True)
            subprocess.run(["tar", "-x", "-C", work], input=packed.stdout, check=True)
            sources = {options.against: Path(work), **sources}

        builds = {name: Path(tempfile.mkdtemp(dir=work)) for name in sources}
        command = [sys.executable, __file__, options.davis, "--tasks", *options.tasks, "--predict"]
        processes = [
            subprocess.Popen(
                [*command, builds[name]], env=os.environ | {"PYTHONPATH": str(path), "OMP_NUM_THREADS": "1"}
            )
            for name, path in sources.items()
        ]
        exit_codes = [process.wait() for process in processes]
        if any(exit_codes):
            raise SystemExit("a build has failed; see above")
        for task in options.tasks:
            Console(width=140).print(table(options.davis, task, builds))


if __name__ == "__main__":
    main()
