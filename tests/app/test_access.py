"""Who may open the web app."""

import socket
from contextlib import contextmanager

import pytest
import requests

from midway_hub.app.clips import Limits
from midway_hub.app.server import launch

gr = pytest.importorskip("gradio")

from midway_hub.app.access import Access  # noqa: E402  # it needs Gradio's web framework


@contextmanager
def served(folder, access):
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    with gr.Blocks(analytics_enabled=False) as page:
        gr.Markdown("private")
    _, address, _ = launch(page, folder, host="127.0.0.1", port=port, share=False, limits=Limits(), access=access)
    try:
        yield address
    finally:
        page.close(verbose=False)


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")


def test_localhost_needs_host_and_token(tmp_path):
    (tmp_path / "frame.txt").write_text("private")
    paths = ["", "config", f"gradio_api/file={tmp_path / 'frame.txt'}"]
    access = Access("127.0.0.1")
    with served(tmp_path, access) as address, requests.Session() as owner:
        for path in paths:
            for token in (None, "wrong", "é"):
                assert requests.get(address + path, params={"token": token}).status_code == 401
        assert requests.post(f"{address}gradio_api/upload").status_code == 401
        assert requests.get(address, params={"token": access.token}, headers={"Host": "a.example"}).status_code == 400

        # The first request leaves a cookie.
        once = {"token": access.single_use_token()}
        assert owner.get(address, params=once).ok
        assert all("private" in owner.get(address + path).text for path in paths)
        assert owner.get(address, params=once).ok
        assert requests.get(address, params=once).status_code == 401

        # A port that ssh forwards may have another number.
        assert requests.get(address, params={"token": access.token}, headers={"Host": "localhost:1"}).ok


def test_public_server_needs_the_token(tmp_path):
    access = Access(None)
    with served(tmp_path, access) as address:
        proxied = {"url": f"{address}config", "headers": {"Host": "a.example"}}
        assert requests.get(**proxied).status_code == 401
        cookies = requests.get(**proxied, params={"token": access.token}).headers["Set-Cookie"]
        proxied["headers"]["Cookie"] = cookies.partition(";")[0]
        assert requests.get(**proxied).ok


def test_token_can_be_turned_off(tmp_path):
    with served(tmp_path, None) as address:
        assert requests.get(f"{address}config", headers={"Host": "a.example"}).ok
