"""Download files of Hub repositories through huggingface_hub's cache, and verify their checksums."""

import contextlib
import os
import re
import uuid
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from huggingface_hub import (
    HfApi,
    constants,
    errors,
    get_hf_file_metadata,
    hf_hub_download,
    hf_hub_url,
    try_to_load_from_cache,
)
from huggingface_hub.file_download import http_get, repo_folder_name
from huggingface_hub.utils import WeakFileLock, build_hf_headers

from midway_hub._utils.caches import writable_cache
from midway_hub._utils.version import __version__
from midway_hub.hub import weight_files
from midway_hub.hub.connection import (
    Connectivity,
    CorruptWeightsError,
    MissingFromRepositoryError,
    WeightsError,
    WeightsNotFoundError,
    WeightsUnavailableError,
    limited_waits,
    plain_errors,
    progress_options,
    usable_token,
)
from midway_hub.hub.weight_files import cached_digest, digest, forget_digest, own_cache
from midway_hub.registry import get_entry, of_repository

_MODEL_FILES = (".safetensors", ".bin", ".json")
_COMMIT = re.compile(r"[0-9a-f]{40}")
_DIGEST = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")  # git's id of a small file, sha256 of a large one


@dataclass(frozen=True)
class Repository:
    """One revision of a Hub repository, accessed through one cache.

    `subfolder`, `variant` and `force_download` are as in transformers.

    Attributes:
        revision: Branch, tag or commit; None: `main`.
        cache_dir: None: the default cache of huggingface_hub.
        connectivity: The connectivity check of this load, which copies for other revisions share.
    """

    repo_id: str
    revision: str | None = None
    cache_dir: Path | None = None
    local_files_only: bool = False
    token: str | bool | None = None
    connectivity: Connectivity = field(default_factory=Connectivity, compare=False, repr=False)
    subfolder: str = ""
    variant: str | None = None
    force_download: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "token", usable_token(self.token))

    @property
    def offline(self) -> str:
        """The reason why the network must not be used; empty if it may be used."""
        if self.local_files_only:
            return "local_files_only=True"
        return "HF_HUB_OFFLINE or TRANSFORMERS_OFFLINE is set" if constants.HF_HUB_OFFLINE else ""

    @property
    def hub_cache(self) -> Path:
        """Where huggingface_hub keeps downloads: a temporary folder if the default is read-only and lacks them."""
        folder = Path(constants.HF_HUB_CACHE if self.cache_dir is None else self.cache_dir).expanduser().resolve()
        is_cached = os.access(folder / f"models--{self.repo_id.replace('/', '--')}", os.R_OK)
        return folder if self.cache_dir is not None or self.offline or is_cached else writable_cache(folder).resolve()

    @property
    def root(self) -> Path:
        """Where this package keeps its own records and conversions."""
        return own_cache(self.cache_dir)

    @property
    def is_commit(self) -> bool:
        return self.revision is not None and _COMMIT.fullmatch(self.revision) is not None

    def fetch(self, filename: str, *, sha256: str | None = None) -> Path:
        """Download a file unless it is cached, and verify it against the Hub's checksum and, if given, `sha256`.

        Raises:
            WeightsError: The file could not be obtained.
            CorruptWeightsError: It differs from `sha256`, or is damaged. A damaged file is removed, so that the next
                call downloads it again.
        """
        with plain_errors(self.repo_id, filename, self.revision, self.hub_cache, offline=self.offline):
            if not self.offline and not isinstance(self._cached(filename), str):
                self.connectivity.need(self.repo_id, filename, self.revision, self.token)
            is_fresh = self.prefetch(filename)
            downloaded = hf_hub_download(
                self.repo_id,
                filename,
                revision=self.revision,
                cache_dir=self.hub_cache,
                local_files_only=bool(self.offline),
                force_download=self.force_download and not self.offline and not is_fresh,
                token=self.token,
                library_name="midway_hub",
                library_version=__version__,
                **progress_options(filename),
            )
        path = Path(downloaded)
        self._verify(path, filename, sha256)
        if sha256 is not None and (actual := digest(path, self.root)) != sha256:
            raise CorruptWeightsError(
                f"{filename} of {self.repo_id!r} was downloaded intact but differs from the file that the registry "
                f"pins: sha256 {actual}, expected {sha256}. Update midway_hub, or choose a revision with revision=."
            )
        return path

    def prefetch(self, filename: str) -> bool:
        """Download weights by plain HTTP, if huggingface_hub would get them from Xet, whose host firewalls may block.

        The file becomes a blob of the cache, which the next `hf_hub_download` of any library finds and links.

        Returns:
            Whether the cache now has such a blob.

        Raises:
            WeightsError: The download failed.
        """
        cached = self._cached(filename)
        is_wanted = self.force_download or not isinstance(cached, str)
        if self.offline or constants.HF_HUB_DISABLE_XET or filename.endswith(".json") or not is_wanted:
            return False

        url = hf_hub_url(self.repo_id, filename, revision=self.revision)
        try:
            with limited_waits(0):
                metadata = get_hf_file_metadata(url, token=self.token, timeout=constants.HF_HUB_ETAG_TIMEOUT)
        except (OSError, errors.HTTPError):
            return False  # the download that follows waits for a busy Hub, or reports the cause
        if metadata.xet_file_data is None or not _DIGEST.fullmatch(metadata.etag or ""):
            return False

        folder = repo_folder_name(repo_id=self.repo_id, repo_type="model")
        blob = self.hub_cache / folder / "blobs" / str(metadata.etag)
        lock = self.hub_cache / ".locks" / folder / f"{metadata.etag}.lock"
        with plain_errors(self.repo_id, filename, self.revision, self.hub_cache, offline=""):
            lock.parent.mkdir(parents=True, exist_ok=True)
            with WeakFileLock(lock):
                if self.force_download or not blob.exists():
                    self._download_blob(url, blob, filename, metadata.size)
            if isinstance(cached, str):  # without symbolic links, it is a copy of the earlier blob
                Path(cached).unlink(missing_ok=True)
        return True

    def _download_blob(self, url: str, blob: Path, filename: str, size: int | None) -> None:
        headers = build_hf_headers(token=self.token, library_name="midway_hub", library_version=__version__)
        partial = blob.with_name(f"{blob.name}.{uuid.uuid4().hex[:8]}.incomplete")
        blob.parent.mkdir(parents=True, exist_ok=True)
        try:
            with partial.open("wb") as file:
                options = progress_options(filename)
                http_get(url, file, headers=headers, expected_size=size, displayed_filename=filename, **options)
            partial.replace(blob)
        finally:
            partial.unlink(missing_ok=True)

    def fetch_if_published(self, filename: str) -> Path | None:
        """Like `fetch`, but return None if the repository does not contain the file."""
        with contextlib.suppress(MissingFromRepositoryError):
            return self.fetch(filename)
        return None

    def fetch_checkpoint(self, folder: str = "", *, weights: bool = True, extras: tuple[str, ...] = ()) -> Path:
        """Fetch a checkpoint's configuration, metadata files and weights.

        Args:
            folder: The checkpoint's folder in the repository; default: `subfolder`.
            weights: Whether to fetch the weights.
            extras: Further files to fetch if they exist.

        Returns:
            The checkpoint's folder in the cache.

        Raises:
            WeightsError: As for `fetch`.
            ValueError: It is another type of model.
        """
        folder = folder or self.subfolder
        prefix = f"{folder}/" if folder else ""
        try:
            config = self.fetch(prefix + weight_files.CONFIG)
        except WeightsError as error:
            names = [
                name for name in of_repository(self.repo_id) if weight_files.is_pickle(str(get_entry(name).filename))
            ]
            if folder or not names:
                raise
            raise type(error)(
                f"Hub repository {self.repo_id!r} has files of weights without a {weight_files.CONFIG}. Load one by "
                f"its registry name: {', '.join(map(repr, names))}."
            ) from error
        weight_files.check_model_type(weight_files.read_object(config), str(config), self.repo_id)
        pinned = replace(self, revision=commit_of(config))
        for name in (weight_files.PREPROCESSOR, weight_files.CONVERSION, weight_files.CREDITS, *extras):
            pinned._fetch_if_there(prefix + name)
        if weights:
            pinned._fetch_weights(prefix)
        return config.parent

    def verify_cached(self) -> None:
        """Check the files that another library has downloaded into the cache, without asking the Hub.

        Raises:
            CorruptWeightsError: A file is damaged. It was removed, so that the next call downloads it again.
        """
        offline = replace(self, local_files_only=True)
        for path in self._cached_files():
            offline._verify(path, path.name)

    def discard_cached(self) -> None:
        """Remove the weights and settings of this revision from the cache, so that they are downloaded again."""
        for path in self._cached_files():
            self._discard(path)

    def _cached_files(self) -> list[Path]:
        """List the cached weights and settings at the top of the repository."""
        with contextlib.suppress(errors.HFValidationError):  # an invalid name has no files
            for name in (weight_files.CONFIG, weight_files.WEIGHTS):
                if isinstance(cached := self._cached(name), str):
                    paths = sorted(Path(cached).parent.iterdir())
                    return [path for path in paths if path.suffix in _MODEL_FILES and path.is_file()]
        return []

    def _verify(self, path: Path, filename: str, sha256: str | None = None) -> None:
        """Compare a cached file with the Hub's checksum, or else with `sha256`, and remove it if it is damaged."""
        try:
            if path.suffix == ".safetensors":
                weight_files.read_header(path)
            expected = self._published_digest(path, filename) or sha256
            if expected and (actual := digest(path, self.root, git=len(expected) == 40)) != expected:
                raise CorruptWeightsError(
                    f"{path} does not match the published file: its {path.stat().st_size} bytes have checksum "
                    f"{actual}, expected {expected}."
                )
        except CorruptWeightsError as error:
            self._discard(path)
            raise CorruptWeightsError(
                f"{error} The damaged file was removed from the cache; try again to download it."
            ) from error

    def _fetch_weights(self, prefix: str) -> None:
        single, index = (prefix + name for name in weight_files.weight_names(self.variant))
        known_sharded = isinstance(self._cached(index), str) and not isinstance(self._cached(single), str)
        if not known_sharded and self.fetch_if_published(single):
            return
        index_path = self.fetch_if_published(index)
        if index_path is None:
            raise MissingFromRepositoryError(self._no_safetensors_message())
        for name in weight_files.shard_names(index_path):
            self.fetch(prefix + name)

    def _fetch_if_there(self, filename: str) -> None:
        known = self._cached(filename)
        if known is not None and not isinstance(known, str):  # the cache records that the file does not exist
            return
        try:
            self.fetch_if_published(filename)
        except (WeightsNotFoundError, WeightsUnavailableError) as error:
            if filename.endswith(weight_files.PREPROCESSOR):  # other settings would give wrong results
                raise type(error)(f"The preprocessing settings of {self.repo_id!r} are unknown. {error}") from error

    def _cached(self, filename: str) -> Any:
        """Return a file's path in the cache, None if it is not cached, or a sentinel if it is known not to exist."""
        return try_to_load_from_cache(self.repo_id, filename, cache_dir=self.hub_cache, revision=self.revision)

    def _no_safetensors_message(self) -> str:
        message = f"Hub repository {self.repo_id!r} has {weight_files.neither_file(self.variant)}."
        names = of_repository(self.repo_id)
        if names:
            return f"{message} Load its weights by registry name: {', '.join(map(repr, names))}."
        with contextlib.suppress(Exception), limited_waits(0):  # the list is optional and must not hide the error
            filenames = HfApi(token=self.token).list_repo_files(self.repo_id, revision=self.revision)
            message += f" It contains: {', '.join(filenames[:12])}{', ...' if len(filenames) > 12 else ''}."
            for pickle in filter(weight_files.is_pickle, filenames):
                return (
                    f"{message} Pickled files are not loaded from a repository: if you trust {pickle}, download it "
                    f"and run `midway-hub convert {pickle} -o OUT`."
                )
        return message

    def _published_digest(self, path: Path, filename: str) -> str | None:
        """Return the Hub's checksum of a cached file, or None if it is unknown."""
        if path.is_symlink():  # the cache names a blob after the Hub's checksum
            name = path.readlink().name
            return name if _DIGEST.fullmatch(name) else None
        verified_before = cached_digest(path, self.root)
        if verified_before or self.offline:
            return verified_before
        commit = commit_of(path)
        with plain_errors(self.repo_id, filename, commit, self.hub_cache, offline=""):
            for file in HfApi(token=self.token).get_paths_info(self.repo_id, [filename], revision=commit):
                return getattr(getattr(file, "lfs", None), "sha256", None) or getattr(file, "blob_id", None)
        return None

    def _discard(self, path: Path) -> None:
        # A snapshot entry is a link to a blob, which may itself be a link into a store shared by repositories.
        forget_digest(path, self.root)
        while True:
            target = Path(os.path.normpath(path.parent / path.readlink())) if path.is_symlink() else None
            path.unlink(missing_ok=True)
            if target is None or not target.is_relative_to(self.hub_cache):
                return
            path = target


def commit_of(path: Path) -> str:
    """Return the commit of a cached file or folder, from its path."""
    return next(inner.name for inner in (path, *path.parents) if inner.parent.name == "snapshots")
