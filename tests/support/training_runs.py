"""Commands of `python -m midway_hub.training` for tests: run in this process, or in one of their own that is killed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from commands import run_training
from locations import ROOT

SMALL = (
    "data.world.size=[32,48]",
    "data.world.textures.tiles=4",
    "data.batch_size=4",
    "data.workers=0",
    "engine.accelerator=cpu",
    "engine.devices=1",
    "engine.checkpoint_every_steps=2",
    "engine.log_every=1",
    "evaluation.limit=2",
)
"""Overrides that make a finetuning run on synthetic scenes take a moment."""


def command(*arguments: object) -> tuple[int, str, str]:
    """Run a command here, where everything is imported already; its exit code, output and errors."""
    ran = run_training(*arguments)
    return ran.exit_code, ran.stdout, ran.stderr


def start(run_dir: Path, *arguments: object, **environment: str) -> subprocess.Popen:
    """Start a command that trains in a process of its own; what it says is in one pipe."""
    return subprocess.Popen(
        [sys.executable, "-m", "midway_hub.training", *map(str, arguments), "--run-dir", str(run_dir)],
        env={**os.environ, "PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )


def finish(run_dir: Path, *arguments: object, **environment: str) -> str:
    """Run such a process to its end, and return what it said."""
    running = start(run_dir, *arguments, **environment)
    said, _ = running.communicate(timeout=500)
    assert running.returncode == 0, said
    return said


def kill_after(steps: int, run_dir: Path, *arguments: object, **environment: str) -> None:
    """Kill -9 every process of a run that logs each step, once it has done so many."""
    running, metrics = start(run_dir, *arguments, **environment), run_dir / "metrics.jsonl"
    deadline = time.monotonic() + 400
    while time.monotonic() < deadline and running.poll() is None:
        if metrics.exists() and metrics.read_text().count("\n") >= steps:
            break
        time.sleep(0.01)
    os.killpg(running.pid, signal.SIGKILL)
    running.communicate()
    assert running.returncode == -signal.SIGKILL


def last_weights(run_dir: Path, step: int) -> bytes:
    return (run_dir / "checkpoints" / f"step_{step}" / "network.safetensors").read_bytes()
