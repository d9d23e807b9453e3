"""Resolve a name or path to the checked local files of a checkpoint or a head."""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from midway_hub.hub.completed import HEAD_FOLDER, own_repository
from midway_hub.hub.connection import WeightsAccessError, WeightsNotFoundError, WeightsUnavailableError
from midway_hub.hub.local_files import checked_heads, open_local
from midway_hub.hub.registered import Bundled, Composed, Published, Registered
from midway_hub.hub.repository import Repository, commit_of
from midway_hub.hub.resolution import locate
from midway_hub.hub.resolved import Resolved
from midway_hub.hub.weight_files import CARD, HEAD_TYPE, HEADS, own_cache, shapes_of, stored_type
from midway_hub.models.storage.composition import Composition, record_head
from midway_hub.registry import UnknownModelError, is_completed_name, suggest

logger = logging.getLogger("midway_hub")


class _Converter:
    """The `Converter` of the authors' files. It imports torch and timm only when there is something to convert."""

    def checkpoint(self, source: Path, folder: Path) -> None:
        from midway_hub.models.storage.convert import convert_checkpoint

        convert_checkpoint(source, folder)

    def heads(self, source: Path, folder: Path) -> Path | None:
        from midway_hub.models.storage.convert import convert_heads

        return convert_heads(source, folder)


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
    resolved = resolve_part(
        name_or_path,
        revision=revision,
        cache_dir=cache_dir,
        local_files_only=local_files_only,
        token=token,
        subfolder=subfolder,
        variant=variant,
        force_download=force_download,
    )
    if stored_type(resolved.directory) == HEAD_TYPE:
        raise ValueError(
            f"{name_or_path} is a head, not a full checkpoint. Attach it to a network: "
            f"MidwayNetwork.from_pretrained(CHECKPOINT, heads=[{os.fspath(name_or_path)!r}]). To use the result with "
            "--model, save it with save_pretrained(FOLDER)."
        )
    return resolved


def resolve_part(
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
    """Like `resolve`, but also accept a head that was saved on its own."""
    location = locate(
        name_or_path,
        revision,
        cache_dir,
        local_files_only,
        token,
        subfolder=subfolder,
        variant=variant,
        force_download=force_download,
    )
    root = own_cache(cache_dir)
    if isinstance(location, Registered):
        return _open_registered(location)
    if isinstance(location, Path):
        return open_local(location, root, variant).hashed(root)

    try:
        folder = location.fetch_checkpoint(extras=(CARD,))  # the card states the licence
    except (WeightsNotFoundError, WeightsAccessError, WeightsUnavailableError) as error:
        if not is_completed_name(name_or_path):
            raise
        raise UnknownModelError(
            f"{name_or_path} has not been made on this machine, and could not be loaded from {location.repo_id}. "
            + suggest(str(name_or_path))
        ) from error
    resolved = Resolved(
        directory=folder,
        source=f"Hub repo {location.repo_id}",
        kind="Hub repo",
        name=location.repo_id,
        commit=commit_of(folder),
        sha256={},
        shapes=shapes_of(folder, variant),
        variant=variant,
    )
    return resolved.hashed(root)


def resolve_published_head(name: str, **access: Any) -> Resolved | None:
    """Fetch the segmentation head of one of `COMPLETED` from this project's organisation; None if none is set.

    The keywords and the errors are those of `resolve`.
    """
    repository = own_repository(name)
    if repository is None:
        return None
    with suppress(WeightsNotFoundError):
        return resolve_part(repository, subfolder=HEAD_FOLDER, **access)
    return resolve_part(repository, **access)  # earlier releases published only the whole checkpoint


def _open_registered(location: Registered) -> Resolved:
    """Get and verify a registered checkpoint; the parts of a composition are laid out as one checkpoint."""
    if isinstance(location, Bundled):
        return location.open()
    if isinstance(location, Published):
        return location.open(_Converter())

    entry = location.entry
    base = _open_registered(location.base)
    heads = list(zip(entry.heads, map(_open_registered, location.heads), strict=True))
    folder = Composition(entry, base, heads).folder(location.root)

    resolved = replace(
        base, directory=folder, source=f"registry name {entry.name}", name=entry.name, shapes=shapes_of(folder)
    )
    for source, part in heads:
        resolved = record_head(resolved, str(source.task), part, source.settings)
    return resolved


def resolve_heads(
    name_or_path: str | os.PathLike[str],
    *,
    revision: str | None = None,
    cache_dir: str | os.PathLike[str] | None = None,
    local_files_only: bool = False,
) -> Path | None:
    """Find a checkpoint's pretraining heads (`heads.safetensors`), and download them if necessary.

    Arguments and errors are those of `resolve`; the folder of a convolutional encoder is also accepted.

    Returns:
        The file, or None if the checkpoint has none.
    """
    location = locate(name_or_path, revision, cache_dir, local_files_only)
    if isinstance(location, Path):
        return checked_heads(location if location.is_dir() else location.parent)
    while isinstance(location, Composed):
        location = location.base
    if isinstance(location, Bundled):
        return location.open_heads()
    try:
        if isinstance(location, Repository):
            return location.fetch_if_published(HEADS)
        return location.open_heads(_Converter())
    except WeightsNotFoundError as error:  # offline, with the weights in the cache
        logger.warning(
            "could not check whether %s has pretraining heads; continuing without them: %s", name_or_path, error
        )
        return None
