"""Which shares of a job a task of srun does, and which process of srun or torchrun reports their failures.

The other tasks of a step may run the same command, another one, or none. So each task leaves a marker in the output
folder, does its own share, and then the share of every rank that has left no marker. The last one removes them.
A task waits up to 15 seconds for the others to start. If each has other inputs, `RANK=0 WORLD_SIZE=1` skips that wait.

With torchrun or `--shard`, a process does only its own share.
"""

import logging
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from filelock import FileLock, SoftFileLock, Timeout

from midway_hub._utils.files.atomic import write_text
from midway_hub._utils.files.deletion import delete_tree
from midway_hub._utils.files.hashes import hashed_name
from midway_hub._utils.launch import current_launch
from midway_hub.hub.cache import own_cache
from midway_hub.jobs.receipt_store import RECEIPTS

PATIENCE = 15.0  # seconds from a task's start, within which the others are expected
POLL_INTERVAL = 0.2  # seconds
MARKERS = Path(RECEIPTS, "tasks")  # in the output folder
STEP_VARIABLES = ("SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_STEP_ID", "SLURM_STEPID", "SLURM_STEP_NUM_TASKS")
TORCHRUN_VARIABLES = ("TORCHELASTIC_RUN_ID", "TORCHELASTIC_RESTART_COUNT", "MASTER_PORT")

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
    markers = _markers(folder, work)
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
            remove_markers(folder)


@contextmanager
def one_at_a_time(folder: Path, work: str) -> Iterator[None]:
    """Make a second job on the same outputs wait for the first, and so find them finished, or made with other options.

    The lock is in the user's cache, since the folder may be read-only. Copies that do not share a writable cache both
    work, which is safe but slower.
    """
    file = own_cache(None) / "receipts" / f"{hashed_name(f'{folder.resolve()} {work}')}.lock"
    with ExitStack() as stack:
        with suppress(OSError, NotImplementedError):  # the file system may have no locks
            file.parent.mkdir(parents=True, exist_ok=True)
            lock = FileLock(file)
            try:
                stack.enter_context(lock.acquire(timeout=0))
            except Timeout:
                if not isinstance(lock, SoftFileLock):  # which a killed process would leave behind for ever
                    logger.warning("waiting for another process that writes the same outputs in %s", folder)
                    stack.enter_context(lock)
        yield


def remove_markers(folder: Path) -> None:
    """Remove what the tasks of other steps have left. At worst, one that still runs then repeats another's share."""
    with suppress(OSError):  # there are none, or the folders are still in use
        for markers in (folder / MARKERS).iterdir():
            if markers.name.partition("-")[0] != _step():
                delete_tree(markers, own_root=folder / MARKERS)
        (folder / MARKERS).rmdir()
        (folder / RECEIPTS).rmdir()


@dataclass(frozen=True)
class Shares:
    """The shares of a job that one launch of torchrun or srun does.

    A launcher may stop all processes when one fails. So each leaves its outcome in the output folder, and only the last
    one to end reports the failures of all. None has to wait.

    Attributes:
        folder: The output folder.
        work: As for `ranks_to_do`.
        ranks: The ranks whose share is not empty.
        own: Those that this process has done.
    """

    folder: Path
    work: str
    ranks: range
    own: list[int] = field(default_factory=list)

    def begin(self, rank: int) -> None:
        """Take a share, and forget how it ended in an earlier launch that was killed."""
        if rank in self.ranks:
            self.own.append(rank)
            with suppress(OSError):  # there is none
                (self._outcomes / f".{rank}").unlink()

    def end(self, failures: int) -> int:
        """Record how many inputs failed here. Return the number of all processes if this is the last, and else 0."""
        if not self.own:
            return failures
        try:
            self._outcomes.mkdir(parents=True, exist_ok=True)
            for rank in self.own:
                write_text(self._outcomes / f".{rank}", str(failures if rank == self.own[0] else 0))
        except OSError:  # the folder is read-only, so no other process can report them
            return failures
        try:
            total = sum(int((self._outcomes / f".{rank}").read_text(encoding="ascii")) for rank in self.ranks)
        except FileNotFoundError:  # a share has not ended, or another process has found that all have
            return 0
        delete_tree(self._outcomes, own_root=self.folder / MARKERS)
        remove_markers(self.folder)
        return total

    @property
    def _outcomes(self) -> Path:
        return _markers(self.folder, f"outcomes of {self.ranks} in {self.work}")


def launched_ranks(rank: int, world_size: int, inputs: int) -> range:
    """Return the ranks with inputs that torchrun or srun started together with this one, which may split a shard."""
    launch = current_launch()
    if launch.launcher not in ("torchrun", "srun") or world_size % launch.world_size:
        return range(rank, rank + 1)
    shards = world_size // launch.world_size
    return range(rank % shards, min(world_size, inputs), shards)


def _step() -> str:
    """Return a name of the launch that this process belongs to."""
    return hashed_name(repr([*map(os.environ.get, (*STEP_VARIABLES, *TORCHRUN_VARIABLES))]))


def _markers(folder: Path, work: str) -> Path:
    return folder / MARKERS / f"{_step()}-{hashed_name(work)}"


def _take(marker: Path, rank: int) -> bool:
    """Claim a share unless another task has; return whether it is this task's, now or from an earlier call."""
    with suppress(FileNotFoundError):  # the markers were removed at this moment
        marker.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError), marker.open("x", encoding="ascii") as file:
            file.write(str(rank))
        return marker.read_text(encoding="ascii") == str(rank)
    return True
