"""The tests' simulated CUDA device, and a Markdown table of what it counts."""

import sys
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests" / "support"))

from pretend_gpu import REQUIREMENTS, Cost, counted, is_supported, pretend_gpu  # noqa: E402

__all__ = ["REQUIREMENTS", "Cost", "counted", "is_supported", "pretend_gpu", "print_header", "print_lines", "print_row"]

TOP_LINES = 8


def print_header(unit: str) -> None:
    print(f"| per {unit} | kernels | waits for the device | GFLOP | MB transferred |")
    print("| --- | --- | --- | --- | --- |")


def print_row(label: str, cost: Cost, units: int) -> None:
    """Print the mean cost of `units` frames or steps."""
    cells = [
        label,
        f"{cost.kernels.total() / units:,.0f}",
        f"{round(cost.waits.total() / units, 2):g}",
        f"{cost.flop / units / 1e9:,.1f}",
        f"{cost.transferred / units / 1e6:,.1f}",
    ]
    print(f"| {' | '.join(cells)} |", flush=True)


def print_lines(cost: Cost, units: int) -> None:
    """Print the lines that wait and that launch most to stderr, which keeps them out of the table."""
    by_title: dict[str, Counter[str]] = {"waits": cost.waits, "kernels": cost.kernels}
    for title, counts in by_title.items():
        for line, count in (+counts).most_common(TOP_LINES):
            print(f"{count / units:10.2f} {title:8}{line.removeprefix(f'{ROOT}/')}", file=sys.stderr)
