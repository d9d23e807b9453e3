"""What flow learns from frames alone, with and without leaving out what the target hides.

    python benchmarks/quality/unsupervised_flow.py --out runs/unsupervised
    python benchmarks/quality/unsupervised_flow.py --head '{kind: raft_small, updates: 4}' --out runs/unsupervised_raft

Every run is the recipe `small/flow_unsupervised` from one seed. Numbers are mean end-point errors as a share of that of
saying that nothing moves, on held-out worlds that no run measured itself on; `hidden` are those of the pixels that the
target does not show. Runs that are there are kept, so a stopped benchmark continues.
"""

from __future__ import annotations

import argparse
from functools import partial
from pathlib import Path

import numpy as np
import torch
from rich.console import Console
from seeded_runs import FIRST, folder, seed_table, train_all, train_once

from midway_hub import MidwayNetwork
from midway_hub.training.data.flow import WorldFlow
from midway_hub.training.data.synthetic import held_out_seeds
from midway_hub.training.evaluation.flow import FlowMeter
from midway_hub.training.evaluation.loop import inputs_of
from midway_hub.training.tasks.config import FlowConfig, load_task_config

RECIPE = "small/flow_unsupervised"
VARIANTS = {
    "as the recipe says": (),
    "hidden pixels count too": ("task.unsupervised.occlusion=none",),
}


def train(name: str, seed: int, out: Path, chosen: list[str]) -> None:
    """Train one network, if that is not done."""
    train_once(folder(out, name, seed), ["flow", RECIPE, f"seed={seed}", *VARIANTS[name], *chosen])


@torch.no_grad()
def measure(run_dir: Path, worlds: int) -> tuple[float, float]:
    """Errors over those of standing still: of all pixels, and of hidden ones."""
    config = load_task_config("flow", RECIPE, [])
    assert isinstance(config, FlowConfig)
    network = MidwayNetwork.from_pretrained(run_dir / "export")
    found, still = FlowMeter(), FlowMeter()
    dataset = WorldFlow(config.data.world, held_out_seeds(worlds, start=FIRST))
    for sample in map(dataset.__getitem__, range(worlds)):
        flow = network.flow(*inputs_of(network, sample.first, sample.second)).flow[0].numpy()
        found.update(flow, sample)
        still.update(np.zeros_like(flow), sample)
    ours, zero = found.result().pooled, still.result().pooled
    return ours["epe"] / zero["epe"], ours["occluded/epe"] / zero["occluded/epe"]


def main() -> None:
    """Train, measure, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--out", type=Path, default=Path("runs/unsupervised"))
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--steps", type=int, help="default: as the recipe says")
    parser.add_argument("--head", help="another flow head, as task.head")
    parser.add_argument("--worlds", type=int, default=256)
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time, of one thread each")
    wanted = parser.parse_args()
    chosen = [f"steps={wanted.steps}"] * (wanted.steps is not None) + [f"task.head={wanted.head}"] * bool(wanted.head)
    runs = [(name, seed) for seed in wanted.seeds for name in VARIANTS]
    train_all(partial(train, out=wanted.out, chosen=chosen), runs, wanted.jobs)
    rows = {}
    for name in VARIANTS:
        numbers = [measure(folder(wanted.out, name, seed), wanted.worlds) for seed in wanted.seeds]
        rows[f"{name}: all"], rows[f"{name}: hidden"] = ([pair[which] for pair in numbers] for which in (0, 1))
    Console(width=120).print(seed_table(wanted.seeds, rows, title="end-point error / that of standing still ↓"))


if __name__ == "__main__":
    main()
