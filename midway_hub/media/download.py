"""Downloads over HTTP, with a deadline and a limit of size. Their content is checked while it arrives."""

import io
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import IO
from urllib.parse import urljoin, urlsplit

import requests
from urllib3.exceptions import HTTPError, ProtocolError
from urllib3.exceptions import TimeoutError as SocketTimeout

from midway_hub._utils.progress import download_watcher
from midway_hub._utils.retries import PASSING, asked_to_wait
from midway_hub._utils.urls import redact_urls, without_secrets
from midway_hub.media.signatures import HEAD_BYTES, signature_of

MAX_BYTES = 64 * 2**20
MAX_REDIRECTS = 5
LONGEST_WAIT = 30.0  # longest wait in seconds that a busy server may ask for; it counts towards the timeout
TRIES = 5
_SOCKET_TIMEOUT = 10.0
_CHUNK_BYTES = 64 * 2**10
_ANY_FILE_TYPES = ("", "application/octet-stream", "binary/octet-stream", "application/x-binary")
_LFS_POINTER = b"version https://git-lfs"

_session: ContextVar[requests.Session | None] = ContextVar("session", default=None)


class FetchError(OSError):
    """A URL did not give the file that was asked for; the message says why, without passwords and queries."""


class UnreachableError(FetchError):
    """There was no answer: no connection, or none in time."""


class TransientError(FetchError):
    """The server failed, or broke off its answer; a later request may succeed."""


class RateLimitError(FetchError):
    """The server asks for fewer requests; `wait` is for how many seconds, if it says so."""

    def __init__(self, message: str, wait: float | None = None) -> None:
        super().__init__(message)
        self.wait = wait


@contextmanager
def reused_connections() -> Iterator[requests.Session]:
    """Let this thread's downloads within the block share one connection to each host."""
    if (outer := _session.get()) is not None:
        yield outer
        return
    with requests.Session() as session:
        token = _session.set(session)
        try:
            yield session
        finally:
            _session.reset(token)


def fetch(url: str, *, max_bytes: int = MAX_BYTES, timeout: float = 60.0, accept: Sequence[str] = ("image/",)) -> bytes:
    """Return the content of an http or https URL.

    A busy server is asked again after as many seconds as it says, up to 30.

    Args:
        max_bytes: Largest body, counted on the bytes that arrive.
        timeout: Seconds for the whole transfer. A silent server is given up after 10 seconds.
        accept: Prefixes of accepted content types, such as `"image/"`. The first bytes decide, not the server's header;
            what they do not tell is left to the decoder, unless it is text.

    Raises:
        FetchError: No connection, an error status, a web page or another wrong type, a body that is too large, too
            slow, cut short or empty, or too many redirects.
    """
    buffer = io.BytesIO()
    transfer(url, buffer, max_bytes=max_bytes, timeout=timeout, accept=accept)
    return buffer.getvalue()


def download_file(url: str, path: Path, *, max_bytes: int, timeout: float, accept: Sequence[str]) -> None:
    """Download a large file that never changes. After an interruption, the next call continues from `NAME.part`.

    The other arguments and the errors are those of `fetch`.
    """
    partial = path.with_name(f"{path.name}.part")
    path.parent.mkdir(parents=True, exist_ok=True)
    with partial.open("ab") as file:
        file.seek(file.truncate(max(0, file.tell() - 1)))  # a range that starts at the end of a file is an error
        watch = download_watcher(path.name)
        while True:  # a server may answer with only a part of the range
            start = file.tell()
            headers, _ = transfer(url, file, max_bytes=max_bytes, timeout=timeout, accept=accept, watch=watch)
            total = headers.get("content-range", "").rpartition("/")[2]
            if not total.isdecimal() or file.tell() >= int(total):
                break
            if file.tell() <= start:
                raise FetchError(f"{without_secrets(url)} stopped after {start} of {total} bytes; try again")
    partial.replace(path)


# Transfers
def transfer(
    url: str,
    file: IO[bytes],
    *,
    max_bytes: int,
    timeout: float,
    accept: Sequence[str],
    conditions: Mapping[str, str] | None = None,
    watch: Callable[[int, int], None] | None = None,
) -> tuple[dict[str, str], bool]:
    """Download to a file, from its current position if the server supports ranges.

    Returns:
        The headers by lower-case name, and False if `conditions` hold and nothing changed.
    """
    if not isinstance(url, str):
        raise TypeError(f"url must be a string, got {type(url).__name__}")
    if max_bytes <= 0 or timeout <= 0:
        raise ValueError(f"max_bytes and timeout must be positive, got {max_bytes} and {timeout}")
    check_address(url)
    shown, silence, deadline = without_secrets(url), min(_SOCKET_TIMEOUT, timeout), time.monotonic() + timeout

    def check_time() -> None:
        if time.monotonic() > deadline:
            raise UnreachableError(
                f"downloading {shown} timed out after {timeout:g} seconds; try again, or download the file and pass "
                "its path"
            )

    asked = {
        "User-Agent": "midway-hub",
        "Accept": ", ".join([*(f"{kind}*" if kind.endswith("/") else kind for kind in accept), "*/*;q=0.5"]),
        "Accept-Encoding": "identity",
        **(conditions or {}),
        **({"Range": f"bytes={file.tell()}-"} if file.tell() else {}),
    }
    try:
        with reused_connections() as session:
            for attempt in range(1, TRIES + 1):
                with _follow(session, url, asked, silence, check_time) as response:
                    wait = asked_to_wait(response.status_code, response.headers)
                    late = wait is None or wait > LONGEST_WAIT or time.monotonic() + wait > deadline
                    if late or attempt == TRIES:
                        headers = {name.lower(): value for name, value in response.headers.items()}
                        if conditions and response.status_code == requests.codes.not_modified:
                            return headers, False
                        if not (file.tell() and headers.get("content-range", "").startswith(f"bytes {file.tell()}-")):
                            _check_headers(response, shown, max_bytes)
                            file.seek(file.truncate(0))
                        _copy_body(response, file, shown, max_bytes, accept, check_time, watch)
                        return headers, True
                time.sleep(max(wait or 0.0, 0.1))
    except (requests.Timeout, SocketTimeout):
        raise UnreachableError(
            f"{shown} sent no data for {silence:g} seconds; check the connection and try again"
        ) from None
    except ProtocolError as error:
        raise TransientError(f"the download of {shown} was interrupted ({_root(error)}); try again") from None
    except requests.ConnectionError as error:
        raise UnreachableError(
            f"{shown} could not be downloaded ({_root(error)}); check the URL and the connection"
        ) from None
    except (requests.RequestException, HTTPError) as error:
        raise FetchError(
            f"{shown} could not be downloaded ({_root(error)}); check the URL and the connection"
        ) from None
    raise AssertionError


def _follow(
    session: requests.Session, url: str, headers: Mapping[str, str], silence: float, check_time: Callable[[], None]
) -> requests.Response:
    """Follow redirects by hand, so that every address is checked and no redirect's body is read."""
    start = without_secrets(url)
    for _ in range(MAX_REDIRECTS + 1):
        check_address(url)
        check_time()
        response = session.get(url, headers=headers, stream=True, timeout=silence, allow_redirects=False)
        target = session.get_redirect_target(response)
        if target is None:
            return response
        response.close()
        session.close()  # reconnect: the server may be about to close the connection that it kept
        url = urljoin(url, target)
    raise FetchError(
        f"{start} redirects more than {MAX_REDIRECTS} times (last to {without_secrets(url)}); use a direct link to "
        "the file"
    )


def check_address(url: str) -> None:
    """Raise a ValueError for anything but a well-formed http or https URL."""
    shown = without_secrets(url)
    scheme = url.partition(":")[0].lower()
    if scheme not in ("http", "https"):
        advice = "pass the path itself" if scheme == "file" else "download the file and pass its path"
        raise ValueError(f"cannot download {shown}: only http and https URLs are supported; {advice}")
    try:
        parts = urlsplit(url)
        host, _ = parts.hostname, parts.port
    except ValueError:  # its message may quote the password
        raise ValueError(f"cannot download {shown}: it is malformed; percent-encode any password in it") from None
    if not host:
        raise ValueError(f"cannot download {shown}: the URL has no host name")


def _check_headers(response: requests.Response, shown: str, max_bytes: int) -> None:
    if response.status_code != 200:
        wait = asked_to_wait(response.status_code, response.headers)
        asks = f"; retry after {wait:.0f} seconds" if wait else ""
        message = f"{shown} returned HTTP {response.status_code} {response.reason or ''}".rstrip() + asks
        if wait or response.status_code == requests.codes.too_many_requests:
            raise RateLimitError(message, wait)
        raise TransientError(message) if response.status_code in PASSING else FetchError(message)
    length = response.headers.get("Content-Length", "")
    if length.isdigit() and int(length) > max_bytes:
        raise FetchError(
            f"{shown} is {int(length):,} bytes, above the limit of {max_bytes:,}; download the file and pass its path"
        )


def _copy_body(
    response: requests.Response,
    file: IO[bytes],
    shown: str,
    max_bytes: int,
    accept: Sequence[str],
    check_time: Callable[[], None],
    watch: Callable[[int, int], None] | None,
) -> None:
    """Write what each read of the socket brings: waiting for full chunks would let a trickle outlast the timeout."""
    kind = response.headers.get("Content-Type", "").partition(";")[0].strip().lower()
    start = total = file.tell()
    head = b""
    while chunk := response.raw.read1(_CHUNK_BYTES, decode_content=True):
        total += len(chunk)
        if total > max_bytes:
            raise FetchError(f"{shown} exceeds the limit of {max_bytes:,} bytes; download the file and pass its path")
        check_time()
        if not start and len(head) < HEAD_BYTES:
            head += chunk
            if len(head) >= HEAD_BYTES:
                _check_type(head, kind, shown, accept)
        file.write(chunk)
        if watch is not None:
            watch(total, 0)
    if total == 0:
        raise FetchError(f"{shown} is empty; check the URL")
    if not start and total < HEAD_BYTES:
        _check_type(head, kind, shown, accept)


def _check_type(head: bytes, kind: str, shown: str, accept: Sequence[str]) -> None:
    """Refuse content whose first bytes show another type, and text that the server calls another type."""
    wanted = "expected " + " or ".join(each.rstrip("/") for each in accept)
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
