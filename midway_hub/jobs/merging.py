"""Merge the files of a job into one table, in the process that finishes last.

Processes do not communicate. When one ends, it checks whether every source has a receipt or is marked as failed. If
so, it writes the table, unless that was written from the same files. A killed process only delays this until a rerun.
"""

import hashlib
import json
import logging
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from midway_hub._utils.files.atomic import whole_file, write_text
from midway_hub._utils.files.shared_paths import without_folders
from midway_hub._utils.messages import some_of
from midway_hub.jobs.arrays import ArrayJob
from midway_hub.jobs.job import JobResult
from midway_hub.jobs.receipts import Receipt, describe_edits
from midway_hub.jobs.records import OutputExistsError
from midway_hub.jobs.truncation import inspect_arrays
from midway_hub.media.checksums import INPUT_CHECKSUM, fill_checksum, read_checksum, verify_checksum
from midway_hub.media.identity import InputFiles
from midway_hub.media.sources import Source

FAILED = ".failed"  # a folder among the outputs, with the reason for each source that failed
PARTS_SUFFIX = ".parts"  # of the folder beside a table, with one file per source
STATE = "merged"  # key of a table's metadata: a hash of the files that it was written from

logger = logging.getLogger("midway_hub")

WriteTable = Callable[[Path, Mapping[str, Path], dict[str, str]], None]
"""Writes a table with a blank checksum, given its path, the outputs by the names of their sources, and metadata."""


def merge_outputs(
    table: Path, job: ArrayJob, result: JobResult, *, sources: Sequence[Source], write: WriteTable, label: str = ""
) -> Path | None:
    """Bring a table up to date, unless other processes still have work to do.

    Args:
        table: A .safetensors or .parquet file.
        job: The job that writes the files.
        result: What this process did.
        sources: Those that belong in the table, in order. Those that are not the job's are left out if unfinished.
        write: Writes the table.
        label: Whatever else the table depends on.

    Returns:
        The table if it is complete; None if sources are unfinished, or if all have failed.

    Raises:
        OutputExistsError: The table is out of date, but somebody has edited it.
    """
    if not job.folder.exists():  # a single process removes it if all sources fail
        return None
    _mark_failures(job, result)
    awaited = {source.name for source in job.sources}
    outputs = {source.name: job.output_of(source) for source in sources}
    finished = {written.source.name for written in (*result.done, *result.skipped)}

    # Look again after writing, in case another process has added or replaced a file in the meantime.
    written = None
    while stamps := _stamps(outputs, awaited, job.folder):
        finished |= {each.name for each in sources if each.name not in finished and job.has_finished(each)}
        stamps = {name: stamp for name, stamp in stamps.items() if name in finished}
        if not stamps or not _markers(job.folder).issuperset(map(_marker, awaited - finished)):
            return None

        state = json.dumps(hashlib.sha256(json.dumps([label, job.request, stamps]).encode()).hexdigest())
        if state == written or _is_up_to_date(table, job, state):
            if stale := [
                str(source) for source in sources if source.name not in awaited and source.name not in finished
            ]:
                logger.warning(
                    "%s lacks %s, whose results are missing or outdated; pass them again", table, some_of(stale)
                )
            return table

        with job.backup() as backup, whole_file(table) as partial:
            write(partial, {name: outputs[name] for name in stamps}, {STATE: state, INPUT_CHECKSUM: state})
            fill_checksum(partial, table.suffix)
            if table.exists() and verify_checksum(table) != "intact":
                backup.move(table)
        _remember(table, job, state)
        written = state
    return None


def _remember(table: Path, job: ArrayJob, state: str) -> None:
    """Save the next run from reading a table that is up to date."""
    Receipt(job.receipts, "table", InputFiles(()), state).accept(table)
    job.receipts.fold()


def _is_up_to_date(table: Path, job: ArrayJob, state: str) -> bool:
    """Return whether a table can stay. An edited one does while its rows are current; see `merge_outputs`."""
    if not job.overwrite and Receipt(job.receipts, "table", InputFiles(()), state).is_finished():
        return True
    condition, metadata = inspect_arrays(table)
    is_current = metadata.get(STATE) == state
    if condition == "damaged" or (job.overwrite and condition != "intact"):
        return False
    if condition == "edited" and not is_current:
        raise OutputExistsError(describe_edits([table]))
    if condition != "edited" and is_current:
        _remember(table, job, state)
    return is_current


def _marker(name: str) -> str:
    return hashlib.sha256(os.fsencode(name)).hexdigest()


def _markers(folder: Path) -> set[str]:
    with suppress(FileNotFoundError):
        return {path.name for path in (folder / FAILED).iterdir()}
    return set()


def _mark_failures(job: ArrayJob, result: JobResult) -> None:
    """Tell the other processes not to wait for the sources that failed."""
    folder = job.folder
    if markers := _markers(folder):
        for marker in markers.intersection(_marker(written.source.name) for written in (*result.done, *result.skipped)):
            (folder / FAILED / marker).unlink(missing_ok=True)

    for failure in result.failed:
        (folder / FAILED).mkdir(exist_ok=True)
        reason = without_folders(f"{failure.source}: {failure.reason}")
        write_text(folder / FAILED / _marker(failure.source.name), f"{reason}\n")
        if job.overwrite:
            job.output_of(failure.source).unlink(missing_ok=True)  # one that was to be replaced


def _stamps(outputs: Mapping[str, Path], awaited: Collection[str], folder: Path) -> dict[str, tuple[int, int]]:
    """Return the size and the checksum or time of the outputs that exist; nothing if a source is unfinished."""
    markers = _markers(folder)
    stamps = {}
    for name, path in outputs.items():
        try:
            status = path.stat()
        except FileNotFoundError:
            if name in awaited and _marker(name) not in markers:
                return {}
        else:
            checksum = read_checksum(path)
            stamps[name] = (status.st_size, checksum.crc if checksum else status.st_mtime_ns)
    return stamps
