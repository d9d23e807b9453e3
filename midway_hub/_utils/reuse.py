"""Decide whether a stored result may be reused.

A *request* is everything that a result depends on, as JSON values. `claim` compares it with the record of an output
folder, and `cached` looks it up in a cache.

A request may have the key `identity` at any depth, with `network_identity` under `network` and a `files_identity` per
input under `files`. Its entries are compared only if the record has them too, so that the records of earlier releases
stay valid and inputs can be added.
"""

from __future__ import annotations

import hashlib
import inspect
import json
import os
import stat
import zlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np

from midway_hub._utils.array_files import save_npy
from midway_hub._utils.files import as_json, changes, read_json, some_of, write_json
from midway_hub.media.finding import entries, files_in

if TYPE_CHECKING:
    from torch import nn

    from midway_hub.config import MidwayConfig

IDENTITY = "identity"

IGNORED_CONFIG = ("drop_path_rate", "encoder_source", "initializer_range", "layer_scale", "target_network")
"""Hyperparameters that do not affect the outputs of given weights in eval mode."""
MAX_LIST_LENGTH = 8  # longer lists in a configuration, such as class names, are recorded as a hash
HASH_DIGITS = 16

BLOCK_BYTES = 4096
SAMPLED_BLOCKS = 16  # per file; editing a compressed file changes its size or nearly all later bytes
RAW_SAMPLED_BLOCKS = 128  # per uncompressed array, which an edit changes only locally
RAW_SUFFIXES = (".bmp", ".flo", ".flo5", ".npy", ".pfm", ".pgm", ".ppm", ".tif", ".tiff")
RAW_VIDEO_SUFFIXES = (".avi", ".y4m")  # often uncompressed
UNSAMPLED_SUFFIXES = (".csv", ".json", ".mat", ".pkl", ".safetensors", ".txt", ".xml")
"""Annotations and weights, which are read in full because a single number may change."""

T = TypeVar("T")


# Identities


def network_identity(net: nn.Module) -> dict[str, Any]:
    """Return what a network's outputs depend on, independent of its name, location and device.

    Any module has `weights` and `adapters`. A `MidwayNetwork` also has `config`, `normalisation` and `precision`.
    """
    # Imported here, so that processes that only check files start without torch
    from midway_hub.checkpoints.verify import state_digest
    from midway_hub.models.network import MidwayNetwork
    from midway_hub.models.states import stored_form

    if isinstance(net, MidwayNetwork):
        config, state = stored_form(net)
        settings = {
            "config": config_identity(config),
            "normalisation": net.image_processor.normalisation.to_dict(),
            "precision": net.precision,
        }
    else:
        state, settings = net.state_dict(), {}
    return {"weights": state_digest(state)[:HASH_DIGITS], "adapters": _active_adapters(net), **settings}


def config_identity(config: MidwayConfig) -> dict[str, Any]:
    """Return the hyperparameters that affect a network's outputs."""
    parameters = inspect.signature(type(config).__init__).parameters.values()
    names = [parameter.name for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY]
    values = {name: getattr(config, name) for name in names if name not in IGNORED_CONFIG}
    if config.encoder is not None:  # identified by its checksum, wherever it was loaded from
        values["encoder"] = {key: value for key, value in config.encoder.items() if key not in ("source", "revision")}
    return _hash_long_lists(values)


def _hash_long_lists(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _hash_long_lists(inner) for key, inner in value.items()}
    return _short_hash(value) if isinstance(value, list | tuple) and len(value) > MAX_LIST_LENGTH else value


def _active_adapters(net: nn.Module) -> list[str]:
    """Name each enabled PEFT adapter, with a hash of its layers and scales, which no weight reflects."""
    layers = defaultdict(list)
    module: Any
    for name, module in net.named_modules():
        if getattr(module, "disable_adapters", None) is False:  # a method in transformers' models
            scaling = getattr(module, "scaling", None)
            for adapter in module.active_adapters:
                layers[adapter].append([name, repr(scaling.get(adapter)) if isinstance(scaling, dict) else None])
    return [f"{adapter} {_short_hash(scales)}" for adapter, scales in layers.items()]


def files_identity(files: Iterable[str | Path]) -> str:
    """Return a hash of the names, sizes and sampled contents of files; a folder stands for its images.

    Moving, copying or touching the files does not change it. Files of up to 64 KiB, annotations and weights are read in
    full. Of other files it reads evenly spaced blocks, so it can miss a small edit that keeps the size.
    """
    paths = [file for path in map(Path, files) for file in (files_in(path) if path.is_dir() else [path])]
    digest = hashlib.sha256()
    for path in paths:
        digest.update(json.dumps(path.name).encode())
        with suppress(OSError):  # the code that reads the file reports this
            digest.update(_hash_contents(path))
    return digest.hexdigest()[:HASH_DIGITS]


def is_sample_proof(path: Path) -> bool:
    """Return whether `files_identity` notices any ordinary edit of a file, since that is compressed or read in full."""
    suffix = path.suffix.lower()
    if suffix not in (*RAW_SUFFIXES, *RAW_VIDEO_SUFFIXES):
        return True
    return path.stat().st_size <= (RAW_SAMPLED_BLOCKS if suffix in RAW_SUFFIXES else SAMPLED_BLOCKS) * BLOCK_BYTES


def _hash_contents(path: Path) -> bytes:
    status = path.stat()
    if not stat.S_ISREG(status.st_mode):  # opening a pipe would block
        return b""

    suffix = path.suffix.lower()
    blocks = RAW_SAMPLED_BLOCKS if suffix in RAW_SUFFIXES else SAMPLED_BLOCKS
    checksum = 0  # CRC-32 is enough to notice an edit, and much faster than SHA-256
    with path.open("rb", buffering=0) as file:
        if suffix in UNSAMPLED_SUFFIXES or status.st_size <= blocks * BLOCK_BYTES:
            while chunk := file.read(RAW_SAMPLED_BLOCKS * BLOCK_BYTES):
                checksum = zlib.crc32(chunk, checksum)
        else:
            for block in range(blocks):
                file.seek(block * (status.st_size - BLOCK_BYTES) // (blocks - 1))
                checksum = zlib.crc32(file.read(BLOCK_BYTES), checksum)
    return f"{status.st_size} {checksum}".encode()


def _short_hash(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:HASH_DIGITS]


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
        compare: For records with optional keys, or with other spellings in earlier releases.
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

    # Add new inputs, and the identity that the record of an earlier release lacks. A shared cache may be read-only.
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


def cached(entry: Path, identity: Mapping[str, Any], compute: Callable[[], T]) -> T:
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
            `identity` is appended to this name. A file without one is of an earlier release, and is renamed.
        identity: The identities of the network and the files.
    """
    file = _cache_file(entry, identity)
    with suppress(OSError):  # there is none, or the cache is read-only
        entry.replace(file)
    for candidate in (file, entry):
        with suppress(OSError, ValueError, EOFError):  # not cached, or damaged
            return np.load(candidate) if file.suffix == ".npy" else read_json(candidate)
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
    return entry.with_stem(f"{entry.stem}-{_short_hash(identity)}")
