"""Interpret a name or path, and get the files from each kind of source; `checkpoints.resolve` builds on this."""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import os
import re
import shutil
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from huggingface_hub import HfFileMetadata, get_hf_file_metadata, hf_hub_url
from huggingface_hub.utils import WeakFileLock

from midway_hub._utils.moved import moved_names
from midway_hub._utils.plugins import REINSTALL
from midway_hub.hub.completed import completed_folder, completed_repository
from midway_hub.hub.connection import (
    CorruptWeightsError,
    WeightsError,
    WeightsNotFoundError,
    WeightsUnavailableError,
    limited_waits,
)
from midway_hub.hub.repository import Repository, commit_of
from midway_hub.hub.weight_files import (
    CONFIG,
    CONVERSION,
    HEADS,
    MODEL_TYPE,
    PREPROCESSOR,
    WEIGHTS,
    Shape,
    cached_digest,
    check_directory,
    check_model_type,
    check_safetensors,
    digest,
    forget_digest,
    is_pickle,
    link_or_copy,
    read_note,
    read_object,
    shapes_of,
    temporary_cache,
    weight_files,
    write_note,
)
from midway_hub.media.files import (
    DamagedFileError,
    parse_json,
    refuse_irregular,
    remove_partials,
    write_text,
)
from midway_hub.models.encoders.config import FOLDER_OF_TIMMS, FrozenEncoderConfig
from midway_hub.registry import (
    COMPLETED,
    IMAGENET_MEAN,
    IMAGENET_STD,
    RegistryEntry,
    bundled_folder,
    encoder_of_repository,
    get_entry,
    is_completed_name,
    is_name,
    list_models,
    of_file,
    of_repository,
)

__getattr__ = moved_names(__name__)

logger = logging.getLogger("midway_hub")

_PATH_PREFIX = re.compile(r"[./~\\]|[A-Za-z]:[\\/]|file:")
_SHARD = re.compile(r"-\d{5}-of-\d{5}\.safetensors$")
_UPDATE_CHECK_TIMEOUT = 3.0  # seconds; the check is optional and must not delay loading
MAIN = "main"  # transformers' default revision, which programs pass for folders too
PATCH_SIZE = 16  # the default of `MidwayConfig`


@dataclass(frozen=True)
class Resolved:
    """Checked local files that a network can be loaded from."""

    directory: Path  # folder with `config.json` and the weights, as transformers expects them
    source: str  # where they came from, in words
    name: str  # registry name, repository id, or name of the folder or file
    commit: str | None  # commit of the Hub repository, or None for local files
    sha256: dict[str, str]  # checksum of each weight file, by file name; and of attached heads and their settings
    converted: bool = False  # whether the weights were converted from the authors' `.pth`
    shapes: dict[str, Shape] = field(default_factory=dict, repr=False)  # shape of every tensor by its name
    heads: dict[str, dict[str, Any]] = field(default_factory=dict)  # of a composition: as `LoadReport.heads`
    variant: str | None = None  # which of the folder's weights, such as `fp16` for `model.fp16.safetensors`
    kind: str = ""  # as in `LoadReport`
    location: str = ""  # what `from_pretrained` takes to load them, if that is not `name`

    def hashed(self, root: Path) -> Resolved:
        """Return a copy with `sha256` filled in; digests are cached in `root`, the result of `own_cache`."""
        paths = weight_files(self.directory, self.variant)
        return replace(self, sha256={path.name: digest(path, root) for path in paths})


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
        return _checked_heads(location if location.is_dir() else location.parent)
    try:
        return location.fetch_if_published(HEADS) if isinstance(location, Repository) else location.open_heads()
    except WeightsNotFoundError as error:  # offline, with the weights in the cache
        logger.warning(
            "could not check whether %s has pretraining heads; continuing without them: %s", name_or_path, error
        )
        return None


# Interpreting a name or path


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


def as_path(name_or_path: str | os.PathLike[str], subfolder: str | os.PathLike[str] | None = None) -> Path | None:
    """Return the argument as a local path, or None if it is a name. Errors are those of `resolve`."""
    if not isinstance(name_or_path, (str, os.PathLike)):
        raise TypeError(f"Expected a name or a path, got {type(name_or_path).__name__}.")
    text = os.fspath(name_or_path)
    if not text.strip():
        raise ValueError(f"Expected a name or a path, got {text!r}. Registered names: {', '.join(list_models())}.")
    if "://" in text:
        raise ValueError(
            f"{text!r} is a URL. Pass a Hub repository as 'owner/name', or download the file and pass its path."
        )
    path = Path(text).expanduser()
    if subfolder and (path / subfolder).is_dir():
        return path / subfolder
    if is_name(name_or_path) or is_completed_name(name_or_path):
        return None
    if path.exists():
        if subfolder:
            raise WeightsNotFoundError(f"{path} has no subfolder {os.fspath(subfolder)!r}.")
        return path

    # A revision may contain slashes, as in `owner/name@refs/pr/1`.
    name, at, revision = text.partition("@")
    is_file = revision.lower().endswith(".safetensors")
    if not isinstance(name_or_path, str) or looks_like_path(name if at and not is_file else text):
        raise missing_path(path)
    return None


def looks_like_path(text: str) -> bool:
    """Return whether a string has the form of a path rather than a name."""
    deep = text.count("/") > 1 or "\\" in text or text.endswith("/")
    is_file = text.lower().endswith((".safetensors", ".json")) or is_pickle(text)
    return deep or is_file or _PATH_PREFIX.match(text) is not None


def lies_here(encoder: FrozenEncoderConfig) -> bool:
    """Return whether a frozen encoder is given by a local path, which other machines cannot load."""
    if encoder.maker == "timm":
        return encoder.name.startswith(FOLDER_OF_TIMMS)
    return looks_like_path(encoder.name) or Path(encoder.name).exists()


def missing_path(path: Path) -> WeightsNotFoundError:
    """Return the error for a path that does not exist; it names the first missing component."""
    full = path.expanduser().absolute()
    existing = next((parent for parent in full.parents if parent.exists()), full.anchor)
    message = f"There is no file or folder {path}: {full.relative_to(existing).parts[0]} was not found in {existing}."
    if name := of_file(path.name):
        message += f" To download that checkpoint, use its registry name, {name!r}."
    return WeightsNotFoundError(message)


# The user's own files, which are never changed or removed


def open_local(path: Path, root: Path, variant: str | None = None) -> Resolved:
    """Check a folder or a single safetensors file without hashing it; errors are those of `resolve`."""
    if path.is_dir() and path.name in list_models():
        logger.info("loading the directory %s instead of the registered checkpoint %s", path.absolute(), path.name)
    if variant is not None and not path.is_dir():
        raise ValueError(f"variant={variant!r} chooses among the files of a folder, but {path} is a file. Omit it.")
    try:
        folder, kind = (path, "directory") if path.is_dir() else (_open_file(path, root), "file")
        return Resolved(
            directory=folder,
            source=f"{kind} {path}",
            kind=kind,
            location=str(path),
            name=path.name,
            commit=None,
            sha256={},
            shapes=check_directory(folder, variant),
            variant=variant,
        )
    except (CorruptWeightsError, DamagedFileError) as error:
        raise CorruptWeightsError(f"{error} The file was not modified; copy or save it again.") from error


def _open_file(path: Path, root: Path) -> Path:
    """Check a single safetensors file, and return a folder that transformers can load it from.

    The configuration is a `config.json` next to the file, or JSON under `config` in its metadata. Unless its own folder
    can be loaded as it is, the file is linked in `root`, or in a temporary folder if `root` is read-only.
    """
    refuse_irregular(path)
    if is_pickle(path.name):
        raise ValueError(
            f"{path} is a pickled checkpoint, which can run code when it is loaded. Convert it safely with "
            f"`midway-hub convert {path} -o OUT`, then load OUT."
        )
    if path.suffix != ".safetensors":
        raise ValueError(f"{path} is not a .safetensors file. Pass one, or the folder that save_pretrained() wrote.")
    if _SHARD.search(path.name):
        raise ValueError(f"{path.name} is one of several shards. Pass the folder that contains them all: {path.parent}")

    # Find the configuration.
    metadata = check_safetensors(path)
    config_path = path.parent / CONFIG
    refuse_irregular(config_path)
    if config_path.is_file():
        config = read_object(config_path)
        where = str(config_path)
    elif "config" in metadata:
        where = f"The 'config' in the metadata of {path}"
        config = parse_json(metadata["config"].encode(), where)
    else:
        raise WeightsNotFoundError(
            f"{path} has no configuration: there is no {CONFIG} next to it, and no 'config' in its metadata. Copy the "
            f"network's {CONFIG} into {path.parent}."
        )
    check_model_type(config, where, path.parent)
    if config_path.is_file() and path.name == WEIGHTS:
        return path.parent

    # Link the file into a folder of the cache, under the name that transformers expects.
    path = path.absolute()
    text = json.dumps(config)
    name = hashlib.sha256(f"{path}\0{text}".encode()).hexdigest()[:32]
    try:
        return _stage_file(root / "files" / name, path, text)
    except OSError as error:
        logger.debug("%s cannot be written (%s): %s is linked in a temporary folder", root, error, path)
        return _stage_file(temporary_cache() / name, path, text)


def _stage_file(folder: Path, path: Path, config: str) -> Path:
    """Fill a folder with a configuration and a link to, or copy of, a weight file, as transformers expects."""
    weights = folder / WEIGHTS
    config_path = folder / CONFIG
    if weights.exists() and weights.samefile(path) and config_path.read_text(encoding="utf-8") == config:
        return folder
    folder.mkdir(parents=True, exist_ok=True)
    write_text(config_path, config)
    link_or_copy(path, weights)
    return folder


# Registered checkpoints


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
        return _checked_heads(bundled_folder(self.entry))


class Published:
    """A registered checkpoint on the Hub, as safetensors or as the authors' `.pth`, which is converted once.

    An entry without a pinned revision is trusted on first use: the cache records the first commit that it resolves, so
    later commits to the repository do not change what the name refers to. A revision in `repository` overrides both.
    """

    def __init__(self, entry: RegistryEntry, repository: Repository) -> None:
        self.entry = entry
        self.root = repository.root
        self.overridden = repository.revision is not None

        # The commit that this cache resolved on first use, if it was for the same file
        self._pin_path = self.root / "commits" / f"{entry.name}.json"
        pin = read_note(self._pin_path)
        self._pin = pin if pin.get("repo_id") == entry.repo_id and pin.get("filename") == entry.filename else {}

        revision = repository.revision or entry.revision or self._pin.get("commit")
        self.repository = replace(repository, repo_id=str(entry.repo_id), revision=revision)
        self._filename = str(entry.filename)
        self._sha256 = entry.sha256 if not self.overridden or revision == entry.revision else None

    def open(self) -> Resolved:
        """Fetch and verify the weights, and return their location."""
        # Prefer an earlier conversion, then published safetensors, and convert only if there are neither.
        trusts_cache = self.repository.is_commit and not self.repository.force_download
        ready = self._already_converted(str(self.repository.revision)) if trusts_cache else None
        if ready is not None:
            folder = ready
            commit = str(self.repository.revision)
            converted = True
        elif (published := self._fetch_safetensors()) is not None:
            folder = published
            commit = commit_of(published)
            converted = False
        else:
            folder, commit = self._fetch_and_convert()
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

    def open_heads(self) -> Path | None:
        """Fetch the pretraining heads, if any. For a converted checkpoint, they are extracted once from the `.pth`."""
        weights = self.open()
        folder = weights.directory
        repository = replace(self.repository, revision=weights.commit)
        if not weights.converted:
            snapshot = next(parent for parent in (folder, *folder.parents) if parent.name == weights.commit)
            return repository.fetch_if_published((folder / HEADS).relative_to(snapshot).as_posix())
        with WeakFileLock(folder.with_suffix(".lock")):
            if (existing := _checked_heads(folder)) is not None:
                return existing
            from midway_hub.models.storage.convert import convert_heads  # imports torch and timm, so only when needed

            source = repository.fetch(self._filename, sha256=self._sha256)
            logger.info("converting the pretraining heads of %s (first use only) into %s", self._filename, folder)
            return convert_heads(source, folder)

    def _fetch_safetensors(self) -> Path | None:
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

    def _fetch_and_convert(self) -> tuple[Path, str]:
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
                from midway_hub.models.storage.convert import convert_checkpoint

                remove_partials(folder.parent, f".{commit}.*")
                logger.info("converting %s to safetensors (first use only) into %s", self._filename, folder)
                convert_checkpoint(source, folder)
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
            shutil.rmtree(folder, ignore_errors=True)
            raise CorruptWeightsError(
                f"{error} The damaged copy was removed from the cache; try again to repeat the conversion."
            ) from error
        return folder

    def _conversion_folder(self, commit: str) -> Path:
        return self.root / "converted" / self.entry.name / commit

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

    def open_heads(self) -> Path | None:
        """Fetch the pretraining heads of the base, if any."""
        return self.base.open_heads()


Registered = Bundled | Published | Composed


def _checked_heads(folder: Path) -> Path | None:
    if not (folder / HEADS).is_file():
        return None
    check_safetensors(folder / HEADS)
    return folder / HEADS


# Preprocessing, found without the weights


@dataclass(frozen=True)
class Preprocessor:
    """The preprocessing settings of a checkpoint.

    Attributes:
        file: Its `preprocessor_config.json`; if None, `image_mean` and `image_std` apply.
        patch_size: The network's patch size; None for a processor that was saved on its own.
    """

    file: Path | None
    patch_size: int | None
    image_mean: tuple[float, float, float] = IMAGENET_MEAN
    image_std: tuple[float, float, float] = IMAGENET_STD


def resolve_preprocessor(
    name_or_path: str | os.PathLike[str],
    *,
    revision: str | None = None,
    cache_dir: str | os.PathLike[str] | None = None,
    local_files_only: bool = False,
    token: str | bool | None = None,
) -> Preprocessor:
    """Find a checkpoint's preprocessing settings without downloading its weights.

    A registered checkpoint uses the registry's normalisation, so nothing is downloaded for it. Arguments and errors are
    those of `resolve`; the folder or `.json` file of a saved processor is also accepted.
    """
    location = locate(name_or_path, revision, cache_dir, local_files_only, token)
    while isinstance(location, Composed):
        location = location.base

    # A registry name
    if isinstance(location, Bundled | Published):
        if isinstance(location, Published) and not location.overridden:
            patch_size = location.entry.architecture.get("patch_size", PATCH_SIZE)
            return Preprocessor(None, patch_size, location.entry.mean, location.entry.std)
        location = location.open().directory

    # A Hub repository
    if isinstance(location, Repository):
        file = location.fetch_if_published(PREPROCESSOR)
        pinned = location if file is None else replace(location, revision=commit_of(file))
        config = pinned.fetch(CONFIG) if file is None else pinned.fetch_if_published(CONFIG)
        return Preprocessor(file, _patch_size(read_object(config) if config else None))

    # A local folder or file
    folder = location if location.is_dir() else location.parent
    values = read_object(folder / CONFIG) if (folder / CONFIG).is_file() else None
    if location.is_file() and location.suffix == ".json":
        return Preprocessor(location, _patch_size(values))
    file = beside(folder)
    if location.is_file():
        metadata = check_safetensors(location)
        with contextlib.suppress(ValueError):  # invalid metadata is reported when the weights are loaded
            values = values or json.loads(metadata.get("config", "{}"))
    elif file is None and values is None:
        contents = ", ".join(sorted(path.name for path in folder.iterdir())) or "nothing"
        raise WeightsNotFoundError(
            f"{folder} is not a saved processor or network: it has neither {PREPROCESSOR} nor {CONFIG}. It contains: "
            f"{contents}. Pass the folder that save_pretrained() wrote."
        )
    return Preprocessor(file, _patch_size(values))


def beside(directory: Path, source: str | os.PathLike[str] | None = None) -> Path | None:
    """Return the `preprocessor_config.json` of a checkpoint that was resolved, or None.

    Args:
        directory: The folder that it is loaded from.
        source: The name or path that was resolved. If it is a single weight file, its folder is searched first.
    """
    file = Path(source or directory).expanduser()
    folders = [file.parent, directory] if file.is_file() and not is_name(source) else [directory]
    return next((folder / PREPROCESSOR for folder in folders if (folder / PREPROCESSOR).is_file()), None)


def _patch_size(config: dict[str, Any] | None) -> int | None:
    """Return the patch size in a Midway Network's configuration; None for other models."""
    if not config or config.get("model_type") != MODEL_TYPE:
        return None
    patch_size = config.get("patch_size", PATCH_SIZE)
    return patch_size if isinstance(patch_size, int) and patch_size > 0 else None
