"""The page's layout and the handlers of its controls, without a browser."""

import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import av
import numpy as np
import pytest

from midway_hub.app import excerpts
from midway_hub.app.work import UPLOAD
from midway_hub.media.video.writer import write_video
from midway_hub.registry import FLOW_MODEL, TOY_MODEL

pytestmark = pytest.mark.whole

RESULTS = ["overview", "segmentation", "flow", "tracks", "objects", "latents", "correspondence", "features"]


def test_page_has_every_tab_and_a_ready_overview(app):
    assert app.tabs == [*RESULTS, "live"]
    assert "<video" in app.sessions.ready["overview",]


def test_upload_replaces_only_its_users_clip(app, video):
    shown = app.trigger("mw-upload", [video("mine.mp4", count=6)])
    assert "mine.mp4" in shown["mw-film"]["value"]
    assert [len(app.sessions.of(user).clip) for user in (app.user, "another")] == [6, 10]

    app.trigger("mw-bundled")
    assert app.sessions.of(app.user).clip is app.sessions.bundled


def test_later_upload_replaces_one_that_is_being_opened(app, video, monkeypatch):
    import gradio as gr

    session, choose_moment = app.sessions.of(app.user), excerpts.choose_moment
    is_opening = threading.Event()

    def wait_for_the_next(net, clip, **options):
        if clip.name == "first.mp4":
            work = session.works._running[UPLOAD]
            is_opening.set()
            deadline = time.monotonic() + 60
            while not work.stopped and time.monotonic() < deadline:
                time.sleep(0.01)
        return choose_moment(net, clip, **options)

    monkeypatch.setattr(excerpts, "choose_moment", wait_for_the_next)
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(app.trigger, "mw-upload", [video("first.mp4")])
        assert is_opening.wait(60)
        second = app.trigger("mw-upload", [video("second.mp4", count=6)])
    assert all(output == gr.skip() for output in first.result().values())
    assert "second.mp4" in second["mw-film"]["value"]
    assert [*session.uploads.folder.rglob("*.mp4")] == [session.clip.path]


def test_no_choice_is_dropped_while_another_is_answered(app):
    names = {"upload", "choose", "click", "undo", "clear", "choose_object", "move_query", "renew", "show_flow"}
    events = [event for event in app.blocks.fns.values() if event.name in names]
    assert {event.name for event in events} == names
    assert [event.name for event in events if event.trigger_mode == "once"] == []


def test_browser_empties_the_upload_field(app):
    """A field that lists files has the button that Gradio calls "common.upload", which adds to them."""
    (event,) = (each for each in app.blocks.fns.values() if "mw-upload" in [out.elem_id for out in each.outputs])
    assert (event.fn, [name for _, name in event.targets]) == (None, ["upload"])


def test_broken_upload_is_named_and_keeps_the_clip(app, tmp_path):
    (tmp_path / "broken.mp4").write_bytes(b"not a video")
    assert "broken.mp4" in app.trigger("mw-upload", [tmp_path / "broken.mp4"])["mw-trouble"]
    assert app.sessions.of(app.user).clip is app.sessions.bundled


def test_broken_image_is_named_once(app, tmp_path, picture):
    (tmp_path / "bad.png").write_bytes(b"not an image")
    assert app.trigger("mw-upload", [picture("good.png"), tmp_path / "bad.png"])["mw-trouble"].count("bad.png") == 1


def test_only_listed_models_are_loaded(app, minimal_net, tmp_path):
    minimal_net.save_pretrained(tmp_path / "unlisted")
    assert "unlisted" in app.trigger("mw-load", str(tmp_path / "unlisted"))["mw-about"]
    assert app.sessions.of(app.user).model.name == FLOW_MODEL

    app.trigger("mw-model", TOY_MODEL)
    assert app.sessions.of(app.user).model.name == TOY_MODEL


def test_unknown_page_is_not_given_the_sample(app):
    import gradio as gr

    app.sessions.close(app.user)
    with pytest.raises(gr.Error, match="Reload"):
        app.trigger("mw-model", TOY_MODEL)


def test_model_list_shows_the_model_in_use(app):
    assert app.trigger("mw-load", TOY_MODEL)["mw-model"].value == TOY_MODEL
    assert app.trigger("mw-model", "missing")["mw-model"].value == TOY_MODEL


def test_sliders_clamp_what_is_typed(app):
    listeners = [each for each in app.blocks.fns.values() if "slider" in {i.get_block_name() for i in each.inputs}]
    assert {each.name for each in listeners} == {"clamp", "scrub", "choose_distance"}
    assert not any(each.preprocess for each in listeners)  # which refuses what is out of range
    for each in (each for each in listeners if each.name == "clamp"):
        (slider,) = each.inputs
        assert [*map(each.fn, (None, -1, 9999))] == [slider.minimum, slider.minimum, slider.maximum]


@pytest.mark.parametrize(
    ("name", "container"), [("00001.MTS", "mpegts"), ("a.ts", "mpegts"), ("a.3gp", "3gp"), ("a.h264", "h264")]
)
def test_camcorder_files_are_opened(app, video, tmp_path, name, container):
    with av.open(video()) as source, av.open(tmp_path / name, "w", format=container) as target:
        stream = target.add_stream_from_template(source.streams.video[0])
        for packet in source.demux():
            if packet.size:
                packet.stream = stream
                target.mux(packet)
    assert f"{name}: 10 frames" in app.trigger("mw-upload", [tmp_path / name])["mw-film"]["value"]


def test_truncated_upload_says_so(app, video):
    file = video("cut.mp4", count=40)
    file.write_bytes(file.read_bytes()[: file.stat().st_size * 9 // 10])
    assert "cut.mp4: only the first" in app.trigger("mw-upload", [file])["mw-warning"]
    app.sessions.of(app.user).choose_frames(len(app.sessions.of(app.user).clip) - 2, 1)
    assert "only the first" not in app.run("features")


@pytest.mark.parametrize("kind", RESULTS)
def test_warnings_reach_every_tab_as_text(app, monkeypatch, kind):
    def warn_and_fail():
        logging.getLogger("midway_hub").warning("<b>%s</b>", kind)
        raise ValueError("an error after it")

    session = app.sessions.of(app.user)
    session.choose_frames(1, 1)  # the first overview is computed in advance
    monkeypatch.setattr(session, "snapshot", warn_and_fail)
    html = app.run(kind)
    assert f"&lt;b&gt;{kind}&lt;/b&gt;" in html
    assert "an error after it" in html


def test_a_tasks_warning_reaches_only_its_user(app, tmp_path, small_inputs):
    write_video(tmp_path / "blank.mp4", np.zeros((2, 64, 96, 3), np.uint8), fps=10)
    app.trigger("mw-upload", [tmp_path / "blank.mp4"])
    html = app.run("tracks")
    assert html.count("frame 0 is blank") == 1
    assert "<video" in html

    app.sessions.of("visitor").choose_frames(8, 1)
    assert "mw-warn" not in app.run("tracks", "visitor")


def test_distance_is_shown_and_chosen(app, small_inputs):
    import gradio as gr

    session = app.sessions.of(app.user)
    app.trigger("mw-distance", 4)
    session.choose_frames(1, 1)
    assert "--pair 1,5" in app.run("correspondence")

    (show,) = (each for each in app.blocks.fns.values() if "mw-distance" in [out.elem_id for out in each.outputs])
    slider = show.fn(gr.Request(session_hash=app.user))
    assert (slider.value, slider.maximum) == (4, 9)


def is_skipped(updates):
    import gradio as gr

    return [*updates] == [gr.skip()]


def test_returning_to_a_tab_does_not_restart_it(app, small_inputs):
    first = app.open_tab("features")
    assert "Computing" in next(first)
    [*app.open_tab("objects")]
    assert is_skipped(app.open_tab("features"))
    assert "features.png" in next(first)
    assert is_skipped(app.open_tab("features"))


@pytest.mark.parametrize("has_begun", [True, False])
def test_cancelled_result_stays_cancelled_until_a_change(app, has_begun):
    first = app.open_tab("flow")
    if has_begun:
        next(first)
    app.cancel("flow")
    assert is_skipped(first)
    assert is_skipped(app.open_tab("flow"))

    app.sessions.of(app.user).choose_frames(1, 1)
    assert "Computing" in next(app.open_tab("flow"))


def test_interrupted_result_is_computed_again(app):
    session = app.sessions.of(app.user)
    first = app.open_tab("flow")
    next(first)
    session.choose_frames(1, 1)
    session.choose_frames(0, 1)  # as it was
    second = app.open_tab("flow")
    assert "Computing" in next(second)
    assert is_skipped(first)
    assert is_skipped(app.open_tab("flow"))


def test_failed_result_is_tried_again(app, monkeypatch):
    monkeypatch.setattr(app.sessions.of(app.user), "snapshot", Mock(side_effect=OSError("no connection")))
    for _ in range(2):
        assert "no connection" in [*app.open_tab("flow")][-1]
