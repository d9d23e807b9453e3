"""Download files through fsspec or from a shell command, with retries and a size-limited disk cache."""

import hashlib
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple
from urllib.parse import urlsplit

from filelock import FileLock, Timeout
from huggingface_hub import get_session
from huggingface_hub.utils import build_hf_headers, hf_raise_for_status

from midway_hub._utils.files.atomic import delete_oldest
from midway_hub._utils.plugins import explained
from midway_hub._utils.retries import PASSING, Failure, RetryPolicy, asked_to_wait
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.shards.addresses import PIPE, expanded, redacted

BLOCK = 8 * 2**20  # bytes per request
MAX_REQUESTS = 4  # concurrent requests for one file, if the file system supports them
HTTP_TIMEOUT = 20.0  # seconds without data after which a request fails
FIRST_WAIT = 1.0  # seconds before the first retry; the wait doubles with each attempt
PATIENCE_PER_RETRY = 300.0  # seconds; the Hub's rate limits are reset every five minutes
_PERMANENT_ERRORS = (FileNotFoundError, PermissionError, IsADirectoryError, ValueError, ImportError)  # never retried

Reserve = Callable[[int], None]
"""Reserves cache space. A writer calls it with the size in bytes that its file is about to reach."""
Write = Callable[[IO[bytes], Reserve], object]
"""Writes the content of a cache entry to an open file."""


class ShardError(SampleError):
    """A shard or remote file cannot be read. Unless `always` is set, a later attempt may succeed."""

    def __init__(self, file: str, reason: str, always: bool = False, passing: bool = True) -> None:
        # `passing` follows from `always`. It is accepted because unpickling passes all four arguments.
        super().__init__(file, reason, always, passing=not always)


class Facts(NamedTuple):
    """Metadata of a file, as far as it is known. Its repr is part of cache keys, so renaming it invalidates caches."""

    size: int | None = None  # in bytes
    tag: str = ""  # ETag, or another value that changes with the content
    digest: str = ""  # `sha256:...`


def fetch_metadata(address: str, retries: int) -> Facts:
    """Look up the metadata of a remote file. A `pipe:` command has none.

    Raises:
        ShardError: The file does not exist, or the server does not respond.
    """
    if address.startswith(PIPE):
        return Facts()
    info = _request(address, lambda fs, path: fs.info(path), retries)
    tag = str(info.get("ETag") or info.get("etag") or info.get("blob_id") or info.get("mtime") or "")
    lfs = info.get("lfs")  # set by the Hugging Face Hub
    sha256 = getattr(lfs, "sha256", None) or (lfs.get("sha256") if isinstance(lfs, dict) else None)
    return Facts(size=info.get("size"), tag=tag, digest=f"sha256:{sha256}" if sha256 else "")


def list_folder(address: str) -> list[str]:
    """List the URLs of all files below a remote folder.

    Raises:
        ShardError: The folder cannot be listed.
    """
    return _request(address, lambda fs, path: [fs.unstrip_protocol(file) for file in fs.find(path)], retries=2)


def read_small(address: str, retries: int) -> bytes | None:
    """Read a small remote file into memory. Returns None if it does not exist.

    Raises:
        ShardError: The file cannot be read for another reason.
    """

    def read(fs: Any, path: str) -> bytes | None:
        with suppress(FileNotFoundError):
            return fs.cat_file(path)
        return None

    return _request(address, read, retries)


@contextmanager
def open_seekable(address: str, block: int) -> Iterator[IO[bytes]]:
    """Open a remote file for random access, with a read-ahead of `block` bytes."""
    fs, path = _file_system(address)
    with fs.open(path, "rb", block_size=block, cache_type="readahead") as file:
        yield file


def download(address: str, file: IO[bytes], facts: Facts, retries: int, reserve: Reserve) -> None:
    """Download to an open file, and check the size and hash against `facts` where they are known.

    Raises:
        ShardError: The download fails, or is truncated or corrupted.
    """
    digest = hashlib.sha256()
    written = 0
    blocks = _read_command(address) if address.startswith(PIPE) else _read_blocks(address, facts.size, retries)
    for data in blocks:
        written += len(data)
        reserve(written)
        file.write(data)
        digest.update(data)

    if facts.size is not None and written != facts.size:
        raise ShardError(redacted(address), f"is truncated: received {written} of {facts.size} bytes")
    if facts.digest and facts.digest != f"sha256:{digest.hexdigest()}":
        raise ShardError(redacted(address), "was corrupted in transfer (sha256 mismatch)")


def with_retries[T](address: str, ask: Callable[[], T], retries: int) -> T:
    """Run a request, and retry it with exponential backoff or after the wait that the server asks for.

    Args:
        address: Used in messages.
        ask: Makes the request.
        retries: Maximum number of attempts after the first.

    Raises:
        ShardError: The failure is permanent, or the last attempt failed.
    """
    policy = RetryPolicy(retries, retries * PATIENCE_PER_RETRY, lambda error: _classify(address, error))
    try:
        return policy.run(ask)
    except ShardError:
        raise
    except Exception as error:  # every file system has its own exception types
        reason = _describe_error(_cause(error))
        failure = _classify(address, error)
        if failure and failure.retry_after:
            reason = f"could not be downloaded: {reason}; retry after {failure.retry_after:.0f} seconds"
        elif failure:
            count = f" ({retries + 1} attempts)" if retries else ""
            reason = f"could not be downloaded{count}: {reason}"
        raise ShardError(redacted(address), reason) from None


def _classify(address: str, raised: Exception) -> Failure | None:
    """Retry everything but refusals and problems of the content."""
    error = _cause(raised)
    status, headers = _http_response(error)
    is_refused = 400 <= status < 500 and status not in PASSING
    if is_refused or isinstance(error, (ShardError, *_PERMANENT_ERRORS)) or "Credentials" in type(error).__name__:
        return None
    backoff = FIRST_WAIT * random.uniform(0.5, 1.0)  # so that workers do not all retry at once
    return Failure(f"{redacted(address)}: {_describe_error(error)}", asked_to_wait(status, headers), backoff)


def _cause(error: BaseException) -> BaseException:
    """Unwrap an error: fsspec reports refused connections and busy servers as missing files."""
    while isinstance(error, FileNotFoundError) and error.__cause__ is not None:
        error = error.__cause__
    return error


def _request[T](address: str, operation: Callable[[Any, str], T], retries: int) -> T:
    """Call `operation(file system, path)` for an address, with retries."""
    return with_retries(address, lambda: operation(*_file_system(address)), retries)


def _read_blocks(address: str, size: int | None, retries: int) -> Iterator[bytes]:
    """Yield the content of a remote file by range requests, or in one piece if its size is unknown."""
    fs, path = _file_system(address)
    if size is None:
        yield with_retries(address, lambda: fs.cat_file(path), retries)
        return

    def read_ranges(starts: list[int], ends: list[int]) -> list[bytes]:
        if fs.protocol == "hf":
            parts = [_read_hub_range(fs.url(path), start, end) for start, end in zip(starts, ends, strict=True)]
        else:
            parts = fs.cat_ranges([path] * len(starts), starts, ends, on_error="raise")
        for part, start, end in zip(parts, starts, ends, strict=True):
            if len(part) < end - start:
                raise ConnectionError(f"the connection closed after {len(part)} of {end - start} bytes")
        return parts

    offset = 0
    while offset < size:
        # The first block is requested alone, because a server without range support responds with the whole file
        starts = list(range(offset, size, BLOCK))[: MAX_REQUESTS if offset else 1]
        ends = [min(size, start + BLOCK) for start in starts]
        parts = with_retries(address, lambda s=starts, e=ends: read_ranges(s, e), retries)  # type: ignore[misc]
        yield from parts
        offset += sum(map(len, parts))


def _read_hub_range(url: str, start: int, end: int) -> bytes:
    """Make a single request. The Hub's file system would retry by itself, and wait as long as the Hub asks it to."""
    headers = {**build_hf_headers(), "Range": f"bytes={start}-{end - 1}"}
    response = get_session().get(url, headers=headers, timeout=HTTP_TIMEOUT)
    hf_raise_for_status(response)
    return response.content


def _read_command(address: str) -> Iterator[bytes]:
    """Run a `pipe:` command, and yield its output in blocks."""
    with tempfile.TemporaryFile() as stderr:
        command = expanded(address).removeprefix(PIPE)
        with subprocess.Popen(command, shell=True, stdout=subprocess.PIPE, stderr=stderr) as process:
            assert process.stdout is not None
            try:
                while data := process.stdout.read(BLOCK):
                    yield data
            except GeneratorExit:
                process.kill()
                raise

        if process.returncode:
            stderr.seek(0)
            last_line = redacted(stderr.read().decode(errors="replace").strip().rpartition("\n")[2])
            raise ShardError(redacted(address), f"the command exited with code {process.returncode}: {last_line}")


def _file_system(address: str) -> tuple[Any, str]:
    """Return the fsspec file system of an address, and the path within it."""
    import fsspec

    full = expanded(address)
    options: dict[str, Any] = {}
    if urlsplit(full).scheme in ("http", "https"):
        import aiohttp

        options["retries"] = 0  # they would multiply those of `with_retries`
        if "client_kwargs" not in fsspec.config.conf.get("http", {}):
            timeout = aiohttp.ClientTimeout(total=None, sock_connect=HTTP_TIMEOUT, sock_read=HTTP_TIMEOUT)
            options["client_kwargs"] = {"timeout": timeout}
    return fsspec.url_to_fs(full, **options)


def _http_response(error: BaseException) -> tuple[int, Mapping[str, str]]:
    """Return the HTTP status and headers of an aiohttp or huggingface_hub error; (0, {}) if it has none."""
    response = getattr(error, "response", None)
    status = getattr(error, "status", None) or getattr(response, "status_code", None)
    headers = getattr(error, "headers", None) or getattr(response, "headers", None)
    return (status if isinstance(status, int) else 0), headers or {}


def _describe_error(error: BaseException) -> str:
    """Describe an error in one line, removing any secrets that the library's message contains."""
    if isinstance(error, FileNotFoundError) or _http_response(error)[0] == 404:
        return "was not found"
    if isinstance(error, PermissionError):
        return f"is not accessible ({redacted(str(error)) or 'no permission'}); set credentials in the environment"

    # fsspec's ImportError names the missing package but not how to install it, so explain its cause instead
    import_cause = isinstance(error, ImportError) and error.__cause__
    text = explained(import_cause or error).strip()
    return redacted(text.splitlines()[0] if text else type(error).__name__)


# The cache. The files of an entry are named by its key and one of these extensions.

KEY_GLOB = "[0-9a-f]" * 32  # matches a `cache_key`; the folder may also contain files of the user's
COMPLETE = ".whole"  # the finished file
PARTIAL = ".partial"  # the file while it is written, already extended to its reserved size
FAILED = ".failed"  # the reason why it could not be written
LOCK = ".lock"  # held by the process that writes the file

ASK_AGAIN = 600.0  # seconds after a failure until the file is tried again
GROWTH_STEP = 64 * 2**20  # bytes reserved at a time for a file of unknown size


def cache_key(*facts: object) -> str:
    """Return a cache key: a hash of the arguments' repr."""
    return hashlib.sha256(repr(facts).encode(errors="surrogateescape")).hexdigest()[:32]


class ShardCache:
    """A size-limited folder of files that are written when they are first opened.

    Several processes can share it, and any of them may be killed at any time. Space is reserved before a file is
    written, by evicting the least recently used files. An evicted file stays readable for those who have it open. The
    folder can be deleted while no process uses it.
    """

    def __init__(self, folder: Path, limit_bytes: int) -> None:
        self.folder = folder
        self.limit_bytes = limit_bytes

    def open(self, key: str, name: str, size: int | None, write: Write) -> IO[bytes]:
        """Open a cached file, writing it first if it is missing.

        Args:
            key: Identifies the file; see `cache_key`.
            name: What error messages call the file.
            size: Its size in bytes, or None if unknown.
            write: Writes the file. It must call its second argument before the file grows.

        Raises:
            ShardError: The file cannot be written, failed within the last `ASK_AGAIN` seconds, or is larger than the
                cache.
        """
        if (file := self.lookup(key)) is not None:
            return file

        failed = self._path(key, FAILED)
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            with FileLock(self._path(key, LOCK)):
                if (file := self.lookup(key)) is not None:  # another process wrote it in the meantime
                    return file

                # Repeat a recent failure without trying again
                with suppress(FileNotFoundError):
                    if time.time() - failed.stat().st_mtime < ASK_AGAIN:
                        raise ShardError(name, failed.read_text(encoding="utf-8"))

                try:
                    return self._write(key, name, size, write)
                except ShardError as error:
                    failed.write_text(error.reason, encoding="utf-8")
                    raise
        except OSError as error:
            reason = f"cannot be cached in {self.folder}: {error.strerror or error}; set data.cache to another folder"
            raise ShardError(name, reason) from None

    def lookup(self, key: str) -> IO[bytes] | None:
        """Open a cached file and mark it as recently used. Returns None if it is not cached."""
        path = self._path(key, COMPLETE)
        try:
            file = path.open("rb")
        except FileNotFoundError, NotADirectoryError:
            return None
        with suppress(OSError):  # it was just evicted, or belongs to another user
            os.utime(path)
        return file

    def drop(self, key: str) -> None:
        """Delete a cached file. Processes that have it open can still read it."""
        self._path(key, COMPLETE).unlink(missing_ok=True)

    def forget_failures(self) -> None:
        """Delete the records of failures, so that those files are tried again."""
        for path in self.folder.glob(KEY_GLOB + FAILED):
            path.unlink(missing_ok=True)

    def _path(self, key: str, suffix: str) -> Path:
        return self.folder / (key + suffix)

    def _write(self, key: str, name: str, size: int | None, write: Write) -> IO[bytes]:
        partial = self._path(key, PARTIAL)

        def reserve(length: int) -> None:
            if length > partial.stat().st_size:
                self._extend(partial, name, max(length, min(self.limit_bytes, length + GROWTH_STEP)))

        # Only one file of unknown size is written at a time: two could deadlock, each waiting for the other's space
        with FileLock(self.folder / "growing") if size is None else nullcontext():
            self._extend(partial, name, min(GROWTH_STEP, self.limit_bytes) if size is None else size)
            file = partial.open("r+b")
            try:
                write(file, reserve)
                file.truncate()
                file.flush()
                os.fsync(file.fileno())
                # Rename under the lock, or a concurrent eviction could miss the file under both names
                with FileLock(self.folder / "lock"):
                    file.close()  # Windows cannot rename an open file
                    file = partial.replace(self._path(key, COMPLETE)).open("r+b")
            except BaseException:
                file.close()
                partial.unlink(missing_ok=True)
                raise
        file.seek(0)
        return file

    def _extend(self, partial: Path, name: str, size: int) -> None:
        """Extend a partial file to `size` bytes, waiting until the cache has room for it."""
        if size > self.limit_bytes:
            limit = f"more than the cache size (data.cache_gib={self.limit_bytes / 2**30:.3g}); raise it"
            raise ShardError(name, f"is {size / 2**30:.3g} GiB, {limit}", always=True)
        while True:
            with FileLock(self.folder / "lock"):
                if self._evict(size, partial):
                    with partial.open("ab") as file:
                        file.truncate(size)
                    return
            time.sleep(0.05)  # the cache is full of files being written, which can be evicted once they are finished

    def _evict(self, size: int, partial: Path) -> bool:
        """Delete the least recently used files until `partial` fits with `size` bytes; return whether it does."""
        suffixes = (COMPLETE, PARTIAL, ".list")  # earlier releases wrote .list files
        files = (path for path in self.folder.glob(f"{KEY_GLOB}.*") if path != partial and path.suffix in suffixes)
        return delete_oldest(files, self.limit_bytes - size, spare=self._is_being_written) <= self.limit_bytes - size

    def _is_being_written(self, file: Path) -> bool:
        """Return whether a file is partial and its writer still holds the lock."""
        if file.suffix != PARTIAL:
            return False
        try:
            with FileLock(file.with_suffix(LOCK), timeout=0):
                return False
        except Timeout:
            return True
