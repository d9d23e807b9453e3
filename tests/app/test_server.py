"""Starting the web app, and what the command refuses."""

import socket
import threading
import types
from contextlib import nullcontext
from unittest.mock import Mock

import pytest
import requests
from commands import run_cli
from served_page import serving

from midway_hub.app import server


def test_without_gradio_the_command_names_the_extra(monkeypatch):
    monkeypatch.setattr(server.importlib.util, "find_spec", lambda name: None)
    result = run_cli("app", "--no-open")
    assert result.exit_code == 1
    assert "pip install '.[app]'" in result.stderr


def test_an_old_gradio_is_refused_with_what_to_install(monkeypatch):
    monkeypatch.setattr(server, "MIN_GRADIO", "99.0")
    with pytest.raises(ImportError, match=r"needs Gradio 99\.0 or later, got .*pip install -U gradio"):
        server.need_gradio()


def test_a_port_that_is_taken_is_refused_at_once():
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        result = run_cli("app", "--no-open", "--port", port)
    assert result.exit_code == 1
    assert f"cannot listen on 127.0.0.1:{port}" in result.stderr
    assert "--port" in result.stderr


@pytest.mark.parametrize("wrong", ["--max-mb", "--max-seconds"])
def test_limits_of_nothing_are_refused(wrong):
    result = run_cli("app", wrong, "0")
    assert result.exit_code == 1
    assert f"{wrong} must be above 0" in result.stderr


@pytest.mark.parametrize(
    ("arguments", "alone"),
    [
        ([], True),
        (["--host", "localhost"], True),
        (["--host", "::1"], True),
        (["--host", "0.0.0.0"], False),
        (["--share"], False),
        (["--no-token"], False),
    ],
)
def test_only_users_of_this_machine_may_name_any_model(monkeypatch, arguments, alone):
    seen = types.SimpleNamespace()
    monkeypatch.setattr(server, "serve", lambda options, **rest: vars(seen).update(options=options, **rest))
    result = run_cli("app", *arguments)
    assert result.exit_code == 0, result.output
    assert seen.options.any_model is alone
    assert seen.share is ("--share" in arguments)


@pytest.mark.parametrize("exposed", [["--host", "0.0.0.0"], ["--share"]])
@pytest.mark.parametrize("has_token", [True, False])
def test_exposed_app_keeps_its_token(monkeypatch, exposed, has_token):
    page = pytest.importorskip("midway_hub.app.page")
    stopped = threading.Event()
    stopped.set()
    launch = Mock(return_value=(None, "http://localhost:7860/", "https://link.example"))  # so nothing listens
    monkeypatch.setattr(server, "launch", launch)
    monkeypatch.setattr(server, "_check_free", Mock())
    monkeypatch.setattr(server, "Models", Mock())
    monkeypatch.setattr(server, "stop_signals", lambda: nullcontext(stopped))
    monkeypatch.setattr(page, "build_page", lambda *_: (Mock(), Mock()))

    result = run_cli("app", "--no-open", *exposed, *([] if has_token else ["--no-token"]))
    access = launch.call_args.kwargs["access"]
    assert (access is not None) is has_token
    query = f"?token={access.token}" if has_token else ""
    assert {f"http://localhost:7860/{query}", f"https://link.example/{query}"} <= set(result.output.split())


@pytest.mark.whole
def test_start_prints_the_token_and_no_deprecations(tmp_path, monkeypatch, capfd):
    pytest.importorskip("gradio")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with serving(tmp_path) as (address, _):
        assert requests.get(address).ok
        assert requests.get(address.partition("?")[0]).status_code == 401
    assert "deprecated" not in capfd.readouterr().err
