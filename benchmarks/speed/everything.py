"""The speed benchmarks that take minutes, written to benchmarks/results/machines/NAME.md: `make bench`.

    python benchmarks/speed/everything.py                          # about 15 minutes
    python benchmarks/speed/everything.py --against v0.1.0         # with the build of an earlier commit, tag or branch
    python benchmarks/speed/everything.py --only encode exported

Every benchmark is a command of its own, which the file names, so that each can be run again at length. Ratios are of
peers in the same run; let the machine do nothing else.
"""

import argparse
import os
import platform
import re
import subprocess
import sys
import time
from pathlib import Path

import torch
from rich.console import Console

from midway_hub._utils.installation import versions_of

HERE = Path(__file__).resolve().parent
COMMANDS = {
    "encode": ["encode.py", "--rounds", "5"],
    "transformers": ["against_transformers.py"],
    "scaling": ["scaling.py", "--rounds", "2"],
    "exported": ["exported.py", "--rounds", "5"],
    "flow": ["flow.py", "--sizes", "256x384", "--rounds", "3"],
    "heatmaps": ["perturbation.py", "--model", "pico", "--rounds", "2"],
    "tracking": ["tracking.py", "--models", "pico", "--frames", "5", "--rounds", "2"],
    "pretraining": ["pretrain_step.py", "--rounds", "5"],
    "augmentation": ["augmentation.py", "--rounds", "3"],
}
LIMIT = 600
"""Seconds that one benchmark may take."""
PACKAGES = ("torch", "timm", "transformers", "torchvision", "onnxruntime", "openvino", "numpy")


def processor() -> str:
    """Name the CPU as the system does, with the vector instructions that torch uses."""
    try:
        found = re.search(r"^model name\s*:\s*(.+)$", Path("/proc/cpuinfo").read_text(encoding="utf-8"), re.MULTILINE)
    except OSError:
        found = None
    name = found.group(1).strip() if found else platform.processor() or platform.machine()
    return f"{name} ({torch.backends.cpu.get_cpu_capability()})"


def heading(against: str | None) -> str:
    """Say which machine, versions and commit the figures are of."""
    gpus = [torch.cuda.get_device_name(number) for number in range(torch.cuda.device_count())]
    versions = [f"{package} {found}" for package, found in versions_of(PACKAGES).items() if found]
    commit = subprocess.run(
        ["git", "describe", "--always", "--dirty"], cwd=HERE, capture_output=True, text=True, check=False
    ).stdout.strip()
    command = "python benchmarks/speed/everything.py" + (f" --against {against}" if against else "")
    return (
        f"# {processor()}\n\n`{command}`, commit {commit or 'unknown'}: {torch.get_num_threads()} threads, "
        f"{' and '.join(gpus) or 'no GPU'}, Python {platform.python_version()}, {', '.join(versions)}.\n"
    )


def measured(command: list[str]) -> tuple[str, bool]:
    """Run one benchmark; return its part of the file, and whether it went well."""
    started = time.perf_counter()
    try:
        ran = subprocess.run(
            [sys.executable, str(HERE / command[0]), *command[1:]],
            capture_output=True,
            text=True,
            timeout=LIMIT,
            check=False,
            env={**os.environ, "NO_COLOR": "1"},
        )
        well, text = ran.returncode == 0, ran.stdout if ran.returncode == 0 else ran.stdout + ran.stderr[-2000:]
    except subprocess.TimeoutExpired:
        well, text = False, f"stopped after {LIMIT} seconds"
    minutes = (time.perf_counter() - started) / 60
    said = f"`python benchmarks/speed/{' '.join(command)}`, {minutes:.1f} minutes" + ("" if well else ", failed")
    return f"\n{said}:\n\n```\n{text.strip()}\n```\n", well


def main() -> None:
    """Run all in turn, and write the file again after each."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", metavar="REV", help="also measure an earlier build: a commit, tag or branch")
    parser.add_argument("--only", nargs="+", choices=COMMANDS, default=list(COMMANDS))
    parser.add_argument("--out", type=Path, help="the file; default: one named after the CPU")
    wanted = parser.parse_args()
    name = re.sub(r"[^a-z0-9]+", "_", f"{processor()} {torch.get_num_threads()} threads".lower()).strip("_")
    out = wanted.out or HERE.parent / "results" / "machines" / f"{name}.md"
    commands = [COMMANDS[each] for each in wanted.only]
    if wanted.against:
        commands.append(["builds.py", "--against", wanted.against, "--rounds", "2"])
    console, parts, failed = Console(), [heading(wanted.against)], 0
    out.parent.mkdir(parents=True, exist_ok=True)
    for number, command in enumerate(commands, start=1):
        console.print(f"{number} of {len(commands)}: {' '.join(command)}")
        part, well = measured(command)
        parts.append(part)
        failed += not well
        out.write_text("".join(parts), encoding="utf-8")
    console.print(f"wrote {out}" + (f"; {failed} failed" if failed else ""))
    raise SystemExit(bool(failed))


if __name__ == "__main__":
    main()
