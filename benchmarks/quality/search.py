"""Whether a search by motion finds motion, a search by looks finds looks, and how long it takes.

    python benchmarks/quality/search.py                          # both
    python benchmarks/quality/search.py --appearances 4 --windows 0       # fewer worlds, no timing
    python benchmarks/quality/search.py --choose --windows 0     # what `EVENED` was chosen by, on other worlds

Clips of known camera motions are rendered for worlds of different looks, written as videos, indexed by `build_index`,
and every one is searched for among the others. Precision at 5: the share of the first five that have the same motion,
or the same appearance. Beside what the index holds, the same is told of the motion latents as they are, and after those
of the pair turned round are taken off, which the index also evens out.

Then an index of random vectors is written, opened and asked, in turn with the same exact search in numpy, and in faiss
where it is installed.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
from rich.console import Console
from rich.table import Table
from safetensors.torch import save_file
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.media.video.writer import write_video
from midway_hub.retrieval import search as building
from midway_hub.retrieval.search import (
    LOOKS_AXES,
    MOTION_AXES,
    TABLE,
    Described,
    MomentIndex,
    build_index,
    unit,
    usual_processor,
)
from midway_hub.training.data.synthetic import WorldSettings, held_out_seeds
from midway_hub.training.data.synthetic.scenes import KNOWN_MOTIONS, render_known_motion

try:
    import faiss
except ImportError:
    faiss = None

FRAMES, FPS = 5, 2


def precision(vectors: Tensor, labels: Tensor, among: int = 5) -> float:
    """Return the share of the nearest few of every row that have its label."""
    alike = unit(vectors) @ unit(vectors).T
    alike.fill_diagonal_(-2)
    return float((labels[alike.topk(among).indices] == labels[:, None]).float().mean())


def rendered(worlds: range, size: int, folder: Path) -> tuple[list[np.ndarray], Tensor]:
    """Write a video of every motion in every world; returns frames, and motion and appearance of each (N, 2)."""
    clips, labels = [], []
    for appearance, seed in enumerate(worlds):
        for motion, moves in enumerate(KNOWN_MOTIONS.values()):
            clips.append(render_known_motion(WorldSettings(size=(size, size)), seed, moves, FRAMES))
            labels.append((motion, appearance))
            write_video(folder / f"{motion}-{appearance}.mp4", clips[-1], fps=FPS)
    return clips, torch.tensor(labels)


def indexed(net: MidwayNetwork, folder: Path) -> tuple[MomentIndex, Tensor]:
    """Index these videos; returns the index, and motion and appearance of each of its rows."""
    build_index(net, folder, folder / "index")
    index = MomentIndex.open(folder / "index")
    return index, torch.tensor([[int(part) for part in Path(video).stem.split("-")] for video in index.videos])


def quality(net: MidwayNetwork, appearances: int, size: int, folder: Path) -> Table:
    clips, labels = rendered(held_out_seeds(appearances), size, folder)
    index, named = indexed(net, folder)
    rows = [("motion", index.motion, named), ("looks", index.looks, named)]
    rows.append(("both", torch.cat([index.motion, index.looks], dim=1), named))
    latents, turned = motion_latents(net, clips)
    rows.append(("motion latents as they are", latents, labels))
    rows.append(("less those of the pair turned round", latents - turned, labels))
    return precisions("searched by", rows)


def choice(net: MidwayNetwork, appearances: int, size: int, folder: Path) -> Table:
    """Compare shares of the strongest axis's variance down to which motion is evened out."""
    rendered(held_out_seeds(appearances, start=5000), size, folder)
    rows = []
    for share in (0.001, 0.01, 0.03, 0.1, 0.3, 1.0, 100.0):
        building.WHITENING = share
        index, named = indexed(net, folder)  # describes once, and lays out again
        rows.append((f"{share:g}", index.motion, named))
    return precisions("evened out down to", rows)


def precisions(what: str, rows: list[tuple[str, Tensor, Tensor]]) -> Table:
    title = f"precision at 5 among {len(rows[0][1])} clips"
    table = Table(what, "same motion", "same appearance", title=title)
    for name, vectors, labels in rows:
        table.add_row(name, *(f"{precision(vectors, labels[:, column]):.3f}" for column in (0, 1)))
    return table


@torch.inference_mode()
def motion_latents(net: MidwayNetwork, clips: list[np.ndarray]) -> tuple[Tensor, Tensor]:
    """Return the mean latents of every clip's pairs, and those of the pairs turned round."""
    processor, found = usual_processor(net), []
    for clip in clips:
        pixels = processor(clips=clip)["pixel_values"]
        found.append([net(way).motion.latents[-1].flatten(2).mean(dim=1)[0] for way in (pixels, pixels.flip(1))])
    forward, backward = (torch.stack(way) for way in zip(*found, strict=True))
    return forward, backward


def speed(windows: int, width: int, rounds: int, folder: Path) -> Table:
    about = {"videos": '["clip.mp4"]', "model": '""', "request": "{}"}
    generator, axes = torch.Generator().manual_seed(0), torch.eye(width)
    motion, looks = (unit(torch.randn(windows, each, generator=generator)) for each in (2 * MOTION_AXES, width))
    numbers = torch.arange(windows)
    table = {"motion": motion, "looks": looks, "video": 0 * numbers, "strength": torch.ones(windows)}
    table |= {"seconds": torch.stack([numbers, numbers + 1], dim=1).double(), "motion_axes": torch.eye(MOTION_AXES)}
    save_file(table | {"looks_axes": axes, "looks_centre": torch.zeros(width)}, folder / TABLE, about)
    index, wanted = MomentIndex.open(folder), Described(motion[7].unflatten(0, (2, -1)), looks[7], 1.0)
    title = f"ms for the best 10 of {windows} moments, {torch.get_num_threads()} threads"
    table = Table(
        "searched by", "midway-hub", *(f"{name} (its time / ours)" for name in PEERS), "same ones", title=title
    )
    for by, rows in (("motion", motion), ("looks", looks), ("both", torch.cat([motion, looks], dim=1))):
        ways = {name: peer(rows.numpy(), rows[7].numpy()) for name, peer in PEERS.items()}
        ways["ours"] = lambda by=by: [int(moment.start) for moment in index.nearest(wanted, by=by)]
        same = all(way() == ways["ours"]() for way in ways.values())
        taken = least(ways, rounds)
        ours = taken.pop("ours")
        peers = [f"{each:.1f} ({each / ours:.2f}×)" for each in taken.values()]
        table.add_row(by, f"{ours:.1f}", *peers, "yes" if same else "NO")
    return table


def by_numpy(rows: np.ndarray, wanted: np.ndarray) -> Callable[[], list[int]]:
    def search() -> list[int]:
        scores = rows @ wanted
        best = np.argpartition(-scores, 10)[:10]
        return best[np.argsort(-scores[best])].tolist()

    return search


def by_faiss(rows: np.ndarray, wanted: np.ndarray) -> Callable[[], list[int]]:
    index = faiss.IndexFlatIP(rows.shape[1])
    index.add(rows)
    return lambda: index.search(wanted[None], 10)[1][0].tolist()


PEERS = {"numpy": by_numpy} | ({"faiss": by_faiss} if faiss else {})


def least(ways: dict[str, Callable[[], object]], rounds: int) -> dict[str, float]:
    """Time ways in turn; returns the least milliseconds of each, since other work on the machine only adds to them."""
    taken: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(rounds):
        for name, way in ways.items():
            started = time.perf_counter()
            way()
            taken[name].append(1e3 * (time.perf_counter() - started))
    return {name: min(times) for name, times in taken.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="midway_pico", help="a network with dynamics")
    parser.add_argument("--appearances", type=int, default=20, help="worlds, each in 10 motions; 0: none")
    parser.add_argument("--choose", action="store_true", help="compare how far motion is evened out, on other worlds")
    parser.add_argument("--size", type=int, default=128, help="side of their frames in pixels")
    parser.add_argument("--windows", type=int, default=100_000, help="moments of the index that is timed; 0: none")
    parser.add_argument("--width", type=int, default=LOOKS_AXES, help="numbers that looks are told by")
    parser.add_argument("--rounds", type=int, default=51, help="timed searches of every kind")
    parser.add_argument("--threads", type=int, help="CPU threads; default: torch's choice")
    arguments = parser.parse_args()
    if arguments.threads:
        torch.set_num_threads(arguments.threads)
    console = Console(width=120)
    with tempfile.TemporaryDirectory(prefix="midway-hub-") as folder:
        if arguments.appearances:
            net = MidwayNetwork.from_pretrained(arguments.model)
            told = choice if arguments.choose else quality
            console.print(told(net, arguments.appearances, arguments.size, Path(folder)))
        if arguments.windows:
            console.print(speed(arguments.windows, arguments.width, arguments.rounds, Path(folder)))


if __name__ == "__main__":
    main()
