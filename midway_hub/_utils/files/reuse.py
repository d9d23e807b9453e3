"""Decide whether a stored result may be reused.

A *request* is everything that a result depends on, as JSON values. `claim` compares it with the record of an output
folder, and `cached` looks it up in a cache.

A request may have the key `identity` at any depth, with `network_identity` under `network` and a `files_identity` per
input under `files`. Its entries are compared only if the record has them too, so that inputs and
further entries can be added.
"""

import os
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.arrays import save_npy
from midway_hub._utils.files.changes import as_json, changes
from midway_hub._utils.files.hashes import short_hash
from midway_hub._utils.files.json import read_json, write_json
from midway_hub._utils.files.listing import entries
from midway_hub._utils.messages import some_of

IDENTITY = "identity"


# Output folders

Compare = Callable[[dict[str, Any], dict[str, Any]], str]
"""Says how a stored record differs from a request, both without their identities; empty if they match."""


def settings_changes(stored: Mapping[str, Any], request: Mapping[str, Any]) -> str:
    """Name the keys whose values differ; the default `Compare`."""
    changed = changes(stored, request)
    return changed and f"it was created with different settings: {changed}"


def claim(
    record: Path,
    request: Mapping[str, Any],
    *,
    advice: str,
    error: type[Exception] = ValueError,
    compare: Compare = settings_changes,
    exclusive: bool = False,
    unprocessed: Collection[str] = (),
) -> None:
    """Write the record of an output folder, or check that the existing one matches the request and extend it.

    Args:
        record: A JSON file in the folder, which is created if needed.
        advice: What the user can do about a mismatch or a damaged record.
        error: The class of the error for a mismatch.
        compare: For records with optional keys.
        exclusive: Also refuse a folder that has files but no record.
        unprocessed: Names in `identity.files` that have no results yet, and may therefore change.

    Raises:
        DamagedFileError: The record cannot be read.
    """
    folder = record.parent
    request = as_json(request)

    # Start a new folder. It is listed first, because another process writes its record before its files.
    others = entries(folder) if exclusive else []
    if not record.exists():
        if others:
            raise error(
                f"{folder} contains {others[0].name} but no {record.name}, so this command did not create it; {advice}"
            )
        folder.mkdir(parents=True, exist_ok=True)
        write_json(record, request)

    # Compare even with a new record, which another process may have replaced.
    stored = read_json(record, advice)
    for name in unprocessed:
        stored.get(IDENTITY, {}).get("files", {}).pop(name, None)
    if difference := describe_mismatch(stored, request, compare):
        raise error(f"cannot resume {folder}: {difference}; {advice}")

    # Add new inputs, and what the record's identity lacks. A shared cache may be read-only.
    extended = {**stored, **{key: _merge(stored.get(key), value, key == IDENTITY) for key, value in request.items()}}
    if extended != stored and os.access(folder, os.W_OK):
        write_json(record, extended)


def describe_mismatch(
    stored: Mapping[str, Any], request: Mapping[str, Any], compare: Compare = settings_changes
) -> str:
    """Say how a request differs from a stored one; empty if the stored result may be reused."""
    difference = compare(without_identity(stored), without_identity(request))
    return difference or "; ".join(_identity_changes(stored, request))


def without_identity(request: Mapping[str, Any]) -> dict[str, Any]:
    """Return a request without the key `identity` at any depth."""
    return {
        key: without_identity(value) if isinstance(value, Mapping) else value
        for key, value in request.items()
        if key != IDENTITY or not isinstance(value, Mapping)  # an input may have this name
    }


def _identity_changes(stored: Mapping[str, Any], request: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    for key, new in request.items():
        old = stored.get(key)
        if not isinstance(old, Mapping) or not isinstance(new, Mapping):
            continue
        if key != IDENTITY:
            yield from _identity_changes(old, new, f"{key}.")
            continue

        before = _shared_entries(old, new)
        now = _shared_entries(new, old)
        old_files = before.pop("files", {})
        if names := [name for name, digest in now.pop("files", {}).items() if digest != old_files[name]]:
            yield f"the files of {some_of([name or 'its source' for name in names])} have changed"
        if changed := changes(*({prefix + name: value for name, value in each.items()} for each in (before, now))):
            yield changed


def _shared_entries(values: Any, others: Any) -> Any:
    """Keep the keys that `others` has too, recursively."""
    if not isinstance(values, Mapping) or not isinstance(others, Mapping):
        return values
    return {key: _shared_entries(value, others[key]) for key, value in values.items() if key in others}


def _merge(stored: Any, requested: Any, recursive: bool) -> Any:
    if not isinstance(stored, dict) or not isinstance(requested, dict):
        return requested
    if recursive:
        requested = {key: _merge(stored.get(key), value, recursive) for key, value in requested.items()}
    return stored | requested


# Caches


def cached[T](entry: Path, identity: Mapping[str, Any], compute: Callable[[], T]) -> T:
    """Load a result from a cache, or compute and store it; the arguments are those of `load_cached`."""
    result = load_cached(entry, identity)
    if result is None:
        result = compute()
        store_cached(entry, identity, result)
    return result


def load_cached(entry: Path, identity: Mapping[str, Any]) -> Any:
    """Return a result from a cache; None if it is missing or damaged.

    Args:
        entry: A file that is named by a hash of the request: `.npy` for an array, `.json` for a dict. A hash of
            `identity` is appended to this name.
        identity: The identities of the network and the files.
    """
    file = _cache_file(entry, identity)
    with suppress(OSError, ValueError, EOFError):  # not cached, or damaged
        return np.load(file) if file.suffix == ".npy" else read_json(file)
    return None


def store_cached(entry: Path, identity: Mapping[str, Any], result: Any) -> None:
    """Store a result for `load_cached`; an unwritable cache is skipped."""
    file = _cache_file(entry, identity)
    with suppress(OSError):
        file.parent.mkdir(parents=True, exist_ok=True)
        if file.suffix == ".npy":
            save_npy(file, result)
        else:
            write_json(file, result)


def _cache_file(entry: Path, identity: Mapping[str, Any]) -> Path:
    return entry.with_stem(f"{entry.stem}-{short_hash(identity)}")
