"""Download the files of a Hub repository into the Hugging Face cache, and verify their checksums.

The cached reference of a branch such as `main` is updated only after all files of the new commit have arrived.
"""

import os
import re
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from huggingface_hub import (
    constants,
    errors,
    get_session,
    get_token,
    hf_hub_download,
    hf_hub_url,
    try_to_load_from_cache,
)
from huggingface_hub.utils import build_hf_headers, hf_raise_for_status, tqdm

from midway_hub._utils.files.addresses import local_path
from midway_hub._utils.files.atomic import write_text
from midway_hub._utils.files.caches import writable_cache
from midway_hub._utils.files.hashes import hashed_name
from midway_hub._utils.progress import download_watcher
from midway_hub._utils.retries import PASSING, Failure, RetryPolicy, asked_to_wait
from midway_hub._utils.urls import redact_urls, server_of, without_secrets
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

RETRIES = 5  # of a request to a busy server, for a file that is not cached
PATIENCE = 30.0  # seconds of waiting in all, per request
REFUSALS = (401, 403)  # HTTP statuses
MAX_TIMEOUT = 86_400  # seconds; httpx2 raises an OverflowError for more than 24 days
MAX_REDIRECTS = 5
MAX_REASON = 300  # characters of a server's message that an error quotes
REMOVED = "The damaged file was removed from the cache; try again to download it."

_COMMIT = re.compile(r"[0-9a-f]{40}")
_SHA256 = re.compile(r"[0-9a-f]{64}")
_CHECKSUM = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")  # git's id of a small file, sha256 of a large one
_download_lock = threading.Lock()

# These settings take precedence over any argument, also in the requests that transformers makes for us.
constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, MAX_TIMEOUT)
constants.HF_HUB_DOWNLOAD_TIMEOUT = min(constants.HF_HUB_DOWNLOAD_TIMEOUT, MAX_TIMEOUT)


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

        Offline, a branch still means its earlier commit until `advance_to` is called.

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
        self._verify(Path(path))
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

    def advance_to(self, path: Path) -> None:
        """Let this branch or tag mean the commit of a fetched file offline. Call it once a model has all its files."""
        if path.is_relative_to(self._cache):
            self._write_ref(commit_of(path))

    def remove_if_unverified(self, path: Path) -> bool:
        """Remove a fetched file unless it was compared with a published checksum; return whether it was removed."""
        if self._published_checksum(path) is not None:
            return False
        self._remove(path)
        return True

    def _cached(self, filename: str) -> Any:
        """Return a file's path in the cache, None if it is not cached, or a sentinel if it is known not to exist."""
        return try_to_load_from_cache(self.repo_id, filename, self._cache, self.revision)

    def _download(self, filename: str, cached: Any) -> Any:
        """Download a file unless `cached` is up to date or the Hub does not answer; the result is as for `_cached`."""
        policy = RetryPolicy(RETRIES, PATIENCE, _classify)
        try:
            headers = replace(policy, retries=RETRIES if cached is None else 0).run(partial(self._ask, filename))
        except errors.RevisionNotFoundError:
            raise
        except OSError, errors.HTTPError:
            if cached is None or self.force_download:
                raise
            return cached

        commit = headers.get(constants.HUGGINGFACE_HEADER_X_REPO_COMMIT, "")
        if isinstance(cached, str) and commit_of(Path(cached)) == commit and not self.force_download:
            return cached
        if not _COMMIT.fullmatch(commit):  # huggingface_hub explains that this is no Hub
            return policy.run(partial(self._transfer, filename, self.revision))
        if not os.access(self._ref, os.F_OK):
            self._write_ref(commit)

        # Only the Hub's own header is a checksum. A plain ETag is opaque, whatever it looks like.
        note = self._checksum_note(commit, filename)
        checksum = _CHECKSUM.fullmatch(headers.get(constants.HUGGINGFACE_HEADER_X_LINKED_ETAG, "").strip('W/"'))
        write_note(note, {"checksum": checksum and checksum[0]})
        path = policy.run(partial(self._transfer, filename, commit))

        # That of many mirrors is the sha256, though, so a file that differs from it gets a second transfer.
        etag = headers.get("ETag", "").strip('W/"')
        if checksum is None and _SHA256.fullmatch(etag):
            if digest(Path(path), self._root) != etag:
                path = policy.run(partial(replace(self, force_download=True)._transfer, filename, commit))
            if digest(Path(path), self._root) == etag:
                write_note(note, {"checksum": etag})
        return path

    def _ask(self, filename: str) -> Mapping[str, str]:
        """Return the headers that give the current commit, and the file's checksum if the file exists.

        `get_hf_file_metadata` does not tell a checksum from an ETag.
        """
        session = get_session()
        url = hf_hub_url(self.repo_id, filename, revision=self.revision)
        headers = build_hf_headers(token=self._token)
        response = session.head(url, headers=headers, timeout=constants.HF_HUB_ETAG_TIMEOUT, follow_redirects=False)
        for _ in range(MAX_REDIRECTS):  # as of a renamed repository
            if response.next_request is not None and constants.HUGGINGFACE_HEADER_X_REPO_COMMIT not in response.headers:
                response = session.send(response.next_request, follow_redirects=False)
        with suppress(errors.RemoteEntryNotFoundError):  # `hf_hub_download` records this in the cache, for offline use
            hf_raise_for_status(response)
        return response.headers

    def _transfer(self, filename: str, commit: str | None) -> str:
        """Download a file by its commit. Given a branch, huggingface_hub would move it before the file has arrived."""
        with _plain_http():
            return hf_hub_download(
                self.repo_id,
                filename,
                revision=commit,
                cache_dir=self._cache if self.cache_dir is not None or self.in_cache else writable_cache(self._cache),
                force_download=self.force_download,
                token=self._token,
                library_name="midway_hub",
                library_version=__version__,
                **_progress_options(filename),
            )

    def _write_ref(self, commit: str) -> None:
        with suppress(OSError):  # the cache may be read-only
            if not self.is_commit and not (self._ref.exists() and self._ref.read_text(encoding="utf-8") == commit):
                self._ref.parent.mkdir(parents=True, exist_ok=True)
                write_text(self._ref, commit)

    def _verify(self, path: Path) -> None:
        """Compare a file with its published checksum, or else with what first arrived; remove it if it is damaged."""
        note_path = self._note_of(path)
        note = read_note(note_path)
        expected = self._published_checksum(path) or note.get("received")
        try:
            if path.suffix == ".safetensors":
                read_header(path)
            if expected is not None and digest(path, self._root, git=len(expected) == 40) != expected:
                raise CorruptWeightsError(
                    f"{path} does not match the published file: its {path.stat().st_size} bytes do not have the "
                    f"checksum {expected}."
                )
        except CorruptWeightsError as error:
            self._remove(path)
            raise CorruptWeightsError(f"{error} {REMOVED}") from error
        if note and expected is None:
            write_note(note_path, {"checksum": None, "received": digest(path, self._root)})

    def _published_checksum(self, path: Path) -> str | None:
        """Return the checksum that the Hub gave. Of another library's download, it is the name of the cache's blob."""
        if note := read_note(self._note_of(path)):
            checksum = _CHECKSUM.fullmatch(str(note.get("checksum")))
        else:
            checksum = _SHA256.fullmatch(_blob_of(path).name)
        return checksum[0] if checksum else None

    def _remove(self, path: Path) -> None:
        """Remove a file of a snapshot, and what it links to within the cache."""
        blob = _blob_of(path)
        for file in (path.resolve(), blob.parent.resolve() / blob.name):
            if file.is_relative_to(self._cache):
                file.unlink(missing_ok=True)
        path.unlink(missing_ok=True)

    def _note_of(self, path: Path) -> Path:
        commit = commit_of(path)
        return self._checksum_note(commit, path.as_posix().rpartition(f"/{commit}/")[2])

    def _checksum_note(self, commit: str, filename: str) -> Path:
        return self._root / "checksums" / f"{hashed_name(f'{self.repo_id}/{commit}/{filename}')}.json"

    @property
    def _ref(self) -> Path:
        """The file in which the cache records the commit of this branch or tag."""
        folder = self._cache / f"models--{self.repo_id.replace('/', '--')}"
        return folder / "refs" / (self.revision or constants.DEFAULT_REVISION)

    @property
    def _root(self) -> Path:
        return own_cache(self.cache_dir)

    @property
    def _cache(self) -> Path:
        return local_path(constants.HF_HUB_CACHE if self.cache_dir is None else self.cache_dir).resolve()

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


def _blob_of(path: Path) -> Path:
    """Return what a file of a snapshot links to directly; the file itself in a cache without links."""
    return path.parent / path.readlink() if path.is_symlink() else path


class _BusyError(Exception):
    """A response with a status in `PASSING`. huggingface_hub does not catch this type, so it does not retry."""

    def __init__(self, response: Any) -> None:
        self.response = response


@contextmanager
def _plain_http() -> Iterator[None]:
    """Download without Xet, whose host firewalls may block, and without waiting as long as a busy server asks.

    huggingface_hub has no arguments for these, only a process-wide switch and the event hooks of its client.
    """
    thread = threading.get_ident()

    def stop_if_busy(response: Any) -> None:
        if response.status_code in PASSING and threading.get_ident() == thread:
            response.read()
            raise _BusyError(response)

    with _download_lock:
        hooks = get_session().event_hooks
        before = constants.HF_HUB_DISABLE_XET, hooks["response"]
        constants.HF_HUB_DISABLE_XET = True
        hooks["response"] = [*hooks["response"], stop_if_busy]
        try:
            yield
        except _BusyError as error:
            hf_raise_for_status(error.response)
        except errors.LocalEntryNotFoundError as error:  # it hides why the request failed
            raise error.__cause__ or error from None
        finally:
            constants.HF_HUB_DISABLE_XET, hooks["response"] = before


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
    """Retry only if the server is busy; without a connection, fail at once."""
    if not isinstance(error, errors.HfHubHTTPError) or error.response.status_code not in PASSING:
        return None
    return Failure(_describe_response(error), asked_to_wait(error.response.status_code, error.response.headers))


def _describe_response(error: errors.HfHubHTTPError) -> str:
    """Return the server, its status and its own message. The rest of the URL may contain a signature."""
    response = error.response
    wait = asked_to_wait(response.status_code, response.headers)
    delay = "" if wait is None else f" (retry after {wait:.0f} seconds)"
    reason = redact_urls(" ".join((error.server_message or "").split()))[:MAX_REASON]
    quote = f': "{reason}"' if reason else ""
    return f"{server_of(str(response.url))} returned HTTP {response.status_code}{delay}{quote}"


@contextmanager
def _explained_errors(repository: Repository, filename: str) -> Iterator[None]:
    """Translate huggingface_hub's errors into ones that name the file, the server and its reason."""
    what = repository._describe(filename)
    try:
        yield
    except errors.RemoteEntryNotFoundError as error:
        raise MissingFromRepositoryError(
            f"Hub repository {repository.repo_id!r} has no {filename} at {repository._at}."
        ) from error
    except errors.HfHubHTTPError as error:
        kind, advice = _kind_and_advice(error, repository)
        raise kind(f"{what} could not be downloaded: {_describe_response(error)}. {advice}") from error
    except errors.HFValidationError as error:
        raise ValueError(
            f"{repository.repo_id!r} is not a valid Hub repository id; expected 'owner/name': {error}"
        ) from error
    except (OSError, errors.HTTPError) as error:
        cause = redact_urls(f"{type(error).__name__}: {error}".splitlines()[0])
        if "Consistency check failed" in cause:
            raise CorruptWeightsError(f"The download of {what} is incomplete ({cause}); try again.") from error
        if isinstance(error, OSError) and error.errno is not None:
            raise WeightsError(error.errno, f"{error.strerror} while storing {what}", error.filename) from error
        url = constants.ENDPOINT if isinstance(error, OSError) else str(error.request.url)  # type: ignore[attr-defined]
        raise WeightsUnavailableError(
            f"{server_of(url)} could not be reached ({cause}) and {what} is not in the cache {repository._cache}. "
            "Check the connection and try again."
        ) from error


def _kind_and_advice(error: errors.HfHubHTTPError, repository: Repository) -> tuple[type[WeightsError], str]:
    """Return our type for an HTTP error, and what the user can do. The cause is left to the server's message."""
    page = f"{without_secrets(constants.ENDPOINT)}/{repository.repo_id}"
    if isinstance(error, errors.GatedRepoError):
        return WeightsAccessError, f"It is gated: see {page}, and log in with `hf auth login` or pass token=."
    if isinstance(error, errors.RepositoryNotFoundError):
        return WeightsNotFoundError, (
            f"There is no file or folder of that name in {Path.cwd()} either. Check the spelling; for a private "
            "repository, log in with `hf auth login` or pass token=."
        )
    if isinstance(error, errors.RevisionNotFoundError):
        return WeightsNotFoundError, f"It has no {repository._at}; see {page}/commits/main."
    if error.response.status_code in PASSING:
        return WeightsUnavailableError, "Try again later."
    return WeightsAccessError if error.response.status_code in REFUSALS else WeightsUnavailableError, (
        "To load it another way, set HF_ENDPOINT to a mirror, or run `midway-hub download` on another machine, copy "
        f"its HF_HOME here, and use --offline. For flow and tracks, {FLOW_MODEL} needs no download."
    )
