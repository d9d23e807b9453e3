"""Resolve a name or path to the checked local files of a checkpoint or a head."""

import logging
import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any

from midway_hub.hub.cache import derived_folder, own_cache
from midway_hub.hub.completed import HEAD_FOLDER, own_repository
from midway_hub.hub.errors import NOT_DOWNLOADED, WeightsNotFoundError
from midway_hub.hub.published import fetch_registered_file, mirror_of, open_published, repository_of
from midway_hub.hub.repository import Repository, commit_of
from midway_hub.hub.sources import Resolved, fetch_checkpoint, locate, open_bundled, open_folder, open_local
from midway_hub.hub.weight_files import HEAD_TYPE, HEADS, is_pickle, read_header, stored_type
from midway_hub.models.storage.heads.composition import open_composition
from midway_hub.registry import (
    RegisteredName,
    RegistryEntry,
    UnknownModelError,
    bundled_folder,
    is_completed_name,
    suggest,
)

logger = logging.getLogger("midway_hub")


def resolve(
    name_or_path: str | os.PathLike[str],
    *,
    revision: str | None = None,
    cache_dir: str | os.PathLike[str] | None = None,
    local_files_only: bool = False,
    token: str | bool | None = None,
    subfolder: str | os.PathLike[str] | None = None,
    variant: str | None = None,
    force_download: bool = False,
) -> Resolved:
    """Find a checkpoint, download it if necessary, and verify it. What was verified once is not hashed again.

    Args:
        name_or_path: Registry name, `"owner/name"` of a Hub repository, either with `@revision`, a folder, or a
            `.safetensors` file. A saved model in a folder of that name takes precedence over a name.
        revision: Branch, tag or commit of the Hub repository. It overrides the revision pinned in the registry (for a
            composition, the base's revision).
        cache_dir: Where downloads, conversions and records are kept; by default the Hub's own cache.
        local_files_only: Use only local and cached files, as `HF_HUB_OFFLINE=1` does.
        token: Access token of the Hub; by default the stored one.
        subfolder: The folder inside the repository or folder that contains the checkpoint.
        variant: Which weights to take, such as `"fp16"` for `model.fp16.safetensors`.
        force_download: Download files again even if they are cached, unless offline.

    Returns:
        The local folder, which transformers can load, with its source and checksums.

    Raises:
        WeightsNotFoundError: There is no such path, repository, revision or file, or it is not cached while offline.
        CorruptWeightsError: A file is damaged. If it was in a cache it was removed, so that the next call recovers.
        WeightsAccessError: The repository is private or gated.
        WeightsUnavailableError: The Hub cannot be reached.
        UnknownModelError: The name is unknown; similar names are suggested.
        ValueError: The arguments conflict, or the path is a head, another type of model or a pickle.
    """
    files = resolve_part(
        name_or_path,
        revision=revision,
        subfolder=subfolder,
        variant=variant,
        cache_dir=cache_dir,
        local_files_only=local_files_only,
        token=token,
        force_download=force_download,
    )
    if stored_type(files.directory) == HEAD_TYPE:
        raise ValueError(
            f"{name_or_path} is a head, not a full checkpoint. Pass it to segment as --head (head=), or attach it to a "
            f"network: MidwayNetwork.from_pretrained(CHECKPOINT, heads=[{os.fspath(name_or_path)!r}])."
        )
    return files


def resolve_part(
    name_or_path: str | os.PathLike[str],
    *,
    revision: str | None = None,
    subfolder: str | os.PathLike[str] | None = None,
    variant: str | None = None,
    **access: Any,
) -> Resolved:
    """Like `resolve`, but also accept a head that was saved on its own."""
    subfolder = os.fspath(subfolder or "")
    source = locate(name_or_path, revision, subfolder, **access)
    root = own_cache(access.get("cache_dir"))

    if isinstance(source, Path):
        return open_local(source, root, variant)

    if isinstance(source, Repository):
        try:
            folder = fetch_checkpoint(source, subfolder, variant)
        except NOT_DOWNLOADED as error:
            if not is_completed_name(name_or_path):
                raise
            raise UnknownModelError(
                f"{name_or_path} has not been made on this machine, and could not be loaded from {source.repo_id}. "
                + suggest(str(name_or_path))
            ) from error
        return open_folder(folder, root, variant, kind="Hub repo", name=source.repo_id, commit=commit_of(folder))

    if subfolder or variant:
        raise ValueError(f"subfolder and variant apply only to repositories and folders, not to {source.name!r}.")
    if source.base is not None:
        base = resolve_part(RegisteredName(source.base), revision=source.revision, **access)
        heads = [resolve_part(RegisteredName(head.name), **access) for head in source.heads]
        return open_composition(source, base, heads, root)
    return open_bundled(source, root) if source.bundled else open_published(source, _convert, **access)


def _convert(file: Path, folder: Path) -> None:
    from midway_hub.models.storage.conversion.convert import (
        convert_checkpoint,  # imports torch, which a cached folder does not need
    )

    convert_checkpoint(file, folder)


def resolve_published_head(name: str, **access: Any) -> Resolved | None:
    """Fetch the segmentation head of one of `COMPLETED` from this project's organisation; None if none is set.

    The keywords and the errors are those of `resolve`.
    """
    repository = own_repository(name)
    if repository is None:
        return None
    with suppress(WeightsNotFoundError):
        return resolve_part(repository, subfolder=HEAD_FOLDER, **access)
    return resolve_part(repository, **access)  # the whole checkpoint, which is a larger download


def resolve_heads(name_or_path: str | os.PathLike[str], *, revision: str | None = None, **access: Any) -> Path | None:
    """Find a checkpoint's pretraining heads (`heads.safetensors`), and download them if necessary.

    Arguments and errors are those of `resolve`; the folder of a convolutional encoder is also accepted.

    Returns:
        The file, or None if the checkpoint has none.
    """
    source = locate(name_or_path, revision, **access)
    try:
        if isinstance(source, Repository):
            return source.fetch_if_published(HEADS)
        if isinstance(source, Path):
            file = (source if source.is_dir() else source.parent) / HEADS
        elif source.base is not None:
            return resolve_heads(RegisteredName(source.base), revision=source.revision, **access)
        elif source.bundled:
            file = bundled_folder(source) / HEADS
        else:
            return _published_heads(source, access)
    except WeightsNotFoundError as error:  # offline, with the weights in the cache
        logger.warning(
            "could not check whether %s has pretraining heads; continuing without them: %s", name_or_path, error
        )
        return None
    return file if file.is_file() and read_header(file) else None


def _published_heads(entry: RegistryEntry, access: dict[str, Any]) -> Path | None:
    """Fetch the heads that belong to an entry's weights; those of a `.pth` are converted once."""
    from midway_hub.models.storage.conversion.convert import convert_heads

    weights = open_published(entry, _convert, **access)
    if is_pickle(str(entry.filename)) and not weights.converted:
        entry = mirror_of(entry) or entry
    repository = repository_of(replace(entry, revision=weights.commit), **access)
    if not weights.converted:
        return repository.fetch_if_published(str(PurePosixPath(str(entry.filename)).with_name(HEADS)))

    folder = derived_folder(
        own_cache(repository.cache_dir),
        f"converted_heads/{entry.name}/{weights.commit}",
        lambda folder: convert_heads(fetch_registered_file(entry, repository), folder),
    )
    return next(folder.glob(HEADS), None)
