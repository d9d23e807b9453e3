"""Commands of `python -m midway_hub.training` for tests: run in this process, or in one of their own that is killed."""

import signal
from pathlib import Path
from unittest.mock import patch

from commands import run_training
from markupsafe import Markup
from processes import Python, torchrun_environments

SMALL = (
    "data.world.size=[32,48]",
    "data.world.textures.tiles=4",
    "data.world.textures.tile_size=64",
    "data.batch_size=4",
    "data.workers=0",
    "engine.accelerator=cpu",
    "engine.devices=1",
    "engine.checkpoint_every_steps=2",
    "engine.log_every=1",
    "evaluation.limit=2",
)
"""Overrides that make a finetuning run on synthetic scenes take a moment."""

SHALLOW = ("model.depth=2", "model.levels=[0]", "model.midway_depth=1", "model.predictor_depth=1")
"""Overrides for the fewest blocks with all parts. A run of a few steps mostly builds, saves and loads its network."""


def without_plots():
    """Return a context in which reports have no plots, which take as long as the rest of a tiny run."""
    return patch("midway_hub.training.report.plots.Plot.draw", lambda plot, events: Markup())


def with_small_golden_outputs():
    """Return a context in which exports are verified on small frames, which saves a seventh of a tiny run.

    The golden outputs of the bundled checkpoints do not match in this context.
    """
    return patch("midway_hub.checkpoints.verify.SIZES", ((64, 64), (32, 48)))


def command(*arguments: object) -> tuple[int, str, str]:
    """Run a command here, where everything is imported already; its exit code, output and errors."""
    ran = run_training(*arguments)
    return ran.exit_code, ran.stdout, ran.stderr


def start(run_dir: Path, *arguments: object, processes: int = 1, **environment: str) -> list[Python]:
    """Start a command that trains, in one process or in several as torchrun would."""
    line = ["-m", "midway_hub.training", *arguments, f"engine.devices={processes}", "--run-dir", run_dir]
    return [Python(*line, env=environment | ranked) for ranked in torchrun_environments(processes)]


def finish(run_dir: Path, *arguments: object, **options) -> str:
    """Run such a command to its end, and return what its first process printed."""
    running = start(run_dir, *arguments, **options)
    for process in running:
        assert process.wait() == 0, process.stderr
    return running[0].stdout + running[0].stderr


def kill_after(steps: int, run_dir: Path, *arguments: object, **options) -> None:
    """Kill -9 every process of a run that logs each step, once it has done so many."""
    running = start(run_dir, *arguments, **options)
    metrics = run_dir / "metrics.jsonl"
    running[0].wait_until(lambda: metrics.exists() and metrics.read_text().count("\n") >= steps)
    codes = [process.kill() for process in running]
    assert codes[0] == -signal.SIGKILL


def last_weights(run_dir: Path, step: int) -> bytes:
    return (run_dir / "checkpoints" / f"step_{step}" / "network.safetensors").read_bytes()
