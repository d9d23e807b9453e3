"""Choosing the frames to train on and to hold out."""

from pathlib import Path

import numpy as np
import pytest

from midway_hub.media.video.writer import write_video
from midway_hub.training.data.footage import choose_footage
from midway_hub.training.data.settings import GapSettings

GAP = GapSettings(seconds=(0.15, 0.45))


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def video(name, num_frames, fps=8):
    write_video(f"{name}.mp4", np.zeros((num_frames, 16, 16, 3), np.uint8), fps=fps)
    return name, f"{name}.mp4"


def choose(videos, max_frames=None, held_out=0.2):
    return choose_footage(videos, GAP, fps=8, max_frames=max_frames, held_out=held_out)


def test_held_out_is_a_fifth_of_the_duration():
    footage = choose([video("long", 400)], max_frames=32)
    assert footage.held_out == {"long": list(range(356, 364))}  # the middle of frames 320 to 399
    assert (len(footage.training["long"]), max(footage.training["long"])) == (24, 319)


@pytest.mark.parametrize(("num_videos", "expected"), [(1, []), (2, ["1"]), (10, ["4", "9"])])
def test_short_clips_are_held_out_whole(num_videos, expected):
    _, path = video("short", 10)
    footage = choose([(str(number), path) for number in range(num_videos)])
    assert footage.held_out == {name: list(range(10)) for name in expected}
    assert set(footage.training) == {str(number) for number in range(num_videos)} - set(expected)


def test_long_videos_get_the_unused_frames():
    footage = choose([video("a", 8), video("b", 400), video("c", 8)], max_frames=200, held_out=0)
    assert {name: len(numbers) for name, numbers in footage.frames.items()} == {"a": 8, "b": 184, "c": 8}


def test_many_short_clips_fill_the_limit():
    _, path = video("short", 8)
    footage = choose([(str(number), path) for number in range(32)], max_frames=64, held_out=0)
    assert list(footage.training) == [str(number) for number in range(0, 32, 4)]


def test_unusable_videos_have_their_cause():
    Path("empty.mp4").touch()
    Path("text.mp4").write_text("not a video")
    videos = [video("short", 2), video("slow", 20, fps=1), ("empty", "empty.mp4"), ("text", "text.mp4")]
    footage = choose([*videos, video("good", 40)], max_frames=32)

    assert list(footage.frames) == ["good"]
    assert footage.rejected.keys() == {"short", "slow", "empty", "text"}
    assert "2 frames" in footage.rejected["short"]
    assert "every 1 seconds" in footage.rejected["slow"]
    assert "0 bytes" in footage.rejected["empty"]
