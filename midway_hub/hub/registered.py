"""The sources of registered checkpoints: inside the package, on the Hub, or composed of others."""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

from huggingface_hub import HfFileMetadata, get_hf_file_metadata, hf_hub_url
from huggingface_hub.utils import WeakFileLock

from midway_hub._utils.caches import is_writable, temporary_cache
from midway_hub._utils.deletion import delete_tree
from midway_hub._utils.files import remove_partials
from midway_hub._utils.plugins import REINSTALL
from midway_hub.hub.completed import own_repository
from midway_hub.hub.connection import (
    CorruptWeightsError,
    WeightsAccessError,
    WeightsError,
    WeightsNotFoundError,
    WeightsUnavailableError,
    limited_waits,
)
from midway_hub.hub.local_files import checked_heads
from midway_hub.hub.repository import Repository, commit_of
from midway_hub.hub.resolved import Resolved
from midway_hub.hub.weight_files import (
    CONVERSION,
    HEADS,
    WEIGHTS,
    cached_digest,
    check_directory,
    digest,
    forget_digest,
    is_pickle,
    read_note,
    shapes_of,
    write_note,
)
from midway_hub.registry import COMPLETED, RegistryEntry, bundled_folder, of_repository

PAPER_LIKE_MODEL = "midway_dino_s16"  # proposed where the authors' weights cannot be loaded

logger = logging.getLogger("midway_hub")

_UPDATE_CHECK_TIMEOUT = 3.0  # seconds; the check is optional and must not delay loading


class Converter(Protocol):
    """Converts the authors' `.pth` files, which needs the network's code."""

    def checkpoint(self, source: Path, folder: Path) -> None:
        """Write the network of a `.pth` file to a new folder."""

    def heads(self, source: Path, folder: Path) -> Path | None:
        """Add the pretraining heads of a `.pth` file to that folder, and return their file if there are any."""


@dataclass(frozen=True)
class Bundled:
    """A registered checkpoint inside the package; `root` is `own_cache`."""

    entry: RegistryEntry
    root: Path

    def open(self) -> Resolved:
        """Verify the weights, and return their location."""
        directory = bundled_folder(self.entry)
        name = self.entry.name
        advice = f"Reinstall the package: {REINSTALL}."
        if not directory.is_dir():
            raise WeightsNotFoundError(f"The weights of {name!r} are missing from the package ({directory}). {advice}")
        try:
            shapes = check_directory(directory)
        except CorruptWeightsError as error:
            raise CorruptWeightsError(f"{error} {advice}") from error

        resolved = Resolved(
            directory=directory,
            source=f"registry name {name}",
            kind="registry name",
            name=name,
            commit=None,
            sha256={},
            shapes=shapes,
        ).hashed(self.root)
        actual = resolved.sha256[WEIGHTS]
        if self.entry.sha256 not in (None, actual):
            raise CorruptWeightsError(
                f"{directory / WEIGHTS} does not match the registry's checksum: sha256 {actual}, expected "
                f"{self.entry.sha256}. {advice}"
            )
        return resolved

    def open_heads(self) -> Path | None:
        """Return the file of the pretraining heads, if any."""
        return checked_heads(bundled_folder(self.entry))


class Published:
    """A registered checkpoint on the Hub, as safetensors or as the authors' `.pth`, which is converted once.

    An entry without a pinned revision is trusted on first use: the cache records the first commit that it resolves, so
    later commits to the repository do not change what the name refers to. A revision in `repository` overrides both.

    The authors' checkpoints come from their *mirror*, the converted copy in this project's organisation, if one is set.
    Their own repository serves where the mirror fails, for a branch or tag, and where it has filled this cache.
    A commit is looked up in both, since `load_report` may have named either's.
    """

    def __init__(self, entry: RegistryEntry, repository: Repository, *, pins: str = "commits") -> None:
        self.entry = entry
        self.root = repository.root
        self.overridden = repository.revision is not None

        # The commit that this cache resolved on first use, if it was for the same file
        self._pin_path = self.root / pins / f"{entry.name}.json"
        pin = read_note(self._pin_path)
        self._pin = pin if pin.get("repo_id") == entry.repo_id and pin.get("filename") == entry.filename else {}

        revision = repository.revision or entry.revision or self._pin.get("commit")
        self.repository = replace(repository, repo_id=str(entry.repo_id), revision=revision)
        self._filename = str(entry.filename)
        self._sha256 = entry.sha256 if not self.overridden or revision == entry.revision else None

        self._mirror = None
        mirror_id = own_repository(entry.name) if entry.name in COMPLETED.values() else None
        if mirror_id is not None and is_pickle(self._filename) and (not self.overridden or repository.is_commit):
            mirrored = replace(entry, repo_id=mirror_id, filename=WEIGHTS, revision=None, sha256=None)
            self._mirror = Published(mirrored, repository, pins="mirror_commits")

    def open(self, converter: Converter) -> Resolved:
        """Fetch and verify the weights, and return their location."""
        try:
            return self._open_mirror_or_own(converter)
        except (WeightsAccessError, WeightsNotFoundError, WeightsUnavailableError) as error:
            if self.entry.name not in COMPLETED.values() or not is_pickle(self._filename):  # also for the mirror
                raise
            advice = f"Without the authors' file, use {PAPER_LIKE_MODEL}, which has the paper's dynamics."
            raise type(error)(f"{error} {advice}") from None  # the message has the cause

    def _open_mirror_or_own(self, converter: Converter) -> Resolved:
        if self._mirror is None or self._has_conversion():
            return self._open_own(converter)
        try:
            return self._mirror.open(converter)
        except CorruptWeightsError:
            raise
        except WeightsError as error:
            logger.info("%s is loaded from %s instead of its mirror: %s", self.entry.name, self.entry.repo_id, error)
            try:
                return self._open_own(converter)
            except WeightsError as own_error:
                raise type(own_error)(f"{own_error} Its mirror could not be loaded either: {error}") from own_error

    def _has_conversion(self) -> bool:
        is_current = self.repository.is_commit and not self.repository.force_download
        return is_current and self._conversion_folder(str(self.repository.revision)).is_dir()

    def _open_own(self, converter: Converter) -> Resolved:
        """Do as `open` with the entry's own repository."""
        # Prefer an earlier conversion, then published safetensors, and convert only if there are neither.
        ready = self._already_converted(str(self.repository.revision)) if self._has_conversion() else None
        if ready is not None:
            folder = ready
            commit = str(self.repository.revision)
            converted = True
        elif (published := self.fetch_safetensors()) is not None:
            folder = published
            commit = commit_of(published)
            converted = False
        else:
            folder, commit = self._fetch_and_convert(converter)
            converted = True

        # Trust on first use
        if not self.overridden and self.entry.revision is None:
            if self._pin:
                self._warn_if_updated(commit)
            else:
                pin = {"repo_id": self.entry.repo_id, "filename": self.entry.filename, "commit": commit}
                write_note(self._pin_path, pin)

        name = self.entry.name
        return Resolved(
            directory=folder,
            source=f"registry name {name}",
            kind="registry name",
            name=name,
            commit=commit,
            sha256={},
            converted=converted,
            shapes=shapes_of(folder),
        ).hashed(self.root)

    def open_heads(self, converter: Converter) -> Path | None:
        """Fetch the pretraining heads, if any. For a converted checkpoint, they are extracted once from the `.pth`."""
        if self._mirror is not None and not self._has_conversion():
            with suppress(WeightsNotFoundError, WeightsAccessError, WeightsUnavailableError):
                return self._mirror.open_heads(converter)

        weights = self._open_own(converter)
        folder = weights.directory
        repository = replace(self.repository, revision=weights.commit)
        if not weights.converted:
            snapshot = next(parent for parent in (folder, *folder.parents) if parent.name == weights.commit)
            return repository.fetch_if_published((folder / HEADS).relative_to(snapshot).as_posix())
        with WeakFileLock(folder.with_suffix(".lock")):
            if (existing := checked_heads(folder)) is not None:
                return existing
            source = repository.fetch(self._filename, sha256=self._sha256)
            logger.info("converting the pretraining heads of %s (first use only) into %s", self._filename, folder)
            return converter.heads(source, folder)

    def fetch_safetensors(self) -> Path | None:
        """Fetch the checkpoint as safetensors, and return its folder; None if only the pickle is published."""
        if not is_pickle(self._filename):
            if self._sha256 is not None:
                self.repository.fetch(self._filename, sha256=self._sha256)
            return self.repository.fetch_checkpoint(self._filename.rpartition("/")[0])
        # Each checkpoint has its own folder. The top level counts only if the repository has a single checkpoint.
        is_only_checkpoint = of_repository(str(self.entry.repo_id)) == [self.entry.name]
        for subfolder in (Path(self._filename).stem, *([""] if is_only_checkpoint else [])):
            try:
                return self.repository.fetch_checkpoint(subfolder)
            except CorruptWeightsError:
                raise
            except (WeightsNotFoundError, WeightsUnavailableError, ValueError) as error:
                logger.debug("no safetensors for %s: %s", self.entry.name, error)
        return None

    def _fetch_and_convert(self, converter: Converter) -> tuple[Path, str]:
        """Fetch the pickle and convert it under a file lock; return the folder and the commit."""
        source = self.repository.fetch(self._filename, sha256=self._sha256)
        commit = commit_of(source)
        folder = self._conversion_folder(commit)
        try:
            folder.parent.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise WeightsError(
                f"{self._filename} must be converted to safetensors, but {folder} is not writable: {error}. Point "
                "cache_dir= (or HF_HOME) at a writable folder."
            ) from error
        with WeakFileLock(folder.with_suffix(".lock")):
            if self._already_converted(commit) is None:
                remove_partials(folder.parent, f".{commit}.*")
                logger.info("converting %s to safetensors (first use only) into %s", self._filename, folder)
                converter.checkpoint(source, folder)
                digest(folder / WEIGHTS, self.root)
        return folder, commit

    def _already_converted(self, commit: str) -> Path | None:
        """Return the verified folder of an earlier conversion, if any. A damaged one is deleted, with an error."""
        folder = self._conversion_folder(commit)
        if not folder.is_dir():
            return None
        if self._sha256 not in (None, read_note(folder / CONVERSION).get("source", {}).get("sha256")):
            return None  # converted from another file than the pinned one; fetching it again reports the mismatch
        weights = folder / WEIGHTS
        try:
            check_directory(folder)
            if cached_digest(weights, self.root) not in (None, digest(weights, self.root)):
                raise CorruptWeightsError(f"{weights} has changed since it was converted.")
        except (CorruptWeightsError, WeightsNotFoundError) as error:
            forget_digest(weights, self.root)
            delete_tree(folder, own_root=self.root if folder.is_relative_to(self.root) else temporary_cache())
            raise CorruptWeightsError(
                f"{error} The damaged copy was removed from the cache; try again to repeat the conversion."
            ) from error
        return folder

    def _conversion_folder(self, commit: str) -> Path:
        name = Path("converted", self.entry.name, commit)
        is_usable = os.access(self.root / name, os.R_OK) or is_writable(self.root)
        return (self.root if is_usable or self.repository.cache_dir is not None else temporary_cache()) / name

    def _warn_if_updated(self, commit: str) -> None:
        if self.repository.offline:
            return
        try:
            latest = self._remote_metadata("main")
            changed = latest.commit_hash != commit and latest.etag != self._remote_metadata(commit).etag
        except Exception as error:
            logger.debug("could not check %s for updates: %s", self.entry.repo_id, error)
            return
        if changed:
            logger.warning(
                "%s stays pinned to the cached commit %s, but %s in %s has since been updated (commit %s). Pass "
                "revision=%r to load the new weights, or delete %s to make them the default.",
                self.entry.name,
                commit,
                self._filename,
                self.entry.repo_id,
                latest.commit_hash,
                latest.commit_hash,
                self._pin_path,
            )

    def _remote_metadata(self, revision: str) -> HfFileMetadata:
        url = hf_hub_url(str(self.entry.repo_id), self._filename, revision=revision)
        with limited_waits(0):
            return get_hf_file_metadata(url, token=self.repository.token, timeout=_UPDATE_CHECK_TIMEOUT)


@dataclass(frozen=True)
class Composed:
    """A registered checkpoint that consists of other entries, for `Composition`; `root` is `own_cache`."""

    entry: RegistryEntry
    base: Registered
    heads: tuple[Registered, ...]  # in the order of `entry.heads`
    root: Path


Registered = Bundled | Published | Composed
