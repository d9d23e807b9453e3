"""The accuracy of examples/train_on_features.py over three seeds, beside ridge regressions on the same stored files.

    python benchmarks/quality/stored_features.py ACTIONS/night ACTIONS/gestures

Each folder has the videos as train/CLASS/NAME.mp4 and test/CLASS/NAME.mp4. Their features are kept in --out, so a
second run does not compute them again.
"""

import argparse
import shutil
from collections.abc import Callable
from contextlib import chdir
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

import midway_hub as mh
from midway_hub.cli import app

EXAMPLE = Path(__file__).resolve().parents[2] / "examples/train_on_features.py"
SEEDS = 3
PENALTY = 0.3  # per standardised input of a ridge regression


def run_example(seed: int) -> dict[str, Any]:
    names: dict[str, Any] = {}
    exec(EXAMPLE.read_text(encoding="utf-8").replace("manual_seed(0)", f"manual_seed({seed})"), names)
    return names


def ridge_accuracy(summary: Callable[[dict[str, Any]], Tensor]) -> float:
    train, test = (mh.FeatureDataset("features", table="labels.csv", split=split) for split in ("train", "test"))
    known, unknown = (torch.stack([summary(item) for item in data]).double() for data in (train, test))
    known, unknown = ((rows - known.mean(0)) / (known.std(0) + 1e-6) for rows in (known, unknown))
    targets = F.one_hot(torch.tensor(train.labels)).double()
    weights = torch.linalg.solve(
        known.T @ known + PENALTY * known.shape[1] * torch.eye(known.shape[1]), known.T @ targets
    )
    return ((unknown @ weights).argmax(1) == torch.tensor(test.labels)).float().mean().item()


def accuracies() -> dict[str, float]:
    """Score the example and the baselines on the files in the current folder."""
    runs = [run_example(seed) for seed in range(SEEDS)]
    speeds = runs[0]["speeds"]
    return {
        "the example": sum(run["correct"].float().mean().item() for run in runs) / SEEDS,
        "ridge on its speeds": ridge_accuracy(lambda item: speeds(item["latents"][None])[0].mean(0).sqrt()),
        "ridge on the mean latents": ridge_accuracy(lambda item: item["latents"].mean(0).flatten()),
        "ridge on the mean CLS token": ridge_accuracy(lambda item: item["cls"].mean(0)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folders", type=Path, nargs="+")
    parser.add_argument("--dtype", default="int8", help="of the features")
    parser.add_argument("--out", type=Path, default=Path("runs/stored_features"))
    options = parser.parse_args()

    for folder in options.folders:
        work = options.out / folder.name
        arguments = f"--motion --keep cls --sample-fps 10 --dtype {options.dtype}".split()
        app(["features", str(folder), *arguments, "-o", str(work / "features")], standalone_mode=False)
        videos = [video.relative_to(folder) for video in sorted(folder.glob("*/*/*.mp4"))]
        rows = [f"{video.as_posix()},{video.parts[1]},{video.parts[0]}" for video in videos]
        (work / "labels.csv").write_text("\n".join(["path,label,split", *rows]), encoding="utf-8")
        shutil.copyfile(folder / videos[0], work / "clip.mp4")
        with chdir(work):
            for name, accuracy in accuracies().items():
                print(f"{folder.name}, {name}: {accuracy:.0%}", flush=True)


if __name__ == "__main__":
    main()
