"""Files from afar: read through fsspec or from a command, requests repeated when they fail, kept in a bounded cache."""

import hashlib
import logging
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple, TypeVar
from urllib.parse import urlsplit

from filelock import FileLock, Timeout

from midway_hub.hub.connection import limited_waits
from midway_hub.media.download import PASSING, asked_to_wait
from midway_hub.media.files import delete_oldest
from midway_hub.plugins import explained
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.shards.addresses import PIPE, expanded, redacted

logger = logging.getLogger("midway_hub")

BLOCK = 8 * 2**20  # bytes of a request
AT_ONCE = 4  # concurrent requests for one file, where the file system allows
SILENCE = 20.0  # seconds without an answer after which an HTTP server is given up
FIRST_WAIT, LONGEST_WAIT = 1.0, 30.0  # seconds before a failed request is repeated; they double each time
LONGEST_ASKED = 300.0  # longest wait in seconds that a server may ask for
_FINAL = (FileNotFoundError, PermissionError, IsADirectoryError, ValueError, ImportError)

T = TypeVar("T")
Reserve = Callable[[int], None]
"""Called with the length that a file is about to have."""
Write = Callable[[IO[bytes], Reserve], object]


class ShardError(SampleError):
    """A remote file cannot be read; unless `always`, a later attempt may succeed."""

    def __init__(self, file: str, reason: str, always: bool = False, passing: bool = True) -> None:
        super().__init__(file, reason, always, passing=not always)


class Facts(NamedTuple):
    """Metadata of a remote file, where known: its size, its ETag or whatever else changes with it, and `sha256:...`."""

    size: int | None = None
    tag: str = ""
    digest: str = ""


def facts_of(address: str, retries: int) -> Facts:
    """Look up the metadata of a file; a command has none. A ShardError says that there is no file, or no answer."""
    if address.startswith(PIPE):
        return Facts()
    info = _request(address, lambda files, path: files.info(path), retries)
    tag = str(info.get("ETag") or info.get("etag") or info.get("blob_id") or info.get("mtime") or "")
    lfs = info.get("lfs")  # of the Hugging Face Hub
    sha256 = getattr(lfs, "sha256", None) or (lfs.get("sha256") if isinstance(lfs, dict) else None)
    return Facts(info.get("size"), tag, f"sha256:{sha256}" if sha256 else "")


def list_folder(address: str) -> list[str]:
    """List the URLs of all files below a remote folder; a ShardError says that it cannot be listed."""
    return _request(address, lambda files, path: [files.unstrip_protocol(file) for file in files.find(path)], retries=2)


def read_small(address: str, retries: int) -> bytes | None:
    """Read a small file; None if there is none. A ShardError says that it cannot be read."""

    def ask(files: Any, path: str) -> bytes | None:
        with suppress(FileNotFoundError):
            return files.cat_file(path)
        return None

    return _request(address, ask, retries)


@contextmanager
def seekable(address: str, block: int) -> Iterator[IO[bytes]]:
    """Open a file of which only parts are read, `block` bytes ahead."""
    files, path = _file_system(address)
    with files.open(path, "rb", block_size=block, cache_type="readahead") as file:
        yield file


def copy(address: str, file: IO[bytes], facts: Facts, retries: int, reserve: Reserve) -> None:
    """Download to an open file, and check size and hash; a ShardError says that the content cannot be read whole."""
    digest, written = hashlib.sha256(), 0
    for data in _printed(address) if address.startswith(PIPE) else _blocks(address, facts.size, retries):
        written += len(data)
        reserve(written)
        file.write(data)
        digest.update(data)
    if facts.size is not None and written != facts.size:
        raise ShardError(redacted(address), f"is truncated: received {written} of {facts.size} bytes")
    if facts.digest and facts.digest != f"sha256:{digest.hexdigest()}":
        raise ShardError(redacted(address), "was corrupted in transfer (sha256 mismatch)")


def with_retries(address: str, ask: Callable[[], T], retries: int) -> T:
    """Repeat a request that fails, after a wait that doubles or that the server asks for, until a ShardError."""
    for attempt in range(retries + 1):
        try:
            with limited_waits(0):  # or huggingface_hub would wait by itself
                return ask()
        except ShardError:  # the content is at fault, not the connection
            raise
        except Exception as raised:  # every file system has errors of its own
            error: BaseException = raised
            while isinstance(error, FileNotFoundError) and error.__cause__ is not None:
                error = error.__cause__  # fsspec reports refused connections and busy servers as missing files
            status, headers = _answer(error)
            refused = 400 <= status < 500 and status not in PASSING
            if refused or isinstance(error, _FINAL) or "Credentials" in type(error).__name__:
                raise ShardError(redacted(address), _reason(error)) from None
            asked = asked_to_wait(status, headers) or 0.0
            if attempt == retries or asked > LONGEST_ASKED:
                times = f" ({attempt + 1} attempts)" if attempt else ""
                asks = f"; the server asked to retry after {asked:.0f} seconds" if asked else ""
                raise ShardError(redacted(address), f"could not be downloaded{times}: {_reason(error)}{asks}") from None
            logger.info("%s: %s; retrying", redacted(address), _reason(error))
            time.sleep(max(asked, min(LONGEST_WAIT, FIRST_WAIT * 2**attempt) * random.uniform(0.5, 1.0)))
    raise AssertionError


def _request(address: str, ask: Callable[[Any, str], T], retries: int) -> T:
    """Ask fsspec's file system for a path in it."""
    return with_retries(address, lambda: ask(*_file_system(address)), retries)


def _blocks(address: str, size: int | None, retries: int) -> Iterator[bytes]:
    files, path = _file_system(address)
    if size is None:
        yield with_retries(address, lambda: files.cat_file(path), retries)
        return

    def ask(starts: list[int], ends: list[int]) -> list[bytes]:
        parts = files.cat_ranges([path] * len(starts), starts, ends, on_error="raise")
        for part, start, end in zip(parts, starts, ends, strict=True):
            if len(part) < end - start:
                raise ConnectionError(f"the connection closed after {len(part)} of {end - start} bytes")
        return parts

    at = 0
    while at < size:
        # The first one alone: a server that knows no ranges sends everything.
        starts = list(range(at, size, BLOCK))[: AT_ONCE if at else 1]
        ends = [min(size, start + BLOCK) for start in starts]
        parts = with_retries(address, lambda s=starts, e=ends: ask(s, e), retries)  # type: ignore[misc]
        yield from parts
        at += sum(map(len, parts))


def _printed(address: str) -> Iterator[bytes]:
    """Yield the output of a command in blocks."""
    with tempfile.TemporaryFile() as errors:
        command = expanded(address).removeprefix(PIPE)
        with subprocess.Popen(command, shell=True, stdout=subprocess.PIPE, stderr=errors) as running:
            assert running.stdout is not None
            try:
                while data := running.stdout.read(BLOCK):
                    yield data
            except GeneratorExit:
                running.kill()
                raise
        if running.returncode:
            errors.seek(0)
            words = redacted(errors.read().decode(errors="replace").strip().rpartition("\n")[2])
            raise ShardError(redacted(address), f"the command exited with code {running.returncode}: {words}")


def _file_system(address: str) -> tuple[Any, str]:
    """Return fsspec's file system for an address, and the path in it."""
    import fsspec

    full = expanded(address)
    options: dict[str, Any] = {}
    if urlsplit(full).scheme in ("http", "https") and "client_kwargs" not in fsspec.config.conf.get("http", {}):
        import aiohttp

        timeout = aiohttp.ClientTimeout(total=None, sock_connect=SILENCE, sock_read=SILENCE)
        options = {"client_kwargs": {"timeout": timeout}}
    return fsspec.url_to_fs(full, **options)


def _answer(error: BaseException) -> tuple[int, Mapping[str, str]]:
    """Return status and headers of the response behind an error of aiohttp or huggingface_hub."""
    response = getattr(error, "response", None)
    status = getattr(error, "status", None) or getattr(response, "status_code", None)
    headers = getattr(error, "headers", None) or getattr(response, "headers", None)
    return (status if isinstance(status, int) else 0), headers or {}


def _reason(error: BaseException) -> str:
    """Describe an error in a line, without the secrets that libraries repeat."""
    if isinstance(error, FileNotFoundError) or _answer(error)[0] == 404:
        return "was not found"
    if isinstance(error, PermissionError):
        return f"is not accessible ({redacted(str(error)) or 'no permission'}); set credentials in the environment"
    lacking = isinstance(error, ImportError) and error.__cause__  # fsspec says which package, not how to get it
    text = explained(lacking or error).strip()
    return redacted(text.splitlines()[0] if text else type(error).__name__)


# The cache. Of each key:
#   KEY.whole     the file
#   KEY.partial   the file while it is written, already as long as it will be; its writer holds KEY.lock
#   KEY.failed    why it could not be written

WHOLE, PARTIAL, FAILED, LOCK = ".whole", ".partial", ".failed", ".lock"
ASK_AGAIN = 600.0  # seconds for which a failure is remembered
STEP = 64 * 2**20  # bytes by which a file of unknown size grows


def key_of(*facts: object) -> str:
    return hashlib.sha256(repr(facts).encode(errors="surrogateescape")).hexdigest()[:32]


class ShardCache:
    """A folder of files that are made when they are first opened, shared by processes that may die at any time.

    The least recently used go first; room is reserved before a file is written. Open files stay readable when they go.
    The folder may be deleted while nothing runs.
    """

    def __init__(self, folder: Path, limit_bytes: int) -> None:
        self.folder, self.limit_bytes = folder, limit_bytes

    def opened(self, key: str, name: str, size: int | None, write: Write) -> IO[bytes]:
        """Open a file; if it is not there, `write` writes it first, calling its second argument before the file grows.

        The `size` in bytes is None where it is unknown. A ShardError about `name` says that it cannot be written, could
        not a moment ago, or is larger than the cache.
        """
        if (file := self.found(key)) is not None:
            return file
        failed = self._path(key, FAILED)
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            with FileLock(self._path(key, LOCK)):
                if (file := self.found(key)) is not None:  # written while this process waited
                    return file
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

    def found(self, key: str) -> IO[bytes] | None:
        """Open a file if it is there."""
        path = self._path(key, WHOLE)
        try:
            file = path.open("rb")
        except (FileNotFoundError, NotADirectoryError):
            return None
        with suppress(OSError):  # deleted by now, or owned by somebody else
            os.utime(path)
        return file

    def drop(self, key: str) -> None:
        """Delete a file; whoever has it open can still read it."""
        self._path(key, WHOLE).unlink(missing_ok=True)

    def forget_failures(self) -> None:
        """Let files that could not be written be tried again."""
        for path in self.folder.glob(f"*{FAILED}"):
            path.unlink(missing_ok=True)

    def _path(self, key: str, kind: str) -> Path:
        return self.folder / (key + kind)

    def _write(self, key: str, name: str, size: int | None, write: Write) -> IO[bytes]:
        partial = self._path(key, PARTIAL)

        def reserve(length: int) -> None:
            if length > partial.stat().st_size:
                self._extend(partial, name, max(length, min(self.limit_bytes, length + STEP)))

        # Two files of unknown size could wait for each other's room.
        with FileLock(self.folder / "growing") if size is None else nullcontext():
            self._extend(partial, name, min(STEP, self.limit_bytes) if size is None else size)
            file = partial.open("r+b")
            try:
                write(file, reserve)
                file.truncate()
                file.flush()
                os.fsync(file.fileno())
                with FileLock(self.folder / "lock"):  # else others who make room could see neither name
                    partial.replace(self._path(key, WHOLE))
            except BaseException:
                file.close()
                partial.unlink(missing_ok=True)
                raise
        file.seek(0)
        return file

    def _extend(self, partial: Path, name: str, size: int) -> None:
        """Give a file its length, once there is room for it."""
        if size > self.limit_bytes:
            held = f"more than the cache size (data.cache_gib={self.limit_bytes / 2**30:.3g}); raise it"
            raise ShardError(name, f"is {size / 2**30:.3g} GiB, {held}", always=True)
        while True:
            with FileLock(self.folder / "lock"):
                if self._make_room(size, partial):
                    with partial.open("ab") as file:
                        file.truncate(size)
                    return
            time.sleep(0.05)  # others are writing what fills the cache, and it can go when they have

    def _make_room(self, size: int, beside: Path) -> bool:
        """Delete the least recently used files until `size` more bytes are within the limit."""
        kinds = (WHOLE, PARTIAL, ".list")  # lists are of earlier releases
        files = (path for path in self.folder.iterdir() if path != beside and path.suffix in kinds)
        return delete_oldest(files, self.limit_bytes - size, spare=self._is_written) <= self.limit_bytes - size

    def _is_written(self, file: Path) -> bool:
        """Return whether a process is writing a file: it holds the lock."""
        if file.suffix != PARTIAL:
            return False
        try:
            with FileLock(file.with_suffix(LOCK), timeout=0):
                return False
        except Timeout:
            return True
