"""How well a ridge regression reads real actions, such as steering, from motion latents, embeddings and flow.

    python benchmarks/quality/signals.py SIGNALS/car SIGNALS/humanoid

Each folder has train/ and test/, with NAME.mp4 and NAME.csv. After a header and an index column, row t of the table
belongs to the frames t and t + 1. The score is R² over all test rows, averaged over the columns.
"""

import argparse
from collections.abc import Callable
from functools import partial
from pathlib import Path

import cv2
import numpy as np

import midway_hub as mh

MODELS = ("midway_dinov2_v3", "midway_dinov2_v2", "midway_dino_s16")
SIDE = 224  # pixels
GRID = 16  # cells per side that flow is pooled to
PENALTIES = np.logspace(-2, 2, 9)

Features = Callable[[np.ndarray], np.ndarray]


def pooled_dis(frames: np.ndarray) -> np.ndarray:
    pairs = mh.flow(frames, model="dis", stream=True, progress=False)
    return np.stack([cv2.resize(pair.flow, (GRID, GRID), interpolation=cv2.INTER_AREA) for pair in pairs])


def read_split(folder: Path, features: Features) -> list[np.ndarray]:
    """Return the features, the targets and the video's number of every pair of frames."""
    parts = []
    for number, video in enumerate(sorted(folder.glob("*.mp4"))):
        with mh.open_video(video) as reader:
            frames = np.stack([cv2.resize(frame, (SIDE, SIDE)) for frame in reader.get_frames(range(len(reader)))])
        targets = np.loadtxt(video.with_suffix(".csv"), delimiter=",", skiprows=1)[:, 1:]
        parts.append((features(frames).reshape(len(targets), -1), targets, np.full(len(targets), number)))
    return [np.concatenate(column, dtype=float) for column in zip(*parts, strict=True)]


def score(folder: Path, features: Features) -> float:
    inputs, targets, videos = read_split(folder / "train", features)
    test_inputs, truth, _ = read_split(folder / "test", features)
    train, test = ((each - inputs.mean(0)) / inputs.var(0).sum() ** 0.5 for each in (inputs, test_inputs))
    standardised = (targets - targets.mean(0)) / targets.std(0)
    kernel = train @ train.T + 1

    # Choose the penalty by leaving out one video at a time
    fits = []
    for penalty in PENALTIES:
        inverse = np.linalg.inv(kernel + penalty * np.eye(len(kernel)))
        dual = inverse @ standardised
        folds = videos == np.unique(videos)[:, None]
        error = sum(np.square(np.linalg.solve(inverse[fold][:, fold], dual[fold])).sum() for fold in folds)
        fits.append((error, dual))
    _, dual = min(fits, key=lambda fit: fit[0])

    predicted = (test @ train.T + 1) @ dual * targets.std(0) + targets.mean(0)
    return float(np.mean(1 - np.square(predicted - truth).mean(0) / truth.var(0)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folders", type=Path, nargs="+")
    parser.add_argument("-m", "--models", nargs="+", default=MODELS)
    arguments = parser.parse_args()

    methods = {f"latents of {name}": partial(mh.motion, model=name, progress=False) for name in arguments.models}
    methods |= {"embeddings": lambda frames: mh.embed(frames[:-1], progress=False), "DIS flow": pooled_dis}
    for folder in arguments.folders:
        for name, features in methods.items():
            print(f"{folder.name}, {name}: {score(folder, features):.2f}", flush=True)


if __name__ == "__main__":
    main()
