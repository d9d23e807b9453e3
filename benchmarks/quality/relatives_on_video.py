"""The flow columns of the paper's Table 1 at the size of `nano`, on real video and one core.

    python benchmarks/quality/relatives_on_video.py --videos data/streets --data DATA

It pretrains the recipes `nano/METHOD` in OUT/METHOD_SEED, unless they are there, and finetunes each with `nano/flow`.
The head reads Midway's dynamics, CroCo's decoder, or new dynamics. New ones either start as those of `nano` do, by
matching features, or at random, which is the paper's control.

DATA is laid out as benchmarks/subsets.md says. A stopped benchmark continues. Other videos need a new `--out`.
"""

import argparse
import json
import statistics
from collections import defaultdict
from dataclasses import dataclass
from itertools import product
from pathlib import Path

import torch
from seeded_runs import Numbers, Results, folder, train_once

from midway_hub import MidwayNetwork
from midway_hub._utils import console
from midway_hub.models.running.flow_baselines import FlowPeer
from midway_hub.models.trainable import copy_source_to_target
from midway_hub.training.data.flow import build_flow_dataset
from midway_hub.training.evaluation.flow import NetworkFlow, Resized, ZeroMotion, evaluate_flow
from midway_hub.training.runs.pretraining import build_parts
from midway_hub.training.runs.pretraining_config import load_config

SHORT_SIDE = 104  # pixels of a scored frame, so that objects are as large as in the training crops
SMALL_MOTION = 4  # pixels at that size: half a patch
COLUMNS = (f"under {SMALL_MOTION} pixels", "the others")
WHITENING_STEPS = 10  # batches on which the projection of new dynamics is fitted


@dataclass(frozen=True)
class Start:
    """The network that a row finetunes.

    Attributes:
        method: Its pretraining.
        matching: Whether its encoder gets the untrained dynamics of `nano`.
        overrides: Of `nano/flow`.
    """

    method: str
    matching: bool = False
    overrides: tuple[str, ...] = ()


ROWS = {
    "midway": Start("midway"),
    "midway_matching": Start("midway", matching=True),
    "midway_random": Start("midway", overrides=("start.dynamics=reinitialised",)),
    "dino_matching": Start("dino", matching=True),
    "croco": Start("croco", overrides=("task.head.reads=decoder",)),
}


def finetune(row: str, seed: int, videos: Path, out: Path) -> Path:
    """Pretrain and finetune a row, or resume that; returns the export."""
    start = ROWS[row]
    pretraining = folder(out, start.method, seed)
    train_once(pretraining, ["pretrain", f"nano/{start.method}", f"data.path={videos}", f"seed={seed}"])

    weights = pretraining / "export"
    if start.matching:
        weights = with_matching_dynamics(weights, seed, videos, folder(out, row, seed))
    finetuning = folder(out, f"flow_{row}", seed)
    train_once(finetuning, ["flow", "nano/flow", f"start.weights={weights}", f"seed={seed}", *start.overrides])
    return finetuning / "export"


def with_matching_dynamics(export: Path, seed: int, videos: Path, out: Path) -> Path:
    """Save the network that `nano` starts from, with an export's encoder and a projection that whitens it."""
    if out.is_dir():
        return out
    parts = build_parts(load_config("nano", [f"data.path={videos}", f"seed={seed}"]))
    network = parts.method.network.train()
    network.model.student.load_state_dict(MidwayNetwork.from_pretrained(export).encoder().state_dict())
    copy_source_to_target(network.model)
    for batch in parts.batches.iterate(0, WHITENING_STEPS):
        network.teacher_tokens(network.dense_frames(parts.batches.finish(batch, torch.device("cpu"))))
        network.update_projections()
    parts.method.export().save_pretrained(out)
    return out


def pair_errors(estimator: FlowPeer, pairs: Path, out: Path) -> list[float]:
    """Return the end-point error of each pair, in pixels at `SHORT_SIDE`."""
    errors = []
    for listing in sorted(pairs.glob("*/pairs.txt")):
        scores = out / listing.parent.name
        evaluate_flow(build_flow_dataset("folder", listing.parent), [estimator], out=scores, pictures=0)
        for line in map(json.loads, (scores / "per_pair.jsonl").read_text("utf-8").splitlines()):
            errors.append(line["epe"] * SHORT_SIDE / min(map(int, line["size"].split("x"))))
    return errors


def score(export: Path, pairs: Path, motions: list[float]) -> Numbers:
    """Return the geometric mean of the error over that of zero flow, `motions`, for each of `COLUMNS`."""
    estimator = Resized(NetworkFlow(MidwayNetwork.from_pretrained(export), name="finetuned"), SHORT_SIDE)
    ratios = defaultdict(list)
    for error, motion in zip(pair_errors(estimator, pairs, export.with_name("scores")), motions, strict=True):
        ratios[COLUMNS[motion >= SMALL_MOTION]].append(error / motion)
    return {column: statistics.geometric_mean(values) for column, values in ratios.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--videos", type=Path, required=True, help="the videos to pretrain on")
    parser.add_argument("--data", type=Path, default=Path("data"), help="the benchmark subsets")
    parser.add_argument("--out", type=Path, default=Path("runs/relatives"))
    parser.add_argument("--rows", nargs="+", default=list(ROWS), choices=ROWS)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2])
    options = parser.parse_args()
    pairs = options.data / "flow"
    if not any(pairs.glob("*/pairs.txt")):
        parser.error(f"{pairs} contains no DATASET/pairs.txt")
    torch.set_num_threads(1)

    out = options.out.absolute()
    results = Results(out / "flow.json")
    motions = pair_errors(ZeroMotion(), pairs, out / "zero_flow")
    lines = []
    for row, seed in product(options.rows, options.seeds):
        key = f"{row}, seed {seed}"
        if (scores := results.get(key)) is None:
            scores = score(finetune(row, seed, options.videos, out), pairs, motions)
            results.add(key, scores)
        lines.append([row, str(seed), *(f"{scores[column]:.2f}" if column in scores else "" for column in COLUMNS)])

    small = sum(motion < SMALL_MOTION for motion in motions)
    header = ["start", "seed", f"{COLUMNS[0]} ({small} pairs)", f"{COLUMNS[1]} ({len(motions) - small})"]
    console.table("Flow errors over those of zero flow", header, lines)


if __name__ == "__main__":
    main()
