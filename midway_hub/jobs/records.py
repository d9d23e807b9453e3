"""The record of a job's output folder, which lets a later run continue it."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from midway_hub._utils.files import changes, differences, need_keys, read_json, some_of, write_json
from midway_hub._utils.reuse import IDENTITY, claim, without_identity
from midway_hub._utils.shared_paths import with_relative_paths
from midway_hub.inference.stored_models import MODEL
from midway_hub.media.identity import files_identity, fingerprint_files

if TYPE_CHECKING:
    from midway_hub.jobs.receipts import Receipt
    from midway_hub.jobs.runner import Job

LOOK = "look"  # key of a record's drawing options; absent if the run writes no images
OVERWRITTEN = "overwritten"  # key of a record whose folder may still contain files of another request
ARCHIVE = "receipts"  # key of a record's receipts; see `receipt_store`
ADVICE = "use another folder, or replace everything with --overwrite (overwrite=True)"
OPTION_NAMES = {"both": "bidirectional"}  # command-line options whose key in a record differs


class OutputExistsError(FileExistsError):
    """An output exists that was created from other inputs or with other settings."""


def claim_folder(
    folder: Path,
    record: str,
    made_of: Mapping[str, str],
    request: Mapping[str, Any],
    *,
    overwrite: bool,
    model: str | None = None,
    identity: Mapping[str, Any] | None = None,
    others: Collection[str] = (),
    copies: Collection[str] = (),
    unprocessed: Collection[str] = (),
) -> None:
    """Record the inputs and settings of a job's folder in its file `record`; refuse a folder with other results.

    Args:
        made_of: A fingerprint of each input, by name. A later run may add inputs.
        request: What the files depend on besides these, as plain data.
        model: The name or absolute path that a later run loads if it is given none. It is not compared.
        identity: As `midway_hub._utils.reuse` describes it.
        others: Names of the inputs that other processes record, perhaps at this moment. `overwrite` keeps them.
        copies: Names of the inputs that are the recorded ones if their `identity` is, whatever their fingerprint.
        unprocessed: Names of the inputs that have no outputs yet, and may therefore change.

    Raises:
        OutputExistsError: Its files were created with other settings, from other inputs, or by another program.
    """
    file = folder / record
    contents: dict[str, Any] = {"request": dict(request), "sources": dict(made_of), IDENTITY: dict(identity or {})}
    if model is not None:
        contents[MODEL] = with_relative_paths(model, folder)
    with record_lock(file if others else None):
        if overwrite:
            write_json(file, _with_others(contents, file, others) | {OVERWRITTEN: True})
        else:
            compare = partial(_job_changes, file, {*copies, *unprocessed})
            claim(
                file,
                contents,
                error=OutputExistsError,
                advice=ADVICE,
                compare=compare,
                exclusive=True,
                unprocessed=unprocessed,
            )


def record_lock(record: Path | None) -> AbstractContextManager[Any]:
    """Lock a record that several processes update. None needs no lock, nor does a folder without write access."""
    from huggingface_hub.utils import WeakFileLock  # the default flow imports this module, and starts without it

    if record is None or not os.access(record.parent, os.W_OK):
        return nullcontext()
    return WeakFileLock(record.with_name(f".{record.name}.lock"))


def claim_sources(
    job: Job[Any],
    receipts: Mapping[str, Receipt],
    request: Mapping[str, Any],
    *,
    model: str | None,
    unprocessed: Collection[str],
    existing: Callable[[str], Sequence[Path]],
    further: Mapping[str, str] | None = None,
) -> set[str]:
    """Do as `claim_folder` for this process's inputs of a job, and tell their receipts what the record vouches for.

    Args:
        job: A job whose receipts are kept in a record.
        receipts: By the names of their sources.
        request: With its identity.
        existing: Returns the files at the places of a source's outputs. It is called only for a new source.
        further: Other fingerprints to record, by name.

    Returns:
        The names of the receipts that the record did not have before.

    Raises:
        OutputExistsError: As for `claim_folder`, or there are files for a source that the folder has no record of.
    """
    record = job.receipts.record
    assert record is not None
    overwrite = job.overwrite
    stored: dict[str, Any] = {}
    with suppress(OSError, ValueError):  # there is none yet; or it is damaged, which `claim_folder` reports
        stored = read_json(record, keys=("sources",))
    sampled = stored.get(IDENTITY, {}).get("files", {})

    # A source is recorded before anything is written for it. After `overwrite`, no unlisted file is trusted anyway.
    new = [name for name in receipts if name not in stored.get("sources", {})]
    if stored and not overwrite and not stored.get(OVERWRITTEN):
        foreign = [str(file) for name in new if not receipts[name].exists for file in existing(name)]
        if foreign:
            raise OutputExistsError(f"{record} has no record of {some_of(foreign)}; move them, {ADVICE}")

    made_of = {name: fingerprint_files(receipt.inputs) for name, receipt in receipts.items()}
    files = {}
    for name, receipt in receipts.items():
        is_unchanged = name in sampled and stored["sources"].get(name) == made_of[name] and receipt.has_same_input
        files[name] = sampled[name] if is_unchanged else files_identity(receipt.inputs)
    claim_folder(
        job.folder,
        record.name,
        {**(further or {}), **made_of},
        without_identity(request),
        overwrite=overwrite,
        model=model,
        identity={**request.get(IDENTITY, {}), "files": files},
        others=[name for name in job.names if name not in receipts],
        copies=[
            name for name, receipt in receipts.items() if not overwrite and name in sampled and receipt.may_be_copy
        ],
        unprocessed=unprocessed,
    )
    for receipt in receipts.values():
        receipt.trusts_unlisted = not stored.get(OVERWRITTEN)
        if overwrite:
            receipt.start_over()
    return set(new)


def _with_others(contents: dict[str, Any], file: Path, others: Collection[str]) -> dict[str, Any]:
    """Add to a new record the receipts of the one that it replaces, and the inputs of other processes."""
    try:
        stored = read_json(file, keys=("sources",))
    except (OSError, ValueError):  # there is none yet, or it is damaged
        return contents

    if ARCHIVE in stored:
        contents = contents | {ARCHIVE: stored[ARCHIVE]}
    if not others:
        return contents

    def kept(entries: Mapping[str, str]) -> dict[str, str]:
        return {name: entries[name] for name in others if name in entries}

    files = kept(stored.get(IDENTITY, {}).get("files", {})) | contents[IDENTITY].get("files", {})
    sources = kept(stored["sources"]) | contents["sources"]
    return contents | {"sources": sources, IDENTITY: contents[IDENTITY] | {"files": files}}


def _job_changes(file: Path, exempt: Collection[str], stored: dict[str, Any], requested: dict[str, Any]) -> str:
    """Compare the options, and the inputs that both have. Drawing options count only if both runs write images."""
    need_keys(stored, file, ADVICE, ("request", "sources"))
    drawn = {LOOK: stored["request"].get(LOOK, requested["request"].get(LOOK))}
    problems = [_describe_changes(stored["request"] | drawn, drawn | requested["request"])]
    compared = {name: digest for name, digest in requested["sources"].items() if name not in exempt}
    changed = [name for name, digest in compared.items() if stored["sources"].get(name, digest) != digest]
    if changed:
        problems.append(f"the files of {some_of([name or 'its source' for name in changed])} have changed")
    return "; ".join(filter(None, problems))


def read_record(folder: Path, record: str, key: str = "request") -> dict[str, Any]:
    """Return a part of a folder's record; empty if that is missing or damaged, which `claim_folder` reports."""
    with suppress(OSError, ValueError):
        return need_keys(read_json(folder / record).get(key), record, ADVICE)
    return {}


def _describe_changes(record: Mapping[str, Any], request: Mapping[str, Any]) -> str:
    """Say how a folder's record differs from a request, naming a switch as it is typed; empty if it does not."""
    changed = changes(record, request)
    if not changed:
        return ""
    for name, (old, new) in differences(record, request).items():
        option = OPTION_NAMES.get(name, name)
        if old is None and new is True:
            return f"it was created without --{option}"
        if old is True and new is None:
            return f"it was created with --{option}"
        if name == "keyframes":
            return f"it was created with --keyframes {old or 1}, not {new or 1}"
    return f"it was created with other settings: {changed}"
