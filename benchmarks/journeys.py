"""How far common calls travel through the package: functions of ours that run, and the files that they lie in.

    python benchmarks/journeys.py

The shorter a journey, the easier it is to follow and to debug. What a process computes only once is not counted.
"""

from __future__ import annotations

import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import Any

import torch

import midway_hub
from midway_hub import MidwayNetwork
from midway_hub.apply import write_video_flow
from midway_hub.training.__main__ import main as training

ROOT = Path(midway_hub.__file__).resolve().parents[1]
CLIP = ROOT / "midway_hub" / "samples" / "highway.mp4"
STEP = "one pretraining step, from the command"


def measure(journey: Callable[[], Any], within: str | None = None) -> tuple[int, int]:
    """Count the functions of the package that a call runs, and their files; or one of them, its callers and callees."""
    passed: set[tuple[str, str]] = set()
    counting = within is None

    def note(frame: FrameType, event: str, _: Any) -> None:
        nonlocal counting
        code = frame.f_code
        if code.co_qualname == within and event in ("call", "return"):
            counting = event == "call"
            passed.update((caller.f_code.co_filename, caller.f_code.co_qualname) for caller, _ in walk_stack(frame))
        if counting and event == "call" and not code.co_name.startswith("<"):
            passed.add((code.co_filename, code.co_qualname))

    threading.setprofile(note)
    sys.setprofile(note)
    try:
        journey()
    finally:
        sys.setprofile(None)
        threading.setprofile(None)  # type: ignore[arg-type]
    ours = {(Path(file).resolve(), name) for file, name in passed if file.startswith(str(ROOT / "midway_hub"))}
    ours |= {(Path(file), name) for file, name in passed if file.startswith(str(ROOT / "training"))}
    return len(ours), len({file for file, _ in ours})


def pretrain(run: str) -> None:
    """Take one step of pretraining, as its command does."""
    sys.argv = ["midway-hub", "pretrain", "smoke", "steps=1", f"--run-dir={run}"]
    try:
        training()
    except SystemExit as end:
        if end.code:
            raise


def main() -> None:
    net = MidwayNetwork.from_pretrained("midway_pico")
    frame = torch.zeros(1, 3, 64, 64)
    with tempfile.TemporaryDirectory() as folder:
        journeys: dict[str, Callable[[], Any]] = {
            'MidwayNetwork.from_pretrained("midway_pico")': lambda: MidwayNetwork.from_pretrained("midway_pico"),
            "net.infer_motion(a, b)": lambda: net.infer_motion(frame, frame),
            "flow of a video": lambda: write_video_flow(net, CLIP, f"{folder}/flow.mp4"),
            STEP: lambda: pretrain(tempfile.mkdtemp(dir=folder)),
            "a whole run, with probes, report and export": lambda: pretrain(tempfile.mkdtemp(dir=folder)),
        }
        print(f"{'journey':<46} functions  files")
        for name, journey in journeys.items():
            journey()  # imports, and fills caches
            functions, files = measure(journey, "OptimizerStep.take" if name == STEP else None)
            print(f"{name:<46} {functions:9}  {files:5}")


if __name__ == "__main__":
    main()
