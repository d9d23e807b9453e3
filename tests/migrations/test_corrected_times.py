"""Videos to which 0.7 gave wrong times are told from those whose outputs stay valid."""

import pytest
from timed_videos import write_timed

from midway_hub.media.identity import DECODING_REVISION
from midway_hub.migrations.revisions import was_misread

REVISION_OF_0_7 = 2
EVEN = range(16)
PAUSED = [number + 30 * (number > 8) for number in EVEN]


@pytest.mark.parametrize(
    ("name", "slots", "options", "expected"),
    [
        ("a.h264", EVEN, {"rate": 60}, True),
        ("a.hevc", EVEN, {"codec": "libx265"}, True),
        ("a.mkv", PAUSED, {"repeated": [4]}, True),
        ("a.mp4", PAUSED, {"repeated": [4], "b_frames": 2}, True),
        ("a.avi", PAUSED, {"b_frames": 2}, True),
        ("a.avi", PAUSED, {}, True),
        ("a.h264", EVEN, {"rate": 25}, False),
        ("a.h264", EVEN, {"rate": 1000}, False),
        ("a.m2v", EVEN, {"codec": "mpeg2video", "b_frames": 2}, False),
        ("a.mp4", PAUSED, {"b_frames": 2}, False),
        ("a.mkv", PAUSED, {}, False),
        ("a.mkv", EVEN, {"rate": 2000}, False),
        ("a.avi", EVEN, {}, False),
        ("a.avi", EVEN, {"b_frames": 2}, False),
        ("a.avi", PAUSED, {"codec": "mpeg4", "b_frames": 2}, False),
    ],
)
def test_videos_with_other_times(tmp_path, name, slots, options, expected):
    path = write_timed(tmp_path / name, slots, **options)
    assert was_misread([path], REVISION_OF_0_7) == expected
    assert not was_misread([path], DECODING_REVISION)
