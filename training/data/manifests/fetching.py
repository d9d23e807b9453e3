"""Download the files of a manifest from servers that may stall, fail or limit the rate of requests."""

from collections.abc import Callable
from pathlib import Path

from midway_hub._utils.files.atomic import whole_file
from midway_hub._utils.retries import Failure, RetryPolicy
from midway_hub.media.download import FetchError, RateLimitError, TransientError, UnreachableError
from midway_hub.training.data.manifests import Row, urls_of

RETRIES = 4  # per file; one request in a thousand may fail on a healthy server
PATIENCE = 7200.0  # seconds per file; some rate limits are reset only once an hour
RATE_LIMIT_BACKOFF = 15.0  # seconds, if the server names no delay


class ServerError(ValueError):
    """A file could not be downloaded because its server keeps failing."""


def _classify(error: Exception) -> Failure | None:
    if isinstance(error, RateLimitError):
        return Failure(str(error), error.wait, backoff=RATE_LIMIT_BACKOFF, uses_retry=False)
    if isinstance(error, UnreachableError):
        return Failure(str(error), backoff=0.0)  # a stall has taken its time already
    return Failure(str(error)) if isinstance(error, TransientError) else None


def download_row[T](row: Row, get: Callable[..., T]) -> T:
    """Return the file of a row from the first of its URLs that has it. `get` is `fetch` or `cached_download`.

    Raises:
        ValueError: None has it; a `ServerError` if one of them may have it later.
        UnreachableError, RateLimitError: The server would not send any further file either.
    """
    errors = []
    for url in urls_of(row):
        try:
            return get(url, retry=RetryPolicy(RETRIES, PATIENCE, _classify))
        except RateLimitError as error:
            raise RateLimitError(f"{error}. Run the same command later to resume") from None
        except UnreachableError:
            raise
        except FetchError as error:
            errors.append(error)
    message = "; ".join(map(str, errors))
    if any(isinstance(error, TransientError) for error in errors):
        raise ServerError(message)
    raise ValueError(message)


def write_file(path: Path, content: bytes) -> None:
    """Write a file atomically, and create its folder."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with whole_file(path) as temporary:
        temporary.write_bytes(content)
