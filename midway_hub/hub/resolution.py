"""Determine which source a name or path refers to: local files, a Hub repository or a registered checkpoint."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from midway_hub.hub.completed import completed_folder, completed_repository
from midway_hub.hub.paths import as_path
from midway_hub.hub.registered import Bundled, Composed, Published, Registered
from midway_hub.hub.repository import Repository
from midway_hub.registry import COMPLETED, RegistryEntry, encoder_of_repository, get_entry, is_name

MAIN = "main"  # transformers' default revision, which programs pass for folders too


def locate(
    name_or_path: str | os.PathLike[str],
    revision: str | None = None,
    cache_dir: str | os.PathLike[str] | None = None,
    local_files_only: bool = False,
    token: str | bool | None = None,
    *,
    subfolder: str | os.PathLike[str] | None = None,
    variant: str | None = None,
    force_download: bool = False,
) -> Path | Repository | Registered:
    """Determine which source a name or path refers to, without network access.

    Arguments and errors are those of `resolve`.
    """
    path = as_path(name_or_path, subfolder)
    if path is not None:
        if revision not in (None, MAIN):
            raise ValueError(
                f"revision={revision!r} applies only to Hub repositories and registry names; {path} is a local path. "
                "Omit the revision."
            )
        return path

    name, at, inline_revision = str(name_or_path).partition("@")
    if at and not inline_revision:
        raise ValueError(f"{name_or_path!r} ends in '@' without a revision. Use {name + '@main'!r}, or remove the '@'.")
    if at and revision not in (None, inline_revision):
        raise ValueError(
            f"Conflicting revisions: {inline_revision!r} in {name_or_path!r} and revision={revision!r}. Pass only one."
        )
    revision = inline_revision or revision

    if name in COMPLETED and not is_name(name):
        folder = completed_folder(name, cache_dir)
        if folder.is_dir() and revision in (None, MAIN):
            return folder
        name = completed_repository(name)

    if short := encoder_of_repository(name):
        raise ValueError(
            f"{name!r} is a transformers encoder, not a Midway Network. Use {short!r} or 'transformers:{name}'."
        )
    repository = Repository(
        repo_id=name,
        revision=revision,
        cache_dir=None if cache_dir is None else Path(cache_dir),
        local_files_only=local_files_only,
        token=token,
        subfolder="/".join(Path(subfolder or "").parts),
        variant=variant,
        force_download=force_download,
    )
    if name.count("/") == 1:
        return repository

    entry = get_entry(name)
    for argument, value in (("subfolder", subfolder), ("variant", variant)):
        if value:
            raise ValueError(
                f"{argument}={value!r} applies only to repositories and folders; {name!r} is a registry name."
            )
    return _locate_registered(entry, repository)


def _locate_registered(entry: RegistryEntry, access: Repository) -> Registered:
    """Return the source of an entry's files; `access` provides the revision, the cache and the token."""
    if entry.base is not None:
        base = _locate_registered(get_entry(entry.base), access)
        pinned = replace(access, revision=None)
        heads = tuple(_locate_registered(get_entry(str(head.name)), pinned) for head in entry.heads)
        return Composed(entry, base, heads, access.root)
    if not entry.bundled:
        return Published(entry, access)
    if access.revision not in (None, MAIN):
        raise ValueError(
            f"{entry.name!r} is bundled with the package and has no revision {access.revision!r}. Omit the revision."
        )
    return Bundled(entry, access.root)
