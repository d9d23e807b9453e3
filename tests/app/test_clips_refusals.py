"""The limits of uploads, and the advice on files that the web app refuses."""

import re
import shlex
import shutil
import subprocess
from html import unescape
from unittest.mock import Mock

import av
import numpy as np
import pytest
from commands import run_cli
from video_clips import numbers_of, write_clip

from midway_hub import open_video
from midway_hub._utils.progress import no_progress
from midway_hub._utils.warnings import log_warnings_once
from midway_hub.app import pickers, server
from midway_hub.app.clips import INDEX_ADVICE, DamagedVideoError, Limits, Uploads, VideoClip
from midway_hub.app.session import Session
from midway_hub.media.video import VideoError

NAME = "-it's $(a) <b>:c.mp4"


@pytest.fixture
def limits_of(monkeypatch):
    """Return the limits that a command line starts the web app with."""

    def start(*arguments):
        monkeypatch.setattr(server, "serve", serve := Mock())
        result = run_cli(*arguments)
        assert result.exit_code == 0, result.output
        return serve.call_args.args[0].limits

    return start


@pytest.mark.parametrize("command", ["app", "live"])
def test_long_clip_opens_on_localhost(limits_of, command, tmp_path):
    limits = limits_of(command)
    clip, _ = Uploads(tmp_path / "kept", limits).take([write_clip(tmp_path / "long.mp4", 72, rate=1)], no_progress)
    assert clip.times[-1] == 72
    assert limits.max_bytes is None


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--host", "0.0.0.0"], Limits(100, 60)),
        (["--share"], Limits(100, 60)),
        (["--no-token"], Limits(100, 60)),
        (["--share", "--max-seconds", "90"], Limits(100, 90)),
        (["--max-mb", "5"], Limits(megabytes=5)),
    ],
)
def test_limits_hold_for_visitors_or_on_request(limits_of, arguments, expected):
    assert limits_of("app", *arguments) == expected


@pytest.mark.parametrize(("limits", "option"), [(Limits(seconds=0.5), "--max-seconds"), (Limits(1e-4), "--max-mb")])
def test_refusal_names_its_option(video, tmp_path, limits, option):
    with pytest.raises(ValueError, match=option):
        Uploads(tmp_path / "kept", limits).take([video()], no_progress)


def test_only_finite_limits_are_listed():
    assert [*map(str, (Limits(), Limits(seconds=20), Limits(50, 20)))] == ["", "20 s", "50 MB, 20 s"]


def test_interrupted_recording_gets_advice(uploads, tmp_path):
    path = write_clip(tmp_path / "interrupted.mp4", 10)
    path.write_bytes(path.read_bytes().partition(b"moov")[0][:-4])
    with pytest.raises(VideoError, match=rf"^interrupted\.mp4: .*{re.escape(INDEX_ADVICE)}"):
        uploads.take([path], no_progress)


def write_sound(path, codec):
    with av.open(str(path), "w") as container:
        stream = container.add_stream(codec, rate=8000, layout="mono")
        sound = av.AudioFrame.from_ndarray(np.zeros((1, 8000), np.float32), "fltp", "mono")
        sound.sample_rate = 8000
        container.mux([*stream.encode(sound), *stream.encode()])


@pytest.mark.parametrize(
    ("name", "write", "cause"),
    [
        ("empty.mp4", lambda path: path.touch(), "0 bytes"),
        ("sound.wav", lambda path: write_sound(path, "pcm_s16le"), "no video stream"),
        ("sound.mp4", lambda path: write_sound(path, "aac"), "no video stream"),
        ("page.mp4", lambda path: path.write_bytes(b"<html>Not found</html>"), "not a video"),
        ("paper.pdf", lambda path: path.write_bytes(b"%PDF-1.7"), "not a video"),
    ],
)
def test_other_files_get_only_the_cause(uploads, tmp_path, name, write, cause):
    write(tmp_path / name)
    with pytest.raises(VideoError, match=rf"^{name}: .*{cause}") as raised:
        uploads.take([tmp_path / name], no_progress)
    assert INDEX_ADVICE not in str(raised.value)


@pytest.mark.parametrize("name", ["cut.mp4", "cut.mov"])
def test_truncated_upload_is_logged_once(session, video, caplog, name):
    file = video(name, count=40)
    file.write_bytes(file.read_bytes()[: file.stat().st_size * 9 // 10])
    with log_warnings_once():
        session.open_uploaded([file], no_progress)
        pickers.draw_query(session)
    assert sum("upload_0" in message for message in caplog.messages) == 1  # flow may also warn, once per process


def repair_of(session, upload):
    """Upload a damaged video, and return the HTML of the error and the words of its command."""
    with pytest.raises(DamagedVideoError) as raised:
        session.open_uploaded([upload], no_progress)
    html = session.error(raised.value)
    (command,) = re.findall("<code>(.*)</code>", html)
    return html, shlex.split(unescape(command))


def test_damaged_upload_gets_a_command_and_is_deleted(session, damaged_video):
    html, words = repair_of(session, damaged_video.rename(damaged_video.with_name(NAME)))
    assert words == ["ffmpeg", "-i", f"./{NAME}", f"./{NAME.removesuffix('.mp4')}_repaired.mp4"]
    assert "<b>" not in html
    assert list(session.uploads.folder.glob("*")) == []


@pytest.mark.skipif(shutil.which("ffmpeg") is None, reason="the ffmpeg command is not installed")
def test_command_repairs_the_video(session, damaged_video, tmp_path):
    (tmp_path / "transfer").mkdir()
    upload = shutil.copy(damaged_video.rename(tmp_path / NAME), tmp_path / "transfer")
    _, words = repair_of(session, upload)
    subprocess.run(words, cwd=tmp_path, stdin=subprocess.DEVNULL, capture_output=True, check=True)

    with open_video(tmp_path / words[-1]) as repaired:
        numbers = numbers_of(repaired.get_frames(range(len(repaired))))
    assert (numbers[:12], numbers[-10:]) == ([*range(12)], [*range(20, 30)])
    session.open_uploaded([tmp_path / words[-1]], no_progress)


@pytest.mark.parametrize("draw", [pickers.draw_query, pickers.draw_points, pickers.draw_objects])
def test_damaged_start_frame_gets_the_command(session, damaged_video, draw):
    session = Session(VideoClip(damaged_video, "mine.mp4"), session.model, session.uploads)
    session.choose_frames(13, 1)
    assert "ffmpeg -i ./mine.mp4 ./mine_repaired.mp4" in draw(session)
