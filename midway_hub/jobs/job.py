"""What a `Job` is: its tasks, their outputs, and the result of a run. `runner.py` runs it."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol, TypedDict

from midway_hub._utils.progress import JobProgress
from midway_hub._utils.threads import spare_cores
from midway_hub.batching.timing import Timing
from midway_hub.inference.core.models import is_network
from midway_hub.jobs.receipt_store import ReceiptStore
from midway_hub.jobs.receipts import Receipt
from midway_hub.jobs.sharing import Shares
from midway_hub.media.sources import LeftOut, Source


@dataclass(frozen=True)
class Written:
    """A source whose output is complete."""

    source: Source
    output: Path  # the file, or the folder of numbered files
    count: int  # frames (for motion and flow: pairs) that this run wrote; 0 if the output existed
    note: str = ""  # what the user should know, such as where a video is cut off; usually empty


@dataclass(frozen=True)
class Failure:
    """A source that has no complete output, and why."""

    source: Source
    reason: str


@dataclass
class JobResult:
    """What one process did."""

    done: list[Written] = field(default_factory=list)  # sources processed by this run
    skipped: list[Written] = field(default_factory=list)  # sources whose outputs were finished before
    failed: list[Failure] = field(default_factory=list)  # sources that could not be processed
    left_out: LeftOut = field(default_factory=LeftOut)  # what the inputs contain and was not taken
    share: str = ""  # which part of the sources this process worked on, such as "share 1 of 2"; empty: all
    shares: Shares | None = None  # if other processes of torchrun or srun work on the job too
    table: Path | None = None  # for jobs that end in one table; None until all processes have finished
    facts: dict[str, Any] = field(default_factory=dict)  # what else this kind of job tells the user, as plain data
    timing: Timing = field(default_factory=Timing, compare=False)  # of the sources that were processed

    @property
    def speed(self) -> dict[str, Any]:
        """`frames_per_second`, and whether it is `limited_by` reading, the device or writing; empty without frames."""
        timing = self.timing
        if not timing.frames:
            return {}
        return {"frames_per_second": float(f"{timing.frames / timing.seconds:.3g}"), "limited_by": timing.limit}


@dataclass(frozen=True)
class Task:
    """One source and its output: the unit that is skipped, fails, or goes to one process."""

    source: Source
    output: Path
    receipt: Receipt | None  # None for a file that the user names, which is always written
    is_edited: bool = field(default=False, kw_only=True)  # whether the job has found an edit, which stays


class Report(Protocol):
    """Reports how many frames or pairs of the current source are done."""

    def __call__(self, *, done: int = 0, total: int = 0) -> None: ...


@dataclass(frozen=True)
class Outputs:
    """All files of a source.

    Attributes:
        files: Each with its variant, as for `Receipt.add`.
        count: Frames (for motion and flow: pairs) that they contain; 0 if the job does not report that.
        note: As in `Written`.
    """

    files: Mapping[Path, str]
    count: int = 0
    note: str = ""

    def finish(self, receipt: Receipt) -> None:
        """Record that the source is finished with these files."""
        receipt.finish(self.files, count=self.count, note=self.note)


Finish = Callable[[], Written]
"""The rest of a task, which needs no more results. It may run in any thread, beside the next tasks."""

Outcome = Callable[[Report], Written | Finish]
"""Writes the missing files of one task and finishes its receipt, or leaves that to a `Finish`.

It raises that task's error. Files appear atomically, since a process may die.
"""


class Job[TaskT: Task](ABC):
    """Work on many sources that `run_job` can run.

    Attributes:
        sources: All of them, in an order that is the same in every process.
        folder: The folder that contains the outputs; it exists when `plan` is called.
        overwrite: Whether outputs may be replaced that were edited, or made in another way.
        request: What all outputs depend on besides their sources, as JSON values.
        receipts: The receipts of the folder.
        net: The network, or another estimator.
        copies: How often the outputs end up on the disk; 2 if they are merged into a table.
        smaller_with: The options of its command that make the outputs smaller.
    """

    sources: Sequence[Source]
    folder: Path
    overwrite: bool
    request: Mapping[str, Any]
    receipts: ReceiptStore
    net: Any
    copies = 1
    smaller_with: Sequence[str] = ()

    @property
    def writers(self) -> int:
        """How many threads write behind the network. There are none if that needs the cores itself."""
        return 0 if is_network(self.net) and self.net.device.type == "cpu" else spare_cores()

    @abstractmethod
    def plan(self, share: slice) -> Sequence[TaskT]:
        """Return the tasks of a slice of the sources. Only these may be opened.

        Raises:
            OutputExistsError: Existing outputs were made with other options or from other files.
        """

    @abstractmethod
    def outputs(self, task: TaskT) -> Outputs:
        """List the files of a task, whether they exist or not. It may open the source."""

    @abstractmethod
    def process(self, tasks: Sequence[TaskT]) -> Generator[Outcome]:
        """Yield an outcome for each unfinished task, in order. Sources may be opened ahead, to fill a batch."""


class RunOptions(TypedDict, total=False):
    """The keywords of `run_job`, which every job passes on."""

    rank: int | None
    world_size: int | None
    progress: Callable[[JobProgress], None] | None
