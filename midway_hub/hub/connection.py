"""Requests to the Hub: how long they may wait for it, whether it can be reached at all, and what went wrong."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from huggingface_hub import constants, errors, get_hf_file_metadata, get_session, hf_hub_url
from huggingface_hub.utils import hf_raise_for_status, tqdm

from midway_hub._progress import download_watcher
from midway_hub.media.download import PASSING, asked_to_wait
from midway_hub.registry import DEFAULT_MODEL, FLOW_MODEL

LONGEST_WAIT = 30.0  # seconds that all waits for the Hub may take together, in one download or in loading one encoder
REFUSALS = (401, 403)  # HTTP statuses
_UNREACHED = {"ConnectError", "ConnectTimeout", "ProxyError"}  # of the HTTP library that huggingface_hub happens to use


# What can go wrong between a name and its weights


class WeightsError(OSError):
    """Weights could not be had."""


class WeightsNotFoundError(WeightsError, FileNotFoundError):
    """There is no such path, repository, revision or file, or it is not in the cache while offline."""


class WeightsAccessError(WeightsError, PermissionError):
    """The repository is gated, private or disabled for this user."""


class WeightsUnavailableError(WeightsError, ConnectionError):
    """The Hub could not be reached or did not answer as a Hub does."""


class CorruptWeightsError(WeightsError, ValueError):
    """A file is truncated, damaged, or not what was published."""


class MissingFromRepositoryError(WeightsNotFoundError):
    """The repository was reached and does not hold the file."""


class FallbackWarning(UserWarning):
    """The default model could not be downloaded, and a toy model that is bundled with the package runs instead."""


@contextmanager
def plain_errors(repo_id: str, filename: str, revision: str | None, cache_dir: Path, *, offline: str) -> Iterator[None]:
    """Turn what huggingface_hub raises into an error that says what was seen and what to do, and bound its waits.

    `offline` says why the network may not be used; it is empty if it may.
    """
    hub, at = constants.ENDPOINT, f"revision {revision or constants.DEFAULT_REVISION!r}"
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
            f"{hub} could not be reached ({_reason(error)}) and {what} is not in the cache {cache_dir}. Check the "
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
            f"The download of {what} was interrupted ({_reason(error)}). Try again."
        ) from error


@contextmanager
def downloads(what: str) -> Iterator[None]:
    """Bound how long another library waits for the Hub while it loads `what`.

    Raises:
        WeightsUnavailableError: The Hub asked for more, and it could not be loaded without; the message says for what.
        WeightsAccessError: The Hub, or something in front of it, refused the request.
    """
    with limited_waits() as waits:
        try:
            yield
        except Exception as error:
            if waits.refused:
                raise _busy(f"{what} cannot be loaded", waits.refused) from error
            if (response := _refusal_behind(error)) is not None:
                raise _refused(what, response, "its repository") from error
            raise


def _http_error(error: errors.HfHubHTTPError, repo_id: str, what: str) -> WeightsError:
    if error.response.status_code in REFUSALS:
        return _refused(what, error.response, repr(repo_id))
    return _busy(f"{what} is not cached", _told(error.response))


def _refused(what: str, response: Any, repository: str) -> WeightsAccessError:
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
        f"may be blocking {constants.ENDPOINT}: set HF_ENDPOINT to a mirror, or run `midway-hub download NAME` on "
        "another machine, copy its Hugging Face cache (HF_HOME) here, and use --offline. These bundled checkpoints "
        f"need no download: {DEFAULT_MODEL}, {FLOW_MODEL}."
    )


def _refusal_behind(error: BaseException | None) -> Any:
    """Return the HTTP 401 or 403 response that caused another library's error, unless the Hub gave a reason for it."""
    while error is not None:
        if type(error) is errors.HfHubHTTPError and error.response.status_code in REFUSALS:
            return error.response
        error = error.__cause__
    return None


def _busy(what: str, answered: str) -> WeightsUnavailableError:
    return WeightsUnavailableError(
        f"{what}: the Hub at {constants.ENDPOINT} returned {answered}. Try again later; logging in with `hf auth "
        "login` raises the rate limit."
    )


def _told(response: Any) -> str:
    """Say what a Hub that cannot answer now answered, and for how long it asks to wait."""
    asked = asked_to_wait(response.status_code, response.headers)
    if asked is None:
        return f"HTTP {response.status_code}"
    why = "too many requests from this address or token" if response.status_code == 429 else "the server is busy"
    return f"HTTP {response.status_code} ({why}; retry after {asked:.0f} seconds)"


def _reason(error: BaseException) -> str:
    while error.__cause__ is not None:
        error = error.__cause__
    return f"{type(error).__name__}: {str(error).splitlines()[0] if str(error) else 'no further details'}"


# Waiting


@dataclass
class Waits:
    """What a block may still wait for the Hub, in seconds, and the answer that asked for more, in words."""

    left: float
    refused: str = ""
    _unasked: int = 0

    def count(self, response: Any) -> None:
        """Take the wait that huggingface_hub is about to make off what is left, or raise the answer as an error."""
        if response.status_code not in PASSING:
            return
        asked = asked_to_wait(response.status_code, response.headers)
        wait = min(8.0, 2.0**self._unasked) if asked is None else asked + 1  # unasked, it doubles its waits from 1 to 8
        self._unasked += asked is None
        if wait > self.left:
            self.refused = _told(response)
            response.read()
            hf_raise_for_status(response)
        self.left -= wait


_waits: ContextVar[Waits | None] = ContextVar("waits for the Hub", default=None)
_cache_alone: ContextVar[bool] = ContextVar("the Hub is not asked", default=False)


@contextmanager
def limited_waits(seconds: float = LONGEST_WAIT) -> Iterator[Waits]:
    """Bound how long huggingface_hub, and libraries that load through it, wait for a Hub that is busy.

    huggingface_hub asks again after 408, 429, 500, 502, 503 and 504, as late as the Hub says, which may be minutes each
    time. Inside the block, whose waits may take that many seconds together, an answer that asks for more than is left
    is raised as an HfHubHTTPError instead. Calls outside of it and in other threads are not affected.
    """
    _hook("response", _count)
    waits = Waits(seconds)
    before = _waits.set(waits)
    try:
        yield waits
    finally:
        _waits.reset(before)


@contextmanager
def cache_alone(wanted: bool = True) -> Iterator[None]:
    """Have libraries that load through huggingface_hub take what is cached, and ask nobody; in this thread alone."""
    _hook("request", _refuse)
    before = _cache_alone.set(wanted or _cache_alone.get())
    try:
        yield
    finally:
        _cache_alone.reset(before)


def _hook(event: str, call: Any) -> None:
    hooks = get_session().event_hooks
    if call not in hooks[event]:
        hooks[event].append(call)


def _count(response: Any) -> None:
    if (waits := _waits.get()) is not None:
        waits.count(response)


def _refuse(request: Any) -> None:
    if _cache_alone.get():
        raise errors.OfflineModeIsEnabled(f"{request.url} was not requested: only cached files are being used")


class Connectivity:
    """Whether there is a connection to the Hub, asked once per load.

    huggingface_hub tries a server that cannot be reached six times for every file that is not cached, and waits in
    between. A server that answers, or breaks off, is left to it.
    """

    def __init__(self) -> None:
        self._known: Exception | bool | None = None

    def need(self, repo_id: str, filename: str, revision: str | None, token: str | bool | None) -> None:
        """Ask for a file, unless the Hub was asked before; without a connection, raise a LocalEntryNotFoundError."""
        if self._known is None:
            self._known = True
            try:
                url = hf_hub_url(repo_id, filename, revision=revision)
                with limited_waits(0):
                    get_hf_file_metadata(url, token=token, timeout=constants.HF_HUB_ETAG_TIMEOUT)
            except Exception as error:
                if _UNREACHED & {kind.__name__ for kind in type(error).__mro__}:
                    self._known = error
        if isinstance(self._known, Exception):
            raise errors.LocalEntryNotFoundError("there is no connection to the Hub") from self._known


def hub_answers(token: str | bool | None = None) -> bool:
    """Return whether the Hub may be asked and answers, whatever it says."""
    if constants.HF_HUB_OFFLINE:
        return False
    try:
        Connectivity().need("timm/vit_small_patch16_224", "config.json", None, token)
    except errors.LocalEntryNotFoundError:
        return False
    return True


def watched(filename: str) -> dict[str, Any]:
    """Return what `hf_hub_download` needs to tell how far it is: nothing where nobody asked."""
    watcher = download_watcher(filename)
    if watcher is None:
        return {}
    tell = watcher

    class Telling(tqdm):
        """The Hub's own bar, which is silent without a terminal."""

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            self._arrived, self._size = int(kwargs.get("initial") or 0), int(kwargs.get("total") or 0)
            super().__init__(*args, **kwargs)

        def update(self, n: float | None = 1) -> bool | None:
            self._arrived += int(n or 0)
            tell(self._arrived, self._size)
            return super().update(n)

    return {"tqdm_class": Telling}
