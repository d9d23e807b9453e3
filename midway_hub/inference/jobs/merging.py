"""Merge the files of a job into one table, in the process that finishes last.

Processes do not communicate. When one ends, it checks whether every source has an output or is marked as failed. If
so, it writes the table, unless that was written from the same files. A killed process only delays this until a rerun.
"""

import hashlib
import json
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from midway_hub._utils.reuse import describe_mismatch
from midway_hub.inference.feature_files import read_metadata
from midway_hub.inference.jobs.arrays import output_of
from midway_hub.inference.jobs.runner import Extraction
from midway_hub.media.files import changes, whole_file, write_text

FAILED = ".failed"  # a folder among the outputs, with the reason for each source that failed
STATE = "merged"  # key of a table's metadata: a hash of the files that it was written from

WriteTable = Callable[[Path, Mapping[str, Path], str], None]
"""Writes a table, given its path, the outputs by the names of their sources, and the value for `STATE`."""


def merge_outputs(
    table: Path,
    folder: Path,
    result: Extraction,
    *,
    names: Iterable[str],
    awaited: Collection[str],
    request: Mapping[str, Any],
    write: WriteTable,
    label: str = "",
) -> Path | None:
    """Bring a table up to date, unless other processes still have work to do.

    Args:
        table: A .safetensors or .parquet file.
        folder: The job's folder of .safetensors files.
        result: What this process did.
        names: Of the sources that belong in the table, in order.
        awaited: Those of them that the processes are working on. The others are left out if they have no output.
        request: What all outputs must have been made with.
        write: Writes the table.
        label: Whatever else the table depends on.

    Returns:
        The table if it is complete; None if sources are unfinished, or if all have failed.
    """
    if not folder.exists():  # a single process removes it if all sources fail
        return None
    _mark_failures(folder, result)
    outputs = {name: output_of(name, folder, "safetensors") for name in names}

    # Look again after writing, in case another process has added or replaced a file in the meantime.
    written = None
    while stamps := _stamps(outputs, awaited, folder):
        state = json.dumps(hashlib.sha256(json.dumps([label, request, stamps]).encode()).hexdigest())
        if state in (written, _stored_state(table)):
            return table

        # With `overwrite`, other processes may not have replaced their files yet.
        current = _made_with(request, {name: outputs[name] for name in stamps})
        if not current or any(name in awaited and name not in current for name in stamps):
            return None
        with whole_file(table) as partial:
            write(partial, current, state)
        written = state
    return None


def _marker(name: str) -> str:
    return hashlib.sha256(os.fsencode(name)).hexdigest()


def _markers(folder: Path) -> set[str]:
    with suppress(FileNotFoundError):
        return {path.name for path in (folder / FAILED).iterdir()}
    return set()


def _mark_failures(folder: Path, result: Extraction) -> None:
    """Tell the other processes not to wait for the sources that failed."""
    if markers := _markers(folder):
        for marker in markers.intersection(_marker(written.source.name) for written in result.done):
            (folder / FAILED / marker).unlink(missing_ok=True)

    for failure in result.failed:
        (folder / FAILED).mkdir(exist_ok=True)
        write_text(folder / FAILED / _marker(failure.source.name), f"{failure.source}: {failure.reason}\n")
        output_of(failure.source.name, folder, "safetensors").unlink(missing_ok=True)  # one that was to be replaced


def _stamps(outputs: Mapping[str, Path], awaited: Collection[str], folder: Path) -> dict[str, tuple[int, int]]:
    """Return the size and modification time of the outputs that exist; nothing if a source is unfinished."""
    markers = _markers(folder)
    stamps = {}
    for name, path in outputs.items():
        try:
            status = path.stat()
        except FileNotFoundError:
            if name in awaited and _marker(name) not in markers:
                return {}
        else:
            stamps[name] = (status.st_size, status.st_mtime_ns)
    return stamps


def _stored_state(table: Path) -> str | None:
    with suppress(OSError, ValueError):  # there is none, or it is damaged
        return read_metadata(table).get(STATE)
    return None


def _made_with(request: Mapping[str, Any], outputs: Mapping[str, Path]) -> dict[str, Path]:
    """Return the outputs that are intact and were made with a request."""
    matching = {}
    for name, path in outputs.items():
        with suppress(OSError, ValueError, KeyError):
            stored = json.loads(read_metadata(path)["request"])
            del stored["source"]
            if not describe_mismatch(stored, request, changes):
                matching[name] = path
    return matching
