"""The job that writes one file of arrays per source, as for features and motion latents."""

import os
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import chain
from pathlib import Path
from typing import Any, Protocol, cast

import numpy as np
import torch

from midway_hub._utils.backups import Backup
from midway_hub._utils.files import as_json, changes, fitting, load_json
from midway_hub._utils.folders import is_hidden
from midway_hub._utils.reuse import IDENTITY, describe_mismatch
from midway_hub._utils.scratch import remove_leftovers
from midway_hub._utils.shared_paths import with_relative_paths
from midway_hub._utils.version import __version__
from midway_hub.inference.feature_files import FORMATS, FileFormat, Format, Spool, read_metadata
from midway_hub.inference.features import Rows
from midway_hub.inference.inputs import open_source
from midway_hub.inference.sizes import of_one_clip
from midway_hub.inference.stored_models import StoredModel, model_of_files, name_to_store
from midway_hub.jobs.pipeline import batched_outcomes
from midway_hub.jobs.provenance import as_metadata, reading_request
from midway_hub.jobs.receipt_store import ReceiptStore
from midway_hub.jobs.receipts import Receipt
from midway_hub.jobs.records import OutputExistsError
from midway_hub.jobs.runner import (
    Extraction,
    Outcome,
    Outputs,
    Progress,
    Report,
    Task,
    Written,
    is_finished,
    run_job,
)
from midway_hub.jobs.sharing import may_be_alone
from midway_hub.jobs.truncation import inspect_arrays
from midway_hub.media.checksums import INPUT_CHECKSUM, read_checksum
from midway_hub.media.clip import Clip, Frame, Reading, VideoClip, size_of
from midway_hub.media.finding import files_in
from midway_hub.media.identity import files_identity, fingerprint_files, is_sample_proof
from midway_hub.media.sources import Source, Sources, StrPath
from midway_hub.media.video import READERS
from midway_hub.models.batching import CONSECUTIVE, Batcher, Pairing, check_batch
from midway_hub.models.identity import network_identity, network_request
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.processing.validation import need_finite

LAYOUT = 1  # goes up when the arrays of an output change their meaning
SHOWN_CONFLICTS = 5
FOREIGN = "it was not written by this command, or an edit has removed its metadata"
FILE_FORMATS = (*FORMATS, "npy")  # of an output that is named as a file
OTHER_FILE_SUFFIXES = (".csv", ".json", ".pt", ".pth", ".pkl", ".h5", ".hdf5", ".mat")  # not meant as a folder's name


@dataclass(frozen=True)
class Settings:
    """How frames are read and results stored; `extract_features` describes each field."""

    net: MidwayNetwork
    reading: Reading
    batch: int | None
    processor: MidwayImageProcessor
    format: Format
    apart: float | None = None  # seconds between frames, in place of `reading.every`

    def __post_init__(self) -> None:
        check_batch(self.batch)
        if self.format not in FORMATS:
            raise ValueError(f"format must be one of {', '.join(FORMATS)}, got {self.format!r}")
        if self.reading.reader != "auto" and self.reading.reader not in READERS:
            raise ValueError(f"reader must be one of auto, {', '.join(READERS)}, got {self.reading.reader!r}")
        if self.net.training:
            raise ValueError("the network is in training mode, where results are random; call net.eval() first")

    @cached_property
    def request(self) -> dict[str, Any]:
        """What the result depends on, as plain data; batch size and device change nothing."""
        reading = reading_request(self.reading)
        if self.apart is not None:
            del reading["every"]
            reading["apart"] = self.apart
        return {
            "layout": LAYOUT,
            **network_request(self.net),
            **reading,
            "reader_asked": self.reading.reader,
            "processor": self.processor.to_dict(),
            IDENTITY: {"network": network_identity(self.net)},
        }

    @property
    def stored_dtype(self) -> type[np.floating]:
        return np.float32 if self.net.dtype == torch.float32 else np.float16

    def batcher(self) -> Batcher:
        """Return a batcher that decodes ahead."""
        return Batcher(self.net.device, self.batch, read_ahead=True)


class Frames:
    """The frames of one source. Iterating decodes them.

    Attributes:
        clip: The open clip.
        numbers: (T,) int64, of the frames in the video.
        timestamps: (T,) float64, their times in seconds since frame 0; 0 for images.
        frame_size: (height, width) in pixels of the first frame, once it was read.
    """

    def __init__(self, source: Source, settings: Settings, clip: Clip | None = None) -> None:
        self.frame_size: tuple[int, int] | None = None
        self.clip = open_source(source, settings.reading) if clip is None else clip
        if source.kind == "video" and settings.apart is not None:
            self.clip = self.clip.part(slice(None, None, max(1, round(settings.apart * self.clip.fps))))
        self.numbers = np.array(self.clip.numbers, dtype=np.int64)
        self.timestamps = self.clip.timestamps if isinstance(self.clip, VideoClip) else np.zeros(len(self))

    def __len__(self) -> int:
        return len(self.numbers)

    def __iter__(self) -> Iterator[Frame]:
        return self.read(CONSECUTIVE)

    def read(self, pairing: Pairing) -> Iterator[Frame]:
        """Decode the frames in which a pair starts or ends."""
        for frame in of_one_clip(pairing.read(self.clip)):
            self.frame_size = self.frame_size or size_of(frame.pixels)
            yield frame


class Extractor(Protocol):
    """Computes the arrays of sources."""

    @property
    def request(self) -> dict[str, Any]:
        """What the arrays depend on besides the `Settings`, as plain data."""

    def count(self, frames: Frames) -> int:
        """Return how many rows the frames give; a ValueError refuses too few frames."""

    def compute(self, sources: Iterable[Iterable[Any]]) -> Generator[Iterator[Any]]:
        """Run the network on what `read` returns for each source, and yield an iterator of results for each."""

    def rows(self, frames: Frames, results: Iterator[Any]) -> Iterator[Rows]:
        """Yield the arrays of one source row by row, each with a first axis of length 1."""

    def read(self, frames: Frames) -> Iterable[Any]:
        """Return what the network needs of a source; by default, every frame."""
        return frames

    def open(self, source: Source, reading: Reading) -> Clip:
        """Open a source."""
        return open_source(source, reading)


@dataclass(frozen=True)
class ArrayTask(Task):
    """A source and its file of arrays."""

    request: Mapping[str, Any]  # includes the size and time of the source's files; empty if it is finished
    conflict: str = ""  # why an existing file may be replaced only with `overwrite`

    def metadata(self, **more: Any) -> dict[str, str]:
        """Return the metadata of the output, with further entries."""
        checksum = {} if self.receipt is None else {INPUT_CHECKSUM: self.receipt.contents or ""}
        return as_metadata(self.request, **checksum, **more)


Make = Callable[[Any, Settings, ArrayTask, Path, Report], Written]
"""Writes one output, given the extractor, the settings, the task, the output folder and a progress report."""


def run(
    job: Any,
    settings: Settings,
    sources: Sources,
    output: StrPath,
    *,
    overwrite: bool = False,
    rank: int | None = None,
    world_size: int | None = None,
    progress: Callable[[Progress], None] | None = None,
    make: Make | None = None,
) -> Extraction:
    """Write one file of arrays per source; `extract_features` describes the other arguments and the errors.

    Args:
        job: An `Extractor`. With `make`, only its `request` is needed.
        make: Writes an output in its own way, in place of storing the extractor's rows.

    Returns:
        What this process did.
    """
    array_job = ArrayJob(job, settings, sources, Path(output), overwrite=overwrite, make=make)
    return array_job.run(rank=rank, world_size=world_size, progress=progress)


class ArrayJob:
    """A `Job` whose outputs each record their own request, so that only those that differ are replaced.

    The arguments are those of `run`. `inputs` returns all files that a source's output is made from.
    `root` is the output that the user named, if the files are only its parts.
    """

    def __init__(
        self,
        extractor: Extractor,
        settings: Settings,
        sources: Sources,
        output: Path,
        *,
        overwrite: bool,
        make: Make | None = None,
        inputs: Callable[[Source], Sequence[Path]] = lambda source: source.paths,
        root: Path | None = None,
    ) -> None:
        self._extractor = extractor
        self._settings = settings
        self._sources = sources.items
        self._left_out = sources.left_out
        self._inputs = inputs
        self._make = make
        self.overwrite = overwrite
        self.backup = partial(Backup, root or output, overwrite=overwrite)
        self.request = as_json({**settings.request, **extractor.request})
        self.names = [source.name for source in sources.items]
        self._file = output if names_a_file(output) else None
        self.folder = output.parent if self._file else output
        self.receipts = ReceiptStore(self.folder, self.request)
        if self._file and len(self._sources) != 1:
            raise ValueError(
                f"the output {output} is one file, but there are {len(self._sources)} inputs; name a folder: "
                f"-o {output.with_suffix('')}"
            )

    def run(
        self, *, rank: int | None, world_size: int | None, progress: Callable[[Progress], None] | None
    ) -> Extraction:
        """Do as `run_job`."""
        if self._file and may_be_alone(rank, world_size):
            world_size = 1  # one file is nothing to share
        result = run_job(self, rank=rank, world_size=world_size, progress=progress)
        result.left_out = self._left_out
        return result

    def output_of(self, source: Source) -> Path:
        """Return the path of a source's file."""
        return self._file or output_of(source.name, self.folder, self._settings.format)

    def has_finished(self, source: Source) -> bool:
        """Return whether any process has finished a source with this job's request."""
        task = self._task(source)
        return not task.conflict and is_finished(self, task)

    def _task(self, source: Source) -> ArrayTask:
        output = self.output_of(source)
        if self._file:  # a file that the user names is replaced, as by every other command
            return ArrayTask(source, output, None, self._request_of(source))
        receipt = Receipt(self.receipts, f"{source.name}.{self._settings.format}", self._inputs(source))
        if receipt.is_finished() and (not self.overwrite or read_checksum(output)):
            return ArrayTask(source, output, receipt, {})

        # Something has changed, or the receipt is lost. The output itself says what it is.
        receipt.start_over()
        request = self._request_of(source)
        if not (output.exists() and request["source"]):
            return ArrayTask(source, output, receipt, request)
        condition, metadata = inspect_arrays(output)
        stored = stored_request(metadata)
        if stored is None:  # a damaged file may be ours, and is moved aside
            return ArrayTask(source, output, receipt, request, "" if condition == "damaged" else FOREIGN)
        conflict, has_same_input = _compare(stored, metadata, request, receipt)
        can_stay = has_same_input and not conflict and (condition == "intact" or not self.overwrite)
        if can_stay and condition in ("intact", "unverified"):
            receipt.accept(output)
        return ArrayTask(source, output, receipt, request, conflict, is_edited=can_stay and condition == "edited")

    def _request_of(self, source: Source) -> dict[str, Any]:
        identity = {**self.request[IDENTITY], "files": {"": files_identity(source.paths)}}
        return {**self.request, "source": _describe_files(source), IDENTITY: identity}

    def plan(self, share: slice) -> list[ArrayTask]:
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

    def _check_precision(self, tasks: Sequence[ArrayTask]) -> None:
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

    def outputs(self, task: ArrayTask) -> Outputs:
        return Outputs({task.output: ""})

    def process(self, tasks: Sequence[ArrayTask]) -> Generator[Outcome]:
        extractor = self._extractor
        if self._make is not None:
            return (partial(self._store_with, self._make, task) for task in tasks)
        return batched_outcomes(
            tasks, open_task=self._open, read=extractor.read, compute=extractor.compute, write=self._store
        )

    @contextmanager
    def _writing(self, task: ArrayTask) -> Iterator[None]:
        """Keep the receipt of a block that writes the output."""
        with task.receipt.writing({task.output: ""}, self.backup()) if task.receipt else nullcontext():
            yield
        if task.receipt:
            task.receipt.finish([task.output])

    def _store_with(self, make: Make, task: ArrayTask, report: Report) -> Written:
        with self._writing(task):
            return make(self._extractor, self._settings, task, self.folder, report)

    @contextmanager
    def _open(self, task: ArrayTask) -> Iterator[Frames]:
        frames = Frames(task.source, self._settings, self._extractor.open(task.source, self._settings.reading))
        with frames.clip:
            self._extractor.count(frames)  # so that nothing is computed for a source that is too short
            yield frames

    @torch.inference_mode()
    def _store(self, task: ArrayTask, frames: Frames, results: Iterator[Any], report: Report) -> Written:
        total = self._extractor.count(frames)
        done = 0
        report(total=total)
        with Spool(self.folder) as spool:
            for rows in self._extractor.rows(frames, results):
                for name, values in rows.items():
                    need_finite(values, name, where=f" in row {done}")
                    spool.append(name, values)
                done += 1
                report(done=done, total=total)
            with self._writing(task):
                spool.save(task.output, self._metadata(task, frames), cast(FileFormat, task.output.suffix[1:].lower()))
        return Written(task.source, task.output, done, frames.clip.note)

    def _metadata(self, task: ArrayTask, frames: Frames) -> dict[str, str]:
        loaded = self._settings.net.load_report
        source = "built in memory" if loaded is None else loaded.source
        if loaded is not None and loaded.is_local:
            source = f"{loaded.kind} {name_to_store(self._settings.net)}"
        size = frames.frame_size
        return task.metadata(
            model=with_relative_paths(source, task.output.parent),
            weights_sha256={} if loaded is None else dict(loaded.sha256),
            source_name=[path.resolve().name if path.is_dir() else path.name for path in task.source.paths],
            reader=frames.clip.reader,
            frame_size=size,
            input_size=size and self._settings.processor._geometry([size], "images").model_size,
            start_time=frames.clip.start_time,
            note=frames.clip.note,
            package_version=__version__,
        )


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
    else:  # earlier releases recorded only the times of the input, or samples of it
        may_be_copy = "files" in stored.get(IDENTITY, {})
        has_same_input = stored.get("source") == request["source"] or all(map(is_sample_proof, receipt.inputs))
    if may_be_copy:
        stored["source"] = request["source"]
    return describe_mismatch(stored, request, changes), has_same_input
