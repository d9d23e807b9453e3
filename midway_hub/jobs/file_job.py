"""The jobs that write one file per source, which records in its own metadata how it was made."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Unpack

import numpy as np

from midway_hub._utils.files.backups import Backup
from midway_hub._utils.files.changes import as_json, changes
from midway_hub._utils.files.json import load_json
from midway_hub._utils.files.listing import is_hidden
from midway_hub._utils.files.names import name_with_suffix
from midway_hub._utils.files.reuse import describe_mismatch
from midway_hub._utils.files.scratch import remove_leftovers
from midway_hub.inference.core.array_files import FORMATS, read_arrays
from midway_hub.inference.core.stored_models import StoredModel, model_of_files
from midway_hub.jobs.extractors import Settings
from midway_hub.jobs.job import Job, JobResult, Outputs, RunOptions, Task
from midway_hub.jobs.provenance import as_metadata, without_default_rate
from midway_hub.jobs.receipt_store import ReceiptStore
from midway_hub.jobs.receipts import Receipt
from midway_hub.jobs.records import MISREAD, OutputExistsError, refuse_conflicts
from midway_hub.jobs.runner import is_finished, run_job
from midway_hub.jobs.sharing import may_be_alone
from midway_hub.jobs.truncation import inspect_arrays
from midway_hub.media.checksums import INPUT_CHECKSUM, read_checksum
from midway_hub.media.clip import Reading
from midway_hub.media.finding import is_frame_sequence
from midway_hub.media.identity import DECODING_REVISION, InputFiles
from midway_hub.media.image_clips import ImageClip
from midway_hub.media.inputs import open_source, with_shared_scales
from midway_hub.media.outputs import output_suffix
from midway_hub.media.parts import is_trimmed
from midway_hub.media.sources import Source, Sources, StrPath
from midway_hub.migrations.array_files import upgrade_array_request
from midway_hub.migrations.job_inputs import InputState, compare_array_input
from midway_hub.migrations.revisions import revision_of_arrays, was_misread
from midway_hub.models.running.precision import avoid_emulated_precision

FOREIGN = "it was not written by this command, or an edit has removed its metadata"
FILE_FORMATS = (*FORMATS, "npy")  # of an output that is named as a file
OTHER_FILE_SUFFIXES = (".csv", ".json", ".pt", ".pth", ".pkl", ".h5", ".hdf5", ".mat")  # not meant as a folder's name
EPSILON = 1e-3  # seconds


@dataclass(frozen=True)
class FileTask(Task):
    """A source and its file of arrays."""

    inputs: InputFiles
    conflict: str = ""  # why an existing file may be replaced only with `overwrite`


class FileJob(Job[FileTask]):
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
        output: StrPath,
        *,
        overwrite: bool,
        root: Path | None = None,
    ) -> None:
        self._settings = settings
        self.net = settings.net
        self.sources = with_shared_scales(sources.items, settings.reading)
        self._left_out = sources.left_out
        self.overwrite = overwrite
        self.backup = partial(Backup, root or Path(output), overwrite=overwrite)
        self.request = as_json({**settings.request, **request})
        self._file = Path(output) if names_a_file(output) else None
        self.folder = self._file.parent if self._file else Path(output)
        self.receipts = ReceiptStore(self.folder, self.request)
        if self._file and len(self.sources) != 1:
            raise ValueError(
                f"the output {output} is one file, but there are {len(self.sources)} inputs; name a folder: "
                f"-o {self._file.with_suffix('')}"
            )

    def inputs_of(self, source: Source) -> Sequence[Path]:
        """Return all files that a source's output is made from."""
        return source.paths

    def run(self, **running: Unpack[RunOptions]) -> JobResult:
        """Do as `run_job`."""
        if self._file and may_be_alone(running.get("rank"), running.get("world_size")):
            running["world_size"] = 1  # one file is nothing to share
        with avoid_emulated_precision(self.net):
            return replace(run_job(self, **running), left_out=self._left_out)

    def output_of(self, source: Source) -> Path:
        """Return the path of a source's file."""
        return self._file or output_of(source.name, self.folder, self._settings.format)

    def has_finished(self, source: Source) -> bool:
        """Return whether any process has finished a source with this job's request."""
        task = self._task(source)
        return not task.conflict and is_finished(self, task)

    def metadata(self, task: FileTask, **more: Any) -> dict[str, str]:
        """Return the metadata of an output, with further entries. Write it inside `_writing`."""
        if task.source.scale:
            more["scale"] = task.source.scale
        return as_metadata(self.request, **{INPUT_CHECKSUM: task.inputs.checksum or ""}, **more)

    def _task(self, source: Source) -> FileTask:
        output = self.output_of(source)
        inputs = InputFiles(self.inputs_of(source))
        if self._file:  # a file that the user names is replaced, as by every other command
            return FileTask(source, output, None, inputs)
        facts = (source.scale, source.seconds, source.may_be_trimmed, *(row.digest for row in source.references))
        selection = "".join(str(fact) for fact in (DECODING_REVISION, *facts) if fact)
        receipt = Receipt(self.receipts, f"{source.name}.{self._settings.format}", inputs, selection)
        task = FileTask(source, output, receipt, inputs)
        if receipt.is_finished() and (not self.overwrite or read_checksum(output)):
            return task

        # Something has changed, or the cache lacks the receipt. The output itself says what it is.
        receipt.start_over()
        if not (output.exists() and inputs.stamp):  # a missing input fails when it is opened
            return task
        condition, metadata = inspect_arrays(output)
        stored = stored_request(metadata)
        if stored is None:  # a damaged file may be ours, and is moved aside
            return replace(task, conflict="" if condition == "damaged" else FOREIGN)
        if INPUT_CHECKSUM in metadata:
            input_state: InputState = "same" if metadata[INPUT_CHECKSUM] == inputs.checksum else "changed"
        else:
            input_state = compare_array_input(stored, source.paths, inputs.files)
        if conflict := self._mismatch(task.source, stored):
            return replace(task, conflict=conflict)
        if input_state == "changed":
            return replace(task, conflict="the files of its source have changed")
        if was_misread(self.inputs_of(source), revision_of_arrays(metadata)):
            return replace(task, conflict=MISREAD)
        if not self._has_scale(source, tuple(load_json(metadata.get("scale", "[]"))) or None):
            return replace(task, conflict="deep frames share one scale, and it was made with another")
        if condition == "intact" and self._lacks_times(source, output):
            return replace(task, conflict="it has no times, since it was made without --frame-rate")
        if condition == "intact" and not self._has_start(source, output):
            return replace(task, conflict="it does not begin at the start of its part")

        is_current = input_state == "same" and self._describes(metadata, source)
        can_stay = is_current and (condition == "intact" or not self.overwrite)
        if can_stay and condition in ("intact", "unverified"):
            receipt.accept(output)
        return replace(task, is_edited=can_stay and condition == "edited")

    def plan(self, share: slice) -> list[FileTask]:
        tasks = [self._task(source) for source in self.sources[share]]
        if not self.overwrite:
            self._refuse_conflicts(tasks)
        remove_leftovers(self.folder, warn=len(tasks) == len(self.sources))
        return tasks

    def _refuse_conflicts(self, tasks: Sequence[FileTask]) -> None:
        refuse_conflicts({task.output: task.conflict for task in tasks})

    def _describes(self, metadata: Mapping[str, str], source: Source) -> bool:
        """Return whether a finished output's metadata still describes its source. If not, it is computed again."""
        return True

    def _mismatch(self, source: Source, stored: Mapping[str, Any]) -> str:
        """Say how the request of an output differs from the job's. A frame rate concerns only frames without times."""
        before, now = map(without_default_rate, (upgrade_array_request(stored), self.request))
        if not is_frame_sequence(source.paths[0]):
            before["frame_rate"] = now["frame_rate"] = None
        return describe_mismatch(before, now, changes)

    def _lacks_times(self, source: Source, output: Path) -> bool:
        """Return whether an output has NaN in place of the times that the job's frame rate would give it."""
        if self._settings.reading.frame_rate is None or not is_frame_sequence(source.paths[0]):
            return False
        return bool(np.isnan(read_arrays(output, "timestamps".__eq__)["timestamps"]).any())

    def _has_scale(self, source: Source, stored: tuple[float, ...] | None) -> bool:
        """Return whether a source is read with a stored scale. None is that of an image by itself."""
        if stored == source.scale:
            return True
        own = ImageClip({0: source.paths[0]}, Reading(stretch=self._settings.reading.stretch)).shared_scale()
        return (stored or own) == (source.scale or own)

    def _has_start(self, source: Source, output: Path) -> bool:
        """Return whether an output begins with its part, or with its video if that is trimmed to the part."""
        if source.seconds is None:
            return True
        first = read_arrays(output, "timestamps".__eq__)["timestamps"].min()
        could_be_cut_twice = source.may_be_trimmed and is_trimmed("", first, source.seconds, is_likely=True)
        if first + EPSILON >= source.seconds[0] and not could_be_cut_twice:
            return True
        with suppress(ValueError), open_source(source, self._settings.reading) as clip:
            return abs(clip.time(clip.numbers[0]) - first) <= EPSILON
        return False

    def outputs(self, task: FileTask) -> Outputs:
        return Outputs({task.output: ""})

    @contextmanager
    def _writing(self, task: FileTask) -> Iterator[None]:
        """Keep the receipt of a block that writes the output, unless another run has written it with other options."""
        if task.receipt and not self.overwrite and task.output.exists():
            stored = stored_request(inspect_arrays(task.output)[1])
            if stored and (conflict := self._mismatch(task.source, stored)):
                raise OutputExistsError(
                    f"another run has written {task.output} meanwhile: {conflict}; use another folder"
                )
        with task.receipt.writing({task.output: ""}, self.backup()) if task.receipt else nullcontext():
            yield
        if task.receipt:
            task.receipt.finish([task.output])


def _outputs_below(folder: Path) -> Iterator[Path]:
    """Yield the files of arrays in a folder, without the temporary ones that other processes create and remove."""
    for parent, folders, files in os.walk(folder):
        folders[:] = [name for name in folders if not is_hidden(name)]
        yield from (Path(parent, name) for name in files if name.rpartition(".")[2] in FORMATS)


def names_a_file(output: StrPath) -> bool:
    """Return whether an output path means one file of arrays, not a folder.

    Raises:
        ValueError: Its extension is that of a file format that is not supported.
    """
    suffix = output_suffix(output)
    if suffix in OTHER_FILE_SUFFIXES:
        supported = " ".join(f".{name}" for name in FILE_FORMATS)
        raise ValueError(f"unsupported extension {suffix} of {output}; use {supported}, or name a folder")
    return suffix[1:] in FILE_FORMATS


def output_of(name: str, folder: Path, format: str) -> Path:
    """Return the path of the output for a source of that name."""
    below, slash, last = name.rpartition("/")
    return folder / (below + slash + name_with_suffix(last, f".{format}", folder))


def model_of_folder(folder: Path, sources: Sources, format: str) -> StoredModel | None:
    """Return the model that made the outputs of some sources; if they have none yet, that of the folder's others."""
    own = (output_of(source.name, folder, format) for source in sources.items)
    return model_of_files(chain(own, _outputs_below(folder)))


def stored_request(metadata: Mapping[str, str]) -> dict[str, Any] | None:
    """Return the request in the metadata of a file; None if another program wrote it, or if it is damaged."""
    try:
        stored = load_json(metadata["request"])
    except KeyError, ValueError, TypeError:
        return None
    return stored if isinstance(stored, dict) else None
