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
from midway_hub._utils.files.redaction import without_folders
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

    If the job overwrites its outputs, the earlier output of a source that has failed is deleted.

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
    if job.overwrite:  # the table must not keep the rows that were to be replaced
        for failure in result.failed:
            job.output_of(failure.source).unlink(missing_ok=True)
    _mark_failures(job, result)

    # Look again after writing, in case another process has added or replaced a file in the meantime.
    awaited = {source.name for source in job.sources}
    outputs = {source.name: job.output_of(source) for source in sources}
    finished = {written.source.name for written in (*result.done, *result.skipped)}
    written_state = None
    while stamps := _stamps(outputs, awaited, job.folder):
        # Leave the table to a later process if a source has neither finished nor failed
        finished |= {each.name for each in sources if each.name not in finished and job.has_finished(each)}
        stamps = {name: stamp for name, stamp in stamps.items() if name in finished}
        others_have_failed = _markers(job.folder).issuperset(map(_marker, awaited - finished))
        if not stamps or not others_have_failed:
            return None

        state = _hash_state(label, job.request, stamps)
        if state == written_state or _accept_table(table, job, state):
            included = awaited | finished
            if stale := [str(source) for source in sources if source.name not in included]:
                logger.warning(
                    "%s lacks %s, whose results are missing or outdated; pass them again", table, some_of(stale)
                )
            return table

        # Write the table, and keep a backup of one that somebody has changed
        with job.backup() as backup, whole_file(table) as partial:
            write(partial, {name: outputs[name] for name in stamps}, {STATE: state, INPUT_CHECKSUM: state})
            fill_checksum(partial, table.suffix)
            if table.exists() and verify_checksum(table) != "intact":
                backup.move(table)
        _remember(table, job, state)
        written_state = state
    return None


def _hash_state(*inputs: object) -> str:
    """Hash what a table is made from. The result is a JSON string, as all values of a table's metadata are."""
    return json.dumps(hashlib.sha256(json.dumps(inputs).encode()).hexdigest())


def _remember(table: Path, job: ArrayJob, state: str) -> None:
    """Save the next run from reading a table that is up to date."""
    Receipt(job.receipts, "table", InputFiles(()), state).accept(table)
    job.receipts.fold()


def _accept_table(table: Path, job: ArrayJob, state: str) -> bool:
    """Return whether a table can stay because its rows are current. If it is also unedited, write its receipt.

    Raises:
        OutputExistsError: It is out of date, but somebody has edited it.
    """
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
    succeeded = {_marker(written.source.name) for written in (*result.done, *result.skipped)}
    for marker in _markers(folder) & succeeded:
        (folder / FAILED / marker).unlink(missing_ok=True)

    for failure in result.failed:
        (folder / FAILED).mkdir(exist_ok=True)
        reason = without_folders(f"{failure.source}: {failure.reason}")
        write_text(folder / FAILED / _marker(failure.source.name), f"{reason}\n")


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
