"""Every pretraining method on the same synthetic worlds: what its features are good for, and what a step costs.

    python benchmarks/quality/relatives.py --out runs/relatives --seeds 0 1 2 --jobs 2                  # equal pairs
    python benchmarks/quality/relatives.py --out runs/relatives --seeds 0 1 2 --jobs 2 --equal compute  # equal FLOPs

Trains every method's recipe `small/METHOD` from every seed, for equal steps of equally many clips or, with `--equal
compute`, for as many steps as cost what the dearest method's do by torch's FLOP counter. Measured on held-out worlds:

- linear and k-NN read-out of what is where, from frozen patch features (mean intersection over union, in per cent)
- matching: error of coarse flow by nearest features, as a share of the error of standing still
- flow: end-point error after finetuning for equal steps with a small correlation head (`small/flow_correlation`: Midway
  with its own dynamics, all others with new ones), as a share of standing still
- propagation: labels of a clip's first frame carried to its last frames by features (mean J of patches, in per cent)
- a step: FLOPs, seconds on one thread, and peak memory of the process

`untrained` is the encoder that all begin with. Runs that are there are kept, so a stopped benchmark continues; the
table is printed of those that are done with `--table`.

All of it is hours of work. What is measured goes into a file of results (`--results`), which is kept with the code:
runs that it has are not done again, so that the table can be filled in parts and by several machines.

With `--videos`, it makes the paper's Table 1 on real video instead, on one core; see relatives_on_video.py. Other
videos or another recipe need a new `--out` and a new file of results.

    python benchmarks/quality/relatives.py --videos VIDEOS --data DATA --seeds 0 1 --flow-steps 1000
"""

from __future__ import annotations

import argparse
import json
import resource
import statistics
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from relatives_on_video import LONG_RECIPE, ROWS, Comparison
from rich.console import Console
from rich.table import Table
from seeded_runs import FIRST, ONE_THREAD, Numbers, Results, train_all, train_once
from torch.utils.flop_counter import FlopCounterMode

from midway_hub import MidwayNetwork, load_encoder
from midway_hub.tracking.propagation import propagate_maps
from midway_hub.tracking.propagation_protocols import adjusted, find_protocol
from midway_hub.training.data.synthetic import held_out_seeds, render_clip, render_pairs
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.evaluation.pretraining import (
    CoarseFlowProbe,
    DenseProbe,
    HeldOutPairs,
    LabelledFrames,
    held_out_pairs,
    patch_labels,
)
from midway_hub.training.runs.pretraining import build_parts
from midway_hub.training.runs.pretraining_config import RunConfig, load_config

METHODS = (
    *("midway", "dino", "dino_single", "dynamo", "dynamo_window", "croco", "tdv", "tcore", "dora", "densecl", "flowe"),
    *("poodle", "cmp"),
)
UNTRAINED = "untrained"
COLUMNS = {
    "linear": "linear mIoU % ↑",
    "knn": "k-NN mIoU % ↑",
    "matching": "matching / still ↓",
    "flow": "flow / still ↓",
    "propagation": "propagation J % ↑",
}
RESULTS = Path(__file__).parents[1] / "results" / "relatives_cpu.json"
CLIPS, CLIP_FRAMES = 16, 8
LAST = 3


def flops_of(method: str) -> float:
    """FLOPs of forward and backward of one step, by torch's counter."""
    config = load_config(f"small/{method}", ["data.workers=0"])
    parts = build_parts(config)
    batch = parts.batches.finish(next(iter(parts.batches.iterate(0, 1))), torch.device("cpu"))
    parts.method.network.train()
    with FlopCounterMode(display=False) as counter:
        torch.stack(list(parts.method.network(batch).losses.values())).sum().backward()
    return float(counter.get_total_flops())


@dataclass(frozen=True)
class Run:
    """A method from a seed, for so many steps of pretraining and then of flow."""

    method: str
    seed: int
    steps: int
    flow_steps: int

    def __str__(self) -> str:
        return f"{self.method}, seed {self.seed}, {self.steps} steps, {self.flow_steps} of flow"


def train(run: Run, out: Path, results: Results) -> None:
    """Pretrain, finetune for flow and measure, as far as that is not done."""
    if results.get(str(run)) is not None:
        return
    method, seed, folder = run.method, run.seed, out / f"{run.method}_{run.seed}_{run.steps}"
    if method == UNTRAINED:
        folder.mkdir(parents=True, exist_ok=True)
        if not (folder / "export").is_dir():
            subprocess.run([sys.executable, __file__, "--untrained", str(folder), "--seeds", str(seed)], check=True)
    else:
        train_once(
            folder, ["pretrain", f"small/{method}", f"seed={seed}", f"steps={run.steps}", "engine.progress=false"]
        )
    dynamics = "pretrained" if method == "midway" else "reinitialised"
    train_once(
        folder / f"flow_{run.flow_steps}",
        [
            *("flow", "small/flow_correlation", f"start.weights={folder / 'export'}", f"start.dynamics={dynamics}"),
            *(f"seed={seed}", f"steps={run.flow_steps}", f"evaluation.every_steps={run.flow_steps}"),
            "engine.progress=false",
        ],
    )
    measuring = [sys.executable, __file__, "--measure", str(folder), "--flow-steps", str(run.flow_steps)]
    results.add(str(run), json.loads(last_line(measuring)))


def last_line(command: Sequence[str]) -> str:
    """Return the last line that a command prints, run on one thread."""
    said = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, env=ONE_THREAD)
    return said.stdout.splitlines()[-1]


def save_untrained(folder: Path, seed: int) -> None:
    """Write the network that the small recipes begin with."""
    parts = build_parts(load_config("small/dino", [f"seed={seed}", "data.workers=0"]))
    parts.method.export().save_pretrained(folder / "export")


def measure(folder: Path, flow_steps: int) -> None:
    """Print what a run's encoder is good for."""
    config = load_config("small/worlds")
    network = load_encoder(folder / "export")
    pairs = held_out(config)
    dense = DenseProbe(LabelledFrames(frames=pairs.source, labels=pairs.labels))(network)  # type: ignore[arg-type]
    coarse = CoarseFlowProbe(pairs, perturbation_pairs=0)(network)  # type: ignore[arg-type]
    found = {
        "linear": 100 * dense["dense/linear/miou"],
        "knn": 100 * dense["dense/knn/miou"],
        "matching": coarse["coarse_flow/all/matching/epe_over_zero"],
        "flow": flow_error(folder / f"flow_{flow_steps}" / "export"),
        "propagation": 100 * propagation(network, config),
    }
    metrics = folder / "metrics.jsonl"
    if metrics.is_file():
        lines = [json.loads(line) for line in metrics.read_text().splitlines()]
        found["seconds"] = statistics.median(line["seconds_per_step"] for line in lines if "seconds_per_step" in line)
    print(json.dumps({name: round(value, 5) for name, value in found.items()}))


def held_out(config: RunConfig) -> HeldOutPairs:
    worlds = render_pairs(config.data.world, held_out_seeds(96, start=FIRST))
    return held_out_pairs(worlds, size=64, patch_size=8)


@torch.no_grad()
def flow_error(export: Path) -> float:
    """End-point error over visible pixels of held-out worlds, as a share of that of standing still."""
    network = MidwayNetwork.from_pretrained(export)
    pairs = held_out(load_config("small/worlds"))
    flow = torch.cat([network.flow(pair.source, pair.target).flow for pair in pairs.batches(8, network.device)])
    error, still = (flow - pairs.flow).norm(dim=1), pairs.flow.norm(dim=1)
    return (error[pairs.visible].mean() / still[pairs.visible].mean()).item()


@torch.no_grad()
def propagation(network: Any, config: RunConfig) -> float:
    """Mean J of the classes of a clip's first frame in its last frames, patch by patch."""
    rules = adjusted(find_protocol("dino"), {"context": 4, "radius": 3, "top_k": 5})
    world = config.data.world.model_copy(update={"size": (64, 64)})
    scores = []
    for seed in held_out_seeds(CLIPS, start=2 * FIRST):
        clip = render_clip(world, seed, CLIP_FRAMES)
        features = network.encode(normalise(clip.frames)).last
        truth = patch_labels(clip.labels.long(), 8)
        classes = truth[0].unique().tolist()
        seeds = torch.stack([(truth[0] == label).float() for label in classes])
        found = [soft.argmax(dim=0) for soft in propagate_maps(features, seeds, rules)]
        for frame in range(CLIP_FRAMES - LAST, CLIP_FRAMES):
            for place, label in enumerate(classes):
                ours, theirs = found[frame] == place, truth[frame] == label
                if theirs.any():
                    scores.append((ours & theirs).sum().item() / (ours | theirs).sum().item())
    return statistics.mean(scores)


def take_steps(method: str) -> None:
    """Take two steps and print the peak memory of this process."""
    parts = build_parts(load_config(f"small/{method}", ["data.workers=0"]))
    optimizer = parts.method.make_optimizer()
    parts.method.network.train()
    for step, batch in enumerate(parts.batches.iterate(0, 2)):
        parts.method.schedule(optimizer, step)
        output = parts.method.network(parts.batches.finish(batch, torch.device("cpu")))
        torch.stack(list(output.losses.values())).sum().backward()
        parts.method.before_update(step)
        optimizer.step()
        parts.method.after_update(step)
        optimizer.zero_grad()
    unit = 2**20 if sys.platform == "darwin" else 2**10
    print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / unit)


def costs(results: Results, methods: Sequence[str]) -> dict[str, Numbers]:
    """Return FLOPs and memory of a step of every method."""
    found = {}
    for method in methods:
        key = f"a step of {method}"
        if (known := results.get(key)) is None:
            memory = float(last_line([sys.executable, __file__, "--steps-of", method]))
            results.add(key, known := {"flops": flops_of(method), "memory": memory})
        found[method] = known
    return found


def table(results: Results, runs: Sequence[Run], cost: dict[str, Numbers]) -> Table:
    """Lay out the runs that are done, a row for every method."""
    made = Table("method", "seeds", "steps", *COLUMNS.values(), "GFLOP a step", "s a step", "MiB")
    for method in (*METHODS, UNTRAINED):
        of_method = [run for run in runs if run.method == method]
        found = [known for run in of_method if (known := results.get(str(run))) is not None]
        if not found:
            continue
        cells = [str(len(found)), str(of_method[0].steps), *(_spread([one[name] for one in found]) for name in COLUMNS)]
        if method != UNTRAINED:
            step, seconds = cost[method], min(one["seconds"] for one in found)  # of the run that was least disturbed
            cells += [f"{step['flops'] / 1e9:.1f}", f"{seconds:.2f}", f"{step['memory']:.0f}"]
        made.add_row(method, *cells)
    return made


def _spread(values: list[float]) -> str:
    digits = 1 if max(values) > 5 else 3
    spread = f" ± {statistics.stdev(values):.{digits}f}" if len(values) > 1 else ""
    return f"{statistics.mean(values):.{digits}f}{spread}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=Path("runs/relatives"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--methods", nargs="+", default=list(METHODS), choices=METHODS)
    parser.add_argument("--steps", type=int, default=400, help="of pretraining, with equal pairs")
    parser.add_argument("--flow-steps", type=int, default=300)
    parser.add_argument("--equal", choices=("pairs", "compute"), default="pairs")
    parser.add_argument("--jobs", type=int, default=2)
    parser.add_argument("--results", type=Path, help="file of what was measured; with --videos, OUT/results.json")
    parser.add_argument("--table", action="store_true", help="print what is there, and train nothing")
    parser.add_argument("--videos", type=Path, help="pretrain on these, at the size of nano")
    parser.add_argument("--data", type=Path, default=Path("data"), help="with --videos: the benchmark subsets")
    parser.add_argument("--rows", nargs="+", default=ROWS, choices=(*ROWS, LONG_RECIPE), help="with --videos")
    for name in ("--measure", "--untrained"):
        parser.add_argument(name, type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--steps-of", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    if arguments.videos:
        out = arguments.out.absolute()
        results = Results(arguments.results or out / "results.json")
        comparison = Comparison(arguments.videos, arguments.data, out, arguments.flow_steps, results)
        if not arguments.table:
            comparison.measure(arguments.rows, arguments.seeds)
        return comparison.print_table(arguments.rows, arguments.seeds)
    if arguments.measure:
        return measure(arguments.measure, arguments.flow_steps)
    if arguments.untrained:
        return save_untrained(arguments.untrained, arguments.seeds[0])
    if arguments.steps_of:
        return take_steps(arguments.steps_of)
    results = Results(arguments.results or RESULTS)
    cost = costs(results, arguments.methods)
    dearest = max(of["flops"] for of in cost.values())

    def steps(method: str) -> int:
        if method == UNTRAINED:
            return 0
        return round(arguments.steps * (dearest / cost[method]["flops"] if arguments.equal == "compute" else 1))

    runs = [
        Run(method, seed, steps(method), arguments.flow_steps)
        for seed in arguments.seeds
        for method in (*arguments.methods, UNTRAINED)
    ]
    if not arguments.table:
        train_all(train, [(run, arguments.out, results) for run in runs], arguments.jobs)
    Console(width=200).print(table(results, runs, cost))


if __name__ == "__main__":
    main()
