"""The paper's Table 1 at the size of `nano`, on real video; `relatives.py --videos` runs it.

Every method gets the encoder, videos, pairs and optimizer of that recipe. A baseline gets the best of three learning
rates, chosen with the first seed by the score that it is made for. Flow is finetuned with a narrow DPT head, which
reads Midway's dynamics, CroCo's decoder, or else new dynamics that start as those of `nano` do.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

import numpy as np
import torch
import yaml
from flow_finetuning import GAPS, errors_of
from seeded_runs import train_once
from segmentation import LinearProbe, occurring_miou

from midway_hub import MidwayNetwork
from midway_hub._utils import console
from midway_hub._utils.reuse import cached, files_identity, network_identity
from midway_hub.training.data.segmentation import build_segmentation_dataset
from midway_hub.training.evaluation.flow import NetworkFlow, Resized, ZeroMotion
from midway_hub.training.evaluation.segmentation import SegmentationMeter
from midway_hub.training.methods.base import method_class
from midway_hub.training.recipes import read_recipe
from midway_hub.training.runs.pretraining import build_parts
from midway_hub.training.runs.pretraining_config import load_config

RECIPE = "nano"
ROWS = ("untrained", "midway", "midway_encoder", "dino", "croco")
SIDE = 104  # short side in pixels of the frames that are scored, so that objects are as large as in training
WHITENING_STEPS = 10  # batches on which the projection of new dynamics is fitted
FINETUNING = (  # overrides of `flow_dino_s16`; all weights are trained, as in the paper
    *("start.freeze_encoder=false", "data.batch_size=4", "data.collages.size=[64,64]"),
    *("data.collages.displacement=[4,32]", "data.collages.radius=[8,28]", "task.optimization.body_scale=0.25"),
)


@dataclass(frozen=True)
class Comparison:
    """The data and the output folder. `data` is laid out as benchmarks/subsets.md says."""

    videos: Path
    data: Path
    out: Path
    flow_steps: int

    def print_table(self, rows: Sequence[str], seeds: Sequence[int]) -> None:
        """Train and score what is missing, and print a line for each method and seed."""
        lines = []
        for row in rows:
            factor = self.best_factor(row, seeds[0])
            for seed in seeds:
                export = self.pretrained(row, seed, factor)
                errors = (f"{error:.2f}" for error in self.flow_errors(row, seed, export))
                lines.append([row, str(seed), f"{factor:g}", f"{self.probe(export):.1f}", *errors])
        header = ["method", "seed", "rate factor", "probe mIoU", *(f"DAVIS, gap {gap}" for gap in GAPS), "pairs"]
        console.table("A linear probe on CamVid, and flow errors over those of no motion", header, lines)

    def best_factor(self, row: str, seed: int) -> float:
        """Return a row's multiple of the learning rate. The third candidate lies beyond the better of the others."""
        if row not in ("dino", "croco"):
            return 1

        @cache
        def score(factor: float) -> float:
            export = self.pretrained(row, seed, factor)
            return self.probe(export) if row == "dino" else -self.flow_errors(row, seed, export)[-1]

        return max((1, 0.3, 3 if score(1) > score(0.3) else 0.1), key=score)

    def pretrained(self, row: str, seed: int, factor: float) -> Path:
        """Train or resume a run, and return its export."""
        method = row.removesuffix("_encoder")
        folder = self.out / f"{method}_{seed}_{factor:g}"
        if row == "untrained":
            return self.with_new_dynamics(None, seed, folder / "export")
        console.say(f"{folder}: pretraining; its progress is in log.txt")
        recipe = self.out / f"{method}_{factor:g}.yaml"
        self.out.mkdir(parents=True, exist_ok=True)
        recipe.write_text(yaml.safe_dump(recipe_of(method, factor)), encoding="utf-8")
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
        overrides = [
            *(*FINETUNING, f"start.weights={export}", f"seed={seed}", f"steps={self.flow_steps}"),
            *(f"data.collages.photographs={self.data}/photos", f"data.collages.things={self.data}/coco133/train"),
            *("data.collages.thing_classes=80", *["task.head.reads=decoder"] * (row == "croco")),
        ]
        console.say(f"{folder}: finetuning")
        train_once(folder, ["flow", "flow_dino_s16", *overrides])

        estimator = Resized(NetworkFlow(MidwayNetwork.from_pretrained(folder / "export"), name=row), SIDE)
        score = partial(errors_of, pairs=self.data / "flow", davis=self.data / "davis32")
        return np.divide(score(estimator, out=folder / "scores"), score(ZeroMotion(), out=self.out / "no_motion"))

    def probe(self, export: Path) -> float:
        net = MidwayNetwork.from_pretrained(export)
        camvid = self.data / "camvid"
        identity = {"network": network_identity(net), "files": files_identity(sorted(camvid.glob("*/*")))}
        return cached(export.with_name("probe.json"), identity, lambda: {"miou": probe_miou(net, camvid)})["miou"]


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


def probe_miou(net: MidwayNetwork, camvid: Path) -> float:
    """Fit the linear probe of segmentation.py to CamVid's training frames, and return its mIoU on the others."""
    train, validation = (
        build_segmentation_dataset("folder", camvid / split, classes="camvid", ignore=(11,))
        for split in ("train", "val")
    )
    processor = net.image_processor.with_short_side(SIDE)
    count = processor(train[0].image)["pixel_values"][0, 0].numel() // net.patch_size**2
    probe = LinearProbe([LinearProbe.patches(net, train[i], len(train.classes), count) for i in range(len(train))])

    meter = SegmentationMeter(train.classes)
    with torch.no_grad():
        for sample in (validation[index] for index in range(len(validation))):
            inputs = processor(sample.image)
            logits = processor.undo(probe(net.encode(inputs["pixel_values"]).last), inputs.geometry)
            meter.update(logits[0].max(dim=0).indices.numpy(), sample.labels)
    return occurring_miou(meter)
