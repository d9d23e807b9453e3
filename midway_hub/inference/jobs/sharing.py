"""Which shares of a job a task of srun does.

The other tasks of its step may run the same command, another one, or none. So each task leaves a marker in the output
folder, does its own share, and then the share of every rank that has left no marker. The last one removes them.
"""

import logging
import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from midway_hub._utils.deletion import delete_tree
from midway_hub._utils.launch import current_launch
from midway_hub.inference.jobs.receipt_store import RECEIPTS, hashed_name

PATIENCE = 15.0  # seconds from a task's start, within which the others are expected
POLL_INTERVAL = 0.2  # seconds
MARKERS = Path(RECEIPTS, "tasks")  # in the output folder
STEP_VARIABLES = ("SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_STEP_ID", "SLURM_STEPID", "SLURM_STEP_NUM_TASKS")

logger = logging.getLogger("midway_hub")


def may_be_alone(rank: int | None, world_size: int | None) -> bool:
    """Return whether it is srun that divides the work, given the caller's own choice of rank and world size."""
    return rank is None and world_size is None and current_launch().launcher == "srun"


def ranks_to_do(folder: Path, work: str, rank: int, shares: int) -> Iterator[int]:
    """Yield this task's rank, and then the ranks that it takes over. Do each share before asking for the next.

    Args:
        folder: The output folder.
        work: Describes the request and the inputs. Only tasks with the same work share it.
        rank: This task's.
        shares: Number of ranks whose share is not empty.
    """
    if folder.is_dir() and not os.access(folder, os.W_OK):
        yield rank
        return
    step = hashed_name(repr([*map(os.environ.get, STEP_VARIABLES)]))
    markers = folder / MARKERS / f"{step}-{hashed_name(work)}"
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

    with suppress(FileNotFoundError):  # another task has removed them
        (markers / f"ended-{rank}").touch()
        owners = {marker.read_text(encoding="ascii") for marker in markers.glob(".*")}
        if all((markers / f"ended-{owner}").exists() for owner in owners):
            delete_tree(markers, own_root=folder / MARKERS)
            remove_markers(folder, spared_step=step)


def remove_markers(folder: Path, spared_step: str | None = None) -> None:
    """Remove what killed tasks have left. At worst, a task that still runs then repeats the share of another."""
    with suppress(OSError):  # there are none, or the folders are still in use
        for markers in (folder / MARKERS).iterdir():
            if markers.name.partition("-")[0] != spared_step:
                delete_tree(markers, own_root=folder / MARKERS)
        (folder / MARKERS).rmdir()
        (folder / RECEIPTS).rmdir()


def _take(marker: Path, rank: int) -> bool:
    """Claim a share unless another task has; return whether it is this task's, now or from an earlier call."""
    with suppress(FileNotFoundError):  # the markers were removed at this moment
        marker.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError), marker.open("x", encoding="ascii") as file:
            file.write(str(rank))
        return marker.read_text(encoding="ascii") == str(rank)
    return True
