"""The JSON record of a job's output folder: its request, its model, and the names and receipts of its inputs."""

import os
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from midway_hub._utils.files.changes import changes, differences
from midway_hub._utils.files.json import need_keys, write_json
from midway_hub._utils.files.reuse import claim
from midway_hub._utils.files.shared_paths import stored_name
from midway_hub.hub.cache import read_note
from midway_hub.inference.core.stored_models import MODEL
from midway_hub.migrations.segmentation_folders import upgrade_request

FORMAT = 2
LOOK = "look"  # key of a request's drawing options; absent if the run writes no images
ARCHIVE = "receipts"  # key of a record's receipts; see `receipt_store`
ADVICE = "use another folder, or replace everything with --overwrite (overwrite=True)"
OPTION_NAMES = {"both": "bidirectional"}  # command-line options whose key in a record differs
MISREAD = "an earlier release made it from a kind of file that it read wrongly"
SHOWN_CONFLICTS = 5


class OutputExistsError(FileExistsError):
    """An output exists that was created from other inputs or with other settings."""


def claim_folder(file: Path, request: Mapping[str, Any], model: str | None, *, overwrite: bool, **more: Any) -> None:
    """Write the record of a folder, or check and extend the one that it has.

    Args:
        file: The record.
        request: What the outputs depend on besides their inputs.
        model: The name or absolute path that a later run loads if it is given none. It is not compared.
        overwrite: Replace any record.
        **more: Further entries, of which only `identity` is compared.

    Raises:
        OutputExistsError: The folder's files were created with other settings, or by another program.
    """
    record = {"format": FORMAT, "request": request, **more}
    if model is not None:
        record[MODEL] = stored_name(model, file.parent)
    if overwrite:
        write_json(file, record)
    else:
        compare = partial(_describe_changes, file)
        claim(file, record, error=OutputExistsError, advice=ADVICE, compare=compare, exclusive=True)


def read_record(file: Path) -> dict[str, Any]:
    """Read a record; empty if it is missing, damaged or another program's, which `claim_folder` reports."""
    record = read_note(file)
    return record if isinstance(record.get("request"), dict) else {}


def record_lock(file: Path | None) -> AbstractContextManager[Any]:
    """Lock a record that several processes update. None needs no lock, nor does a folder without write access."""
    from huggingface_hub.utils import WeakFileLock  # the default flow imports this module, and starts without it

    if file is None or not os.access(file.parent, os.W_OK):
        return nullcontext()
    return WeakFileLock(file.with_name(f".{file.name}.lock"))


def refuse_conflicts(reasons: Mapping[Path, str]) -> None:
    """Raise an OutputExistsError that lists the outputs for which there is a reason not to replace them."""
    lines = [f"  {path}: {reason}" for path, reason in reasons.items() if reason]
    if not lines:
        return
    shown = lines[:SHOWN_CONFLICTS]
    if hidden := len(lines) - len(shown):
        shown.append(f"  ... and {hidden} more")
    raise OutputExistsError(
        f"{len(lines)} of {len(reasons)} outputs exist, and were not made as this command would make them:\n"
        + "\n".join(shown)
        + "\nUse another folder, or replace them with --overwrite (overwrite=True)"
    )


def _describe_changes(file: Path, stored: dict[str, Any], record: dict[str, Any]) -> str:
    """Say how a stored record differs from a new one, naming a switch as it is typed; empty if it does not."""
    need_keys(need_keys(stored, file, ADVICE, ["request"])["request"], file, ADVICE)
    if stored.get("format", FORMAT) != FORMAT:
        return f"its record has format {stored['format']}, which needs a later release"

    # Drawing options count only if both runs write images.
    look = {LOOK: stored["request"].get(LOOK, record["request"].get(LOOK))}
    before = upgrade_request(stored["request"]) | look
    now = look | record["request"]
    for name, (old, new) in differences(before, now).items():
        option = OPTION_NAMES.get(name, name)
        if old is None and new is True:
            return f"it was created without --{option}"
        if old is True and new is None:
            return f"it was created with --{option}"
        if name == "keyframes":
            return f"it was created with --keyframes {old or 1}, not {new or 1}"
    changed = changes(before, now)
    return changed and f"it was created with other settings: {changed}"
