"""Registered checkpoints on the Hub: as safetensors, or as the authors' `.pth`, which is converted once."""

import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any

from midway_hub.hub.cache import derived_folder, digest, own_cache, read_note, write_note
from midway_hub.hub.completed import own_repository
from midway_hub.hub.errors import NOT_DOWNLOADED, CorruptWeightsError
from midway_hub.hub.repository import REMOVED, Repository, commit_of
from midway_hub.hub.sources import Resolved, fetch_checkpoint, open_folder
from midway_hub.hub.weight_files import CONVERSION, WEIGHTS, is_pickle
from midway_hub.registry import COMPLETED, RegistryEntry

logger = logging.getLogger("midway_hub")

PAPER_LIKE_MODEL = "midway_dino_s16"  # proposed where the authors' weights cannot be loaded

Convert = Callable[[Path, Path], object]  # writes the network of a `.pth` file into an empty folder


def open_published(entry: RegistryEntry, convert: Convert, **access: Any) -> Resolved:
    """Open a registered checkpoint of the Hub; the keywords are those of `Repository`.

    One of the authors' comes from the first of these that works: its conversion in the cache, its `mirror_of`, and
    their own repository.
    """
    if entry.name not in COMPLETED.values():
        return _open(entry, convert, access)

    sources = [entry]
    if (mirror := mirror_of(entry)) and not _is_converted(entry, repository_of(entry, **access)):
        sources.insert(0, mirror)
    failures: list[OSError] = []
    for source in sources:
        try:
            return _open(source, convert, access)
        except NOT_DOWNLOADED as error:
            failures.insert(0, error)
    causes = " Its mirror could not be loaded either: ".join(map(str, failures))
    raise type(failures[0])(
        f"{causes} Without the authors' file, use {PAPER_LIKE_MODEL}, which has the paper's dynamics."
    ) from None


def mirror_of(entry: RegistryEntry) -> RegistryEntry | None:
    """Return the entry of the converted copy of one of the authors' checkpoints, in this project's organisation.

    A branch or tag means the authors' repository. A commit may be of either, since `load_report` names both kinds.
    """
    repo_id = own_repository(entry.name)
    if repo_id is None or (entry.revision is not None and not Repository(repo_id, entry.revision).is_commit):
        return None
    return replace(entry, repo_id=repo_id, filename=WEIGHTS, sha256=None)


def repository_of(entry: RegistryEntry, **access: Any) -> Repository:
    """Return an entry's repository. Without a revision, it stays at the commit that the cache resolved first."""
    repository = Repository(str(entry.repo_id), entry.revision, **access)
    pin = read_note(_pin_path(entry, repository))
    if entry.revision is None and (pin.get("repo_id"), pin.get("filename")) == (entry.repo_id, entry.filename):
        return replace(repository, revision=pin.get("commit"))
    return repository


def fetch_registered_file(entry: RegistryEntry, repository: Repository) -> Path:
    """Fetch the file that an entry names, and compare it with the entry's checksum."""
    path = repository.fetch(str(entry.filename))
    if entry.sha256 is not None and (actual := digest(path, own_cache(repository.cache_dir))) != entry.sha256:
        if repository.remove_if_unverified(path):
            raise CorruptWeightsError(f"{path} has the sha256 {actual}, expected {entry.sha256}. {REMOVED}")
        raise CorruptWeightsError(
            f"{entry.filename} of {entry.repo_id!r} was downloaded intact but differs from the file that the registry "
            f"pins: sha256 {actual}, expected {entry.sha256}. Update midway_hub, or choose a revision with revision=."
        )
    repository.advance_to(path)
    return path


def _open(entry: RegistryEntry, convert: Convert, access: dict[str, Any]) -> Resolved:
    repository = repository_of(entry, **access)
    root = own_cache(repository.cache_dir)
    is_pickled = is_pickle(str(entry.filename))

    if not is_pickled:
        folder = fetch_checkpoint(repository, str(PurePosixPath(str(entry.filename)).parent))
        commit = commit_of(folder)
    elif _is_converted(entry, repository):  # the pickle need not be in the cache any more
        commit = str(repository.revision)
    else:
        commit = commit_of(fetch_registered_file(entry, repository))
    pinned = replace(repository, revision=commit, force_download=False)

    def build(partial: Path) -> None:
        logger.info("converting %s to safetensors (first use only)", entry.filename)
        convert(fetch_registered_file(entry, pinned), partial)

    if is_pickled:
        folder = derived_folder(root, f"converted/{entry.name}/{commit}", build)
    elif entry.sha256 is not None:
        fetch_registered_file(entry, pinned)

    if repository.revision is None:
        pin = {"repo_id": entry.repo_id, "filename": entry.filename, "commit": commit}
        write_note(_pin_path(entry, repository), pin)
    return open_folder(folder, root, kind="registry name", name=entry.name, commit=commit, converted=is_pickled)


def _is_converted(entry: RegistryEntry, repository: Repository) -> bool:
    """Return whether the cache has a conversion of the file that an entry means."""
    folder = own_cache(repository.cache_dir) / "converted" / entry.name / str(repository.revision)
    source = read_note(folder / CONVERSION).get("source")
    return source is not None and entry.sha256 in (None, source.get("sha256")) and not repository.force_download


def _pin_path(entry: RegistryEntry, repository: Repository) -> Path:
    is_mirror = entry.name in COMPLETED.values() and entry.filename == WEIGHTS
    return own_cache(repository.cache_dir) / ("mirror_commits" if is_mirror else "commits") / f"{entry.name}.json"
