from itertools import islice

import pytest
from video_clips import write_clip

from midway_hub.media.clip import VideoClip
from midway_hub.media.video import FrameReader, VideoError


def test_missing_frames_are_an_error(tmp_path, monkeypatch):
    iterate = FrameReader.iterate
    monkeypatch.setattr(FrameReader, "iterate", lambda *args, **options: islice(iterate(*args, **options), 1))
    with VideoClip.open(write_clip(tmp_path / "short.mp4", 7)) as clip, pytest.raises(VideoError, match=r"7.*short.*4"):
        list(clip)
