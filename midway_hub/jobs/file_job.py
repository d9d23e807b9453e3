"""The jobs that write one file per source, which records in its own metadata how it was made."""

import os
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Unpack

from midway_hub._utils.backups import Backup
from midway_hub._utils.files import as_json, changes, fitting, load_json
from midway_hub._utils.folders import is_hidden
from midway_hub._utils.reuse import IDENTITY, describe_mismatch
from midway_hub._utils.scratch import remove_leftovers
from midway_hub.inference.feature_files import FORMATS, read_metadata
from midway_hub.inference.stored_models import StoredModel, model_of_files
from midway_hub.jobs.extractors import Settings
from midway_hub.jobs.provenance import as_metadata
from midway_hub.jobs.receipt_store import ReceiptStore
from midway_hub.jobs.receipts import Receipt
from midway_hub.jobs.records import OutputExistsError
from midway_hub.jobs.runner import (
    JobResult,
    Outcome,
    Outputs,
    RunOptions,
    Task,
    is_finished,
    run_job,
)
from midway_hub.jobs.sharing import may_be_alone
from midway_hub.jobs.truncation import inspect_arrays
from midway_hub.media.checksums import INPUT_CHECKSUM, read_checksum
from midway_hub.media.finding import files_in
from midway_hub.media.identity import files_identity, fingerprint_files, is_sample_proof
from midway_hub.media.sources import Source, Sources
from midway_hub.migrations.result_folders import input_of_arrays

SHOWN_CONFLICTS = 5
FOREIGN = "it was not written by this command, or an edit has removed its metadata"
FILE_FORMATS = (*FORMATS, "npy")  # of an output that is named as a file
OTHER_FILE_SUFFIXES = (".csv", ".json", ".pt", ".pth", ".pkl", ".h5", ".hdf5", ".mat")  # not meant as a folder's name


@dataclass(frozen=True)
class FileTask(Task):
    """A source and its file of arrays."""

    request: Mapping[str, Any]  # includes the size and time of the source's files; empty if it is finished
    conflict: str = ""  # why an existing file may be replaced only with `overwrite`

    def metadata(self, **more: Any) -> dict[str, str]:
        """Return the metadata of the output, with further entries."""
        checksum = {} if self.receipt is None else {INPUT_CHECKSUM: self.receipt.contents or ""}
        return as_metadata(self.request, **checksum, **more)


class FileJob(ABC):
    """A `Job` whose outputs each record their own request, so that only those that differ are replaced.

    Args:
        request: What the outputs depend on besides the `settings` and their sources.
        settings: How frames are read and results stored.
        sources: What to process.
        output: A folder. For one source it may be a file, which is replaced.
        overwrite: Replace outputs that were made with other settings, instead of raising an error.
        root: The output that the user named, if the files are only its parts.
    """

    def __init__(
        self,
        request: Mapping[str, Any],
        settings: Settings,
        sources: Sources,
        output: Path,
        *,
        overwrite: bool,
        root: Path | None = None,
    ) -> None:
        self._settings = settings
        self._sources = sources.items
        self._left_out = sources.left_out
        self.overwrite = overwrite
        self.backup = partial(Backup, root or output, overwrite=overwrite)
        self.request = as_json({**settings.request, **request})
        self.names = [source.name for source in sources.items]
        self._file = output if names_a_file(output) else None
        self.folder = output.parent if self._file else output
        self.receipts = ReceiptStore(self.folder, self.request)
        if self._file and len(self._sources) != 1:
            raise ValueError(
                f"the output {output} is one file, but there are {len(self._sources)} inputs; name a folder: "
                f"-o {output.with_suffix('')}"
            )

    @abstractmethod
    def process(self, tasks: Sequence[FileTask]) -> Generator[Outcome]:
        """Do as `Job.process`. Each output is written inside `_writing`."""

    def inputs_of(self, source: Source) -> Sequence[Path]:
        """Return all files that a source's output is made from."""
        return source.paths

    def run(self, **running: Unpack[RunOptions]) -> JobResult:
        """Do as `run_job`."""
        if self._file and may_be_alone(running.get("rank"), running.get("world_size")):
            running["world_size"] = 1  # one file is nothing to share
        return replace(run_job(self, **running), left_out=self._left_out)

    def output_of(self, source: Source) -> Path:
        """Return the path of a source's file."""
        return self._file or output_of(source.name, self.folder, self._settings.format)

    def has_finished(self, source: Source) -> bool:
        """Return whether any process has finished a source with this job's request."""
        task = self._task(source)
        return not task.conflict and is_finished(self, task)

    def _task(self, source: Source) -> FileTask:
        output = self.output_of(source)
        if self._file:  # a file that the user names is replaced, as by every other command
            return FileTask(source, output, None, self._request_of(source))
        receipt = Receipt(self.receipts, f"{source.name}.{self._settings.format}", self.inputs_of(source))
        if receipt.is_finished() and (not self.overwrite or read_checksum(output)):
            return FileTask(source, output, receipt, {})

        # Something has changed, or the receipt is lost. The output itself says what it is.
        receipt.start_over()
        request = self._request_of(source)
        if not (output.exists() and request["source"]):
            return FileTask(source, output, receipt, request)
        condition, metadata = inspect_arrays(output)
        stored = stored_request(metadata)
        if stored is None:  # a damaged file may be ours, and is moved aside
            return FileTask(source, output, receipt, request, "" if condition == "damaged" else FOREIGN)
        conflict, has_same_input = _compare(stored, metadata, request, receipt)
        can_stay = has_same_input and not conflict and (condition == "intact" or not self.overwrite)
        if can_stay and condition in ("intact", "unverified"):
            receipt.accept(output)
        return FileTask(source, output, receipt, request, conflict, is_edited=can_stay and condition == "edited")

    def _request_of(self, source: Source) -> dict[str, Any]:
        identity = {**self.request[IDENTITY], "files": {"": files_identity(source.paths)}}
        return {**self.request, "source": _describe_files(source), IDENTITY: identity}

    def plan(self, share: slice) -> list[FileTask]:
        tasks = [self._task(source) for source in self._sources[share]]
        conflicts = [f"  {task.output}: {task.conflict}" for task in tasks if task.conflict]
        if conflicts and not self.overwrite:
            hidden = len(conflicts) - SHOWN_CONFLICTS
            listed = "\n".join(conflicts[:SHOWN_CONFLICTS]) + (f"\n  ... and {hidden} more" if hidden > 0 else "")
            raise OutputExistsError(
                f"{len(conflicts)} of {len(tasks)} outputs exist and were created with other settings:\n{listed}\n"
                "Use another folder, or replace them with --overwrite (overwrite=True)"
            )
        if self._file is None:
            self._check_precision(tasks)
        remove_leftovers(self.folder, warn=len(tasks) == len(self._sources))
        return tasks

    def _check_precision(self, tasks: Sequence[FileTask]) -> None:
        """Refuse to mix int8 results with others in a folder. Since none is mixed, one further file tells."""
        if all(task.output.exists() and not task.conflict for task in tasks):
            return
        precision = self._settings.net.precision
        replaced = set(map(self.output_of, self._sources))
        for file in _outputs_below(self.folder):
            if file in replaced:
                continue
            try:
                stored = read_metadata(file)["dtype"]
            except (OSError, ValueError, KeyError):  # not one of our outputs
                continue
            if (stored == "int8") != (precision == "int8"):
                raise OutputExistsError(
                    f"{file} was computed in {stored}, not {precision}; use that dtype, or another folder"
                )
            return

    def outputs(self, task: FileTask) -> Outputs:
        return Outputs({task.output: ""})

    @contextmanager
    def _writing(self, task: FileTask) -> Iterator[None]:
        """Keep the receipt of a block that writes the output."""
        with task.receipt.writing({task.output: ""}, self.backup()) if task.receipt else nullcontext():
            yield
        if task.receipt:
            task.receipt.finish([task.output])


def _outputs_below(folder: Path) -> Iterator[Path]:
    """Yield the files of arrays in a folder, without the temporary ones that other processes create and remove."""
    for parent, folders, files in os.walk(folder):
        folders[:] = [name for name in folders if not is_hidden(name)]
        yield from (Path(parent, name) for name in files if name.rpartition(".")[2] in FORMATS)


def names_a_file(output: Path) -> bool:
    """Return whether an output path means one file of arrays, not a folder.

    Raises:
        ValueError: Its extension is that of a file format that is not supported.
    """
    if output.is_dir():
        return False
    suffix = output.suffix.lower()
    if suffix in OTHER_FILE_SUFFIXES:
        supported = " ".join(f".{name}" for name in FILE_FORMATS)
        raise ValueError(f"unsupported extension {suffix} of {output}; use {supported}, or name a folder")
    return suffix[1:] in FILE_FORMATS


def output_of(name: str, folder: Path, format: str) -> Path:
    """Return the path of the output for a source of that name."""
    below, slash, last = name.rpartition("/")
    return folder / (below + slash + fitting(last, f".{format}", folder))


def model_of_folder(folder: Path, sources: Sources, format: str) -> StoredModel | None:
    """Return the model that made the outputs of some sources; if they have none yet, that of the folder's others."""
    own = (output_of(source.name, folder, format) for source in sources.items)
    return model_of_files(chain(own, _outputs_below(folder)))


def _describe_files(source: Source) -> list[dict[str, int | str]]:
    """Describe a source's files well enough to notice that they changed."""
    described: list[dict[str, int | str]] = []
    for path in source.paths:
        if path.is_dir():
            described.append({"frames": fingerprint_files(files_in(path))})
        elif path.exists():  # else opening it fails
            stat = path.stat()
            described.append({"bytes": stat.st_size, "modified_ns": stat.st_mtime_ns})
    return described


def stored_request(metadata: Mapping[str, str]) -> dict[str, Any] | None:
    """Return the request in the metadata of a file; None if another program wrote it, or if it is damaged."""
    try:
        stored = load_json(metadata["request"])
    except (KeyError, ValueError, TypeError):
        return None
    return stored if isinstance(stored, dict) else None


def _compare(
    stored: dict[str, Any], metadata: Mapping[str, str], request: Mapping[str, Any], receipt: Receipt
) -> tuple[str, bool]:
    """Say how the request of an existing output differs, and whether that output counts as one of this input."""
    if INPUT_CHECKSUM in metadata:
        has_same_input = may_be_copy = metadata[INPUT_CHECKSUM] == receipt.contents
    else:
        may_be_copy, has_same_input = input_of_arrays(stored, request, all(map(is_sample_proof, receipt.inputs)))
    if may_be_copy:
        stored["source"] = request["source"]
    return describe_mismatch(stored, request, changes), has_same_input
