"""Requests to the Hub: bounded waits, a connectivity check, and readable errors."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from huggingface_hub import constants, errors, get_hf_file_metadata, get_session, get_token, hf_hub_url
from huggingface_hub.utils import hf_raise_for_status, tqdm

from midway_hub._utils.progress import download_watcher
from midway_hub.media.download import PASSING, asked_to_wait
from midway_hub.registry import FLOW_MODEL

LONGEST_WAIT = 30.0  # total seconds to wait for a busy Hub, per download or per encoder that is loaded
REFUSALS = (401, 403)  # HTTP statuses
# Matched by class name, since the HTTP library depends on the version of huggingface_hub.
_CONNECTION_ERRORS = {"ConnectError", "ConnectTimeout", "ProxyError"}


# Errors


class WeightsError(OSError):
    """Weights could not be obtained."""


class WeightsNotFoundError(WeightsError, FileNotFoundError):
    """There is no such path, repository, revision or file, or it is not in the cache while offline."""


class WeightsAccessError(WeightsError, PermissionError):
    """The repository is gated, private or disabled for this user."""


class WeightsUnavailableError(WeightsError, ConnectionError):
    """The Hub could not be reached, or its response was unusable."""


class CorruptWeightsError(WeightsError, ValueError):
    """A file is truncated, damaged, or not what was published."""


class MissingFromRepositoryError(WeightsNotFoundError):
    """The repository was reached, but does not contain the file."""


class FallbackWarning(UserWarning):
    """The default model could not be downloaded, so points are tracked with the bundled flow model instead."""


@contextmanager
def plain_errors(repo_id: str, filename: str, revision: str | None, cache_dir: Path, *, offline: str) -> Iterator[None]:
    """Translate huggingface_hub's errors into ones that give the cause and a remedy, and bound its waits.

    Args:
        offline: The reason why the network must not be used; empty if it may be used.
    """
    hub = constants.ENDPOINT
    at = f"revision {revision or constants.DEFAULT_REVISION!r}"
    what = f"{filename} of Hub repository {repo_id!r} at {at}"
    try:
        with limited_waits():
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
            f"Hub repository {repo_id!r} has no {at}. Its branches, tags and commits are listed at "
            f"{hub}/{repo_id}/commits/main."
        ) from error
    except errors.LocalEntryNotFoundError as error:
        if offline:
            raise WeightsNotFoundError(
                f"Offline ({offline}), and {what} is not in the cache {cache_dir}. Load it once with network access, "
                "or point cache_dir= (or HF_HUB_CACHE) at a cache that contains it."
            ) from error
        if isinstance(error.__cause__, errors.HfHubHTTPError):
            raise _http_error(error.__cause__, repo_id, what) from error
        raise WeightsUnavailableError(
            f"{hub} could not be reached ({_root_cause(error)}) and {what} is not in the cache {cache_dir}. Check the "
            "connection and try again."
        ) from error
    except errors.EntryNotFoundError as error:
        raise MissingFromRepositoryError(f"Hub repository {repo_id!r} has no {filename} at {at}.") from error
    except errors.HfHubHTTPError as error:
        raise _http_error(error, repo_id, what) from error
    except errors.HFValidationError as error:
        raise ValueError(f"{repo_id!r} is not a valid Hub repository id; expected 'owner/name': {error}") from error
    except WeightsError:
        raise
    except (OSError, errors.HTTPError) as error:
        if "Consistency check failed" in str(error):
            raise CorruptWeightsError(
                f"The download of {what} is incomplete: {str(error).splitlines()[0]} The partial file was discarded; "
                "try again."
            ) from error
        if isinstance(error, OSError) and error.errno is not None:
            raise WeightsError(error.errno, f"{error.strerror} while storing {what}", error.filename) from error
        raise WeightsUnavailableError(
            f"The download of {what} was interrupted ({_root_cause(error)}). Try again."
        ) from error


@contextmanager
def downloads(what: str) -> Iterator[None]:
    """Bound how long another library waits for the Hub while it loads `what`.

    Raises:
        WeightsUnavailableError: Loading failed because the Hub asked for a longer wait.
        WeightsAccessError: The Hub, or a proxy in front of it, refused the request.
    """
    with limited_waits() as budget:
        try:
            yield
        except Exception as error:
            if budget.refused:
                raise _busy_error(f"{what} cannot be loaded", budget.refused) from error
            if (response := _find_refusal(error)) is not None:
                raise _access_error(what, response, "its repository") from error
            raise


def _http_error(error: errors.HfHubHTTPError, repo_id: str, what: str) -> WeightsError:
    if error.response.status_code in REFUSALS:
        return _access_error(what, error.response, repr(repo_id))
    return _busy_error(f"{what} is not cached", _describe_response(error.response))


def _access_error(what: str, response: Any, repository: str) -> WeightsAccessError:
    """Explain HTTP 401 or 403; a token is blamed only if one was sent."""
    if "authorization" in response.request.headers:
        cause = (
            f"The token is invalid, has expired, or has no read access to {repository}: log in with `hf auth login` "
            "or pass another token=."
        )
    else:
        cause = "No token was sent: if the repository is private or gated, log in with `hf auth login`."
    return WeightsAccessError(
        f"The Hub denied access to {what} (HTTP {response.status_code}). {cause} If it is public, a proxy or firewall "
        f"may be blocking {constants.ENDPOINT}: set HF_ENDPOINT to a mirror, or get the model with `midway-hub "
        "download` on another machine, copy its Hugging Face cache (HF_HOME) here, and use --offline. For flow and "
        f"tracks, {FLOW_MODEL} needs no download."
    )


def _find_refusal(error: BaseException | None) -> Any:
    """Return the HTTP 401 or 403 response that caused another library's error, unless the Hub gave a reason for it."""
    while error is not None:
        if type(error) is errors.HfHubHTTPError and error.response.status_code in REFUSALS:
            return error.response
        error = error.__cause__
    return None


def _busy_error(what: str, response: str) -> WeightsUnavailableError:
    return WeightsUnavailableError(
        f"{what}: the Hub at {constants.ENDPOINT} returned {response}. Try again later; logging in with `hf auth "
        "login` raises the rate limit."
    )


def _describe_response(response: Any) -> str:
    """Describe the response of a busy Hub: its status, and the delay that it asks for."""
    retry_after = asked_to_wait(response.status_code, response.headers)
    if retry_after is None:
        return f"HTTP {response.status_code}"
    reason = "too many requests from this address or token" if response.status_code == 429 else "the server is busy"
    return f"HTTP {response.status_code} ({reason}; retry after {retry_after:.0f} seconds)"


def _root_cause(error: BaseException) -> str:
    while error.__cause__ is not None:
        error = error.__cause__
    return f"{type(error).__name__}: {str(error).splitlines()[0] if str(error) else 'no further details'}"


# Waiting


@dataclass
class WaitBudget:
    """The time that a block may still wait for the Hub.

    Attributes:
        left: Remaining seconds.
        refused: Description of the response that exceeded the budget, if any.
    """

    left: float
    refused: str = ""
    _unasked: int = 0  # number of retries for which the Hub named no delay

    def charge(self, response: Any) -> None:
        """Subtract huggingface_hub's next wait from the budget; if it does not fit, raise the response as an error."""
        if response.status_code not in PASSING:
            return
        retry_after = asked_to_wait(response.status_code, response.headers)
        # If the Hub names no delay, huggingface_hub backs off exponentially from 1 to 8 seconds.
        wait = min(8.0, 2.0**self._unasked) if retry_after is None else retry_after + 1
        self._unasked += retry_after is None
        if wait > self.left:
            self.refused = _describe_response(response)
            response.read()
            hf_raise_for_status(response)
        self.left -= wait


_wait_budget: ContextVar[WaitBudget | None] = ContextVar("waits for the Hub", default=None)
_cache_only: ContextVar[bool] = ContextVar("the Hub is not asked", default=False)


@contextmanager
def limited_waits(seconds: float = LONGEST_WAIT) -> Iterator[WaitBudget]:
    """Bound how long huggingface_hub, and libraries that load through it, wait for a busy Hub.

    huggingface_hub retries after HTTP 408, 429, 500, 502, 503 and 504 with the delay that the Hub asks for, which can
    be minutes each time. Inside the block, these waits may add up to `seconds`; a response that would exceed this is
    raised as an HfHubHTTPError instead. Calls outside the block and in other threads are not affected.
    """
    _add_hook("response", _charge_wait)
    budget = WaitBudget(seconds)
    reset_token = _wait_budget.set(budget)
    try:
        yield budget
    finally:
        _wait_budget.reset(reset_token)


@contextmanager
def cache_alone(wanted: bool = True) -> Iterator[None]:
    """Make libraries that load through huggingface_hub use only cached files. Other threads are not affected."""
    _add_hook("request", _block_request)
    reset_token = _cache_only.set(wanted or _cache_only.get())
    try:
        yield
    finally:
        _cache_only.reset(reset_token)


def _add_hook(event: str, callback: Any) -> None:
    hooks = get_session().event_hooks
    if callback not in hooks[event]:
        hooks[event].append(callback)


def _charge_wait(response: Any) -> None:
    if (budget := _wait_budget.get()) is not None:
        budget.charge(response)


def _block_request(request: Any) -> None:
    if _cache_only.get():
        raise errors.OfflineModeIsEnabled(f"{request.url} was not requested: only cached files are being used")


class Connectivity:
    """Checks once per load whether the Hub can be reached.

    If it cannot, huggingface_hub would try six times for every uncached file, with waits in between. A server that
    responds or drops the connection counts as reachable, and is left to huggingface_hub.
    """

    def __init__(self) -> None:
        self._status: Exception | bool | None = None  # None: not checked yet; True: reachable

    def need(self, repo_id: str, filename: str, revision: str | None, token: str | bool | None) -> None:
        """Require a connection to the Hub. The first call requests a file's metadata; later calls reuse the result.

        Raises:
            LocalEntryNotFoundError: There is no connection.
        """
        if self._status is None:
            self._status = True
            try:
                url = hf_hub_url(repo_id, filename, revision=revision)
                with limited_waits(0):
                    get_hf_file_metadata(url, token=token, timeout=constants.HF_HUB_ETAG_TIMEOUT)
            except Exception as error:
                if _CONNECTION_ERRORS & {kind.__name__ for kind in type(error).__mro__}:
                    self._status = error
        if isinstance(self._status, Exception):
            raise errors.LocalEntryNotFoundError("there is no connection to the Hub") from self._status


def usable_token(token: str | bool | None) -> str | bool | None:
    """Return `token`, or False in place of None if the stored one cannot be read, as in a closed home folder."""
    if token is None and not os.access(constants.HF_TOKEN_PATH, os.R_OK):
        try:
            get_token()  # it prefers HF_TOKEN, and tolerates a missing file
        except OSError:
            return False
    return token


def hub_answers(repo_id: str, revision: str | None = None, token: str | bool | None = None) -> bool:
    """Return whether offline mode is off and the Hub responds, with any status, to a request for a repository."""
    if constants.HF_HUB_OFFLINE:
        return False
    try:
        Connectivity().need(repo_id, "config.json", revision, token)
    except errors.LocalEntryNotFoundError:
        return False
    return True


def progress_options(filename: str) -> dict[str, Any]:
    """Return the arguments that make `hf_hub_download` report its progress; empty if there is no watcher."""
    watcher = download_watcher(filename)
    if watcher is None:
        return {}
    report = watcher

    class ReportingBar(tqdm):
        """The Hub's progress bar, which is silent without a terminal, extended to report to the watcher."""

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            self._received = int(kwargs.get("initial") or 0)
            self._size = int(kwargs.get("total") or 0)
            super().__init__(*args, **kwargs)

        def update(self, n: float | None = 1) -> bool | None:
            self._received += int(n or 0)
            report(self._received, self._size)
            return super().update(n)

    return {"tqdm_class": ReportingBar}
