"""The estimate of a job's size on disk from its first outputs, and the warning that it will not fit."""

import logging
import math
import shutil
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from statistics import fmean
from typing import Any

from midway_hub.jobs.job import Job, Task
from midway_hub.media.video import VideoError

MAX_MEASURED = 8  # sources of each kind
MEASURED_SHARE = 0.1  # of the sources of each kind, so that a job of a few long videos warns early too
SAMPLE_FPS = "--sample-fps"
UNITS = ("bytes", "kB", "MB", "GB", "TB", "PB")

logger = logging.getLogger("midway_hub")


class DiskForecast:
    """Takes the outputs of the first images, videos and pairs for those of all others of their kind.

    Args:
        job: The job.
        tasks: Those that this process has to do.
        processes: How many processes write as much to the same folder.
    """

    def __init__(self, job: Job[Any], tasks: Sequence[Task], processes: int) -> None:
        self._job = job
        self._processes = processes
        self._waiting = Counter[str](task.source.kind for task in tasks)
        self._replaced = Counter[str](task.source.kind for task in tasks if job.overwrite and _has_output(task))
        self._needed = {kind: min(MAX_MEASURED, math.ceil(MEASURED_SHARE * n)) for kind, n in self._waiting.items()}
        self._sizes: defaultdict[str, list[int]] = defaultdict(list)
        self._has_warned = False

    def add(self, task: Task) -> None:
        """Note a finished task. If it is the last of its kind to be measured, warn unless the others fit."""
        kind = task.source.kind
        self._waiting[kind] -= 1
        if self._has_warned or not self._waiting[kind] or len(self._sizes[kind]) == self._needed[kind]:
            return
        with suppress(VideoError, OSError, ValueError):  # an estimate must not stop the job
            self._sizes[kind].append(self._size_of(task))
            if len(self._sizes[kind]) == self._needed[kind]:
                self._check()

    def _size_of(self, task: Task) -> int:
        """Return the bytes that a task takes on the disk of the job's folder."""
        device = self._job.folder.stat().st_dev
        files = (path.stat() for path in self._job.outputs(task).files)
        return sum(file.st_size for file in files if file.st_dev == device)

    def _check(self) -> None:
        job = self._job
        means = {kind: fmean(sizes) for kind, sizes in self._sizes.items() if sizes}
        new = self._waiting - self._replaced
        needed = self._processes * job.copies * sum(new[kind] * mean for kind, mean in means.items())
        free = shutil.disk_usage(job.folder).free
        if needed <= free:
            return

        self._has_warned = True
        options = [each for each in job.smaller_with if each != SAMPLE_FPS or "video" in means]
        logger.warning(
            "judging by the first outputs, the rest needs about %s, but %s has only %s free. Make room, or choose "
            "another disk%s",
            _in_units(needed),
            job.folder,
            _in_units(free),
            f". To store less, start again with {' or '.join(options)}" if options else "",
        )


def _has_output(task: Task) -> bool:
    """Return whether a task replaces an earlier output. The pairs of a list may share their folder."""
    return task.output.is_file() or (task.source.kind == "video" and task.output.is_dir())


def _in_units(size: float) -> str:
    power = min(int(math.log10(max(size, 1))) // 3, len(UNITS) - 1)
    return f"{size / 1000**power:.1f} {UNITS[power]}"
