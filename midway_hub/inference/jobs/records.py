"""The record of what a folder was made from, which lets a later run continue it."""

import hashlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from midway_hub.media.files import changes, differences, read_json, some_of, write_json
from midway_hub.media.finding import entries

LOOK = "look"  # key of a record's drawing options; absent if the run writes no images
ADVICE = "use another folder, or replace everything with --overwrite (overwrite=True)"
OPTION_NAMES = {"both": "bidirectional"}  # command-line options whose key in a record differs


class OutputExistsError(FileExistsError):
    """An output exists that was created from other inputs or with other settings."""


def claim_folder(
    folder: Path, record: str, made_of: Mapping[str, str], request: Mapping[str, Any], *, overwrite: bool
) -> None:
    """Record the inputs and settings of a folder in its file `record`; refuse a folder with other results.

    `made_of` is a fingerprint of the inputs by name; `request`, as plain data, is what the files depend on beside that.

    Raises:
        OutputExistsError: Its files were created with other settings, from other inputs, or by another program.
    """
    held = None if overwrite else read_record(folder, record, OutputExistsError, ADVICE, keys=("request", "sources"))
    if held is not None:
        before, known = held["request"], held["sources"]
        drawn = {LOOK: before.get(LOOK, request.get(LOOK))}
        problems = [_describe_changes(before | drawn, {**drawn, **request})]
        changed = [name for name, found in made_of.items() if known.get(name, found) != found]
        if changed:
            problems.append(f"the files of {some_of([name or 'its source' for name in changed])} have changed")
        if any(problems):
            raise OutputExistsError(f"cannot resume {folder}: {'; '.join(filter(None, problems))}; {ADVICE}")
        request = {**before, **request}
        made_of = {**known, **made_of}
    write_json(folder / record, {"request": dict(request), "sources": dict(made_of)})


def recorded_request(folder: Path, record: str) -> dict[str, Any]:
    """Return the request in a folder's record; empty if it is missing or damaged, which `claim_folder` reports."""
    with suppress(OSError, ValueError, TypeError):
        return dict(read_json(folder / record, keys=("request",))["request"])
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


def claim(folder: Path, record: str, request: Mapping[str, Any], error: type[Exception] = ValueError) -> None:
    """Do as `claim_folder` for a cache that processes share: its record is the request, and is written once."""
    folder.mkdir(parents=True, exist_ok=True)
    advice = "choose another folder, or delete that one"
    if read_record(folder, record, error, advice) is None:
        write_json(folder / record, request)
    if found := changes(read_json(folder / record, advice), request):
        raise error(f"{folder} was created with other settings: {found}; {advice}")


def read_record(
    folder: Path, record: str, error: type[Exception], advice: str, keys: Iterable[str] = ()
) -> dict[str, Any] | None:
    """Read how the files in a folder were made; None for an empty one. One with files and no record is refused."""
    others = entries(folder)  # listed first: another process writes its record before its files
    if (folder / record).exists():
        return read_json(folder / record, f"the settings of the files in this folder are unknown; {advice}", keys=keys)
    if others:
        raise error(f"{folder} contains {others[0].name} but no {record}, so this command did not create it; {advice}")
    return None


def fingerprint_files(files: Iterable[Path]) -> str:
    """Return a hash of the names, sizes and modification times of files."""
    digest = hashlib.sha256()
    for path in files:
        seen = path.stat()
        digest.update(f"{path.name}\0{seen.st_size}\0{seen.st_mtime_ns}\n".encode(errors="surrogateescape"))
    return digest.hexdigest()
