"""Downloads over HTTP, with a deadline and a limit of size. Their content is checked while it arrives."""

import io
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import IO
from urllib.parse import urljoin, urlsplit

import requests
from urllib3.exceptions import HTTPError, ProtocolError
from urllib3.exceptions import TimeoutError as SocketTimeout

from midway_hub._utils.progress import download_watcher
from midway_hub._utils.retries import PASSING, Failure, RetryPolicy, asked_to_wait
from midway_hub._utils.urls import redact_urls, without_secrets
from midway_hub.media.signatures import HEAD_BYTES, signature_of

MAX_BYTES = 64 * 2**20
MAX_REDIRECTS = 5
_SOCKET_TIMEOUT = 10.0
_CHUNK_BYTES = 64 * 2**10
_ANY_FILE_TYPES = ("", "application/octet-stream", "binary/octet-stream", "application/x-binary")
_LFS_POINTER = b"version https://git-lfs"
_ADVICE = "download the file and pass its path"

_session: ContextVar[requests.Session | None] = ContextVar("session", default=None)


class FetchError(OSError):
    """A URL did not give the file that was asked for; the message says why, without passwords and queries."""


class UnreachableError(FetchError):
    """There was no answer: no connection, or none in time."""


class TransientError(FetchError):
    """The server failed, or broke off its answer; a later request may succeed, in `wait` seconds if it says so."""

    def __init__(self, message: str, wait: float | None = None) -> None:
        super().__init__(message)
        self.wait = wait


class RateLimitError(TransientError):
    """The server asks for fewer requests."""


def _classify_busy(error: Exception) -> Failure | None:
    if isinstance(error, TransientError) and error.wait is not None:
        return Failure(str(error), error.wait)
    return None


_WHILE_BUSY = RetryPolicy(retries=4, patience=30.0, classify=_classify_busy)


class _Session(requests.Session):
    def rebuild_auth(self, prepared_request: requests.PreparedRequest, response: requests.Response) -> None:
        """After a redirect, also use the credentials in the new URL."""
        super().rebuild_auth(prepared_request, response)
        prepared_request.prepare_auth(None)


@contextmanager
def reused_connections() -> Iterator[requests.Session]:
    """Let this thread's downloads within the block share one connection to each host."""
    if (outer := _session.get()) is not None:
        yield outer
        return
    with _Session() as session:
        session.max_redirects = MAX_REDIRECTS
        with _session.set(session):
            yield session


def fetch(
    url: str,
    *,
    max_bytes: int = MAX_BYTES,
    timeout: float = 60.0,
    accept: Sequence[str] = ("image/",),
    retry: RetryPolicy | None = None,
) -> bytes:
    """Return the content of an http or https URL.

    Args:
        max_bytes: Largest body, counted on the bytes that arrive.
        timeout: Seconds for the whole transfer. A silent server is given up after 10 seconds.
        accept: Prefixes of accepted content types, such as `"image/"`. The first bytes decide, not the server's header;
            what they do not tell is left to the decoder, unless it is text.
        retry: Which failures to retry; each attempt then gets the full `timeout`. By default, only a server that
            names a delay is asked again, for up to 30 seconds of the `timeout`.

    Raises:
        FetchError: No connection, an error status, a web page or another wrong type, a body that is too large, too
            slow, cut short or empty, or too many redirects.
    """
    buffer = io.BytesIO()
    Download(url, max_bytes, timeout, accept, retry).write_to(buffer)
    return buffer.getvalue()


def download_file(url: str, path: Path, *, max_bytes: int, timeout: float, accept: Sequence[str]) -> None:
    """Download a large file that never changes. After an interruption, the next call continues from `NAME.part`.

    The other arguments and the errors are those of `fetch`.
    """
    partial = path.with_name(f"{path.name}.part")
    path.parent.mkdir(parents=True, exist_ok=True)
    with partial.open("ab") as file:
        file.seek(file.truncate(max(0, file.tell() - 1)))  # a range that starts at the end of a file is an error
        download = Download(url, max_bytes, timeout, accept, watch=download_watcher(path.name))
        while True:  # a server may answer with only a part of the range
            start = file.tell()
            total = download.write_to(file).headers.get("content-range", "").rpartition("/")[2]
            if not total.isdecimal() or file.tell() >= int(total):
                break
            if file.tell() <= start:
                raise FetchError(f"{without_secrets(url)} stopped after {start} of {total} bytes; try again")
    partial.replace(path)


@dataclass(repr=False)  # the URL may contain secrets
class Download:
    """A URL with the limits of `fetch`. `watch` is called with the number of bytes so far, and 0 for the total."""

    url: str
    max_bytes: int
    timeout: float
    accept: Sequence[str]
    retry: RetryPolicy | None = None
    watch: Callable[[int, int], None] | None = None

    def __post_init__(self) -> None:
        if self.max_bytes <= 0 or self.timeout <= 0:
            raise ValueError(f"max_bytes and timeout must be positive, got {self.max_bytes} and {self.timeout}")
        check_address(self.url)
        self._shown = without_secrets(self.url)

    def write_to(self, file: IO[bytes], conditions: Mapping[str, str] | None = None) -> requests.Response:
        """Download to a file, from its current position if the server supports ranges; return the closed response."""
        start = file.tell()
        deadline = math.inf if self.retry else time.monotonic() + self.timeout

        def attempt() -> requests.Response:
            self._deadline = min(deadline, time.monotonic() + self.timeout)
            file.seek(file.truncate(min(start, file.tell())))  # the content may have changed since the last attempt
            with self._get(file.tell(), conditions or {}) as response:
                if conditions and response.status_code == requests.codes.not_modified:
                    return response
                if not (file.tell() and response.headers.get("content-range", "").startswith(f"bytes {file.tell()}-")):
                    self._check_headers(response)
                    file.seek(file.truncate(0))
                self._copy_body(response, file)
                return response

        return (self.retry or _WHILE_BUSY).run(attempt, deadline)

    @contextmanager
    def _get(self, start: int, conditions: Mapping[str, str]) -> Iterator[requests.Response]:
        """Request the content from byte `start` on. Errors of the connection become a `FetchError` without secrets."""
        kinds = [f"{kind}*" if kind.endswith("/") else kind for kind in self.accept]
        headers = {
            "User-Agent": "midway-hub",
            "Accept": ", ".join([*kinds, "*/*;q=0.5"]),
            "Accept-Encoding": "identity",
            **conditions,
        }
        if start:
            headers["Range"] = f"bytes={start}-"

        def check_redirect(response: requests.Response, **_: object) -> None:
            if target := session.get_redirect_target(response):
                response.close()  # or requests would read its body, of any size
                session.close()  # reconnect: the server may be about to close the connection that it kept
                check_address(urljoin(response.url, target))
                self._check_time()

        shown = self._shown
        silence = min(_SOCKET_TIMEOUT, self.timeout)
        hooks = {"response": check_redirect}
        try:
            with (
                reused_connections() as session,
                session.get(self.url, headers=headers, stream=True, timeout=silence, hooks=hooks) as response,
            ):
                yield response
        except requests.TooManyRedirects:
            raise FetchError(f"{shown} redirects more than {MAX_REDIRECTS} times; use a direct link") from None
        except requests.Timeout, SocketTimeout:
            raise UnreachableError(f"{shown} sent no data for {silence:g} seconds; check the connection") from None
        except ProtocolError as error:
            raise TransientError(f"the download of {shown} was interrupted ({_root(error)}); try again") from None
        except (requests.RequestException, HTTPError) as error:
            kind = UnreachableError if isinstance(error, requests.ConnectionError) else FetchError
            raise kind(f"{shown} could not be downloaded ({_root(error)}); check the URL and the connection") from None

    def _copy_body(self, response: requests.Response, file: IO[bytes]) -> None:
        """Write the result of each read: waiting for full chunks would let a trickle outlast the timeout."""
        kind = response.headers.get("Content-Type", "").partition(";")[0].strip().lower()
        is_resumed = file.tell() > 0
        head = b""
        while chunk := response.raw.read1(_CHUNK_BYTES, decode_content=True):
            self._check_size(file.tell() + len(chunk))
            self._check_time()
            if not is_resumed and len(head) < HEAD_BYTES:
                head += chunk
                if len(head) >= HEAD_BYTES:
                    _check_type(head, kind, self._shown, self.accept)
            file.write(chunk)
            if self.watch is not None:
                self.watch(file.tell(), 0)
        if not is_resumed and len(head) < HEAD_BYTES:
            _check_type(head, kind, self._shown, self.accept)

    def _check_headers(self, response: requests.Response) -> None:
        status = response.status_code
        if status != requests.codes.ok:
            wait = asked_to_wait(status, response.headers)
            delay = f"; retry after {wait:.0f} seconds" if wait else ""
            message = f"{self._shown} returned HTTP {status} {response.reason or ''}".rstrip() + delay
            if wait or status == requests.codes.too_many_requests:
                raise RateLimitError(message, wait)
            raise TransientError(message, wait) if status in PASSING else FetchError(message)
        length = response.headers.get("Content-Length", "")
        if length.isdecimal():
            self._check_size(int(length))

    def _check_size(self, size: int) -> None:
        if size > self.max_bytes:
            raise FetchError(
                f"{self._shown} has at least {size:,} bytes, above the limit of {self.max_bytes:,} bytes; {_ADVICE}"
            )

    def _check_time(self) -> None:
        if time.monotonic() > self._deadline:
            raise UnreachableError(f"{self._shown} timed out after {self.timeout:g} seconds; try again, or {_ADVICE}")


def check_address(url: str) -> None:
    """Raise a ValueError for anything but a well-formed http or https URL."""
    if not isinstance(url, str):
        raise TypeError(f"url must be a string, got {type(url).__name__}")
    shown = without_secrets(url)
    scheme = url.partition(":")[0].lower()
    if scheme not in ("http", "https"):
        advice = "pass the path itself" if scheme == "file" else _ADVICE
        raise ValueError(f"cannot download {shown}: only http and https URLs are supported; {advice}")
    try:
        parts = urlsplit(url)
        host, _ = parts.hostname, parts.port
    except ValueError:  # its message may quote the password
        raise ValueError(f"cannot download {shown}: it is malformed; percent-encode any password in it") from None
    if not host:
        raise ValueError(f"cannot download {shown}: the URL has no host name")


def _check_type(head: bytes, kind: str, shown: str, accept: Sequence[str]) -> None:
    """Refuse an empty body, first bytes of another type, and text that the server calls another type."""
    wanted = "expected " + " or ".join(each.rstrip("/") for each in accept)
    if not head:
        raise FetchError(f"{shown} is empty; check the URL")
    if head.startswith(_LFS_POINTER):
        raise FetchError(f"{shown} is a pointer of Git LFS; {wanted}. Use the link that downloads the file")
    signature = signature_of(head)
    if signature is not None:
        if not signature.kind.startswith(tuple(accept)):
            raise FetchError(f"the content of {shown} is {signature.kind}; {wanted}")
        return
    is_page = head.lstrip()[:14].lower().startswith((b"<!doctype html", b"<html"))
    is_text = all(byte >= 32 or byte in b"\t\n\f\r" for byte in head)
    if not is_page and (not is_text or kind in _ANY_FILE_TYPES or kind.startswith(tuple(accept))):
        return
    if is_page or "html" in kind:
        advice = "Open it in a browser and copy the direct link to the file"
        raise FetchError(f"{shown} is a web page (HTML); {wanted}. {advice}")
    raise FetchError(f"{shown} is {kind}; {wanted}")


def _root(error: BaseException) -> str:
    """Return the innermost cause: the outer messages repeat the address, with its query."""
    while inner := error.__cause__ or error.__context__:
        error = inner
    return redact_urls(str(error)) or type(error).__name__
