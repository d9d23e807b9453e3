"""The paper's ablation (Table 3, rows 5 to 9) at the scale of midway_dino_s16, with equal compute for every run.

    python benchmarks/quality/ablation.py runs/midway_dino_s16/dynamics/features DAVIS

FEATURES is the cache that `reproduce midway_dino_s16` leaves, and DAVIS is as for `evaluate perturbation`. The encoder
is frozen, so this tests the dynamics only. Runs use one thread, and the same command resumes. To use two cores, start
it with `--seeds 0` and with `--seeds 1`, and afterwards without the option for the table.
"""

import argparse
import logging
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import torch
from huggingface_hub.utils import WeakFileLock

from midway_hub import MidwayNetwork
from midway_hub._utils import console
from midway_hub._utils.files.json import read_json, write_json
from midway_hub.training.evaluation import perturbation
from midway_hub.training.evaluation.tapvid_data import open_tracks
from midway_hub.training.runs.pretraining import build_parts, pretrain
from midway_hub.training.runs.pretraining_config import RunConfig, load_config

VARIANTS = {
    "full": [],
    "no_gates": ["model.gating=false"],
    "no_backward": ["model.backward=false"],
    "one_level": ["model.levels=[4]"],
    "no_refinement": ["model.refinement=false"],
}
WARMUP_STEPS = 3
TIMED_STEPS = 20


def configure(features: Path, variant: str, *overrides: str) -> RunConfig:
    data = ["feature_cache=null", "data.source=features", f"data.path={features}", "engine.accelerator=cpu"]
    return load_config("dynamics_dino_s16", [*data, *VARIANTS[variant], *overrides])


def time_steps(config: RunConfig) -> Iterator[float]:
    """Yield the CPU time of each training step. Every variant gets the same windows."""
    parts = build_parts(config)
    optimizer = parts.method.make_optimizer()
    start = time.process_time()
    for step, batch in enumerate(parts.batches.iterate(0, WARMUP_STEPS + TIMED_STEPS)):
        torch.manual_seed(step)
        output = parts.method.network(parts.batches.finish(batch, torch.device("cpu")))
        optimizer.zero_grad()
        sum(output.losses.values()).backward()
        optimizer.step()
        yield time.process_time() - start
        start = time.process_time()


def seconds_per_step(features: Path) -> dict[str, float]:
    """Time the variants in turns, so that a change in the machine's speed affects them alike."""
    rounds = list(zip(*(time_steps(configure(features, name)) for name in VARIANTS), strict=True))
    means = torch.tensor(rounds[WARMUP_STEPS:]).mean(dim=0)
    return dict(zip(VARIANTS, means.tolist(), strict=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("features", type=Path)
    parser.add_argument("davis", type=Path)
    parser.add_argument("--out", "-o", type=Path, default=Path("runs/ablation"))
    parser.add_argument("--minutes", type=float, default=30, help="CPU time of each run")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1])
    options = parser.parse_args()
    logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%H:%M:%S")
    logging.getLogger("midway_hub").setLevel(logging.INFO)  # the progress of training
    torch.set_num_threads(1)
    pairs = perturbation.PerturbationPairs(open_tracks(options.davis), options.davis)

    # Time the variants once, so that all seeds and resumed runs agree on the steps
    timings = options.out / "seconds_per_step.json"
    options.out.mkdir(parents=True, exist_ok=True)
    with WeakFileLock(timings.with_suffix(".lock")):
        if not timings.is_file():
            write_json(timings, seconds_per_step(options.features))

    rows = []
    for variant, seconds in read_json(timings).items():
        steps = max(1, round(60 * options.minutes / seconds))
        for seed in options.seeds:
            folder = options.out / f"{variant}_{seed}"
            console.say(f"{folder}: {steps} steps")
            outcome = pretrain(configure(options.features, variant, f"steps={steps}", f"seed={seed}"), folder)
            if outcome is not None and outcome.exit_code:
                sys.exit(outcome.exit_code)

            net = MidwayNetwork.from_pretrained(folder / "export")
            scores = perturbation.evaluate_perturbation(pairs, {variant: net}, out=folder / "davis").networks[variant]
            values = [
                *(scores.peaks[kind]["all"] for kind in (perturbation.PEAKS, perturbation.COSINE_PEAKS)),
                *(scores.prediction[kind] for kind in (perturbation.OWN, perturbation.OTHER)),
            ]
            rows.append([variant, str(seed), str(steps), *(f"{value:.3f}" for value in values)])

    header = ["variant", "seed", "steps", "peaks", "cosine peaks", "prediction", "with other latents"]
    console.table("Errors over those of no motion", header, rows)


if __name__ == "__main__":
    main()
