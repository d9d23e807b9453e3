"""Long live sessions keep a constant memory use, and release everything at the end.

python -m pytest --log-cli-level=info tests/app/live/test_runner_long.py  # logs memory use and frame rate
"""

import gc
import logging
import subprocess
import sys
import threading
import time
from itertools import count
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from midway_hub import MidwayNetwork, open_video
from midway_hub.app.live import Live, Pipeline, play_video, write_live
from midway_hub.app.live.session import LiveSession
from midway_hub.media.video.writer import write_video
from midway_hub.models.running.flow_baselines import make_peer
from midway_hub.registry import TOY_MODEL

FRAMES, WITH_NETWORK = 5000, 2000
"""Frames that are looked at; many more come meanwhile."""
SETTLED, EVERY = 400, 200
GROWTH = 16
"""Megabytes that the allocator may come to hold more; a frame of 64×96 that stayed each time would be 29 at least."""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="resident memory is read off /proc"),
]


class Memory:
    """What this process held in memory after every so many frames, in megabytes."""

    def __init__(self, frames):
        self.frames, self.held, self.started = frames, {}, time.monotonic()

    def after(self, frames):
        if frames % EVERY == 0 and frames not in self.held:
            gc.collect()
            status = Path("/proc/self/status").read_text()
            self.held[frames] = round(int(status.split("VmRSS:")[1].split()[0]) / 1024, 1)

    def check(self):
        rate = self.frames / (time.monotonic() - self.started)
        logging.getLogger(__name__).info("%.0f frames a second; megabytes after frames: %s", rate, self.held)
        assert self.held[self.frames] - self.held[SETTLED] < GROWTH, self.held


@pytest.fixture
def film(tmp_path):
    """A texture that moves to the left; all that played it has let go of it in the end."""
    noise = np.random.default_rng(0).integers(0, 255, (8, 40, 3), dtype=np.uint8)
    image = np.asarray(Image.fromarray(noise).resize((320, 64), Image.Resampling.BICUBIC))
    path = tmp_path / "long.mp4"
    write_video(path, [image[:, n : n + 96] for n in range(200)], fps=100)
    before = threading.active_count()
    yield path
    assert threading.active_count() == before
    assert not any(link.readlink() == path for link in Path("/proc/self/fd").iterdir() if link.exists())


def test_web_app_memory_is_constant(film):
    session, memory, seen = LiveSession(), Memory(WITH_NETWORK), 0
    pipeline = Pipeline(MidwayNetwork.from_pretrained(TOY_MODEL), TOY_MODEL, size=64)
    run = session.start(lambda: play_video(film, loop=True), [pipeline], flow=True)
    while seen < WITH_NETWORK:
        shown = session.view(run)
        assert "ended" not in shown, shown
        seen += "panels" in shown
        if seen % 20 == 5:
            session.click(0.2 + seen % 7 / 10, 0.5)
        if seen % 100 == 95:
            session.live.clear_points()
        memory.after(seen)
    assert session.stop()
    memory.check()


def test_recording_memory_is_constant(film, tmp_path):
    pytest.importorskip("cv2")
    memory, seen = Memory(FRAMES), count(1)
    live = Live(play_video(film, loop=True), [Pipeline(make_peer("dis"), "dis", size=64)], points=[(40, 30)])
    facts = write_live(
        live,
        tmp_path / "live.mp4",
        tracks_out=tmp_path / "live.npz",
        should_stop=lambda: FRAMES in memory.held,
        progress=lambda *_: memory.after(next(seen)),
    )
    memory.check()
    with open_video(tmp_path / "live.mp4") as video:
        assert len(video) == facts["frames"] == FRAMES


def test_clean_exit_during_processing(film):
    script = (
        "from midway_hub.app.live import *; from midway_hub import MidwayNetwork;"
        f"pipeline = Pipeline(MidwayNetwork.from_pretrained({TOY_MODEL!r}), 'pico');"
        f"live = Live(play_video({str(film)!r}, loop=True), [pipeline]); live.take(); live.take()"
    )
    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=300)
    assert (ended.returncode, ended.stderr) == (0, "")
