"""Fetching files over HTTP, against a real server on loopback."""

import contextlib
import gzip
import io
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote

import numpy as np
import pytest
import torch
from locations import ROOT
from PIL import Image

from midway_hub._utils.retries import asked_to_wait
from midway_hub.media.download import FetchError, download_file, fetch
from midway_hub.models.processing import MidwayImageProcessor, load_frame

BODY = bytes(range(256)) * 40
MP4_START = b"\0\0\0\x18ftypisom\0\0\2\0isomiso2" + bytes(1000)


def png(height: int, width: int) -> bytes:
    pixels = np.random.default_rng(0).integers(0, 256, (height, width, 3), dtype=np.uint8)
    buffer = io.BytesIO()
    Image.fromarray(pixels).save(buffer, "PNG")
    return buffer.getvalue()


TEXT, PNG = "text/plain", "image/png"
ANSWERS: dict[str, tuple[bytes, str | None, int, dict[str, object]]] = {  # body, type, status, headers
    "good": (BODY, PNG, 200, {}),
    "picture.png": (png(20, 30), PNG, 200, {}),
    "noise.png": (BODY, PNG, 200, {}),
    "huge.png": (png(100, 100), PNG, 200, {}),
    "octets": (BODY, "application/octet-stream", 200, {}),
    "untyped": (BODY, None, 200, {}),
    "page": (b"<html>log in first</html>", "text/html; charset=utf-8", 200, {}),
    "disguised_page": (b"\n<!DOCTYPE html><html>log in first</html>", PNG, 200, {}),
    "json": (b"{}", "application/json", 200, {}),
    "text": (b"camera offline\r\n", TEXT, 200, {}),
    "png_as_text": (png(20, 30), TEXT, 200, {}),
    "png_as_page": (png(20, 30), "text/html; charset=utf-8", 200, {}),
    "png_as_json": (png(20, 30), "application/json", 200, {}),
    "mp4": (MP4_START, "application/mp4", 200, {}),
    "mp4_as_picture": (MP4_START, "image/jpeg", 200, {}),
    "unknown_as_mp4": (BODY, "application/mp4", 200, {}),
    "missing": (b"gone", PNG, 404, {}),
    "broken": (b"oops", PNG, 500, {}),
    "empty": (b"", PNG, 200, {}),
    "claims_terabyte": (b"", PNG, 200, {"Content-Length": 10**12}),
    "cut": (BODY[:5000], PNG, 200, {"Content-Length": len(BODY)}),
    "cut_chunked": (
        b"%x\r\n" % len(BODY) + BODY[:5000],
        PNG,
        200,
        {"Content-Length": None, "Transfer-Encoding": "chunked"},
    ),
    "gzipped": (gzip.compress(BODY), PNG, 200, {"Content-Encoding": "gzip"}),
    "gzip_bomb": (gzip.compress(bytes(10**7)), PNG, 200, {"Content-Encoding": "gzip"}),
    "moved": (b"", PNG, 302, {"Location": "/moved_again"}),
    "moved_again": (b"", PNG, 301, {"Location": "good"}),
    "loop": (b"", PNG, 302, {"Location": "/loop"}),
    "to_file": (b"", PNG, 302, {"Location": "file:///etc/hostname"}),
}


class Site(BaseHTTPRequestHandler):
    """Each path is one kind of server that people meet."""

    protocol_version = "HTTP/1.1"

    def log_message(self, *args: object) -> None:
        pass

    def do_GET(self) -> None:
        name = self.path.split("?")[0].strip("/")
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):
            if name in ANSWERS:
                self.send(*ANSWERS[name])
            else:
                getattr(self, f"serve_{name}")()
        self.close_connection = True

    def send(self, body: bytes, kind: str | None, status: int, headers: dict[str, object]) -> None:
        self.send_response(status)
        for name, value in {"Content-Type": kind, "Content-Length": len(body), **headers}.items():
            if value is not None:
                self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)

    def drip(self, data: bytes, pause: float = 0.0) -> None:
        for byte in data:
            self.wfile.write(bytes([byte]))
            self.wfile.flush()
            time.sleep(pause)

    def serve_png_in_drops(self) -> None:
        picture = png(20, 30)
        self.send(b"", TEXT, 200, {"Content-Length": len(picture)})
        self.drip(picture[:40])
        self.wfile.write(picture[40:])

    def serve_busy(self) -> None:
        """Busy for as long as `?after=` says, when it is asked for the first time."""
        if self.path in self.server.seen:
            return self.send(BODY, PNG, 200, {})
        self.server.seen.add(self.path)
        return self.send(b"later", PNG, 503, {"Retry-After": unquote(self.path.partition("=")[2])})

    def serve_endless(self) -> None:
        self.send(b"", PNG, 200, {"Content-Length": None})
        while True:
            self.wfile.write(BODY)

    def serve_endless_redirect(self) -> None:
        self.send(b"", PNG, 302, {"Content-Length": None, "Location": "/good"})
        self.drip(b"x" * 100, pause=0.05)

    def serve_redirect_with_password(self) -> None:
        self.send(b"", PNG, 302, {"Location": f"http://me:secret@{self.headers['Host']}/private"})

    def serve_private(self) -> None:
        self.send(BODY, PNG, 200 if self.headers["Authorization"] == "Basic bWU6c2VjcmV0" else 401, {})

    def serve_silent(self) -> None:
        time.sleep(3)

    def serve_trickle(self) -> None:
        self.send(b"", PNG, 200, {"Content-Length": 10**5})
        self.drip(b"x" * 100, pause=0.05)


@pytest.fixture(autouse=True)
def _no_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")


@pytest.fixture(scope="module")
def site() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Site) as server:
        server.daemon_threads, server.seen = True, set()
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize("path", ["good", "octets", "untyped", "moved", "gzipped"])
def test_the_whole_body_arrives(site: str, path: str) -> None:
    assert fetch(f"{site}/{path}") == BODY


@pytest.mark.parametrize(
    ("path", "message"),
    [
        ("missing", "returned HTTP 404 Not Found"),
        ("broken", "returned HTTP 500"),
        ("page", r".*HTML.*image.*direct link"),
        ("disguised_page", r".*HTML"),
        ("json", "is application/json; expected image"),
        ("text", "is text/plain; expected image"),
        ("mp4", "is video/mp4; expected image"),
        ("mp4_as_picture", "is video/mp4; expected image"),
        ("empty", "is empty"),
        ("cut", "was interrupted"),
        ("cut_chunked", "was interrupted"),
        ("loop", "redirects more than 5 times"),
    ],
)
def test_what_is_not_the_file_is_an_error_that_says_what_it_is(site: str, path: str, message: str) -> None:
    with pytest.raises(FetchError, match=f"/{path} {message}"):
        fetch(f"{site}/{path}")


@pytest.mark.parametrize("path", ["png_as_text", "png_as_page", "png_as_json", "png_in_drops", "picture.png"])
def test_the_first_bytes_count_whatever_the_server_says(site: str, path: str) -> None:
    assert fetch(f"{site}/{path}") == png(20, 30)


@pytest.mark.parametrize("path", ["mp4", "mp4_as_picture"])
def test_a_video_is_a_video_whatever_the_server_says(site: str, path: str) -> None:
    assert fetch(f"{site}/{path}", accept=("video/", "image/")) == MP4_START


def test_what_the_first_bytes_do_not_tell_is_left_to_the_decoder(site: str) -> None:
    assert fetch(f"{site}/unknown_as_mp4") == BODY


def test_a_body_that_claims_to_be_too_large_is_refused_before_it_is_read(site: str) -> None:
    with pytest.raises(FetchError, match=r"1,000,000,000,000 bytes.* 67,108,864"):
        fetch(f"{site}/claims_terabyte")


@pytest.mark.parametrize("path", ["endless", "gzip_bomb"])
def test_the_size_limit_counts_the_bytes_that_arrive(site: str, path: str) -> None:
    with pytest.raises(FetchError, match="limit of 100,000 bytes"):
        fetch(f"{site}/{path}", max_bytes=100_000)


def test_a_body_of_exactly_the_limit_passes(site: str) -> None:
    assert fetch(f"{site}/good", max_bytes=len(BODY)) == BODY


IN_TEN_SECONDS = {"Date": "Wed, 21 Oct 2026 07:28:00 GMT", "Retry-After": "Wed, 21 Oct 2026 07:28:10 GMT"}


@pytest.mark.parametrize(
    ("status", "headers", "seconds"),
    [
        (503, {"retry-after": "120"}, 120),
        (429, IN_TEN_SECONDS, 10),
        (429, {"RateLimit": '"api";r=0;t=55', "Retry-After": "1"}, 55),
        (429, {"RateLimit": '"api";r=3;t=55', "Retry-After": "1"}, 1),
        (500, {"Retry-After": "soon"}, None),
        (500, {}, None),
        (404, {"Retry-After": "120"}, None),
    ],
)
def test_a_server_says_how_long_to_wait_by_seconds_a_date_or_its_rate_limit(status, headers, seconds) -> None:
    assert asked_to_wait(status, headers) == seconds


def test_a_busy_server_is_asked_again_when_it_wants_to_be(site: str, monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    monkeypatch.setattr(time, "sleep", waits.append)
    assert fetch(f"{site}/busy?after=7") == BODY
    assert waits == [7]


def test_a_server_that_is_busy_for_longer_is_given_up_with_what_it_asked_for(site: str) -> None:
    with pytest.raises(FetchError, match="503 Service Unavailable; retry after 3600 seconds"):
        fetch(f"{site}/busy?after=3600")
    with pytest.raises(FetchError, match="retry after 9 seconds"):
        fetch(f"{site}/busy?after=9", timeout=8)


def test_body_of_a_redirect_is_not_read(site: str) -> None:
    assert fetch(f"{site}/endless_redirect", timeout=2) == BODY


def test_credentials_of_a_redirect_are_used(site: str) -> None:
    assert fetch(f"{site}/redirect_with_password") == BODY


def test_a_silent_server_is_given_up(site: str) -> None:
    with pytest.raises(FetchError, match=r"no data for 0\.3 seconds"):
        fetch(f"{site}/silent", timeout=0.3)


def test_a_trickle_does_not_outlast_the_time_limit(site: str) -> None:
    start = time.monotonic()
    with pytest.raises(FetchError, match=r"timed out after 0\.4 seconds"):
        fetch(f"{site}/trickle", timeout=0.4)
    assert time.monotonic() - start < 2


@pytest.mark.parametrize(
    ("url", "message"),
    [
        *((url, "only http and https") for url in ("file:///etc/hostname", "ftp://host/x", "s3://bucket/x", "x.png")),
        ("http:///x.png", "no host name"),
        ("SITE/to_file", "cannot download file:///etc/hostname"),
    ],
)
def test_only_http_addresses_are_fetched_and_followed(site: str, url: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        fetch(url.replace("SITE", site))


def test_a_host_that_does_not_answer_is_an_error_with_the_cause() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
    with pytest.raises(FetchError, match=r"could not be downloaded .*refused"):
        fetch(f"http://127.0.0.1:{port}/x.png")


def test_messages_leave_out_passwords_and_queries(site: str) -> None:
    address = site.replace("http://", "http://user:secret@")
    with pytest.raises(FetchError) as caught:
        fetch(f"{address}/missing?token=secret")
    assert "secret" not in str(caught.value)
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]
    with pytest.raises(FetchError) as caught:
        fetch(f"http://127.0.0.1:{port}/x?token=secret")
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("limits", [{"max_bytes": 0}, {"timeout": -1}])
def test_limits_must_be_positive(site: str, limits: dict[str, int]) -> None:
    with pytest.raises(ValueError, match="max_bytes and timeout must be positive"):
        fetch(f"{site}/good", **limits)


def test_an_address_must_be_text() -> None:
    with pytest.raises(TypeError, match=r"url.*string.*got int"):
        fetch(3)


def cached_elsewhere(address: str, cache: Path, before: str = "") -> subprocess.Popen[str]:
    """Run `cached_download` in a process of its own."""
    code = f"{before}\nfrom midway_hub.media.download_cache import cached_download; cached_download({address!r})"
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "HF_ASSETS_CACHE": str(cache)}
    return subprocess.Popen([sys.executable, "-B", "-c", code], env=environment, stderr=subprocess.PIPE, text=True)


def test_a_killed_transfer_leaves_no_copy(site: str, tmp_path: Path) -> None:
    with cached_elsewhere(f"{site}/trickle", tmp_path) as process:
        deadline = time.monotonic() + 60
        while process.poll() is None and not list(tmp_path.rglob("*.incoming")) and time.monotonic() < deadline:
            time.sleep(0.02)
        process.kill()
    assert [path.suffix for path in tmp_path.rglob("*") if path.is_file()] == [".incoming"]


@pytest.mark.posix
def test_a_full_disk_is_an_error_that_leaves_nothing(site: str, tmp_path: Path) -> None:
    limit = "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (4096, 4096))"
    with cached_elsewhere(f"{site}/good", tmp_path, before=limit) as process:
        _, errors = process.communicate()
    assert process.returncode == 1
    assert "File too large" in errors
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == []


def test_an_image_url_gives_the_pixels_of_the_file(site: str, tmp_path: Path) -> None:
    (tmp_path / "picture.png").write_bytes(png(20, 30))
    torch.testing.assert_close(load_frame(f"{site}/picture.png"), load_frame(tmp_path / "picture.png"))


def test_the_processor_takes_urls_and_files_side_by_side(site: str, tmp_path: Path) -> None:
    (tmp_path / "picture.png").write_bytes(png(20, 30))
    inputs = MidwayImageProcessor()([f"{site}/picture.png", str(tmp_path / "picture.png")])
    torch.testing.assert_close(inputs.pixel_values[0], inputs.pixel_values[1])


def test_a_url_of_another_scheme_is_not_taken_for_a_path() -> None:
    with pytest.raises(ValueError, match=r"http and https .*; pass the path itself"):
        load_frame("file:///tmp/picture.png")


def test_a_url_that_calls_itself_an_image_and_is_none_is_refused(site: str) -> None:
    with pytest.raises(ValueError, match=r"noise\.png"):
        load_frame(f"{site}/noise.png")


@pytest.mark.parametrize("limit", [9_000, 4_000])
def test_a_picture_of_too_many_pixels_is_refused(
    site: str, monkeypatch: pytest.MonkeyPatch, recwarn: pytest.WarningsRecorder, limit: int
) -> None:
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", limit)
    with pytest.raises(ValueError, match=r"huge\.png\).*(more than PIL\.Image\.MAX_IMAGE_PIXELS|exceeds limit)"):
        load_frame(f"{site}/huge.png")


def test_short_ranges_are_continued(tmp_path):
    class ShortRanges(BaseHTTPRequestHandler):
        def do_GET(self):
            start = int(self.headers["Range"].removeprefix("bytes=").rstrip("-"))
            part = BODY[start : start + 4000]
            self.send_response_only(206)
            self.send_header("Content-Length", len(part))
            self.send_header("Content-Range", f"bytes {start}-{start + len(part) - 1}/{len(BODY)}")
            self.end_headers()
            self.wfile.write(part)

    (tmp_path / "file.part").write_bytes(BODY[:1000])
    with ThreadingHTTPServer(("127.0.0.1", 0), ShortRanges) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        download_file(
            f"http://127.0.0.1:{server.server_port}", tmp_path / "file", max_bytes=10**6, timeout=10, accept=("image/",)
        )
        server.shutdown()
    assert (tmp_path / "file").read_bytes() == BODY
