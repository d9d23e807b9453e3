"""Optical flow on real benchmarks: error and time beside DIS and RAFT-small, and the quality of the uncertainty.

    python benchmarks/quality/flow.py ROOT [--tracks DAVIS] [-m NAME[:UPDATES] ...] [--threads 2] [--pictures FOLDER]

ROOT contains one folder per dataset, each with a `pairs.txt` as for `evaluate flow --dataset folder`.
DAVIS contains real videos with tracked points, as for `evaluate flow --dataset tracks`.
RAFT-small's errors are read from ROOT/baselines.tsv, if that exists; its time is that of torchvision's model.
"""

import argparse
import csv
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from pathlib import Path

import cv2
import numpy as np
import torch
from PIL import Image
from rich.console import Console
from rich.progress import track
from rich.table import Table

import midway_hub as mh
from midway_hub import MidwayNetwork
from midway_hub.media.drawing import strip
from midway_hub.media.flow import flow_picture
from midway_hub.models.running.flow_baselines import DIS, RAFT
from midway_hub.training.data.flow import FlowSample, build_flow_dataset
from midway_hub.training.evaluation.flow import LatentFlow
from midway_hub.training.evaluation.point_flow import GAPS, PointPair, point_flow_strip, point_pairs
from midway_hub.training.evaluation.tapvid_data import open_tracks

MODELS = ("midway_pico_flow_v3", "midway_pico_flow_v3:2", "midway_dinov2_v3")
TIMED_SIZE = (640, 480)  # width and height
REMOVED = (0.0, 0.05, 0.1, 0.2, 0.5, 0.8)  # shares of the pixels, for the sparsification curve
WORST = 10  # pairs that are drawn
PANEL_WIDTH = 400  # pixels

Pairs = Mapping[tuple[str, str], FlowSample]  # by dataset and name
Errors = Mapping[tuple[str, str], float]
PointPairs = Sequence[tuple[str, PointPair]]  # each with its video's name


@dataclass(frozen=True)
class Model:
    """A checkpoint, and the number of updates if that is not its default."""

    net: MidwayNetwork
    updates: int | None

    @classmethod
    def load(cls, text: str) -> Model:
        name, _, updates = text.rpartition(":")
        if name and updates.isdigit():
            return cls(MidwayNetwork.from_pretrained(name), int(updates))
        return cls(MidwayNetwork.from_pretrained(text), None)

    @torch.inference_mode()
    def estimate(self, pair: FlowSample | PointPair) -> tuple[np.ndarray, np.ndarray]:
        """Return flow (H, W, 2) and uncertainty (H, W) at the pair's original size."""
        frames = torch.from_numpy(np.stack([pair.first, pair.second])).permute(0, 3, 1, 2) / 255
        source, target = self.net.image_processor.normalisation(frames).split(1)
        output = self.net.flow(source, target, updates=self.updates, prefer_nearest=True)
        return output.flow[0].permute(1, 2, 0).numpy(), output.uncertainty[0].numpy()


def read_point_pairs(root: Path) -> PointPairs:
    dataset = open_tracks(root)
    videos = (dataset[index] for index in range(len(dataset)))
    return [(video.name, pair) for video in videos for pair in point_pairs(video)]


def read_pairs(root: Path) -> Pairs:
    pairs = {}
    for listing in sorted(root.glob("*/pairs.txt")):
        dataset = build_flow_dataset("folder", listing.parent)
        for index in range(len(dataset)):
            pair = dataset[index]
            pairs[listing.parent.name, pair.name.removesuffix("_flow")] = pair
    if not pairs:
        raise SystemExit(f"{root} contains no DATASET/pairs.txt")
    return pairs


def recorded_raft_errors(root: Path, pairs: Pairs) -> Errors | None:
    """Return RAFT-small's errors, if they are recorded for every pair."""
    if not (root / "baselines.tsv").is_file():
        return None
    with (root / "baselines.tsv").open(newline="") as file:
        errors = {(row["set"], row["pair"]): float(row["raft_small"]) for row in csv.DictReader(file, delimiter="\t")}
    return errors if errors.keys() >= pairs.keys() else None


def pixel_errors(flow: np.ndarray, pair: FlowSample) -> np.ndarray:
    return np.linalg.norm(flow - pair.flow, axis=2)[pair.valid]


def sparsification(errors: np.ndarray, ranking: np.ndarray) -> np.ndarray:
    """Return the mean error that remains, relative to all pixels', after each share of the highest ranks is removed."""
    ordered = errors[np.argsort(ranking)]
    return np.array([ordered[: round((1 - share) * len(ordered))].mean() for share in REMOVED]) / errors.mean()


def median_seconds(cases: Mapping[str, Callable[[], object]], rounds: int) -> dict[str, float]:
    """Time the cases in turn, after one round of warm-up."""
    seconds: dict[str, list[float]] = {name: [] for name in cases}
    for _ in range(rounds + 1):
        for name, case in cases.items():
            start = time.perf_counter()
            case()
            seconds[name].append(time.perf_counter() - start)
    return {name: statistics.median(values[1:]) for name, values in seconds.items()}


def time_models(models: Mapping[str, Model], pair: FlowSample, rounds: int) -> dict[str, float]:
    """Time everything from uint8 frames to flow in NumPy: for a pair, and for the next frame of a video."""
    frames = [np.array(Image.fromarray(frame).resize(TIMED_SIZE)) for frame in (pair.first, pair.second)]
    cases: dict[str, Callable[[], object]] = {"DIS": partial(DIS(), *frames)}
    for name, model in models.items():
        options = {"model": model.net, "size": "original", "iterations": model.updates, "progress": False}
        cases[name] = partial(mh.flow, *frames, **options)
        cases[f"{name}, video"] = partial(next, mh.flow(cycle(frames), stream=True, **options))
    cases["RAFT-small"] = partial(RAFT("small"), *frames)
    return median_seconds(cases, rounds)


def error_table(errors: Mapping[str, Errors], pairs: Pairs, seconds: Mapping[str, float]) -> Table:
    datasets = sorted({dataset for dataset, _ in pairs})
    headings = [f"{dataset} ({sum(key[0] == dataset for key in pairs)})" for dataset in datasets]
    times = ("time over DIS", "per frame of a video")
    table = Table("", *headings, "geometric mean over DIS", "wins", *times, title="End-point error in pixels")
    for name, by_pair in errors.items():
        means = [statistics.mean(by_pair[key] for key in pairs if key[0] == dataset) for dataset in datasets]
        ratios = [by_pair[key] / errors["DIS"][key] for key in pairs]
        table.add_row(
            name,
            *(f"{mean:.2f}" for mean in means),
            f"{statistics.geometric_mean(ratios):.3f}",
            f"{sum(ratio < 1 for ratio in ratios)} of {len(ratios)}",
            *(f"{seconds.get(case, seconds[name]) / seconds['DIS']:.1f}" for case in (name, f"{name}, video")),
        )
    return table


def sparsification_table(curves: Mapping[str, Sequence[np.ndarray]]) -> Table:
    title = "Remaining error after removing the most uncertain pixels (random order: 1)"
    table = Table("", *(f"{share:.0%}" for share in REMOVED), title=title)
    for name, by_pair in curves.items():
        table.add_row(name, *(f"{value:.2f}" for value in np.mean(by_pair, 0)))
    return table


def draw_worst(model: Model, errors: Errors, dis_errors: Errors, pairs: Pairs, folder: Path) -> None:
    """Draw the pairs on which a model does worst relative to DIS, in the colour scale of the ground truth."""
    folder.mkdir(parents=True, exist_ok=True)
    worst = sorted(pairs, key=lambda key: errors[key] / dis_errors[key], reverse=True)[:WORST]
    for rank, key in enumerate(worst):
        pair = pairs[key]
        scale = float(np.percentile(np.linalg.norm(pair.flow, axis=2)[pair.valid], 98))
        panels = {
            " ".join(key): Image.fromarray(pair.first),
            "ground truth": flow_picture(pair.flow, largest=scale, valid=pair.valid),
            f"ours {errors[key]:.2f}": flow_picture(model.estimate(pair)[0], largest=scale),
            f"DIS {dis_errors[key]:.2f}": flow_picture(dis_flow(pair), largest=scale),
        }
        size = (PANEL_WIDTH, round(PANEL_WIDTH * pair.first.shape[0] / pair.first.shape[1]))
        strip([(title, image.resize(size)) for title, image in panels.items()]).save(folder / f"{rank}.png")


def measure_at_points(models: Mapping[str, Model], pairs: PointPairs) -> dict[str, list[float]]:
    """Return every pair's error at its points, for DIS, zero flow, the models, and latents that are displacements."""
    dis = DIS()
    errors = {
        "DIS": [pair.error(dis(pair.first, pair.second)) for _, pair in pairs],
        "zero flow": [float(np.linalg.norm(pair.displacements, axis=1).mean()) for _, pair in pairs],
    }
    for name, model in models.items():
        steps = partial(track, pairs, console=Console(stderr=True), transient=True)
        errors[name] = [pair.error(model.estimate(pair)[0].transpose(2, 0, 1)) for _, pair in steps(name)]
        if model.net.config.has_warp_dynamics:
            latents = LatentFlow(model.net)
            errors[f"{name}, latents"] = [pair.error(latents(pair.first, pair.second)) for _, pair in steps("latents")]
    return errors


def point_table(errors: Mapping[str, Sequence[float]], pairs: PointPairs) -> Table:
    def overall(name: str, gap: int) -> float:
        """Return the geometric mean, over the videos, of their mean errors at a gap."""
        by_video: dict[str, list[float]] = {}
        for (video, pair), error in zip(pairs, errors[name], strict=True):
            if pair.gap == gap:
                by_video.setdefault(video, []).append(error)
        return statistics.geometric_mean(map(statistics.mean, by_video.values()))

    table = Table("", *(f"gap {gap}" for gap in GAPS), "divided by", title="Error at the tracked points of real videos")
    for name in errors:
        baseline = "zero flow" if name.endswith(", latents") else "DIS"
        table.add_row(name, *(f"{overall(name, gap) / overall(baseline, gap):.2f}" for gap in GAPS), baseline)
    return table


def draw_worst_at_points(model: Model, ratios: np.ndarray, pairs: PointPairs, folder: Path) -> None:
    """Draw the pairs of real videos with the largest ratios of a model's error to DIS's."""
    for rank, index in enumerate(np.argsort(-ratios)[:WORST]):
        _, pair = pairs[index]
        flows = {"ours": model.estimate(pair)[0].transpose(2, 0, 1), "DIS": DIS()(pair.first, pair.second)}
        point_flow_strip(pair, flows).save(folder / f"video_{rank}.png")


def dis_flow(pair: FlowSample) -> np.ndarray:
    return DIS()(pair.first, pair.second).transpose(1, 2, 0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("root", type=Path)
    parser.add_argument("--tracks", type=Path, help="videos with tracked points, such as TAP-Vid-DAVIS")
    parser.add_argument(
        "-m", "--models", nargs="+", default=MODELS, help="names or folders, each with optional :UPDATES"
    )
    parser.add_argument("--threads", type=int, default=2, help="of torch and OpenCV")
    parser.add_argument("--rounds", type=int, default=7, help="of timing")
    parser.add_argument("--pictures", type=Path, help="folder for the last model's worst pairs")
    options = parser.parse_args()
    torch.set_num_threads(options.threads)
    cv2.setNumThreads(options.threads)

    pairs = read_pairs(options.root)
    models = {name: Model.load(name) for name in options.models}
    errors = {"DIS": {key: float(pixel_errors(dis_flow(pair), pair).mean()) for key, pair in pairs.items()}}
    curves: dict[str, list[np.ndarray]] = {}
    for name, model in models.items():
        errors[name] = {}
        for key, pair in track(pairs.items(), name, console=Console(stderr=True), transient=True):
            flow, uncertainty = model.estimate(pair)
            by_pixel = pixel_errors(flow, pair)
            errors[name][key] = float(by_pixel.mean())
            curves.setdefault(name, []).append(sparsification(by_pixel, uncertainty[pair.valid]))
            curves.setdefault(f"{name}, oracle", []).append(sparsification(by_pixel, by_pixel))
    if raft_errors := recorded_raft_errors(options.root, pairs):
        errors["RAFT-small"] = dict(raft_errors)

    console = Console(width=160, markup=False)
    console.print(error_table(errors, pairs, time_models(models, next(iter(pairs.values())), options.rounds)))
    console.print(sparsification_table(curves))
    last = options.models[-1]
    if options.pictures:
        draw_worst(models[last], errors[last], errors["DIS"], pairs, options.pictures)

    if options.tracks:
        tracked = read_point_pairs(options.tracks)
        at_points = measure_at_points(models, tracked)
        console.print(point_table(at_points, tracked))
        if options.pictures:
            draw_worst_at_points(models[last], np.divide(at_points[last], at_points["DIS"]), tracked, options.pictures)


if __name__ == "__main__":
    main()
