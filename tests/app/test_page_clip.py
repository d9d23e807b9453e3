"""What the page's handlers say about the clip: its start frame's time, and uploads that are gone or refused."""

from types import SimpleNamespace

import pytest
from tiny_networks import make_deep_net, make_minimal_net
from video_clips import write_clip

from midway_hub.app.session import Model
from midway_hub.registry import TOY_MODEL

gr = pytest.importorskip("gradio")
pytestmark = pytest.mark.whole


@pytest.mark.parametrize(
    ("times", "frame", "label", "seconds"),
    [(range(72), 65, "1:05.00", 65), ([0, 1, 2, 40, 41, 42], 3, "0:40.00", 40), (range(5, 11), 3, "0:03.00", 8)],
    ids=["long", "with a pause", "with a late start"],
)
def test_slider_and_player_show_the_start_frames_time(app, tmp_path, times, frame, label, seconds):
    app.trigger("mw-upload", [write_clip(tmp_path / "long.mp4", len(times), times=times, rate=1)])
    shown = app.trigger("mw-source", frame, 1)
    assert label in shown["mw-source"]["label"]
    assert seconds < shown["mw-film"]["seconds"] < seconds + 0.01

    shown = app.trigger("mw-model", TOY_MODEL)
    assert label in shown["mw-source"].label
    assert "0:00.00" in app.trigger("mw-bundled")["mw-source"].label


def test_two_images_have_no_time(app, picture):
    assert app.trigger("mw-upload", [picture("a.png"), picture("b.png")])["mw-source"].label == "Start frame"


def test_reload_names_the_upload_that_is_gone(app, video, picture):
    after_reload = app.handler("_upload_gone")
    name = app.trigger("mw-upload", [video("<b>mine.mp4")])["mw-film"]["upload_name"]
    assert "&lt;b&gt;mine.mp4" in after_reload(name)
    name = app.trigger("mw-upload", [picture("a.png"), picture("b.png")])["mw-film"]["upload_name"]
    assert "a.png and b.png" in after_reload(name)
    assert after_reload(app.trigger("mw-bundled")["mw-film"]["upload_name"]) == after_reload(None) == gr.skip()


def test_files_that_the_browser_holds_back_name_the_option(app):
    message = app.handler("refuse_size")(SimpleNamespace(_data={"names": ["<b>.mp4"], "size": 2e8}))
    assert all(part in message for part in ("&lt;b&gt;.mp4", "200.0 MB", "--max-mb"))


def test_truncated_upload_gets_advice(app, video):
    file = video("cut.mp4", count=40)
    file.write_bytes(file.read_bytes()[: file.stat().st_size * 9 // 10])
    assert "download" in app.trigger("mw-upload", [file])["mw-warning"]


def test_levels_are_those_of_the_model(app):
    app.sessions.of(app.user).use(Model("mine", make_deep_net(levels=(8, 5, 2))))
    app.trigger("mw-level", 5)
    choice = app.handler("adapt_levels")(gr.Request(session_hash=app.user))
    assert ([value for _, value in choice.choices], choice.value, choice.visible) == ([8, 5, 2], 5, True)

    app.sessions.of(app.user).use(Model("encoder", make_minimal_net(dynamics=False)))
    assert not app.handler("adapt_levels")(gr.Request(session_hash=app.user)).visible
