"""The flow columns of the paper's Table 1 at the size of `nano`, on real video and one core.

    python benchmarks/quality/relatives_on_video.py --videos VIDEOS --data DATA

Every method gets the encoder, videos, pairs and optimizer of that recipe. Flow is finetuned with a narrow DPT head,
which reads Midway's dynamics, CroCo's decoder, or else new dynamics that start as those of `nano` do.
`midway-hub train compare` scores the features of the runs in `--out`.

A stopped benchmark continues. Other videos or another recipe need a new `--out` and a new file of results.

The row `nano_long` is that recipe, which is larger. It is finetuned and scored on frames that are as much larger as its
own, and runs only if `--rows` names it.
"""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path

import numpy as np
import torch
import yaml
from flow_finetuning import GAPS, errors_of
from seeded_runs import Numbers, Results, train_once

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub._utils import console
from midway_hub.training.evaluation.flow import NetworkFlow, Resized, ZeroMotion
from midway_hub.training.methods.base import method_class
from midway_hub.training.recipes import read_recipe
from midway_hub.training.runs.pretraining import build_parts
from midway_hub.training.runs.pretraining_config import load_config

RECIPE = "nano"
LONG_RECIPE = "nano_long"
ROWS = ("untrained", "midway", "midway_encoder", "dino", "croco")
RATE_FACTORS = {"dino": 0.3, "croco": 3}  # multiples of the recipe's learning rate; each is the best of three
FLOW_COLUMNS = (*(f"DAVIS, gap {gap}" for gap in GAPS), "pairs")
CROP = 0.6  # side of a training crop, as a fraction of the short side of a frame
WHITENING_STEPS = 10  # batches on which the projection of new dynamics is fitted
FINETUNING = (  # overrides of `flow_dino_s16`; all weights are trained, as in the paper
    "start.freeze_encoder=false",
    "data.batch_size=4",
    "task.optimization.body_scale=0.25",
)
COLLAGES = {"size": (1, 1), "displacement": (1 / 16, 1 / 2), "radius": (1 / 8, 7 / 16)}  # fractions of the image size


@dataclass(frozen=True)
class Comparison:
    """The data, the output folder and the results so far. `data` is laid out as benchmarks/subsets.md says."""

    videos: Path
    data: Path
    out: Path
    flow_steps: int
    results: Results

    def measure(self, rows: Sequence[str], seeds: Sequence[int]) -> None:
        """Train and score the runs that the results lack."""
        for row, seed in product(rows, seeds):
            self.flow(row, seed, RATE_FACTORS.get(row, 1))

    def print_table(self, rows: Sequence[str], seeds: Sequence[int]) -> None:
        """Print a line for each run in the results."""
        lines = []
        for row, seed in product(rows, seeds):
            if flow := self.results.get(self.flow_key(row, seed, RATE_FACTORS.get(row, 1))):
                lines.append([row, str(seed), *(f"{flow[column]:.2f}" for column in FLOW_COLUMNS)])
        console.table("Flow errors over those of zero flow", ["method", "seed", *FLOW_COLUMNS], lines)

    def flow_key(self, row: str, seed: int, factor: float) -> str:
        return f"{row}, seed {seed}, rate factor {factor:g}, {self.flow_steps} steps of flow"

    def flow(self, row: str, seed: int, factor: float) -> Numbers:
        """Return a run's `FLOW_COLUMNS` from the results, or train and measure them."""
        key = self.flow_key(row, seed, factor)
        if (scores := self.results.get(key)) is None:
            errors = self.flow_errors(row, seed, self.pretrained(row, seed, factor))
            scores = dict(zip(FLOW_COLUMNS, errors.round(4).tolist(), strict=True))
            self.results.add(key, scores)
        return scores

    def pretrained(self, row: str, seed: int, factor: float) -> Path:
        """Train or resume a run, and return its export."""
        method = row.removesuffix("_encoder")
        folder = self.out / f"{method}_{seed}_{factor:g}"
        if row == "untrained":
            return self.with_new_dynamics(None, seed, folder / "export")
        recipe = self.out / f"{method}_{factor:g}.yaml"
        self.out.mkdir(parents=True, exist_ok=True)
        settings = read_recipe(row) if row == LONG_RECIPE else recipe_of(method, factor)
        recipe.write_text(yaml.safe_dump(settings), encoding="utf-8")
        train_once(folder, ["pretrain", str(recipe), f"data.path={self.videos}", f"seed={seed}"])
        return folder / "export"

    def with_new_dynamics(self, export: Path | None, seed: int, out: Path) -> Path:
        """Save the network that `nano` starts from, with an export's encoder and a projection that whitens it."""
        if out.is_dir():
            return out
        parts = build_parts(load_config(RECIPE, [f"data.path={self.videos}", f"seed={seed}"]))
        network = parts.method.network.train()
        if export is not None:
            network.model.student.load_state_dict(MidwayNetwork.from_pretrained(export).encoder().state_dict())
            network.model.copy_source_to_target()
        for batch in parts.batches.iterate(0, WHITENING_STEPS):
            network.teacher_tokens(network.dense_frames(parts.batches.finish(batch, torch.device("cpu"))))
            network.update_projections()
        parts.method.export().save_pretrained(out)
        return out

    def flow_errors(self, row: str, seed: int, export: Path) -> np.ndarray:
        """Finetune an export, and return its `errors_of` over those of no motion."""
        folder = export.parent / f"flow_{row}_{self.flow_steps}"
        if row in ("dino", "midway_encoder"):
            export = self.with_new_dynamics(export, seed, export.with_name("new_dynamics"))
        config = MidwayConfig.from_pretrained(export)
        lengths = {key: [round(config.image_size * each) for each in fractions] for key, fractions in COLLAGES.items()}
        overrides = [
            *(f"data.collages.{key}={pixels}" for key, pixels in lengths.items()),
            *(*FINETUNING, f"start.weights={export}", f"seed={seed}", f"steps={self.flow_steps}"),
            *(f"data.collages.photographs={self.data}/photos", f"data.collages.things={self.data}/coco133/train"),
            *("data.collages.thing_classes=80", *["task.head.reads=decoder"] * (row == "croco")),
        ]
        train_once(folder, ["flow", "flow_dino_s16", *overrides])

        net = MidwayNetwork.from_pretrained(folder / "export")
        estimator = Resized(NetworkFlow(net, name=row), short_side(config))
        score = partial(errors_of, pairs=self.data / "flow", davis=self.data / "davis32")
        return np.divide(score(estimator, out=folder / "scores"), score(ZeroMotion(), out=self.out / "no_motion"))


def recipe_of(method: str, factor: float) -> dict:
    """Return `nano` with another method, which keeps the settings that it knows, and with a scaled learning rate."""
    recipe = read_recipe(RECIPE)
    known = method_class(method).settings.model_fields
    recipe["method"] = {key: value for key, value in recipe["method"].items() if key in known} | {"name": method}
    recipe["method"]["base_lr"] *= factor
    if method == "croco":
        recipe["method"] |= {"planned": 1, "decoder": {"dim": 64, "depth": 4, "heads": 2}}  # as deep as the dynamics
        recipe["views"] = {
            "size": recipe["model"]["image_size"],
            "area": recipe["views"]["dense_area"],
            "same_box": True,
        }
    return recipe


def short_side(config: MidwayConfig) -> int:
    """Return the short side in pixels at which a frame is scored, so that objects are as large as in training."""
    return config.patch_size * round(config.grid_size / CROP)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--videos", type=Path, required=True, help="the videos to pretrain on")
    parser.add_argument("--data", type=Path, default=Path("data"), help="the benchmark subsets")
    parser.add_argument("--out", type=Path, default=Path("runs/relatives"))
    parser.add_argument("--rows", nargs="+", default=ROWS, choices=(*ROWS, LONG_RECIPE))
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--flow-steps", type=int, default=1000)
    parser.add_argument("--results", type=Path, help="the file of results; default: OUT/results.json")
    parser.add_argument("--table", action="store_true", help="print the results so far, and train nothing")
    arguments = parser.parse_args()
    torch.set_num_threads(1)

    out = arguments.out.absolute()
    results = Results(arguments.results or out / "results.json")
    comparison = Comparison(arguments.videos, arguments.data, out, arguments.flow_steps, results)
    if not arguments.table:
        comparison.measure(arguments.rows, arguments.seeds)
    comparison.print_table(arguments.rows, arguments.seeds)


if __name__ == "__main__":
    main()
