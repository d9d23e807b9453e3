"""Download the files of a Hub repository into the Hugging Face cache, and verify their checksums."""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from huggingface_hub import (
    HfFileMetadata,
    constants,
    errors,
    get_hf_file_metadata,
    get_token,
    hf_hub_download,
    hf_hub_url,
    try_to_load_from_cache,
)
from huggingface_hub.utils import tqdm

from midway_hub._utils.files.caches import writable_cache
from midway_hub._utils.files.hashes import hashed_name
from midway_hub._utils.progress import download_watcher
from midway_hub._utils.retries import PASSING, Failure, RetryPolicy, asked_to_wait
from midway_hub._utils.version import __version__
from midway_hub.hub.cache import digest, own_cache, read_note, write_note
from midway_hub.hub.errors import (
    CorruptWeightsError,
    MissingFromRepositoryError,
    WeightsAccessError,
    WeightsError,
    WeightsNotFoundError,
    WeightsUnavailableError,
)
from midway_hub.hub.weight_files import read_header, shard_names
from midway_hub.registry import FLOW_MODEL

RETRIES = 5  # of a request to a busy Hub, for a file that is not cached
PATIENCE = 30.0  # seconds of waiting in all, per file
REFUSALS = (401, 403)  # HTTP statuses

_COMMIT = re.compile(r"[0-9a-f]{40}")
_CHECKSUM = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")  # git's id of a small file, sha256 of a large one
_download_lock = threading.Lock()


@dataclass(frozen=True)
class Repository:
    """One revision of a Hub repository, accessed through one cache. The attributes are as in `hf_hub_download`.

    If the default cache is read-only, downloads go to a temporary one, unless other files of the commit are `in_cache`.
    """

    repo_id: str
    revision: str | None = None
    cache_dir: str | os.PathLike[str] | None = None
    local_files_only: bool = False
    token: str | bool | None = None
    force_download: bool = False
    in_cache: bool = False

    @property
    def is_commit(self) -> bool:
        return _COMMIT.fullmatch(self.revision or "") is not None

    def fetch(self, filename: str) -> Path:
        """Return a file of the cache. Unless its commit is pinned, the Hub is asked whether it has a newer one.

        Raises:
            WeightsError: The file could not be obtained.
            CorruptWeightsError: It is damaged. It was removed, so that the next call downloads it again.
        """
        with _explained_errors(self, filename):
            cached = self._cached(filename)
            is_offline = self.local_files_only or constants.HF_HUB_OFFLINE
            is_settled = self.is_commit and cached is not None and not self.force_download
            path = cached if is_offline or is_settled else self._download(filename, cached)

        if path is None:
            cause = (
                "local_files_only=True" if self.local_files_only else "HF_HUB_OFFLINE or TRANSFORMERS_OFFLINE is set"
            )
            raise WeightsNotFoundError(
                f"Offline ({cause}), and {self._describe(filename)} is not in the cache {self._cache}. Load it once "
                "with network access, or point cache_dir= (or HF_HUB_CACHE) at a cache that contains it."
            )
        if not isinstance(path, str):
            raise MissingFromRepositoryError(f"Hub repository {self.repo_id!r} has no {filename} at {self._at}.")
        self._verify(Path(path), filename)
        return Path(path)

    def fetch_if_published(self, filename: str) -> Path | None:
        """Like `fetch`, but return None if the repository does not contain the file."""
        with suppress(MissingFromRepositoryError):
            return self.fetch(filename)
        return None

    def fetch_first(self, names: Sequence[str]) -> Path:
        """Fetch the first of some files that the repository contains; of an index, also the shards that it lists."""
        for name in sorted(names, key=lambda name: not isinstance(self._cached(name), str)):  # cached ones first
            if path := self.fetch_if_published(name):
                for shard in shard_names(path) if ".index." in name else ():
                    self.fetch(name.removesuffix(path.name) + shard)
                return path
        raise MissingFromRepositoryError(f"Hub repository {self.repo_id!r} has neither {' nor '.join(names)}.")

    def pinned_to(self, path: Path) -> Repository:
        """Return this repository at the commit of a fetched file, so that further files belong to that one."""
        return replace(self, revision=commit_of(path), in_cache=path.is_relative_to(self._cache))

    def _cached(self, filename: str) -> Any:
        """Return a file's path in the cache, None if it is not cached, or a sentinel if it is known not to exist."""
        return try_to_load_from_cache(self.repo_id, filename, self._cache, self.revision)

    def _download(self, filename: str, cached: Any) -> Any:
        """Download a file unless `cached` is up to date or the Hub does not answer; the result is as for `_cached`."""
        try:
            metadata = self._ask(filename, retries=RETRIES if cached is None else 0)
        except errors.EntryNotFoundError:
            pass  # `hf_hub_download` records this in the cache, for offline use
        except errors.RevisionNotFoundError:
            raise
        except (OSError, errors.HTTPError):
            if cached is None or self.force_download:
                raise
            return cached
        else:
            if isinstance(cached, str) and commit_of(Path(cached)) == metadata.commit_hash and not self.force_download:
                return cached
            write_note(self._checksum_note(str(metadata.commit_hash), filename), {"checksum": metadata.etag})

        with _plain_http():
            return hf_hub_download(
                self.repo_id,
                filename,
                revision=self.revision,
                cache_dir=self._cache if self.cache_dir is not None or self.in_cache else writable_cache(self._cache),
                force_download=self.force_download,
                token=self._token,
                library_name="midway_hub",
                library_version=__version__,
                **_progress_options(filename),
            )

    def _ask(self, filename: str, retries: int) -> HfFileMetadata:
        """Request a file's commit and checksum.

        huggingface_hub would retry for half a minute without a connection, and wait as long as a busy Hub asks it to.
        """
        url = hf_hub_url(self.repo_id, filename, revision=self.revision)
        request = partial(get_hf_file_metadata, url, token=self._token, timeout=constants.HF_HUB_ETAG_TIMEOUT)
        return RetryPolicy(retries, PATIENCE, _classify).run(request)

    def _verify(self, path: Path, filename: str) -> None:
        """Compare a file with the checksum that the Hub gave at its download, and remove it if it is damaged."""
        expected = str(read_note(self._checksum_note(commit_of(path), filename)).get("checksum"))
        try:
            if path.suffix == ".safetensors":  # all that can be checked of a file that another library downloaded
                read_header(path)
            if _CHECKSUM.fullmatch(expected) and digest(path, self._root, git=len(expected) == 40) != expected:
                raise CorruptWeightsError(
                    f"{path} does not match the published file: its {path.stat().st_size} bytes do not have the "
                    f"checksum {expected}."
                )
        except CorruptWeightsError as error:
            if path.resolve().is_relative_to(self._cache):  # the file that it links to
                path.resolve().unlink(missing_ok=True)
            path.unlink(missing_ok=True)
            raise CorruptWeightsError(
                f"{error} The damaged file was removed from the cache; try again to download it."
            ) from error

    def _checksum_note(self, commit: str, filename: str) -> Path:
        return self._root / "checksums" / f"{hashed_name(f'{self.repo_id}/{commit}/{filename}')}.json"

    @property
    def _root(self) -> Path:
        return own_cache(self.cache_dir)

    @property
    def _cache(self) -> Path:
        return Path(constants.HF_HUB_CACHE if self.cache_dir is None else self.cache_dir).expanduser().resolve()

    @property
    def _token(self) -> str | bool | None:
        """The token to send: none if the stored one cannot be read, as in a closed home folder."""
        with suppress(OSError):
            return self.token if self.token is not None or get_token() else None
        return False

    @property
    def _at(self) -> str:
        return f"revision {self.revision or constants.DEFAULT_REVISION!r}"

    def _describe(self, filename: str) -> str:
        return f"{filename} of Hub repository {self.repo_id!r} at {self._at}"


def commit_of(path: Path) -> str:
    """Return the commit of a cached file or folder, after which huggingface_hub names the folder of a snapshot."""
    return next(part for part in reversed(path.parts) if _COMMIT.fullmatch(part))


@contextmanager
def _plain_http() -> Iterator[None]:
    """Download without Xet, whose host firewalls may block. huggingface_hub has only a process-wide switch for this."""
    with _download_lock:
        before = constants.HF_HUB_DISABLE_XET
        constants.HF_HUB_DISABLE_XET = True
        try:
            yield
        finally:
            constants.HF_HUB_DISABLE_XET = before


def _progress_options(filename: str) -> dict[str, Any]:
    """Return the arguments that make `hf_hub_download` report its progress; empty if there is no watcher."""
    report = download_watcher(filename)
    if report is None:
        return {}

    class ReportingBar(tqdm):
        """The Hub's progress bar, which is silent without a terminal, extended to report to the watcher."""

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            self._received = int(kwargs.get("initial") or 0)
            self._size = int(kwargs.get("total") or 0)
            super().__init__(*args, **kwargs)

        def update(self, n: float | None = 1) -> bool | None:
            self._received += int(n or 0)
            report(self._received, self._size)  # type: ignore[misc]
            return super().update(n)

    return {"tqdm_class": ReportingBar}


# Errors


def _classify(error: Exception) -> Failure | None:
    """Retry only if the Hub is busy; without a connection, fail at once."""
    if not isinstance(error, errors.HfHubHTTPError) or error.response.status_code not in PASSING:
        return None
    status = error.response.status_code
    return Failure(f"the Hub returned HTTP {status}", asked_to_wait(status, error.response.headers))


@contextmanager
def _explained_errors(repository: Repository, filename: str) -> Iterator[None]:
    """Translate huggingface_hub's errors into ones that give the cause and a remedy."""
    hub = constants.ENDPOINT
    repo_id = repository.repo_id
    what = repository._describe(filename)
    try:
        yield
    except errors.GatedRepoError as error:
        raise WeightsAccessError(
            f"Hub repository {repo_id!r} is gated. Accept its terms at {hub}/{repo_id}, then log in with "
            "`hf auth login` or pass token=."
        ) from error
    except errors.RepositoryNotFoundError as error:
        raise WeightsNotFoundError(
            f"There is no Hub repository {repo_id!r} at {hub} (or it is private), and no file or folder of that name "
            f"in {Path.cwd()}. Check the spelling; for a private repository, log in with `hf auth login` or pass "
            "token=."
        ) from error
    except errors.RevisionNotFoundError as error:
        raise WeightsNotFoundError(
            f"Hub repository {repo_id!r} has no {repository._at}. Its branches, tags and commits are listed at "
            f"{hub}/{repo_id}/commits/main."
        ) from error
    except errors.RemoteEntryNotFoundError as error:
        raise MissingFromRepositoryError(
            f"Hub repository {repo_id!r} has no {filename} at {repository._at}."
        ) from error
    except errors.HfHubHTTPError as error:
        raise _status_error(error.response, what) from error
    except errors.HFValidationError as error:
        raise ValueError(f"{repo_id!r} is not a valid Hub repository id; expected 'owner/name': {error}") from error
    except (OSError, errors.HTTPError) as error:
        cause = f"{type(error).__name__}: {error}".splitlines()[0]
        if "Consistency check failed" in cause:
            raise CorruptWeightsError(f"The download of {what} is incomplete ({cause}); try again.") from error
        if isinstance(error, OSError) and error.errno is not None:
            raise WeightsError(error.errno, f"{error.strerror} while storing {what}", error.filename) from error
        raise WeightsUnavailableError(
            f"{hub} could not be reached ({cause}) and {what} is not in the cache {repository._cache}. Check the "
            "connection and try again."
        ) from error


def _status_error(response: Any, what: str) -> WeightsError:
    """Explain an HTTP status. For a refusal, a token is blamed only if one was sent."""
    status = response.status_code
    if status not in REFUSALS:
        wait = asked_to_wait(status, response.headers)
        delay = "" if wait is None else f" (retry after {wait:.0f} seconds)"
        return WeightsUnavailableError(
            f"{what} is not cached: the Hub at {constants.ENDPOINT} returned HTTP {status}{delay}. Try again later; "
            "logging in with `hf auth login` raises the rate limit."
        )

    cause = "No token was sent: if the repository is private or gated, log in with `hf auth login`."
    if "authorization" in response.request.headers:
        cause = "The token is invalid, has expired, or has no read access: log in again, or pass another token=."
    return WeightsAccessError(
        f"The Hub denied access to {what} (HTTP {status}). {cause} If it is public, a proxy or firewall may be "
        f"blocking {constants.ENDPOINT}: set HF_ENDPOINT to a mirror, or get the model with `midway-hub download` on "
        f"another machine, copy its Hugging Face cache (HF_HOME) here, and use --offline. For flow and tracks, "
        f"{FLOW_MODEL} needs no download."
    )
