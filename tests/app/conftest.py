"""Uploads, sessions and the page for the tests of the web app."""

from types import SimpleNamespace

import numpy as np
import pytest
from app_frames import SIZE, make_frames
from PIL import Image
from video_clips import packet_places, write_clip

from midway_hub.app import figures
from midway_hub.app.clips import Limits, Uploads, VideoClip
from midway_hub.app.session import Model, Models, PageOptions, Session
from midway_hub.media.video.writer import write_video
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import FLOW_MODEL, TOY_MODEL
from midway_hub.tracking.objects.prompts import PromptSegmenter


@pytest.fixture
def video(tmp_path):
    """A new video file of 10 frames, 1 second."""

    def make(name="clip.mp4", count=10, size=SIZE):
        write_video(tmp_path / "made.mp4", make_frames(count, size), fps=10)
        return (tmp_path / "made.mp4").rename(tmp_path / name)

    return make


@pytest.fixture
def damaged_video(tmp_path):
    """A video of 30 frames that opens, but whose frames 12 to 19 cannot be decoded."""
    path = write_clip(tmp_path / "damaged.mp4", 30, options={"g": "10", "bf": "0", "sc_threshold": "0"})
    offset, size, _ = packet_places(path)[12]
    data = bytearray(path.read_bytes())
    data[offset : offset + size] = b"\xff" * size
    path.write_bytes(data)
    return path


@pytest.fixture
def picture(tmp_path):
    def make(name, size=SIZE):
        Image.fromarray(make_frames(1, size)[0]).save(tmp_path / name)
        return tmp_path / name

    return make


@pytest.fixture
def uploads(tmp_path):
    return Uploads(tmp_path / "kept", Limits(megabytes=1, seconds=5))


@pytest.fixture(scope="module")
def pico():
    return MidwayNetwork.from_pretrained(TOY_MODEL)


@pytest.fixture
def small_inputs(monkeypatch):
    """The network sees frames of 64 pixels, so that heatmaps are quick."""
    monkeypatch.setattr(figures, "INPUT_SIDE", 64)


@pytest.fixture
def session(video, uploads, pico):
    return Session(VideoClip(video("bundled.mp4"), "bundled"), Model(TOY_MODEL, pico), uploads)


@pytest.fixture
def squares(monkeypatch):
    """A click selects a square of 8 pixels."""

    def predict(self, prompt):
        mask = np.zeros(SIZE[::-1], bool)
        for clicks, value in ((prompt.points, True), (prompt.exclude, False)):
            for x, y in () if clicks is None else clicks.astype(int):
                mask[y : y + 8, x : x + 8] = value
        return mask

    monkeypatch.setattr(PromptSegmenter, "_predict", predict)


class ShortSample(VideoClip):
    """A sample clip that starts at its first frame."""

    def __init__(self, path):
        super().__init__(path, "sample")


@pytest.fixture(scope="module")
def built_page(tmp_path_factory):
    folder = tmp_path_factory.mktemp("page")
    write_video(folder / "sample.mp4", make_frames(10, SIZE), fps=10)
    (folder / "kept").mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GRADIO_ANALYTICS_ENABLED", "False")
        patch.setenv("GRADIO_TEMP_DIR", str(folder / "transfers"))
        pytest.importorskip("gradio")
        from midway_hub.app import page

        patch.setattr(page, "sample_clip", lambda: folder / "sample.mp4")
        patch.setattr(page, "SampleClip", ShortSample)
        models = Models("cpu", offline=True)
        blocks, sessions = page.build_page(PageOptions(), models, models.load_default(FLOW_MODEL), folder / "kept")
        yield blocks, sessions
        sessions.close_all()


@pytest.fixture
def app(built_page, request):
    """The page as a new user sees it."""
    import gradio as gr

    blocks, sessions = built_page
    user = request.node.name
    sessions.of(user)

    def event_of(element):
        (event,) = (
            event
            for event in blocks.fns.values()
            if any(getattr(blocks.blocks.get(target), "elem_id", None) == element for target, _ in event.targets)
        )
        return event

    def run(kind, user=user):
        """Press “Run again” in a tab with its default options, and return the result."""
        event = event_of(f"mw-{kind}-run")
        values = {component: component.value for component in event.inputs}
        return [*event.fn(values, gr.Request(session_hash=user), lambda *_, **__: None)][-1]

    def open_tab(kind):
        """Open a tab with its default options, and return a generator of what it shows."""
        sessions.of(user).works.open_tab = kind
        event = next(
            each for each in blocks.fns.values() if each.name == "update" and each.outputs[0].elem_id == f"mw-{kind}"
        )
        values = {component: component.value for component in event.inputs}
        return event.fn(values, gr.Request(session_hash=user), lambda *_, **__: None)

    def cancel(kind):
        event = next(
            each for each in blocks.fns.values() if each.name == "stop" and each.outputs[0].elem_id == f"mw-{kind}"
        )
        return event.fn({component: component.value for component in event.inputs}, gr.Request(session_hash=user))

    def trigger(element, *values, names=(), at=None):
        """Call the handler of an element as that user, with a click `at` a point; return outputs by element."""
        event = event_of(element)
        if element == "mw-upload":  # the browser adds the names, and then calls the handler
            (event,) = (each for each in blocks.fns.values() if each.trigger_after == event._id)
            values = (*values, names)
        click = [] if at is None else [gr.EventData(None, {"x": at[0], "y": at[1]})]
        outputs = event.fn(*values, gr.Request(session_hash=user), *click)
        outputs = outputs if len(event.outputs) > 1 else [outputs][: len(event.outputs)]
        return {component.elem_id: output for component, output in zip(event.outputs, outputs, strict=True)}

    def handler(name):
        """Return the handler with this name, which several events may share."""
        return next(event.fn for event in blocks.fns.values() if event.name == name)

    tabs = [block.id for block in blocks.blocks.values() if isinstance(block, gr.Tab)]
    return SimpleNamespace(
        blocks=blocks,
        tabs=tabs,
        sessions=sessions,
        user=user,
        trigger=trigger,
        run=run,
        open_tab=open_tab,
        cancel=cancel,
        handler=handler,
    )
