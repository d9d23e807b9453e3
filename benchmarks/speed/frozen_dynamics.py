"""Dynamics on a frozen encoder's kept features against pixel pretraining of the same size, in the same run.

    python benchmarks/speed/frozen_dynamics.py                        # ViT-S/16, frames of 224 pixels, one thread
    python benchmarks/speed/frozen_dynamics.py --device cuda --pairs 64 --videos FOLDER

Both take whole steps, from reading to the optimizer: `midway` trains a ViT-S and its dynamics on views of the videos,
`latent_dynamics` the same dynamics on features of a frozen timm ViT-S (random weights: what it costs does not depend on
them). Runs are interleaved; the figure is the median, on a CPU of the seconds that it spent, so that other work on the
machine changes little. The features' forecast is compared with what they became.
"""

import argparse
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import torch
from encode import medians
from rich.console import Console
from rich.table import Table

from midway_hub.media.samples import sample_clip
from midway_hub.training.runs.feature_cache import FeatureCache
from midway_hub.training.runs.pretraining import build_parts
from midway_hub.training.runs.pretraining_config import RunConfig, load_config

ENCODER = "timm:vit_small_patch16_224@untrained"
WINDOW = 0.25
PIXELS = "midway, on pixels"


def settings(arguments: argparse.Namespace, *overrides: str) -> list[str]:
    """What both have in common: pairs, gap, length."""
    pairs = f"data.pairs_per_visit={arguments.pairs}"
    gap = ("data.gap.frames=[15,30]", "data.gap.seconds=null")
    return [pairs, *gap, "data.visits_per_step=1", "data.workers=0", "epochs=null", "steps=1000", *overrides]


def on_pixels(arguments: argparse.Namespace) -> RunConfig:
    """The paper's own recipe for a ViT-S, on these videos."""
    where = ("data.source=videos", f"data.path={arguments.videos}", "data.pattern=*")
    return load_config("paper/bdd_vits", settings(arguments, *where))


def on_features(arguments: argparse.Namespace, *overrides: str) -> RunConfig:
    """Dynamics of the paper's sizes on the frozen encoder."""
    paper = "model={encoder: '" + ENCODER + "'}"
    return load_config("latent_dynamics", settings(arguments, paper, *overrides))


def steps(config: RunConfig, device: torch.device) -> Callable[[], None]:
    """Return what takes the next whole step of a run."""
    parts = build_parts(config, device=device)
    method, batches = parts.method, parts.batches
    network, optimizer = method.network.to(device).train(), method.make_optimizer()
    numbers: Iterator[int] = iter(range(1000))
    stream = batches.iterate(0, 1000)

    def step() -> None:
        number = next(numbers)
        method.schedule(optimizer, number)
        output = network(batches.finish(next(stream), device))
        torch.stack(list(output.losses.values())).sum().backward()
        method.before_update(number)
        optimizer.step()
        method.after_update(number)
        optimizer.zero_grad()

    return step


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--videos", type=Path, default=sample_clip(), help="a video or a folder of them")
    parser.add_argument("--device", default="cpu", help="cpu, cuda, mps")
    parser.add_argument("--pairs", type=int, default=2, help="frame pairs of a step")
    parser.add_argument("--every", type=int, default=5, help="of a video, keep the features of every k-th frame")
    parser.add_argument("--rounds", type=int, default=3, help="timed steps of each")
    arguments = parser.parse_args()
    device, console = torch.device(arguments.device), Console(width=120)
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary) / "features"
        videos = on_features(arguments, "data.source=videos", f"data.path={arguments.videos}")
        cache = FeatureCache(videos, folder, every=arguments.every, device=arguments.device)
        forecast = cache.forecast()
        cache.write(forecast)
        size = sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())
        where = ("data.source=features", f"data.path={folder}")
        runs = {
            PIXELS: on_pixels(arguments),
            "latent_dynamics, on features": on_features(arguments, *where),
            f"the same, windows of {WINDOW:g}": on_features(arguments, *where, f"method.window={WINDOW}"),
        }
        clock = time.process_time if device.type == "cpu" else time.perf_counter
        taken = medians({name: steps(config, device) for name, config in runs.items()}, arguments.rounds, device, clock)
    table = Table("training", "pairs/s", "over pixels", title=f"whole steps of {arguments.pairs} pairs, {device}")
    for name, seconds in taken.items():
        table.add_row(name, f"{arguments.pairs / seconds:.2f}", f"{taken[PIXELS] / seconds:.1f}")
    console.print(table)
    console.print(
        f"features of {forecast.frames} frames: forecast {forecast.bytes / 1e6:.2f} MB, became {size / 1e6:.2f} MB, "
        f"{size / forecast.bytes - 1:+.2%}"
    )


if __name__ == "__main__":
    main()
