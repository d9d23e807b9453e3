"""Every measurement that needs a GPU, as one small JSON file per part.

    benchmarks/gpu_day.sh [--videos FOLDER]     # PYTHON=... takes an environment that is there
    benchmarks/gpu_day.sh --device cpu          # every part with tiny numbers

It stops in time, finished or not. The same command then does what is missing, and training resumes at its checkpoint.
Shares of the peak are of the device's speed on large matrix products, measured in the same run.
"""

import argparse
import copy
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

Options = argparse.Namespace
Result = dict[str, Any]
GRACE = 20  # seconds that a part has to save and end


def timed(cases: dict[str, Callable[[], object]], options: Options, peer: str, operations: float = 0) -> Result:
    """Time cases in turn; with their floating point `operations`, beside a matrix product."""
    from encode import medians

    side = 8192 if options.gpu else 512
    matrix = torch.randn(side, side, device=options.device, dtype=options.dtype)
    taken = medians({**cases, "peak": lambda: matrix @ matrix}, 7 if options.gpu else 1, torch.device(options.device))
    peak = 2 * side**3 / taken.pop("peak")
    found: Result = {"matrix peak, TFLOP/s": peak / 1e12}
    for name, seconds in taken.items():
        found[name] = {"seconds": seconds, f"speed over {peer}": taken[peer] / seconds}
        if operations:
            found[name]["share of the peak"] = operations / seconds / peak
        if options.gpu:
            torch.cuda.reset_peak_memory_stats()
            held = torch.cuda.memory_allocated()
            cases[name]()
            found[name]["MiB beyond weights and inputs"] = (torch.cuda.max_memory_allocated() - held) / 2**20
    return found


def encode(options: Options) -> Result:
    from encode import encode_cases

    batch, build = 256 if options.gpu else 1, partial(encode_cases, 224, 224, compiled=False)
    with FlopCounterMode(display=False) as counter:
        build(1, torch.device("cpu"), torch.float32)["softmax by hand"]()
    with torch.no_grad():
        cases = build(batch, torch.device(options.device), options.dtype)
        return {"frames": batch, **timed(cases, options, "timm ViT-S", batch * counter.get_total_flops())}


def step(options: Options, other: str = "plain") -> Result:
    """A pretraining step; its share of the peak is the model FLOPs utilisation."""
    from pretrain_step import make_step, operations

    sizes = {"model": "vits", "batch": 8, "locals": 8, "prototypes": 65536, "precision": "bf16"}
    if not options.gpu:
        sizes = {"model": "pico", "batch": 1, "locals": 1, "prototypes": 64, "precision": "fp32"}
    steps = {kind: make_step(kind, Options(device=options.device, **sizes)) for kind in ("ours", other)}
    if other == "compiled":  # block by block: the whole step takes longer to compile than there is time
        steps[other].network.model.compile(backend="inductor" if options.gpu else "aot_eager")
    return {**sizes, **timed(steps, options, "ours", operations(steps["ours"])[1])}


@torch.no_grad()
def flow(options: Options) -> Result:
    from flow import NETWORKS, PEER, frames

    from midway_hub import MidwayNetwork

    size, device = (436, 1024) if options.gpu else (128, 128), torch.device(options.device)
    estimators = {name: build(device, options.dtype) for name, build in NETWORKS.items()}
    for name in ("midway_pico", "midway_pico_fast"):
        estimators[name] = MidwayNetwork.from_pretrained(name, device=device, dtype=options.dtype).flow
    pair = frames(size, device)
    return {"size": size, **timed({name: partial(each, *pair) for name, each in estimators.items()}, options, PEER)}


def tasks(options: Options) -> Result:
    """The tasks that `task_counts.py` counts, from the file to results on the host, after a shorter run to warm up."""
    from video_tasks import FRAMES, TASKS, run_lengths

    from midway_hub.media.samples import sample_clip

    video = options.clip or sample_clip()
    result: Result = {"video": video.name}
    for name, build in TASKS.items():
        run = build(video, options.device)
        short, long = run_lengths(video, FRAMES if options.gpu else 1)
        run(short)
        if options.gpu:
            torch.cuda.reset_peak_memory_stats()
        start = time.perf_counter()
        frames = run(long)
        result[name] = {"frames": frames, "ms per frame": 1000 * (time.perf_counter() - start) / frames}
        if options.gpu:
            result[name]["peak MiB"] = torch.cuda.max_memory_allocated() / 2**20
    return result


def batch_norm(options: Options) -> Result:
    """Two processes on one device with half a batch each, against one with all; a single one synchronises nothing."""
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(_half_batch, (torch.device(options.device), Path(folder)), nprocs=2)
        return json.loads((Path(folder) / "0.json").read_text())


def _half_batch(rank: int, device: torch.device, folder: Path) -> None:
    from midway_hub.training.engine.batch_norm import synchronise_batch_norm

    dist.init_process_group("gloo", (folder / "meeting").as_uri(), world_size=2, rank=rank)  # NCCL wants a GPU each
    torch.manual_seed(0)
    whole = nn.Sequential(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.Tanh()).to(device, torch.float64)
    half, batch = copy.deepcopy(whole), torch.randn(4, 3, 16, 16).to(device, torch.float64)
    synchronise_batch_norm(half, device)
    wrapped = nn.parallel.DistributedDataParallel(half)
    wrapped(batch.chunk(2)[rank]).square().mean().backward()
    whole(batch).square().mean().backward()
    found, wanted = ([net[1].running_var, *(each.grad for each in net.parameters())] for net in (half, whole))
    torch.testing.assert_close(found, wanted)
    off = max(float((a - b).abs().max()) for a, b in zip(found, wanted, strict=True))
    (folder / f"{rank}.json").write_text(json.dumps({"layer": type(half[1]).__name__, "largest difference": off}))
    dist.destroy_process_group()


def training(options: Options) -> Result:
    """A thousand steps of the paper's recipe under DDP, at 5 pairs a step instead of its 200."""
    from midway_hub.media.samples import sample_clip
    from midway_hub.training.data import packs
    from midway_hub.training.runs.pretraining import Pretraining

    pack, run = options.out / "work" / "pack", options.out / "work" / "run"
    packs.pack([str(options.videos or sample_clip())], pack, packs.PackSettings())
    changes = "data.source=pack data.visits_per_step=1 data.epoch_pairs=250 epochs=null engine.devices=1"
    changes += f" engine.strategy=ddp engine.accelerator={options.device} probes.worlds=2 probes.perturbation_worlds=0"
    if options.gpu:
        changes += f" steps=1000 data.augment=device data.workers={min(8, os.cpu_count() or 1)}"
    else:
        changes += " steps=2 data.augment=device data.workers=0 data.pairs_per_visit=1 engine.precision=fp32"
    outcome = Pretraining(Pretraining.load("paper/bdd_vits", [*changes.split(), f"data.path={pack}"]), run).run()
    if outcome is not None and outcome.state != "finished":
        raise SystemExit(f"training is {outcome.state}")
    lines = (run / "metrics.jsonl").read_text().splitlines()
    memory = {"peak MiB": torch.cuda.max_memory_allocated() / 2**20} if options.gpu else {}
    return {"changes": changes, **memory, "metrics": [json.loads(line) for line in lines]}


PARTS: dict[str, Callable[[Options], Result]] = {
    "encode": encode,
    "step": step,
    "flow": flow,
    "tasks": tasks,
    "batch_norm": batch_norm,
    "compiled": partial(step, other="compiled"),
    "training": training,
}


def run_part(name: str, log: Path, seconds: float) -> None:
    """Run a part in a process of its own, so that neither its memory nor its failure reaches the next."""
    command = [sys.executable, __file__, *sys.argv[1:], "--part", name]
    with log.open("a") as file, subprocess.Popen(command, stdout=file, stderr=file, start_new_session=True) as process:
        try:
            process.wait(seconds)
        except (subprocess.TimeoutExpired, KeyboardInterrupt) as reason:
            process.terminate()
            try:
                process.wait(GRACE)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
            if isinstance(reason, KeyboardInterrupt):
                raise


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--device", choices=("cuda", "cpu"), default="cuda")
    parser.add_argument("--videos", type=Path, help="a few short ones to train on; default: the bundled clip")
    parser.add_argument("--clip", type=Path, help="the video on which the tasks are timed; default: the bundled clip")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--seconds", type=float, default=510, help="after which the running part is told to stop")
    parser.add_argument("--out", type=Path, help="default: runs/gpu_day/DEVICE")
    parser.add_argument("--part", help=argparse.SUPPRESS)
    options = parser.parse_args()
    options.gpu, options.out = options.device == "cuda", options.out or Path("runs/gpu_day") / options.device
    options.dtype = torch.bfloat16 if options.gpu else torch.float32
    if options.gpu and not torch.cuda.is_available():
        parser.error("torch sees no GPU; --device cpu tries every part with tiny numbers")
    if options.part:
        found = {"device": torch.cuda.get_device_name() if options.gpu else "cpu", "torch": torch.__version__}
        partly = options.out / "work" / f"{options.part}.json"
        partly.write_text(json.dumps(found | PARTS[options.part](options), indent=1))
        partly.replace(options.out / partly.name)
        return
    (options.out / "work").mkdir(parents=True, exist_ok=True)
    started, missing = time.monotonic(), []
    for name in options.only:
        result, log = options.out / f"{name}.json", options.out / "work" / f"{name}.log"
        if not result.exists() and (left := started + options.seconds - time.monotonic()) > 0:
            run_part(name, log, left)
        print(f"{time.monotonic() - started:4.0f} s  {name}: {result if result.exists() else 'not done'}", flush=True)
        missing += [] if result.exists() else [name]
    if missing:
        raise SystemExit(f"missing: {', '.join(missing)}; logs are in {log.parent}, and the same command resumes")


if __name__ == "__main__":
    main()
