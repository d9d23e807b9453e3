"""What the benchmarks that train from several seeds share: runs of one thread that are kept, and a table of seeds."""

import json
import os
import statistics
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from threading import Lock

from rich.table import Table

from midway_hub._utils import console
from midway_hub._utils.files.atomic import write_text

FIRST = 10_000  # held-out worlds that are not measured on during training
ONE_THREAD = {**os.environ, "OMP_NUM_THREADS": "1"}

Numbers = dict[str, float]


class Results:
    """What was measured, by what it was measured of, in a file that grows.

    Args:
        file: Where; it need not be there yet.
    """

    def __init__(self, file: Path) -> None:
        self._file, self._lock = file, Lock()

    def get(self, key: str) -> Numbers | None:
        """Return what was measured, if it was."""
        return self._read().get(key)

    def add(self, key: str, found: Numbers) -> None:
        """Keep what was measured."""
        with self._lock:
            known = self._read() | {key: found}
            write_text(self._file, json.dumps(dict(sorted(known.items())), indent=1) + "\n")

    def _read(self) -> dict[str, Numbers]:
        return json.loads(self._file.read_text(encoding="utf-8")) if self._file.is_file() else {}


def train_once(run_dir: Path, arguments: Sequence[str]) -> None:
    """Train in a process of its own, or take the run as it is if it is there."""
    if (run_dir / "export").is_dir():
        return
    console.say(f"{run_dir}: training; its progress is in log.txt")
    run_dir.mkdir(parents=True, exist_ok=True)
    with (run_dir / "log.txt").open("a", encoding="utf-8") as log:
        subprocess.run(
            [sys.executable, "-m", "midway_hub.training", *arguments, "--run-dir", str(run_dir)],
            env=ONE_THREAD,
            stdout=log,
            stderr=log,
            check=True,
        )


def folder(out: Path, name: str, seed: int) -> Path:
    """Return where the run of a name and a seed is kept."""
    return out / f"{name.replace(', ', '_').replace(' ', '_')}_{seed}"


def seed_table(seeds: Sequence[int], rows: Mapping[str, Sequence[float]], *, title: str | None = None) -> Table:
    """Lay numbers out, a row each with a column per seed, and their mean and standard deviation."""
    table = Table("held-out worlds", *(f"seed {seed}" for seed in seeds), "mean ± spread", title=title)
    for name, values in rows.items():
        spread = f" ± {statistics.stdev(values):.3f}" if len(values) > 1 else ""
        table.add_row(name, *(f"{value:.3f}" for value in values), f"{statistics.mean(values):.3f}{spread}")
    return table
