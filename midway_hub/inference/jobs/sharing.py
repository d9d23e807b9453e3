"""Which shares of a job a task of srun does.

The other tasks of its step may run the same command, another one, or none. So each task leaves a marker in the output
folder, does its own share, and then the share of every rank that has left no marker.
"""

import logging
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from midway_hub.inference.jobs.receipts import RECEIPTS, hashed_name

PATIENCE = 15.0  # seconds from a task's start, within which the others are expected
POLL_INTERVAL = 0.2  # seconds
STEP_VARIABLES = ("SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_STEP_ID", "SLURM_STEPID", "SLURM_STEP_NUM_TASKS")

logger = logging.getLogger("midway_hub")


def ranks_to_do(folder: Path, work: str, rank: int, shares: int) -> Iterator[int]:
    """Yield this task's rank, and then the ranks that it takes over. Do each share before asking for the next.

    Args:
        folder: The output folder.
        work: Describes the request and the inputs. Only tasks with the same work share it.
        rank: This task's.
        shares: Number of ranks whose share is not empty.
    """
    markers = folder / RECEIPTS / "tasks" / hashed_name(repr([*map(os.environ.get, STEP_VARIABLES), work]))
    markers.mkdir(parents=True, exist_ok=True)
    _take(markers / f".{rank}", rank)
    deadline = time.monotonic() + PATIENCE
    yield rank

    for other in range(shares):
        marker = markers / f".{other}"
        while not marker.exists() and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL)
        if other != rank and _take(marker, rank):
            logger.warning("task %d of srun has not started this job, so task %d does its share too", other, rank)
            yield other


def _take(marker: Path, rank: int) -> bool:
    """Claim a share unless another task has; return whether it is this task's, now or from an earlier call."""
    with suppress(FileExistsError), marker.open("x", encoding="ascii") as file:
        file.write(str(rank))
    return marker.read_text(encoding="ascii") == str(rank)
