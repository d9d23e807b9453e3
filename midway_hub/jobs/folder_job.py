"""The jobs whose files have no room for metadata, so that the folder's record has their receipts."""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from midway_hub._utils.files.changes import as_json
from midway_hub._utils.files.reuse import IDENTITY, without_identity
from midway_hub._utils.messages import some_of
from midway_hub.inference.core.stored_models import name_to_store
from midway_hub.jobs.disk_forecast import SAMPLE_FPS
from midway_hub.jobs.job import Job, Task
from midway_hub.jobs.provenance import without_default_rate
from midway_hub.jobs.receipt_store import ReceiptStore
from midway_hub.jobs.receipts import Receipt
from midway_hub.jobs.records import ARCHIVE, MISREAD, claim_folder, read_record, record_lock, refuse_conflicts
from midway_hub.media.clip import Reading
from midway_hub.media.inputs import check_times
from midway_hub.media.sources import Source
from midway_hub.migrations.job_inputs import EarlierInputs, kept_by_overwriting
from midway_hub.migrations.revisions import revision_of_folder, was_misread
from midway_hub.migrations.segmentation_folders import adaptive_videos

INPUTS = "inputs"  # key of the names of the sources, which are recorded before anything is written for them


@dataclass(frozen=True)
class FolderTask(Task):
    """A source of a `FolderJob`."""

    receipt: Receipt


@dataclass
class FolderJob[FolderTaskT: FolderTask](Job[FolderTaskT]):
    """A `Job` with one request for its whole folder.

    Attributes:
        reading: Which frames of each clip are read, and how.
    """

    RECORD: ClassVar[str]  # the name of the record
    smaller_with = (SAMPLE_FPS,)

    net: Any
    sources: Sequence[Source]
    folder: Path
    reading: Reading
    overwrite: bool

    def __post_init__(self) -> None:
        check_times(self.sources, self.reading)
        self.request = as_json(without_default_rate(self.make_request()))
        self.receipts = ReceiptStore(self.folder, self.request, self.RECORD)

    @abstractmethod
    def make_request(self) -> dict[str, Any]:
        """Return what the outputs depend on besides their sources."""

    @abstractmethod
    def task(self, source: Source) -> FolderTaskT:
        """Return the task of a source."""

    @abstractmethod
    def check(self, tasks: Sequence[FolderTaskT]) -> None:
        """Refuse tasks that cannot be done, before they are recorded."""

    @abstractmethod
    def existing(self, task: FolderTaskT) -> Sequence[Path]:
        """Return the files that could be taken for a task's outputs."""

    @property
    def recorded_request(self) -> Mapping[str, Any]:
        """The `request`, and anything else that later runs must not change."""
        return self.request

    def plan(self, share: slice) -> list[FolderTaskT]:
        tasks = [*map(self.task, self.sources[share])]
        if not tasks:
            return []
        self.check(tasks)

        file = self.folder / self.RECORD
        with record_lock(file if len(tasks) < len(self.sources) else None):
            record = read_record(file)
            entries = {INPUTS: sorted({*record.get(INPUTS, ()), *(task.source.name for task in tasks)})}
            if self.overwrite:
                self._claim(file, **entries, **{ARCHIVE: record.get(ARCHIVE, {})}, **kept_by_overwriting(record))
            else:
                if record:
                    self._claim(file, **adaptive_videos(record, self.folder))  # other settings are reported first
                    self._check_outputs(tasks, record)
                self._claim(file, **entries)

        for task in tasks if self.overwrite else ():
            task.receipt.start_over()
            if task.receipt.has_other_input:
                task.receipt.forget_input()
        return tasks

    def _claim(self, file: Path, **more: Any) -> None:
        more[IDENTITY] = self.request.get(IDENTITY, {})
        claim_folder(
            file, without_identity(self.recorded_request), name_to_store(self.net), overwrite=self.overwrite, **more
        )

    def _check_outputs(self, tasks: Sequence[FolderTaskT], record: Mapping[str, Any]) -> None:
        """Refuse the outputs of changed or misread inputs, and files for inputs that the folder has never had."""
        recorded = set(record.get(INPUTS, ()))
        earlier = EarlierInputs(record, {source.name: source.paths for source in self.sources if source.kind == "pair"})
        reasons = {}
        for task in tasks:
            name = task.source.name
            receipt = task.receipt
            is_changed = receipt.has_other_input
            if not receipt.exists:
                input_state = earlier.compare(name, receipt.inputs.files)
                receipt.adopts_files = input_state == "same"
                is_changed = input_state == "changed"
            is_known = receipt.exists or name in recorded or name in earlier

            reason = ""
            if is_changed and task.output.exists():
                reason = f"the files of {task.source.title} have changed"
            elif not is_known and (files := self.existing(task)):
                reason = f"{self.RECORD} has no record of {some_of([*map(str, files)])}"
            elif receipt.is_current or receipt.adopts_files:
                revision = receipt.revision or revision_of_folder(record)
                reason = MISREAD if was_misread(task.source.paths, revision) and self.existing(task) else ""
            reasons[self.folder / name if task.source.kind == "pair" else task.output] = reason
        refuse_conflicts(reasons)
