"""What the page's handlers say about the clip: its start frame's time, and uploads that are gone or refused."""

import shlex
from html import escape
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


@pytest.mark.parametrize("name", ['Why? 10:30 "take".mp4', "$5 {cut}!.mp4", "a\\1|*.mp4"])
def test_commands_have_the_original_name(app, video, name):
    app.trigger("mw-upload", [video("stripped.mp4", count=2)], names=[name])
    (line,) = app.sessions.of(app.user).snapshot()[0].command("flow")
    assert shlex.split(line)[2] == name


def test_images_and_errors_have_the_original_names(app, picture, tmp_path):
    app.trigger("mw-upload", [picture("a.png"), picture("b.png")], names=["a?.png", "b:.png"])
    assert app.sessions.of(app.user).clip.files == ["a?.png", "b:.png"]
    (tmp_path / "empty.mp4").touch()
    assert (
        "&lt;empty&gt;.mp4: " in app.trigger("mw-upload", [tmp_path / "empty.mp4"], names=["<empty>.mp4"])["mw-trouble"]
    )


@pytest.fixture
def with_classes(app):
    head = {"classes": ("road", "Teddy Bear"), "palette": [(0, 0, 0)] * 2}
    app.sessions.of(app.user).use(Model("mine", make_minimal_net(segmentation_head=head)))
    return app


@pytest.mark.parametrize(
    ("typed", "is_lacking"), [("rabbit", True), ("road, bear", True), ("<b>", True), ("bEAR", False), ("", False)]
)
def test_typed_class_that_the_model_lacks_is_named(with_classes, typed, is_lacking):
    event = gr.KeyUpData(None, {"key": "Enter", "input_value": typed})
    note = with_classes.handler("check_typed")(gr.Request(session_hash=with_classes.user), event)
    assert (f"“{escape(typed)}”" in note) if is_lacking else note == ""


def test_chosen_class_that_the_next_model_lacks_is_named(with_classes):
    _, names, note = with_classes.handler("adapt")(["road", "sky"], gr.Request(session_hash=with_classes.user))
    assert names.value == ["road"]
    assert "“sky”" in note
    assert "road" not in note
