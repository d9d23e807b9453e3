"""Reads that do not return, as from a network file system that has stalled."""

import signal
import subprocess
import sys
import threading

import pytest
from video_clips import write_clip

from midway_hub.media.video import VideoError, open_video

TIMEOUT = 60  # seconds, only to catch a hang


def test_stalled_read_releases_a_closed_reader(tmp_path, monkeypatch):
    monkeypatch.setattr("midway_hub.media.video.reader.READ_TIMEOUT", 0.01)
    has_stalled, may_return, is_released = (threading.Event() for _ in range(3))
    video = open_video(write_clip(tmp_path / "clip.mp4", 4))
    read, release = video._read, video._release

    def stall(numbers):
        if numbers[0] > 0:
            has_stalled.set()
            may_return.wait(TIMEOUT)
        return read(numbers)

    monkeypatch.setattr(video, "_read", stall)
    monkeypatch.setattr(video, "_release", lambda: (release(), is_released.set()))
    batches = video.iterate(batch=2)
    next(batches)
    assert has_stalled.wait(TIMEOUT)

    video.close()
    with pytest.raises(VideoError, match="closed"):
        next(batches)
    assert not is_released.is_set()  # the decoder is still in use
    may_return.set()
    assert is_released.wait(TIMEOUT)


@pytest.mark.whole
def test_ctrl_c_ends_a_program_whose_read_has_stalled(tmp_path):
    program = """
import os, signal, sys, threading, time
from midway_hub.media.video import open_video, reader
signal.signal(signal.SIGINT, signal.default_int_handler)
reader.READ_TIMEOUT = 0.01
def stall(numbers):
    time.sleep(0.3)  # Python misses a signal that arrives just as the main thread begins to wait for a lock
    os.kill(os.getpid(), signal.SIGINT)
    threading.Event().wait()
with open_video(sys.argv[1]) as video:
    video._read = stall
    next(video.iterate())
"""
    command = [sys.executable, "-c", program, write_clip(tmp_path / "clip.mp4", 4)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
    assert ended.returncode == -signal.SIGINT, ended.stderr
