"""The runner of jobs over many sources: it skips what is finished, reports failures and shares work between processes.

`run_job` runs every `Job`. Each source has a `Receipt`, which a `FolderJob` keeps in its folder's record, and a
`FileJob` in the output itself. A rerun that has nothing to do needs no write access.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, nullcontext, suppress
from functools import partial
from typing import Any

from midway_hub._utils.files.atomic import DiskFullError, no_empty_folder
from midway_hub._utils.launch import current_launch
from midway_hub._utils.memory import explain_out_of_memory, is_out_of_memory
from midway_hub._utils.messages import some_of
from midway_hub._utils.progress import JobProgress
from midway_hub._utils.threads import OrderedPool
from midway_hub.batching.timing import timed
from midway_hub.inference.core.array_files import StorageError
from midway_hub.jobs.disk_forecast import DiskForecast
from midway_hub.jobs.job import Failure, Finish, Job, JobResult, Task, Written
from midway_hub.jobs.sharing import Shares, launched_ranks, may_be_alone, one_at_a_time, ranks_to_do, remove_markers
from midway_hub.media.outputs import output_folder, resumable_folder
from midway_hub.media.video import VideoError

logger = logging.getLogger("midway_hub")


def run_job[TaskT: Task](
    job: Job[TaskT],
    *,
    rank: int | None = None,
    world_size: int | None = None,
    progress: Callable[[JobProgress], None] | None = None,
) -> JobResult:
    """Run this process's share of a job: every `world_size`-th task.

    Unless `rank` or `world_size` is given, a task of srun also does the shares of those that do not run this job.

    Args:
        job: What to do.
        rank: Number of this process, from 0; default: from torchrun or srun.
        world_size: Number of processes; default: from torchrun or srun.
        progress: Called as the work proceeds.

    Returns:
        What this process did. A source that cannot be processed is in `failed`, and the others continue.

    Raises:
        OutputExistsError: From `Job.plan`, before any work.
        StorageError, DiskFullError: Outputs cannot be stored, which ends the run.
    """
    is_srun = may_be_alone(rank, world_size)
    rank, world_size = this_process(rank, world_size)
    result = JobResult()
    names = [source.name for source in job.sources]
    work = repr([job.request, names, job.overwrite])

    # With several processes, an empty folder may be one that another is about to write to.
    with (
        one_at_a_time(job.folder, f"{rank} {world_size} {names}"),
        no_empty_folder(job.folder) if world_size == 1 else nullcontext(),
    ):
        resumable_folder(job.folder)
        ranks: Iterable[int] = [rank]
        if len(launched := launched_ranks(rank, world_size, len(job.sources))) > 1:
            result.shares = Shares(job.folder, work, launched)
        if is_srun and world_size > 1:
            ranks = ranks_to_do(job.folder, work, rank, shares=min(world_size, len(job.sources)))
        elif not is_srun:
            remove_markers(job.folder)
        done = []
        for each in ranks:
            if result.shares:
                result.shares.begin(each)
            _run_tasks(job, job.plan(slice(each, None, world_size)), result, progress, world_size)
            job.receipts.fold(is_shared=min(world_size, len(job.sources)) > 1)
            done.append(str(each + 1))

    if len(done) < world_size:
        result.share = f"share {', '.join(done)} of {world_size}"
    return result


def is_finished[TaskT: Task](job: Job[TaskT], task: TaskT) -> bool:
    """Return whether all outputs of a task are there, intact or edited, and made from its input by the job's request.

    Its receipt says so, or is completed here if every file can stay.
    """
    receipt = task.receipt
    if receipt is None:
        return False
    if receipt.is_finished():
        return True
    if edited := [task.output] if task.is_edited else receipt.edited():
        if job.overwrite:
            receipt.discard(edited)
        else:
            logger.warning("keeping %s: edited, or not written by this command", some_of([*map(str, edited)]))
    if task.is_edited:
        return True

    with suppress(VideoError, OSError, ValueError):  # processing the task reports it
        outputs = job.outputs(task) if task.output.exists() else None
        if outputs and all(receipt.has(path, variant) for path, variant in outputs.files.items()):
            outputs.finish(receipt)
            return True
    receipt.put_away()
    return False


def _run_tasks[TaskT: Task](
    job: Job[TaskT],
    tasks: Sequence[TaskT],
    result: JobResult,
    progress: Callable[[JobProgress], None] | None,
    world_size: int,
) -> None:
    """Process the tasks that are not finished, and add all of them to the result."""
    unfinished = {position: task for position, task in enumerate(tasks) if not is_finished(job, task)}
    if unfinished:
        output_folder(job.folder)
    forecast = DiskForecast(job, [*unfinished.values()], world_size)
    pool = OrderedPool[tuple[int, Written | Failure]]("writer", job.writers)

    def report(position: int, **state: Any) -> None:
        if progress is not None:
            progress(JobProgress(tasks[position].source.title, position + 1, len(tasks), **state))

    def record(endings: Iterable[tuple[int, Written | Failure]]) -> None:
        for position, ending in endings:
            task = tasks[position]
            if isinstance(ending, Failure):
                result.failed.append(ending)
                report(position, state="failed")
            elif position in unfinished:
                result.done.append(ending)
                forecast.add(task)
                report(position, state="done", done=ending.count, total=ending.count)
            else:
                result.skipped.append(ending)
                report(position, state="skipped")
            if task.receipt is not None:
                task.receipt.put_away()

    def report_frames(position: int, *, done: int = 0, total: int = 0) -> None:
        record(pool.ready())
        if not pool:  # or it would come before the end of an earlier task
            report(position, done=done, total=total)

    def finish(position: int, ending: Written | Finish | Failure) -> tuple[int, Written | Failure]:
        return position, _attempt(tasks[position], ending) if callable(ending) else ending

    with timed(result.timing), closing(job.process([*unfinished.values()])) as outcomes, pool:
        for position, task in enumerate(tasks):
            ending: Written | Finish | Failure = Written(task.source, task.output, count=0)
            if position in unfinished:
                ending = _attempt(task, partial(next(outcomes), partial(report_frames, position)))
            pool.submit(partial(finish, position, ending))
            record(pool.ready())
        record(pool.remaining())


def _attempt[T](task: Task, step: Callable[[], T]) -> T | Failure:
    """Return the result of a step, or the failure if its error concerns only this task."""
    try:
        return step()
    except Exception as error:
        reason = _failure_reason(error)
        if reason is None:
            raise
        logger.debug("%s failed", task.source, exc_info=True)
        return Failure(task.source, reason)


def _failure_reason(error: Exception) -> str | None:
    """Describe an error that concerns one source; None for one that ends the run."""
    if isinstance(error, StorageError | DiskFullError):
        return None
    if is_out_of_memory(error):
        return explain_out_of_memory(error)
    if isinstance(error, VideoError | OSError | ValueError):
        return str(error) or type(error).__name__
    return None


def this_process(rank: int | None = None, world_size: int | None = None) -> tuple[int, int]:
    """Return this process's number and the number of processes.

    A warning says when the environment splits the work, because clusters set these variables for single processes too.

    Args:
        rank: Default: that of torchrun or srun, the environment's RANK, or 0.
        world_size: Default: that of torchrun or srun, the environment's WORLD_SIZE, or 1.

    Raises:
        ValueError: The rank is not one of the processes.
    """
    launch = current_launch()
    if rank is None:
        rank = 0 if world_size == 1 and launch.launcher == "srun" else launch.rank
    processes = launch.world_size if world_size is None else world_size
    if processes < 1 or not 0 <= rank < processes:
        raise ValueError(
            f"rank must be between 0 and world_size - 1, got rank {rank} of world_size {processes} (by default "
            "from srun, or the environment variables RANK and WORLD_SIZE)"
        )
    if world_size is None and processes > 1:
        logger.warning(
            "share %d of %d: %s splits the work, and this process leaves the rest to others; set WORLD_SIZE=1 and "
            "RANK=0 to do all of it here",
            rank + 1,
            processes,
            "srun" if launch.launcher == "srun" else f"the environment variable WORLD_SIZE={processes}",
        )
    return rank, processes
