"""Work through sources, one output file each: skip what is finished, report failures, share the work among processes.

Every output says what it was made from and how, so that a later run can tell whether it would make the same.
"""

import hashlib
import json
import logging
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch

from midway_hub._version import __version__
from midway_hub.apply.feature_files import FORMATS, Format, Spool, StorageError, read_metadata, remove_leftovers
from midway_hub.apply.frames import open_inputs
from midway_hub.apply.sources import LeftOut, Source, Sources, StrPath
from midway_hub.apply.writing import OutputExistsError, output_folder
from midway_hub.hub.verify import weights_digest
from midway_hub.media.files import changes, fitting, no_empty_folder
from midway_hub.media.video import READERS, VideoError
from midway_hub.models.devices import choose_device, whole_number
from midway_hub.models.network import MidwayNetwork
from midway_hub.processing import MidwayImageProcessor
from midway_hub.processing.validation import need_finite

logger = logging.getLogger("midway_hub")

LAYOUT = 1  # goes up when the arrays of an output change their meaning
SHOWN_CONFLICTS = 5

Rows = Mapping[str, np.ndarray]

# -- results -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Progress:
    """How far an extraction is; handed to `progress` when a file is opened, after every batch, and when it ends."""

    source: Source  # the file at hand
    file: int  # its number among this process's files, from 1
    files: int  # how many files this process works on
    done: int  # frames (for motion: pairs) done of this file
    total: int  # frames (pairs) this file has; 0 while unknown
    state: Literal["working", "done", "skipped", "failed"]  # "working", or how the file ended


@dataclass(frozen=True)
class Written:
    """A source whose output is whole."""

    source: Source  # what it was made from
    output: Path  # the file
    count: int  # frames (for motion: pairs) that this run wrote; 0 if the file was there already
    note: str = ""  # what the user should know, such as that a video is cut off and where; usually empty


@dataclass(frozen=True)
class Failure:
    """A source that has no output, and why."""

    source: Source
    reason: str


@dataclass
class Extraction:
    """What one process did."""

    done: list[Written] = field(default_factory=list)  # sources extracted by this run
    skipped: list[Written] = field(default_factory=list)  # sources whose outputs were finished before
    failed: list[Failure] = field(default_factory=list)  # sources that could not be extracted
    left_out: LeftOut = field(default_factory=LeftOut)  # what the inputs hold and was not taken
    share: str = ""  # which part of the sources this process worked on, such as "share 1 of 2"; empty: all

    @property
    def ignored(self) -> int:
        """Files in folders that were skipped because of their extension."""
        return sum(self.left_out.files.values())


# -- processes ---------------------------------------------------------------------------------------------------------


def this_process(rank: int | None = None, world_size: int | None = None) -> tuple[int, int]:
    """Return this process's number and how many there are, by default from RANK and WORLD_SIZE, which torchrun sets.

    Where the environment says that there are others, a warning tells so: clusters set these variables for single
    processes, too.
    """
    rank = whole_number("RANK", 0) if rank is None else rank
    processes = whole_number("WORLD_SIZE", 1) if world_size is None else world_size
    if processes < 1 or not 0 <= rank < processes:
        raise ValueError(
            f"rank must be between 0 and world_size - 1, got rank {rank} of world_size {processes} (by default "
            "from the environment variables RANK and WORLD_SIZE)"
        )
    if world_size is None and processes > 1:
        logger.warning(
            "share %d of %d: the environment variable WORLD_SIZE=%d splits the work, and this process leaves the rest "
            "to others; set WORLD_SIZE=1 and RANK=0 to do all of it here",
            rank + 1,
            processes,
            processes,
        )
    return rank, processes


def say_unshared() -> None:
    """Warn that work is not split, where the environment says that there are several processes."""
    if (processes := whole_number("WORLD_SIZE", 1)) > 1:
        logger.warning(
            "WORLD_SIZE=%d in the environment does not split this work: every process does all of it", processes
        )


# -- requests ----------------------------------------------------------------------------------------------------------


def network_digest(net: MidwayNetwork) -> str:
    """Return the sha256 of a network's weights as they are in memory, and of how they are cut into heads."""
    config = net.config
    numbers = [config.num_heads, config.midway_heads, config.backward_heads, config.predictor_heads]
    if config.flow_head and config.flow_head["kind"] != "dpt":
        numbers.append(config.flow_head)
    if config.encoder:  # whose weights are not the network's own
        numbers.append(config.encoder["sha256"])
    return weights_digest(net, json.dumps(numbers))


def network_request(net: MidwayNetwork) -> dict[str, str]:
    """Return what outputs depend on of a network: its weights and their precision."""
    return {"network_sha256": network_digest(net), "dtype": str(net.dtype).removeprefix("torch.")}


def as_metadata(request: Mapping[str, Any], **more: Any) -> dict[str, str]:
    """Write a request, its fingerprint and further facts as text by name; what is not text already becomes JSON."""
    facts = {**request, **more, "fingerprint": _fingerprint(request), "request": dict(request)}
    return {name: fact if isinstance(fact, str) else json.dumps(fact) for name, fact in facts.items()}


def _fingerprint(request: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(request, sort_keys=True).encode()).hexdigest()


def _differences(output: Path, request: Mapping[str, Any]) -> str:
    """Say in what an existing output differs from a request; nothing where it is whole and was made by the same."""
    try:
        return changes(json.loads(read_metadata(output)["request"]), request)
    except (ValueError, KeyError) as error:
        return f"it is damaged, or no extracted file ({error})"


# -- running -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Settings:
    """How frames are read and results stored, for any job; `extract_features` describes each."""

    net: MidwayNetwork
    every: int
    batch: int
    processor: MidwayImageProcessor
    format: Format
    reader: str
    apart: float | None = None

    def __post_init__(self) -> None:
        for name in ("every", "batch"):
            value = getattr(self, name)
            if not isinstance(value, int) or isinstance(value, bool) or value < 1:
                raise ValueError(f"{name} must be a whole number of at least 1, got {value!r}")
        if self.format not in FORMATS:
            raise ValueError(f"format must be one of {', '.join(FORMATS)}, got {self.format!r}")
        if self.reader != "auto" and self.reader not in READERS:
            raise ValueError(f"reader must be one of auto, {', '.join(READERS)}, got {self.reader!r}")
        if self.net.training:
            raise ValueError("the network is in training mode, where results are random; call net.eval() first")

    @property
    def request(self) -> dict[str, Any]:
        """What the result depends on, as plain data; batch size and device change nothing."""
        return {
            "layout": LAYOUT,
            **network_request(self.net),
            **({"every": self.every} if self.apart is None else {"apart": self.apart}),
            "reader_asked": self.reader,
            "processor": self.processor.to_dict(),
        }

    @property
    def stored_dtype(self) -> torch.dtype:
        return torch.float32 if self.net.dtype == torch.float32 else torch.float16


@dataclass(frozen=True)
class Task:
    """One source on its way to one output; `finished` if that is there, whole, and made by the same request."""

    source: Source
    output: Path
    request: Mapping[str, Any]
    finished: bool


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
    make: Callable[..., Written] | None = None,
) -> Extraction:
    """Run a job over this process's share of the sources; `extract_features` describes arguments and errors.

    A job has a `request`, as plain data what its result depends on; `count(frames)`, how many rows these give; and
    `rows(frames)`, which computes named arrays, batch by batch, with as many rows each. With `make` in place of
    `_extract`, which makes one output, it has a `request` alone.
    """
    rank, world_size = this_process(rank, world_size)
    with no_empty_folder(Path(output)) if world_size == 1 else nullcontext():  # else others may be about to write
        folder = output_folder(output)
        plan = make_plan(sources, folder, {**settings.request, **job.request}, settings.format, overwrite=overwrite)
        remove_leftovers(folder)
        mine = plan[rank::world_size]
        share = f"share {rank + 1} of {world_size}" if world_size > 1 else ""
        result = Extraction(left_out=sources.left_out, share=share)
        for number, task in enumerate(mine, start=1):
            state = Progress(task.source, file=number, files=len(mine), done=0, total=0, state="working")
            report = partial(_report, progress, state)
            if task.finished:
                result.skipped.append(Written(task.source, task.output, 0))
                report(state="skipped")
                continue
            try:
                written = (make or _extract)(job, settings, task, folder, report)
            except StorageError:
                raise
            except (VideoError, OSError, ValueError, torch.OutOfMemoryError) as error:
                logger.debug("%s failed", task.source, exc_info=True)
                result.failed.append(Failure(task.source, _reason(error, settings)))
                report(state="failed")
            else:
                result.done.append(written)
                report(state="done", done=written.count, total=written.count)
    return result


def _report(progress: Callable[[Progress], None] | None, at: Progress, /, **changed: Any) -> None:
    if progress is not None:
        progress(replace(at, **changed))


def make_plan(
    sources: Sources, folder: Path, request: Mapping[str, Any], format: Format, *, overwrite: bool
) -> list[Task]:
    """Give every source its output, and find all conflicts before any work.

    Raises:
        OutputExistsError: Outputs were made differently; each is named with what differs.
    """
    tasks, conflicts = [], []
    for source in sources.items:
        output = output_of(source.name, folder, format)
        seen = [{"bytes": stat.st_size, "modified_ns": stat.st_mtime_ns} for stat in map(Path.stat, source.paths)]
        whole_request = {**request, "source": seen}
        exists = output.exists()
        found = _differences(output, whole_request) if exists else ""
        tasks.append(Task(source, output, whole_request, finished=exists and not found))
        if found:
            conflicts.append(f"  {output}: {found}")
    if conflicts and not overwrite:
        hidden = len(conflicts) - SHOWN_CONFLICTS
        listed = "\n".join(conflicts[:SHOWN_CONFLICTS]) + (f"\n  ... and {hidden} more" if hidden > 0 else "")
        raise OutputExistsError(
            f"{len(conflicts)} of {len(tasks)} outputs exist and are of another request:\n{listed}\n"
            f"Choose another output folder, or remake these with overwrite=True (--overwrite)"
        )
    return tasks


def output_of(name: str, folder: Path, format: Format) -> Path:
    """Return where the output of a source of that name lies."""
    below, _, last = name.rpartition("/")
    return folder / below / fitting(last, f".{format}", folder)


def _extract(job: Any, settings: Settings, task: Task, folder: Path, report: Callable[..., None]) -> Written:
    net, done = settings.net, 0
    how: dict[str, Any] = {"every": settings.every, "apart": settings.apart, "reader": settings.reader}
    opened = open_inputs(task.source, settings.processor, net.device, **how)
    with opened as frames, Spool(folder) as spool, torch.inference_mode():
        total = job.count(frames)
        report(total=total)
        for rows in job.rows(frames):
            for name, values in rows.items():
                need_finite(values, name, where=f" in rows {done} to {done + len(values) - 1}")
                spool.append(name, values)
            done += len(next(iter(rows.values())))
            report(done=done, total=total)
        loaded = net.load_report
        facts = {
            "model": "built in memory" if loaded is None else loaded.source,
            "weights_sha256": {} if loaded is None else dict(loaded.sha256),
            "source_name": [path.name for path in task.source.paths],
            "reader": frames.reader,
            "frame_size": frames.frame_size,
            "input_size": frames.input_size,
            "note": frames.note,
            "package_version": __version__,
        }
        spool.save(task.output, as_metadata(task.request, **facts), settings.format)
    return Written(task.source, task.output, done, frames.note)


def _reason(error: Exception, settings: Settings) -> str:
    if isinstance(error, torch.OutOfMemoryError):
        return f"out of memory on {settings.net.device} with batch {settings.batch}; take a smaller batch or size"
    return str(error) or type(error).__name__


__all__ = ["Extraction", "Failure", "OutputExistsError", "Progress", "Written", "choose_device", "run", "this_process"]
