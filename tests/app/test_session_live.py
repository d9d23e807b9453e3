"""A user's live view: two starts leave one running, and none is left after the user."""

import io
import threading

import pytest
from PIL import Image

from midway_hub.app.live import PushedFrames, Watcher
from midway_hub.app.session import LiveSession
from midway_hub.models.flow_peers import make_peer

pytest.importorskip("cv2")


def picture(shade):
    file = io.BytesIO()
    Image.new("RGB", (128, 96), (shade, 0, 0)).save(file, "JPEG")
    return file.getvalue()


def watchers():
    return [Watcher(make_peer("dis"), "dis")]


def looking():
    return [thread for thread in threading.enumerate() if "looking at" in thread.name]


def test_who_starts_twice_looks_once():
    session, sources = LiveSession(), [PushedFrames("first"), PushedFrames("second")]
    both = threading.Barrier(2)

    def opened(source):
        both.wait(30)  # both have stopped what ran before, and neither has begun
        return source

    presses = [
        threading.Thread(
            target=session.start, args=(lambda source=source: opened(source), watchers()), kwargs={"flow": True}
        )
        for source in sources
    ]
    for press in presses:
        press.start()
    for press in presses:
        press.join(60)
    assert len(looking()) == 1
    assert session.push(session.run, 0, picture(200))
    assert session.view(session.run)["panels"][0]["caption"].startswith("dis: ")
    assert session.stop()
    assert looking() == []


def test_frames_and_questions_of_a_run_before_are_refused():
    session = LiveSession()
    before = session.start(lambda: PushedFrames("yours"), watchers(), flow=True)
    now = session.start(lambda: PushedFrames("yours"), watchers(), flow=True)
    assert not session.push(before, 0, picture(9))
    assert "ended" in session.view(before)
    assert session.push(now, 0, b"no picture")
    told = session.view(now)
    assert told["wrong"], told
    assert not session.push(now, 1, picture(9))
    session.stop()


def test_who_left_while_the_source_was_opened_does_not_hold_it():
    session, source = LiveSession(), PushedFrames("yours")

    def opened():
        session.leave()
        return source

    with pytest.raises(RuntimeError, match="closed"):
        session.start(opened, watchers(), flow=True)
    assert source.take() is None
    assert looking() == []
