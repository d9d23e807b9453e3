"""How the time of `encode` and of clips grows: with the frame's size, the batch, the clip's length, and processes.

    python benchmarks/speed/scaling.py
    python benchmarks/speed/scaling.py --device cuda --only size batch clip --dtype bfloat16

ViT-S with random weights; timm's own ViT-S runs in turn with it where it can do the same.
"""

import argparse
import multiprocessing
import time
from functools import partial
from threading import Barrier

import torch
from encode import medians, network, timm_vit
from rich.console import Console
from rich.table import Table

SIDES, BATCHES, LENGTHS = (112, 224, 448, 896), (1, 2, 4, 8, 16, 32), (2, 4, 8, 16)
SECONDS = 8.0
"""For which each process encodes."""


def by_size(rounds: int, device: torch.device, dtype: torch.dtype) -> Table:
    """One square frame of each size."""
    table = Table("side", "tokens", "ms", "ms per 1000 tokens", "speed over timm", title="size of one frame")
    for side in SIDES:
        ours, bare = beside_timm(torch.randn(1, 3, side, side, device=device, dtype=dtype), rounds)
        tokens = (side // 16) ** 2
        table.add_row(str(side), str(tokens), f"{1e3 * ours:.1f}", f"{1e6 * ours / tokens:.0f}", f"{bare / ours:.2f}")
    return table


def by_batch(rounds: int, device: torch.device, dtype: torch.dtype) -> Table:
    """Frames of 224x224 at a time."""
    table = Table("batch", "images/s", "over a batch of 1", "speed over timm", title="batch, 224×224")
    alone = 0.0
    for batch in BATCHES:
        ours, bare = beside_timm(torch.randn(batch, 3, 224, 224, device=device, dtype=dtype), rounds)
        alone = alone or 1 / ours
        table.add_row(str(batch), f"{batch / ours:.1f}", f"{batch / ours / alone:.2f}", f"{bare / ours:.2f}")
    return table


def beside_timm(images: torch.Tensor, rounds: int) -> tuple[float, float]:
    """Seconds of our `encode` and of timm's network."""
    ours = network().to(images)
    bare = timm_vit(*images.shape[2:]).to(images)
    cases = {"ours": partial(ours.encode, images), "timm": partial(bare.forward_features, images)}
    taken = medians(cases, rounds, images.device)
    return taken["ours"], taken["timm"]


def by_length(rounds: int, device: torch.device, dtype: torch.dtype) -> Table:
    """Features of every frame, and motion between neighbours."""
    table = Table("frames", "ms", "ms a pair", "over a clip of 2", title="clip, 224×224: features and motion")
    net, first = network().to(device, dtype), 0.0
    clips = {length: torch.randn(1, length, 3, 224, 224, device=device, dtype=dtype) for length in LENGTHS}
    taken = medians({str(length): partial(net, clip) for length, clip in clips.items()}, rounds, device)
    for length in LENGTHS:
        seconds = taken[str(length)]
        pair = seconds / (length - 1)
        first = first or pair
        table.add_row(str(length), f"{1e3 * seconds:.0f}", f"{1e3 * pair:.0f}", f"{pair / first:.2f}")
    return table


def by_processes(rounds: int, device: torch.device, dtype: torch.dtype) -> Table:
    """As many processes as share the threads evenly, each with batches of its own."""
    threads = torch.get_num_threads()
    table = Table("processes", "threads each", "images/s", "over one process", title="processes, batches of 8, 224×224")
    alone = 0.0
    for count in (count for count in range(1, threads + 1) if threads % count == 0):
        rate = max(_together(count, threads // count, device, dtype) for _ in range(min(rounds, 3)))
        alone = alone or rate
        table.add_row(str(count), str(threads // count), f"{rate:.1f}", f"{rate / alone:.2f}")
    return table


def _together(count: int, threads: int, device: torch.device, dtype: torch.dtype) -> float:
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, context.Pool(count) as pool:
        work = (manager.Barrier(count), threads, str(device), dtype)
        return sum(pool.starmap(_rate, [work] * count, chunksize=1))


def _rate(ready: Barrier, threads: int, device: str, dtype: torch.dtype) -> float:
    """Images a second, once all processes are ready."""
    torch.set_num_threads(threads)
    torch.set_grad_enabled(False)
    net, images = network().to(device, dtype), torch.randn(8, 3, 224, 224, device=device, dtype=dtype)
    net.encode(images)
    ready.wait()
    started, done = time.perf_counter(), 0
    while (passed := time.perf_counter() - started) < SECONDS:
        net.encode(images).last.sum().item()  # waits for a GPU
        done += len(images)
    return done / passed


TABLES = {"size": by_size, "batch": by_batch, "clip": by_length, "processes": by_processes}


def main() -> None:
    """Print the tables asked for."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=TABLES, default=list(TABLES))
    parser.add_argument("--device", default="cpu", help="cpu, cuda, mps")
    parser.add_argument("--dtype", default="float32", choices=("float32", "bfloat16", "float16"))
    parser.add_argument("--rounds", type=int, default=5, help="timed runs of every case")
    wanted = parser.parse_args()
    torch.set_grad_enabled(False)
    console = Console(width=100)
    for name in wanted.only:
        console.print(TABLES[name](wanted.rounds, torch.device(wanted.device), getattr(torch, wanted.dtype)))


if __name__ == "__main__":
    main()
