"""Frames have the times at which their file shows them, however irregular these are."""

from fractions import Fraction

import av
import numpy as np
import pytest
from timed_videos import write_timed
from video_clips import numbers_of

from midway_hub.media.video import open_video

RATES = (10, 24, 25, Fraction(30000, 1001), 60, 120)
CODECS = {
    "mp4": ("libx264", "mpeg4"),
    "mkv": ("libx264", "libx265"),
    "ts": ("libx264", "libx265"),
    "flv": ("libx264",),
    "avi": ("libx264", "mpeg4"),
    "h264": ("libx264",),
    "hevc": ("libx265",),
}
RAW = ("h264", "hevc")  # which store only a rate
SOUND_DELAY = 0.03  # seconds by which an audio encoder begins early


def check_times(path, expected, tolerance):
    with open_video(path) as video:
        assert numbers_of(video.get_frames(range(len(video)))) == [*range(len(expected))]
        assert np.abs(video.timestamps - expected).max() <= tolerance
        assert (np.diff([*video.timestamps, video.duration]) > 0).all()
        return video.start_time


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.parametrize("suffix", CODECS)
def test_times_within_a_frame(tmp_path, suffix, seed):
    """The bits of the seed switch B-frames, pauses and repeated times, so that every combination occurs."""
    random = np.random.default_rng([seed, *suffix.encode()])
    rate = RATES[random.integers(len(RATES))]
    count = int(random.integers(16, 28))
    b_frames = int(random.integers(1, 4)) if seed & 1 else 0
    has_times = suffix not in RAW
    can_repeat = has_times and suffix != "avi"  # whose frames each have their own slot

    steps = np.ones(count, int)
    if seed & 2 and has_times:
        steps[random.integers(4, count - 4, 2)] += random.integers(1, 2 * int(rate), 2)
    steps[0] = random.choice([0, 2 * int(rate)]) if can_repeat else 0  # a late start
    slots = steps.cumsum()
    repeated = set(random.choice(np.flatnonzero(steps == 1), 2).tolist()) if seed & 4 and can_repeat else set()

    codec = random.choice(CODECS[suffix]).item()
    path = tmp_path / f"clip.{suffix}"
    write_timed(path, slots.tolist(), rate=rate, codec=codec, b_frames=b_frames, repeated=repeated, sound=can_repeat)

    # The reference is what the file stores
    for number in sorted(repeated):
        slots[number] = slots[number - 1]
    period = 1 / float(rate)
    tolerance = 1e-3 + (period if repeated else 0)
    start_time = check_times(path, (slots - slots[0]) * period, tolerance)
    if steps[0]:
        assert start_time == pytest.approx(slots[0] * period, abs=SOUND_DELAY + period)


@pytest.mark.parametrize("rate", [5, 240])
@pytest.mark.parametrize("suffix", RAW)
def test_raw_stream_at_unusual_rate(tmp_path, caplog, suffix, rate):
    caplog.set_level("WARNING", "midway_hub")
    path = write_timed(tmp_path / f"clip.{suffix}", range(6), rate=rate, codec=CODECS[suffix][0])
    check_times(path, np.arange(6) / rate, 1e-9)
    assert not caplog.text


def test_raw_stream_without_a_rate_warns(tmp_path, caplog):
    """The header of a stream that was encoded at a variable rate has the resolution of its clock."""
    check_times(write_timed(tmp_path / "clip.h264", range(0, 200, 40), rate=1000), np.arange(5) / 25, 1e-9)
    assert "clip.h264" in caplog.text


def test_remuxed_file_without_a_rate(tmp_path):
    slots = [33 * number + 5000 * (number > 8) for number in range(16)]
    path = write_timed(tmp_path / "clip.mkv", slots, rate=1000, repeated=[4])
    check_times(path, np.array(slots) / 1000, 1e-3)


@pytest.mark.parametrize("suffix", ["avi", "asf"])
@pytest.mark.parametrize("slots", [[0, 9, 10, 11, 12], [0, 1, 2, 4, 5, 6, 30]])
def test_dropped_frames_without_presentation_times(tmp_path, suffix, slots):
    path = write_timed(tmp_path / f"clip.{suffix}", slots)
    check_times(path, np.array(slots) / 30, 1e-3)
    with open_video(path) as video:
        assert video.duration == pytest.approx((slots[-1] + 1) / 30, abs=2e-3)


def test_pause_at_a_rate_above_the_clock(tmp_path):
    slots = [number + 1000 * (number > 8) for number in range(16)]
    check_times(write_timed(tmp_path / "clip.mkv", slots, rate=2000), np.array(slots) / 2000, 1e-3)


def test_joined_recordings_keep_their_pauses(tmp_path):
    slots = [number + 60 * (number > 5) for number in range(12)]
    data = write_timed(tmp_path / "part.ts", slots, b_frames=2).read_bytes()
    (tmp_path / "joined.ts").write_bytes(2 * data)
    with open_video(tmp_path / "joined.ts") as video:
        assert video.timestamps * 30 == pytest.approx([*slots, *(slot + 72 for slot in slots)])


def test_program_stream_with_few_times(tmp_path):
    """MPEG-PS stores one time for all frames that begin in a block of 2 KB."""
    slots = [number + 15 * (number > 20) for number in range(40)]
    path = write_timed(tmp_path / "clip.mpg", slots, codec="libx265")
    with av.open(str(path)) as container:
        stored = np.array([frame.time for frame in container.decode(video=0)], float)
    with open_video(path) as video:
        assert np.isnan(stored).any()
        assert np.nanmax(np.abs(video.timestamps - (stored - stored[0]))) < 1e-6
        assert video.duration == pytest.approx(55 / 30)
