"""Local copies of the images and videos at URLs, kept for as long as their server allows."""

import filecmp
import hashlib
import json
import logging
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from http import HTTPStatus
from pathlib import Path, PurePosixPath
from typing import Self
from urllib.parse import unquote, urlparse
from uuid import uuid4

from huggingface_hub import constants

from midway_hub._utils.files.addresses import local_path
from midway_hub._utils.files.caches import writable_cache
from midway_hub._utils.files.json import write_json
from midway_hub._utils.files.names import name_with_suffix
from midway_hub._utils.progress import download_watcher
from midway_hub._utils.retries import RetryPolicy, seconds_until
from midway_hub._utils.urls import without_secrets
from midway_hub.media.download import Download, FetchError, UnreachableError, check_address
from midway_hub.media.finding import kind_of
from midway_hub.media.signatures import HEAD_BYTES, signature_of

logger = logging.getLogger("midway_hub")

MAX_CACHED_BYTES = 2 * 2**30
DOWNLOADS = "downloads"  # the folder in the cache, with one subfolder per URL
TIMEOUT = 600.0  # seconds
UNSAFE = re.compile(r'[\x00-\x1f<>:"/\\|?*]')  # characters that some file systems do not allow in names
_VALIDATORS = {"etag": "If-None-Match", "last-modified": "If-Modified-Since"}


def is_download(path: Path) -> bool:
    """Return whether `cached_download` has chosen a path, whose folder then means nothing to the user."""
    return path.parts[-4:-2] == ("midway_hub", DOWNLOADS)


def cached_download(url: str, *, max_bytes: int = MAX_CACHED_BYTES, retry: RetryPolicy | None = None) -> Path:
    """Return a local copy of an image or a video, named as the last part of its URL.

    A copy is used for as long as the server allows (RFC 9111: `Cache-Control`, `Expires`), and then revalidated
    (`ETag`, `Last-Modified`). If the server cannot be reached, a stale copy is used with a warning, unless it forbids
    that. An ending that contradicts the content is followed by the right one. `retry` is as in `fetch`.

    Raises:
        ValueError: Not an http(s) URL.
        FetchError: As `fetch`; or the content is neither image nor video.
        OSError: The cache cannot be written.
    """
    check_address(url)
    key = hashlib.sha256(url.encode()).hexdigest()[:16]
    root = local_path(constants.HF_ASSETS_CACHE) / "midway_hub"
    copy = _Copy.read(root / DOWNLOADS / key)
    is_fresh = copy is not None and time.time() < copy.fresh_until
    folder = (root if is_fresh else writable_cache(root)) / DOWNLOADS / key
    copy = _Copy.read(folder)
    if copy is not None and time.time() < copy.fresh_until:
        return folder / copy.name
    folder.mkdir(parents=True, exist_ok=True)
    incoming = folder / f"{uuid4().hex}.incoming"
    download = Download(url, max_bytes, TIMEOUT, ("video/", "image/"), retry, download_watcher(_file_name(url)))
    try:
        with incoming.open("xb") as file:
            response = download.write_to(file, copy.validators if copy else None)
        if copy is None or response.status_code != HTTPStatus.NOT_MODIFIED:
            name = _adopt(incoming, folder, url)
            _Copy.of(name, response.headers).write(folder)
            if copy is not None and copy.name != name:
                (folder / copy.name).unlink(missing_ok=True)
            return folder / name
        copy.revalidated(response.headers).write(folder)
    except UnreachableError as error:
        if copy is None or not copy.may_be_stale:
            raise
        logger.warning(
            "%s; using the cached copy from %s", error, time.strftime("%Y-%m-%d %H:%M", time.localtime(copy.time))
        )
    finally:
        incoming.unlink(missing_ok=True)
    return folder / copy.name


@dataclass(frozen=True)
class _Copy:
    """What is known of a copy; stored beside it as `about.json`."""

    name: str  # of the file
    time: float  # when the server last confirmed it, in seconds since 1970
    fresh_until: float  # until when it may be used without asking
    may_be_stale: bool  # whether it may be used after that where the server cannot be reached
    validators: dict[str, str] = field(default_factory=dict)  # headers of a conditional request

    @classmethod
    def of(cls, name: str, headers: Mapping[str, str]) -> Self:
        """Read what the headers of a response allow."""
        said = headers.get("cache-control") or headers.get("pragma", "")  # the latter stood for it in HTTP/1.0
        parts = (part.partition("=") for part in said.lower().split(","))
        rules = {rule.strip(): value.strip().strip('"') for rule, _, value in parts}
        now, lifetime = time.time(), 0.0
        if not rules.keys() & {"no-store", "no-cache"} and headers.get("vary", "").strip() != "*":
            with suppress(KeyError, ValueError, TypeError, OverflowError):  # not said, or no date or number
                life = int(rules["max-age"]) if "max-age" in rules else seconds_until(headers["expires"], headers)
                lifetime = max(0.0, life - int(headers.get("age", "0")))
        stored = {} if "no-store" in rules else headers
        validators = {asked: stored[said] for said, asked in _VALIDATORS.items() if said in stored}
        may_be_stale = not rules.keys() & {"no-store", "no-cache", "must-revalidate"}
        return cls(name, now, now + lifetime, may_be_stale, validators)

    def revalidated(self, headers: Mapping[str, str]) -> Self:
        """Return what holds after the server has confirmed the copy."""
        new = self.of(self.name, headers)
        return replace(new, validators={**self.validators, **new.validators})

    @classmethod
    def read(cls, folder: Path) -> Self | None:
        """Read what is known; None where there is no copy, or nothing is known of it."""
        try:
            copy = cls(**json.loads((folder / "about.json").read_text(encoding="utf-8")))
            return copy if (folder / copy.name).is_file() else None
        except OSError, ValueError, TypeError:
            return None

    def write(self, folder: Path) -> None:
        """Store it beside the copy."""
        write_json(folder / "about.json", asdict(self))


def _file_name(url: str) -> str:
    """Return the last part of a URL's path, without parameters such as `;jsessionid=...`."""
    name = UNSAFE.sub("_", PurePosixPath(unquote(urlparse(url).path)).name)
    return name if name.strip(".") else "download"  # `...png` has no extension


def _adopt(incoming: Path, folder: Path, url: str) -> str:
    """Give a download its name; a copy that is the same to the byte stays, with its time."""
    with incoming.open("rb") as file:
        signature = signature_of(file.read(HEAD_BYTES))
    name = _file_name(url)
    named = kind_of(name)
    if signature is None and named is None:
        raise FetchError(f"{without_secrets(url)} is neither an image nor a video; use a direct link to the file")
    right = signature is None or named == (kind_of(name + signature.suffix) or "image")
    name = name_with_suffix(name, "" if right or signature is None else signature.suffix, folder)
    if not (folder / name).is_file() or not filecmp.cmp(incoming, folder / name, shallow=False):
        incoming.replace(folder / name)
    return name
