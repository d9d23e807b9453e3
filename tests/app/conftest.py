"""Uploads and sessions for the tests of the web app."""

import pytest
from app_frames import SIZE, make_frames
from PIL import Image

from midway_hub.app import figures
from midway_hub.app.clips import Limits, Uploads, VideoClip
from midway_hub.app.session import Model, Session
from midway_hub.media.video.writer import write_video
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import TOY_MODEL


@pytest.fixture
def video(tmp_path):
    """A new video file of 10 frames, 1 second."""

    def make(name="clip.mp4", count=10, size=SIZE):
        write_video(tmp_path / "made.mp4", make_frames(count, size), fps=10)
        return (tmp_path / "made.mp4").rename(tmp_path / name)

    return make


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
