"""The threads of a decoder, on which it depends whether damage in H.264 is reported."""

import pytest
from video_clips import write_clip

from midway_hub.media.video import open_video


@pytest.mark.parametrize(
    ("codec", "asked", "decoding", "converting"),
    [("libx264", None, 1, 0), ("libx264", 0, 0, 0), ("libx264", 3, 3, 3), ("mpeg4", None, 0, 0)],
)
def test_h264_has_one_thread_by_default(tmp_path, codec, asked, decoding, converting):
    options = {} if asked is None else {"num_threads": asked}
    with open_video(write_clip(tmp_path / "clip.mp4", 2, codec=codec), **options) as video:
        assert (video._decoder._num_threads, video._to_pixels._num_threads) == (decoding, converting)
