"""Credentials in URLs reach no file and no message."""

import pickle
import threading
import traceback
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pytest
from commands import run_cli
from huggingface_hub import constants
from PIL import Image
from video_clips import write_clip

import midway_hub as mh
from midway_hub._utils.urls import redact_urls, server_of, without_secrets
from midway_hub.tracking.points.tracks import Tracks

SECRET = "swordfish"


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("https://host/a@2x.png", "https://host/a@2x.png"),
        ("https://me:pw@host:8/a.mp4?token=t#part", "https://host:8/a.mp4"),
        ("https://token@host/a.mp4;jsessionid=t", "https://host/a.mp4"),
        ("https://host/a.mp4?mail=a@b&token=t", "https://host/a.mp4"),
        ("https://host:8/a.mp4?mail=a@b&token=t", "https://..."),
        ("rtsp://me:p@w@[::1]:554/a", "rtsp://[::1]:554/a"),
        ("rtsp://me:p/w#d@host/a?token=t", "rtsp://...@host/a"),
        ("rtsp://me:p?w@host/a", "rtsp://..."),
    ],
)
def test_without_secrets(url, shown):
    assert without_secrets(url) == shown


def test_server_of():
    assert server_of("rtsp://me:pw@host:554/user=me&password=pw") == "rtsp://host:554"
    assert server_of("me:pw@host/stream") == "host"


def test_redact_urls():
    assert redact_urls("no file /a/http:/me:pw@host/b?token=t; look") == "no file /a/http:/host/b; look"
    assert redact_urls(r"no file http:\me:pw@host\b.mp4") == r"no file http:\host\b.mp4"
    assert redact_urls(r"C:\a@b, or me@host:/c?") == r"C:\a@b, or me@host:/c?"


@pytest.fixture
def site(tmp_path, monkeypatch):
    """The address, with a password, of a server that has a.ts and a.png."""
    served = tmp_path / "served"
    served.mkdir()
    write_clip(served / "a.ts", 8)
    Image.fromarray(np.random.default_rng(0).integers(0, 256, (64, 96, 3), np.uint8)).save(served / "a.png")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(SimpleHTTPRequestHandler, "log_message", lambda *_: None)
    monkeypatch.chdir(tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=served)) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield f"http://me:{SECRET}@127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize(
    ("command", "status"),
    [
        ("live --camera SITE/a.ts --headless --points 9,9 --tracks t.json -m dis", 0),
        ("live --camera SITE/password=swordfish --headless -m dis", 1),
        ("live SITE/a.ts --camera SITE/a.ts", 1),
        ("flow SITE/a.ts?token=swordfish -o out -m dis", 0),
        ("flow SITE/b.ts?token=swordfish -o out -m dis", 1),
        ("flow served/a.ts -o out -m SITE/model", 1),
        ("demo SITE/a.ts", 1),
    ],
)
def test_commands_keep_secrets(site, tmp_path, command, status):
    result = run_cli(*command.replace("SITE", site).split())
    assert result.exit_code == status, result.output
    assert SECRET not in result.output
    for file in filter(Path.is_file, tmp_path.rglob("*")):
        assert SECRET.encode() not in file.name.encode() + file.read_bytes()
    if "t.json" in command:
        assert Tracks.load("t.json").about["source"] == f"camera http://{site.partition('@')[2]}"


@pytest.mark.parametrize(
    "change",
    [
        lambda url: url.replace("http", "rtsp"),
        lambda url: url.replace("@", "/x@"),
        lambda url: url.replace(SECRET, f"[{SECRET}]"),
        Path,
    ],
)
@pytest.mark.parametrize("function", [partial(mh.flow, model="dis"), mh.open_video])
def test_errors_keep_secrets(site, function, change):
    with pytest.raises((OSError, ValueError)) as caught:
        function(change(f"{site}/a.ts?token={SECRET}"))
    assert SECRET not in "".join(traceback.format_exception(caught.value))


def test_pickled_result_keeps_secrets(site):
    result = mh.flow([f"{site}/a.png"] * 2, model="dis")
    pickled = pickle.dumps(result)
    assert SECRET.encode() not in pickled
    np.testing.assert_array_equal(pickle.loads(pickled)[0].plot(), result[0].plot())
