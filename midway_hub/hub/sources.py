"""What a name or a path means, and the checked local folder of each kind of source."""

import hashlib
import json
import os
import re
import shlex
import shutil
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from midway_hub import registry
from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub._utils.files.hashes import hashed_name
from midway_hub._utils.files.json import write_json
from midway_hub._utils.plugins import REINSTALL
from midway_hub._utils.urls import without_secrets
from midway_hub.hub.cache import derived_folder, digest, link_or_copy
from midway_hub.hub.completed import completed_folder, completed_repository
from midway_hub.hub.errors import NOT_DOWNLOADED, CorruptWeightsError, WeightsError, WeightsNotFoundError
from midway_hub.hub.repository import Repository
from midway_hub.hub.weight_files import (
    CARD,
    CONFIG,
    CONVERSION,
    CREDITS,
    PREPROCESSOR,
    VIDEO_PREPROCESSOR,
    WEIGHTS,
    check_directory,
    check_model_type,
    is_pickle,
    read_header,
    read_object,
    weight_files,
    weight_names,
    with_absolute_encoder,
)
from midway_hub.registry import RegistryEntry

MAIN = "main"  # transformers' default revision, which programs pass for folders too
RECORDS = (CONVERSION, CREDITS, CARD)  # optional files that say where weights come from, and under which licence

_SHARD = re.compile(r"-\d{5}-of-\d{5}\.safetensors$")


@dataclass(frozen=True, kw_only=True)
class Resolved:
    """The checked local files of a checkpoint, and where they came from.

    Attributes:
        kind: `registry name`, `Hub repo`, `directory`, `file` or `encoder`.
        name: The name or path, as `from_pretrained` takes it.
        source: Both of these, as one text.
        directory: The folder with `config.json` and the weights, as transformers expects them.
        commit: Commit of the Hub repository, if they came from one.
        sha256: Checksum of each weight file, by file name; and of attached heads and their settings.
        heads: Attached heads by task: their `source`, `commit`, `sha256`, and the `settings` that were overridden.
        variant: Which of the folder's weights are meant, such as `fp16` for `model.fp16.safetensors`.
        converted: Whether the weights were converted from the authors' `.pth` on this machine.
    """

    kind: str
    name: str
    source: str = field(init=False)
    directory: Path
    commit: str | None = None
    sha256: dict[str, str]
    heads: dict[str, dict[str, Any]] = field(default_factory=dict)
    variant: str | None = None
    converted: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "source", f"{self.kind} {self.name}")

    @property
    def is_local(self) -> bool:
        """Whether `name` is a path."""
        return self.kind in ("directory", "file")

    def with_head(self, task: str, part: Resolved, settings: Mapping[str, Any]) -> Self:
        """Return a copy that also records a head: the files that it is read from, and its overridden settings."""
        checksums = [checksum for name, checksum in sorted(part.sha256.items()) if name.endswith(".safetensors")]
        checksum = checksums[0] if len(checksums) == 1 else _json_digest(checksums)
        own: dict[str, Any] = {"source": part.source, "commit": part.commit, "sha256": checksum, "settings": {}}
        head = dict(part.heads.get(task, own))  # the source may be a composition itself
        head["settings"] = {**head["settings"], **settings}

        sha256 = {**self.sha256, f"{task} head": head["sha256"]}
        sha256.pop(f"{task} head settings", None)
        if head["settings"]:
            sha256[f"{task} head settings"] = _json_digest(head["settings"])
        return replace(self, sha256=sha256, heads={**self.heads, task: head})


def _json_digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True, default=repr).encode()).hexdigest()


def open_folder(folder: Path, root: Path, variant: str | None = None, **fields: Any) -> Resolved:
    """Check a folder and hash its weights; `root` is the result of `own_cache`, and `fields` are of `Resolved`."""
    check_directory(folder, variant)
    sha256 = {path.name: digest(path, root) for path in weight_files(folder, variant)}
    return Resolved(directory=folder, sha256=sha256, variant=variant, **fields)


# Names and paths


def locate(
    name_or_path: str | os.PathLike[str], revision: str | None = None, subfolder: str = "", **access: Any
) -> Path | Repository | RegistryEntry:
    """Determine what a name or path refers to, without network access.

    A `revision` replaces that of a registry entry. The keywords are those of `Repository`, and the errors those of
    `resolve`.
    """
    path = as_path(name_or_path, subfolder)
    if path is not None:
        if revision not in (None, MAIN):
            raise ValueError(f"revision={revision!r} applies only to the Hub, but {path} is a local path. Omit it.")
        return path

    name, at, inline_revision = str(name_or_path).partition("@")
    if at and not inline_revision:
        raise ValueError(f"{name_or_path!r} ends in '@' without a revision. Use {name + '@main'!r}, or remove the '@'.")
    if at and revision not in (None, inline_revision):
        raise ValueError(
            f"Conflicting revisions: {inline_revision!r} in {name_or_path!r} and revision={revision!r}. Pass only one."
        )
    revision = inline_revision or revision

    if name in registry.COMPLETED and not registry.is_name(name):
        folder = completed_folder(name, access.get("cache_dir"))
        if folder.is_dir() and revision in (None, MAIN):
            return folder
        name = completed_repository(name)
    if short := registry.encoder_of_repository(name):
        raise ValueError(
            f"{name!r} is a transformers encoder, not a Midway Network. Use {short!r} or 'transformers:{name}'."
        )
    if name.count("/") == 1:
        return Repository(name, revision, **access)

    entry = registry.get_entry(name)
    if entry.bundled and revision not in (None, MAIN):
        raise ValueError(f"{name!r} is bundled with the package and has no revision {revision!r}. Omit the revision.")
    if entry.bundled or revision in (None, entry.revision):
        return entry
    return replace(entry, revision=revision, sha256=None)


def as_path(name_or_path: str | os.PathLike[str], subfolder: str = "") -> Path | None:
    """Return the argument as a local path, or None if it is a name. Errors are those of `resolve`."""
    if not isinstance(name_or_path, (str, os.PathLike)):
        raise TypeError(f"Expected a name or a path, got {type(name_or_path).__name__}.")
    text = os.fspath(name_or_path)
    if not text.strip():
        raise ValueError(f"Expected a name or a path, got {text!r}. `midway-hub list` shows the names.")
    if "://" in text:
        raise ValueError(
            f"{without_secrets(text)!r} is a URL. Pass a Hub repository as 'owner/name', or download the file and pass "
            "its path."
        )

    path = Path(text).expanduser()
    if subfolder and (path / subfolder).is_dir():
        return path / subfolder
    if registry.is_name(name_or_path) or registry.is_completed_name(name_or_path):
        return None
    if path.exists() and subfolder:
        raise WeightsNotFoundError(f"{path} has no subfolder {subfolder!r}.")
    if path.exists():
        return path

    # A revision may contain slashes, as in `owner/name@refs/pr/1`.
    without_revision = text if text.lower().endswith(".safetensors") else text.partition("@")[0]
    if not isinstance(name_or_path, str) or registry.looks_like_path(without_revision):
        raise missing_path(path)
    return None


def missing_path(path: Path) -> WeightsNotFoundError:
    """Return the error for a path that does not exist; it names the first missing component."""
    full = path.expanduser().absolute()
    existing = next((parent for parent in full.parents if parent.exists()), full.anchor)
    message = f"There is no file or folder {path}: {full.relative_to(existing).parts[0]} was not found in {existing}."
    if name := registry.of_file(path.name):
        message += f" To download that checkpoint, use its registry name, {name!r}."
    return WeightsNotFoundError(message)


# The user's own files, which are never changed or removed


def open_local(path: Path, root: Path, variant: str | None = None) -> Resolved:
    """Open a folder, or a single safetensors file."""
    try:
        if path.is_dir():
            return open_folder(path, root, variant, kind="directory", name=str(path))
        if variant is not None:
            raise ValueError(f"variant={variant!r} chooses among the files of a folder, but {path} is a file. Omit it.")
        return open_folder(_folder_of_file(path, root), root, kind="file", name=str(path))
    except CorruptWeightsError as error:
        raise CorruptWeightsError(f"{error} The file was not modified; copy or save it again.") from error


def _folder_of_file(path: Path, root: Path) -> Path:
    """Return a folder in which a weight file has the name that transformers expects, beside its settings."""
    refuse_irregular(path)
    if is_pickle(path.name):
        raise ValueError(
            f"{path} is a pickled checkpoint, which can run code when it is loaded. Convert it safely with "
            f"`midway-hub convert {shlex.quote(str(path))} -o OUT`, then load OUT."
        )
    if path.suffix != ".safetensors":
        raise ValueError(f"{path} is not a .safetensors file. Pass one, or the folder that save_pretrained() wrote.")
    if _SHARD.search(path.name):
        raise ValueError(f"{path.name} is one of several shards. Pass the folder that contains them all: {path.parent}")
    read_header(path)  # so that an error names this file, and not the link
    if not path.with_name(CONFIG).exists():
        raise WeightsNotFoundError(f"{path} has no {CONFIG} next to it. Copy the network's into {path.parent}.")
    if path.name == WEIGHTS:
        return path.parent

    config = with_absolute_encoder(read_object(path.with_name(CONFIG)), path.parent)
    check_model_type(config, path.parent)
    others = [file for file in map(path.with_name, (PREPROCESSOR, VIDEO_PREPROCESSOR, *RECORDS)) if file.is_file()]

    def build(folder: Path) -> None:
        write_json(folder / CONFIG, config)
        link_or_copy(path, folder / WEIGHTS)
        for file in others:
            shutil.copyfile(file, folder / file.name)

    inputs = [config, *(digest(file, root) for file in (path, *others))]
    return derived_folder(root, f"files/{hashed_name(str(path.absolute()))}", build, inputs=inputs)


# The package's files


def open_bundled(entry: RegistryEntry, root: Path) -> Resolved:
    """Open a registered checkpoint inside the package."""
    folder = registry.bundled_folder(entry)
    advice = f"Reinstall the package: {REINSTALL}."
    if not folder.is_dir():
        raise WeightsNotFoundError(f"The weights of {entry.name!r} are missing from the package ({folder}). {advice}")
    if entry.sha256 not in (None, actual := digest(folder / WEIGHTS, root)):
        raise CorruptWeightsError(
            f"{folder / WEIGHTS} does not match the registry's checksum: sha256 {actual}, expected {entry.sha256}. "
            + advice
        )
    return open_folder(folder, root, kind="registry name", name=entry.name)


# Hub repositories


def fetch_settings(repository: Repository, subfolder: str = "") -> Path:
    """Fetch all files of a checkpoint but its weights, and return their folder.

    Raises:
        WeightsError: Its configuration or its preprocessing settings could not be obtained.
        ValueError: It is another type of model.
    """
    prefix = _prefix(subfolder)
    config = repository.fetch(prefix + CONFIG)
    values = read_object(config)
    check_model_type(values, repository.repo_id)

    pinned = repository.pinned_to(config)
    pinned.fetch_if_published(prefix + PREPROCESSOR)  # it has to be known, since other settings give wrong results
    if values.get("labels_of") == "video":
        pinned.fetch_if_published(prefix + VIDEO_PREPROCESSOR)
    for name in RECORDS:
        with suppress(*NOT_DOWNLOADED):
            pinned.fetch(prefix + name)
    return config.parent


def fetch_checkpoint(repository: Repository, subfolder: str = "", variant: str | None = None) -> Path:
    """Do as `fetch_settings`, and fetch the weights too."""
    try:
        folder = fetch_settings(repository, subfolder)
        repository.pinned_to(folder).fetch_first([_prefix(subfolder) + name for name in weight_names(variant)])
    except WeightsError as error:
        names = registry.of_repository(repository.repo_id)
        if pickled := [name for name in names if is_pickle(str(registry.get_entry(name).filename))]:
            raise type(error)(f"{error} Load its weights by registry name: {', '.join(map(repr, pickled))}.") from error
        raise
    repository.advance_to(folder)
    return folder


def _prefix(subfolder: str) -> str:
    return "".join(f"{part}/" for part in Path(subfolder).parts)
