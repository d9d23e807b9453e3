"""The paper's whole method on real video, beside each of its halves, all from midway_dino_s16 and at equal steps.

    python benchmarks/quality/joint_training.py CLIPS DAVIS CAMVID

CLIPS are the videos to train on, such as the data/clips of `prepare-data midway_dino_s16`. DAVIS is as for `evaluate
perturbation`. CAMVID contains train/ and val/, each with images/ and labels/.

The runs follow the recipe `continue_small`, and those of one seed see the same pairs in the same order. DINO's loss
alone trains no dynamics, so its encoder is scored with those of the start. Every run and evaluation uses one core, and
the same command resumes them all.
"""

import argparse
import multiprocessing
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.nn.functional as F
from seeded_runs import folder, train_once
from segmentation import LinearProbe, occurring_miou, pixels_of

from midway_hub import MidwayNetwork
from midway_hub._utils import console
from midway_hub._utils.files.reuse import cached
from midway_hub.media.identity import files_identity
from midway_hub.models.layers.windows import round_up
from midway_hub.models.storage.identity import network_identity
from midway_hub.tracking.objects.protocols import find_protocol
from midway_hub.training.data.segmentation import build_segmentation_dataset
from midway_hub.training.evaluation import perturbation
from midway_hub.training.evaluation.labelled_videos import PROPAGATED
from midway_hub.training.evaluation.probes.learning import ERROR
from midway_hub.training.evaluation.propagation import evaluate_propagation, network_encoder
from midway_hub.training.evaluation.segmentation import SegmentationMeter
from midway_hub.training.evaluation.tapvid_data import open_tracks
from midway_hub.training.report.record import read_run
from midway_hub.training.runs.validation import Validation

START = "midway_dino_s16"
RECIPE = "continue_small"
BOTH = "both losses"
DINO_ALONE = "DINO alone"
FROZEN = "frozen encoder"
HELD_OUT_ERROR = f"{Validation.name}/{ERROR}"
COLUMNS = {  # and their formats
    "steps": "d",
    "core-hours": ".2f",
    "held-out": ".3f",
    "prediction": ".3f",
    "peaks": ".3f",
    "J": ".1f",
    "F": ".1f",
    "probe mIoU": ".1f",
}


@dataclass(frozen=True)
class Benchmark:
    """The data and the output folder of a comparison."""

    clips: Path
    davis: Path
    camvid: Path
    out: Path
    steps: int | None

    def train(self, variant: str, seed: int) -> Path:
        """Train or resume a run, and return its directory."""
        overrides = [f"data.path={self.clips}", f"seed={seed}", "engine.accelerator=cpu", *variant_overrides(variant)]
        if self.steps is not None:
            overrides.append(f"steps={self.steps}")
        run_dir = folder(self.out, variant, seed)
        console.say(f"{run_dir}: training; its progress is in log.txt")
        train_once(run_dir, ["pretrain", RECIPE, *overrides])
        return run_dir

    def score_start(self) -> dict[str, float]:
        net = MidwayNetwork.from_pretrained(START)
        return self.score_motion(net, self.out / "start") | self.score_features(net, self.out / "start")

    def score_run(self, variant: str, seed: int) -> dict[str, float]:
        """Train a run, and return its scores, its training time and its error on the held-out clips."""
        run_dir = self.train(variant, seed)
        net = MidwayNetwork.from_pretrained(run_dir / "export")
        if variant == DINO_ALONE:
            net = with_initial_dynamics(net)

        record = read_run(run_dir)
        scores = {"steps": record.step, "core-hours": float(record.facts(record.step).get("training hours", 0))}
        if errors := record.series.get(HELD_OUT_ERROR):
            scores |= {"initial held-out": errors[0], "held-out": errors[-1]}
        scores |= self.score_motion(net, run_dir)
        return scores if variant == FROZEN else scores | self.score_features(net, run_dir)

    def score_motion(self, net: MidwayNetwork, out: Path) -> dict[str, float]:
        console.say(f"{out}: scoring the dynamics")
        pairs = perturbation.PerturbationPairs(open_tracks(self.davis), self.davis)
        scores = perturbation.evaluate_perturbation(pairs, {"network": net}, out=out / "peaks").networks["network"]
        return {"prediction": scores.prediction[perturbation.OWN], "peaks": scores.peaks[perturbation.PEAKS]["all"]}

    def score_features(self, net: MidwayNetwork, out: Path) -> dict[str, float]:
        console.say(f"{out}: scoring the features")
        encoder = network_encoder(net, name="network")
        protocol = find_protocol("dino", dataset="folder")
        masks = evaluate_propagation(encoder, PROPAGATED["folder"](self.davis), protocol, out=out / "propagation")

        identity = {"network": network_identity(net), "files": files_identity(sorted(self.camvid.glob("*/*")))}
        probe = cached(out / "probe.json", identity, lambda: {"probe mIoU": probe_miou(net, self.camvid)})
        return {"J": masks.numbers.j.mean, "F": masks.numbers.f.mean, **probe}


def variant_overrides(variant: str) -> list[str]:
    if variant == FROZEN:  # DINO's loss then trains only its own head, so crops of one patch save its time
        return ["start.trained_blocks=0", "views.global_size=16", "views.local_size=16"]
    if variant == DINO_ALONE:
        return ["method.name=dino", "~method.augmentation"]
    return []


def with_initial_dynamics(trained: MidwayNetwork) -> MidwayNetwork:
    """Return the start with the encoder of a network that has no dynamics."""
    net = MidwayNetwork.from_pretrained(START)
    net.student.load_state_dict(trained.teacher.state_dict())
    return net


def probe_miou(net: MidwayNetwork, camvid: Path) -> float:
    """Fit the linear probe of segmentation.py to CamVid's training frames, and return its mIoU on the others."""
    train, validation = (
        build_segmentation_dataset("folder", camvid / split, classes="camvid", ignore=(11,))
        for split in ("train", "val")
    )
    probe = LinearProbe([LinearProbe.patches(net, train[index], len(train.classes)) for index in range(len(train))])

    meter = SegmentationMeter(train.classes)
    with torch.no_grad():
        for index in range(len(validation)):
            sample = validation[index]
            height, width = sample.labels.shape
            size = round_up((height, width), net.patch_size)
            pixels = F.pad(pixels_of(net, sample.image), (0, size[1] - width, 0, size[0] - height), mode="replicate")
            logits = F.interpolate(probe(net.encode(pixels).last), size, mode="bilinear")
            meter.update(logits[0, :, :height, :width].argmax(dim=0).numpy(), sample.labels)
    return occurring_miou(meter)


def format_scores(scores: dict[str, float]) -> list[str]:
    return [format(scores[name], spec) if name in scores else "" for name, spec in COLUMNS.items()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("clips", type=Path)
    parser.add_argument("davis", type=Path)
    parser.add_argument("camvid", type=Path)
    parser.add_argument("--out", "-o", type=Path, default=Path("runs/joint_training"))
    parser.add_argument("--steps", type=int, help="of every run; default: the recipe's")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    parser.add_argument("--jobs", type=int, default=2, help="cores to use")
    options = parser.parse_args()
    benchmark = Benchmark(options.clips, options.davis, options.camvid, options.out, options.steps)

    with multiprocessing.get_context("spawn").Pool(options.jobs, torch.set_num_threads, (1,)) as pool:
        pending_start = pool.apply_async(benchmark.score_start)
        pending_runs = {
            (variant, seed): pool.apply_async(benchmark.score_run, (variant, seed))
            for seed in options.seeds
            for variant in (BOTH, DINO_ALONE, FROZEN)
        }
        start = pending_start.get()
        runs = {run: pending.get() for run, pending in pending_runs.items()}

    # All runs are validated on the same pairs. The frozen encoder has the features of the start.
    initial_error = runs[BOTH, options.seeds[0]]["initial held-out"]
    rows = [["start", "", *format_scores(start | {"held-out": initial_error})]]
    rows += [[variant, str(seed), *format_scores(start | scores)] for (variant, seed), scores in runs.items()]

    title = "Held-out, prediction and peaks: errors over those of no motion. J and F: DINO's protocol"
    console.table(title, ["run", "seed", *COLUMNS], rows)


if __name__ == "__main__":
    main()
