"""The paper's Table 1 at the size of `nano`, on real video; `relatives.py --videos` runs it.

Every method gets the encoder, videos, pairs and optimizer of that recipe. A baseline gets the best of three learning
rates, chosen with the first seed by the score that it is made for. Flow is finetuned with a narrow DPT head, which
reads Midway's dynamics, CroCo's decoder, or else new dynamics that start as those of `nano` do.

The row `nano_long` is that recipe, which is larger. It is finetuned and scored on frames that are as much larger as its
own, and runs only if `--rows` names it.
"""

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
from segmentation import LinearProbe, occurring_miou

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub._utils import console
from midway_hub.training.data.segmentation import build_segmentation_dataset
from midway_hub.training.evaluation.flow import NetworkFlow, Resized, ZeroMotion
from midway_hub.training.evaluation.segmentation import SegmentationMeter
from midway_hub.training.methods.base import method_class
from midway_hub.training.recipes import read_recipe
from midway_hub.training.runs.pretraining import build_parts
from midway_hub.training.runs.pretraining_config import load_config

RECIPE = "nano"
LONG_RECIPE = "nano_long"
ROWS = ("untrained", "midway", "midway_encoder", "dino", "croco")
FACTORS = (0.1, 0.3, 1, 3)  # multiples of the recipe's learning rate, of which a baseline tries three
FLOW_COLUMNS = (*(f"DAVIS, gap {gap}" for gap in GAPS), "pairs")
CROP = 0.6  # side of a training crop, as a fraction of the short side of a frame
PROBE = {"penalty": 1e-4, "lr": 0.1}  # the defaults suit wide, pretrained features, and underfit these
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
        for row in rows:
            factor = self.best_factor(row, seeds[0])
            for seed in seeds:
                self.probe(row, seed, factor)
                self.flow(row, seed, factor)

    def print_table(self, rows: Sequence[str], seeds: Sequence[int]) -> None:
        """Print a line for each run in the results, including those of the learning rates that were not chosen."""
        lines = []
        for row, seed, factor in product(rows, seeds, FACTORS):
            probe, flow = (self.results.get(key(row, seed, factor)) for key in (self.probe_key, self.flow_key))
            if probe or flow:
                errors = (f"{flow[column]:.2f}" if flow else "" for column in FLOW_COLUMNS)
                lines.append([row, str(seed), f"{factor:g}", f"{probe['miou']:.1f}" if probe else "", *errors])
        header = ["method", "seed", "rate factor", "probe mIoU", *FLOW_COLUMNS]
        console.table("A linear probe on CamVid, and flow errors over those of no motion", header, lines)

    def best_factor(self, row: str, seed: int) -> float:
        """Return a row's multiple of the learning rate. The third candidate lies beyond the better of the others."""
        if row not in ("dino", "croco"):
            return 1

        def score(factor: float) -> float:
            miou = self.probe(row, seed, factor)  # also for CroCo, whose export may be gone when the rate is chosen
            return miou if row == "dino" else -self.flow(row, seed, factor)["pairs"]

        lowest, low, high, highest = FACTORS
        return max((high, low, highest if score(high) > score(low) else lowest), key=score)

    def probe_key(self, row: str, seed: int, factor: float) -> str:
        return f"{row.removesuffix('_encoder')}, seed {seed}, rate factor {factor:g}, probe"

    def flow_key(self, row: str, seed: int, factor: float) -> str:
        return f"{row}, seed {seed}, rate factor {factor:g}, {self.flow_steps} steps of flow"

    def probe(self, row: str, seed: int, factor: float) -> float:
        """Return a run's mIoU from the results, or train and measure it."""
        key = self.probe_key(row, seed, factor)
        if (scores := self.results.get(key)) is None:
            net = MidwayNetwork.from_pretrained(self.pretrained(row, seed, factor))
            scores = {"miou": round(probe_miou(net, self.data / "camvid"), 2)}
            self.results.add(key, scores)
        return scores["miou"]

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


def probe_miou(net: MidwayNetwork, camvid: Path) -> float:
    """Fit the linear probe of segmentation.py to CamVid's training frames, and return its mIoU on the others."""
    train, validation = (
        build_segmentation_dataset("folder", camvid / split, classes="camvid", ignore=(11,))
        for split in ("train_small", "val")
    )
    processor = net.image_processor.with_short_side(short_side(net.config))
    count = processor(train[0].image)["pixel_values"][0, 0].numel() // net.patch_size**2
    patches = [LinearProbe.patches(net, train[index], len(train.classes), count) for index in range(len(train))]
    probe = LinearProbe(patches, **PROBE)

    meter = SegmentationMeter(train.classes)
    with torch.no_grad():
        for sample in (validation[index] for index in range(len(validation))):
            inputs = processor(sample.image)
            logits = processor.undo(probe(net.encode(inputs["pixel_values"]).last), inputs.geometry)
            meter.update(logits[0].max(dim=0).indices.numpy(), sample.labels)
    return occurring_miou(meter)
