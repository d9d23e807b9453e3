"""The live command without a browser: what it writes, how Ctrl+C ends it, and what it refuses in a sentence."""

import json
import signal
import time

import numpy as np
import pytest
from commands import run_cli
from processes import Python

from midway_hub.media.video import open_video
from midway_hub.media.video.writer import write_video
from midway_hub.tracking.points.tracks import Tracks


@pytest.fixture
def film(tmp_path):
    """A second and a half of stripes that move to the right."""
    steps = np.arange(96)[None, :, None]
    frames = [np.broadcast_to((10 * (steps - n)) % 250, (64, 96, 3)).astype(np.uint8) for n in range(15)]
    write_video(tmp_path / "film.mp4", frames, fps=10)
    return tmp_path / "film.mp4"


def run(*arguments):
    return run_cli("live", *arguments)


@pytest.mark.whole
def test_a_video_is_watched_without_a_browser(film, tmp_path):
    out, tracks = tmp_path / "live.mp4", tmp_path / "live.npz"
    shown = run(film, "--headless", "-o", out, "--tracks", tracks, "--points", "30,30;60,30", "--size", 64, "--json")
    assert shown.exit_code == 0, shown.output
    facts = json.loads(shown.stdout)
    with open_video(out) as video:
        assert len(video) == facts["frames"] >= 2
    assert Tracks.load(tracks).positions.shape == (facts["frames"], 2, 2)
    assert 0 <= facts["dropped"] < 1


@pytest.mark.slow
@pytest.mark.posix
def test_ctrl_c_is_the_way_to_end_and_the_video_is_whole(film, tmp_path):
    process = Python(
        "-m", "midway_hub.cli", "live", film, "--loop", "--headless", "-o", tmp_path / "live.mp4", "--size", 64
    )
    process.wait_until(lambda: [path for path in tmp_path.glob(".live*") if path.stat().st_size])
    time.sleep(1)
    process.send_signal(signal.SIGINT)
    code, said = process.wait(), process.stderr
    assert (code, "Traceback" in said) == (0, False), said
    assert said.endswith("note: stopped; the frames so far were saved\n"), said
    with open_video(tmp_path / "live.mp4") as video:
        assert len(video) >= 1
    assert list(tmp_path.glob(".live*")) == []


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--headless", "-o", "x.mp4"], "--camera 0"),
        (["FILM", "--headless", "-o", "x.avi"], "'.avi'"),
        (["FILM", "--headless", "--points", "0.4,0.5"], "0.4"),
        (["FILM", "--headless", "-o", "no/such/x.mp4"], "there is no folder no/such"),
        (["FILM", "--headless", "-o", "FILM"], "would overwrite the input"),
        (["FILM", "--headless", "-o", "x.mp4", "--points", "200,5", "--size", "64"], "(200, 5), lies outside"),
        (["FILM", "--headless", "-o", "x.mp4", "--points", "here"], "--points must be X,Y;X,Y"),
        (["FILM", "--headless", "--tracks", "x.npz"], "--tracks needs points to follow"),
        (["FILM", "--headless", "-o", "x.mp4", "-m", "./no/such"], "no/such"),
        (["FILM", "--headless", "-o", "x.mp4", "-m", "dis", "--method", "dynamics"], "'dynamics'"),
        (
            ["FILM", "--headless", "-o", "x.mp4", "--method", "magic"],
            "got 'magic'",
        ),
        (["FILM", "--camera", "0"], "--camera 0"),
        (["--camera", "97", "--headless", "-o", "x.mp4"], "there is no camera 97"),
        (["FILM", "-o", "x.mp4"], "--headless"),
        (["missing.mp4"], "missing.mp4"),
        (["FILM", "--headless", "-o", "x.mp4", "--seconds", "0"], "--seconds must be above 0, got 0"),
        pytest.param(["FILM", "--no-open", "--method", "magic"], "got 'magic'", marks=pytest.mark.whole),
        pytest.param(["FILM", "--no-open", "--compare", "./no/such"], "no/such", marks=pytest.mark.whole),
    ],
)
def test_what_cannot_be_done_is_said_in_a_sentence(film, tmp_path, monkeypatch, arguments, says):
    monkeypatch.chdir(tmp_path)
    shown = run(*[str(film) if argument == "FILM" else argument for argument in arguments])
    assert shown.exit_code == 1
    assert says in " ".join(shown.stderr.split()).replace(str(film), "FILM"), shown.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["film.mp4"]
