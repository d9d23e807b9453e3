"""Real videos, frame by frame against a plain decode from their start, and against the ffmpeg command."""

import functools
import shutil
from contextlib import suppress
from pathlib import Path

import av
import numpy as np
import pytest
from ffmpeg_command import ffmpeg_frames, ffmpeg_times
from video_clips import thumbnails

from midway_hub.media.video import READERS, FrameReader, VideoError, available_readers, open_video

FRAME_COUNTS = {
    "bigbuckbunny_720p.mp4": 132,
    "cockatoo_720p.mp4": 280,
    "cockatoo_720p_yuv444.mp4": 280,
    "derived_rot90_udacity.mov": 38,
    "derived_trimcopy_cockatoo.mp4": 102,
    "derived_truncated_faststart_udacity.mp4": 13,
    "derived_vfr_cockatoo.mp4": 203,
    "dog_mpeg4.mp4": 150,
    "nasa_13013_multistream.mp4#0": 325,
    "nasa_13013_multistream.mp4": 390,
    "pancake.mkv": 310,
    "pattern_av1.mkv": 125,
    "pattern_h264_10bit.mp4": 30,
    "rotation_0.mov": 3,
    "rotation_90.mov": 3,
    "udacity_highway_720p.mp4": 38,
    "unordered_pts.mov": 4,
}
"""What the ffmpeg command (5.1) decodes; `#N` names a stream."""
DAMAGED = "corrupted_720p.mp4"
SOUND = list(FRAME_COUNTS)
REFUSED = {
    "decord": {
        "cockatoo_720p_yuv444.mp4": "4:4:4",
        "derived_trimcopy_cockatoo.mp4": "edit list",
        "derived_truncated_faststart_udacity.mp4": "cut off",
        "nasa_13013_multistream.mp4#0": "cannot select a stream",
        "pattern_av1.mkv": "av1",
    },
    "torchcodec": {"cockatoo_720p_yuv444.mp4": "4:4:4"},
}
# Conversion of more than 8 bits differs between versions of FFmpeg's scaler.
LEVELS = {"pattern_h264_10bit.mp4": 3.0}


def open_clip(videos: Path, clip: str, **options) -> FrameReader:
    name, _, stream = clip.partition("#")
    return open_video(videos / name, stream=int(stream) if stream else None, **options)


def skip_without(reader: str) -> None:
    state = available_readers()[reader]
    if not state[0].isdigit():
        pytest.skip(f"{reader}: {state}")


@functools.cache
def decode_from_start(videos: Path, clip: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the time and an 8×8 thumbnail of every frame, decoded in order, without seeking and without our reader."""
    name, _, stream = clip.partition("#")
    times, small = [], []
    with av.open(str(videos / name)) as container:
        video = container.streams[int(stream)] if stream else container.streams.best("video")
        for packet in container.demux(video):
            with suppress(av.InvalidDataError):  # in the damaged and the truncated file
                for frame in packet.decode():
                    times.append(frame.time)
                    upright = np.rot90(frame.to_ndarray(format="rgb24"), frame.rotation // 90)
                    small += thumbnails([upright], 8)
    return np.array(times), np.stack(small)


def assert_frames_are(numbers, frames: np.ndarray, videos: Path, clip: str) -> None:
    """Each frame is at most a level from its own reference thumbnail, and no other thumbnail is nearer."""
    reference = decode_from_start(videos, clip)[1].astype(float) / 256
    found = np.stack(list(thumbnails(frames, reference.shape[1]))).astype(float) / 256
    for number, thumbnail in zip(numbers, found, strict=True):
        distances = np.abs(reference - thumbnail).mean(axis=(1, 2))
        assert distances[number] <= LEVELS.get(clip, 0.5), (
            f"{clip}: frame {number} is {distances[number]:.2f} levels off"
        )
        nearest = int(distances.argmin())
        assert distances[number] <= distances[nearest] + 1e-9, f"{clip}: asked for frame {number}, got {nearest}"


def case(clip: str, *before: str):
    """A case of a test for each clip; those that take seconds to decode are left to CI."""
    marks = [pytest.mark.whole] if FRAME_COUNTS[clip] > 100 and "pattern" not in clip else []
    return pytest.param(*before, clip, marks=marks)


@pytest.mark.whole
@pytest.mark.matrix(keep=8)
@pytest.mark.parametrize("clip", [case(clip) for clip in SOUND])
def test_a_video_has_the_frames_and_times_that_ffmpeg_puts_out(sample_videos, clip):
    times, _ = decode_from_start(sample_videos, clip)
    with open_clip(sample_videos, clip, num_threads=1) as reader:
        assert len(reader) == len(times) == FRAME_COUNTS[clip]
        np.testing.assert_allclose(reader.timestamps, times - times[0], atol=1e-3)
        assert (np.diff(reader.timestamps) > 0).all()
        assert reader.fps == pytest.approx(len(times) / reader.duration)


@pytest.mark.whole
@pytest.mark.parametrize(
    ("name", "clip"), [case(clip, name) for name in READERS for clip in SOUND if clip not in REFUSED.get(name, {})]
)
def test_every_reader_returns_exactly_the_frames_asked_for(sample_videos, name, clip):
    skip_without(name)
    with open_clip(sample_videos, clip, reader=name, num_threads=1) as reader:
        assert reader.name == name
        numbers = np.random.default_rng(7).integers(0, len(reader), 8)
        numbers = [*numbers.tolist(), 0, len(reader) - 1]
        frames = reader.get_frames(numbers)
        assert frames.shape == (10, reader.height, reader.width, 3)
        assert frames.dtype == np.uint8
        assert_frames_are(numbers, frames, sample_videos, clip)


@pytest.mark.slow
@pytest.mark.parametrize("threads", [1, 2])
@pytest.mark.parametrize("clip", SOUND)
def test_streaming_a_video_gives_every_frame_in_order(sample_videos, clip, threads):
    with open_clip(sample_videos, clip, num_threads=threads) as reader:
        seen = []
        for numbers, frames in reader.iterate(batch=16):
            assert_frames_are(numbers, frames, sample_videos, clip)
            seen.extend(numbers.tolist())
        assert seen == list(range(len(reader)))


@pytest.mark.parametrize(("name", "clip"), [(name, clip) for name, clips in REFUSED.items() for clip in clips])
def test_a_reader_that_would_be_wrong_is_refused_with_the_reason(sample_videos, name, clip):
    skip_without(name)
    with pytest.raises(
        VideoError, match=rf"'{name}' is not frame-accurate for this file: .*{REFUSED[name][clip]}.*use reader='auto'"
    ):
        open_clip(sample_videos, clip, reader=name)


@pytest.mark.parametrize("name", [name for name in READERS if name != "pyav"])
def test_readers_agree_on_colours(sample_videos, name):
    skip_without(name)
    for clip in ("udacity_highway_720p.mp4", "pattern_h264_10bit.mp4", "pancake.mkv", "rotation_90.mov"):
        with open_clip(sample_videos, clip) as ours, open_clip(sample_videos, clip, reader=name) as theirs:
            difference = ours.get_frames([1]).astype(int) - theirs.get_frames([1])
            # Versions of FFmpeg upsample the chroma differently, which shows only at sharp edges between colours.
            assert np.median(np.abs(difference).max(-1)) <= 2, clip
            assert np.abs(difference).mean() < (4 if "pattern" in clip else 2), clip


def test_the_automatic_choice_reports_damage(sample_videos):
    for clip in SOUND:
        with open_clip(sample_videos, clip) as reader:
            assert READERS[reader.name].reports_damage


@pytest.mark.whole
def test_a_damaged_video_gives_its_sound_frames_and_an_error_for_each_other(sample_videos):
    times, _ = decode_from_start(sample_videos, DAMAGED)
    with open_clip(sample_videos, DAMAGED, num_threads=1) as reader:
        assert len(reader) == 50
        for number in range(29):
            (place,) = np.flatnonzero(np.isclose(times, reader.timestamps[number]))
            assert_frames_are([int(place)], reader.get_frames([number]), sample_videos, DAMAGED)
        for number in range(29, 50):  # the file has no second key frame
            with pytest.raises(
                VideoError, match=rf"corrupted_720p\.mp4: frame {number} cannot be decoded: damaged from packet 29 on"
            ):
                reader.get_frames([number])


@pytest.mark.parametrize(
    ("clip", "width", "height", "rotation"),
    [("derived_rot90_udacity.mov", 720, 1280, 270), ("rotation_90.mov", 320, 568, 90), ("rotation_0.mov", 568, 320, 0)],
)
def test_size_is_that_of_the_picture_as_displayed(sample_videos, clip, width, height, rotation):
    with open_clip(sample_videos, clip) as reader:
        assert (reader.width, reader.height, reader.rotation) == (width, height, rotation)


def test_the_default_stream_is_the_one_that_ffmpeg_picks_and_another_can_be_chosen(sample_videos):
    path = sample_videos / "nasa_13013_multistream.mp4"
    with open_video(path) as best, open_video(path, stream=0) as first:
        assert (best.width, best.height, len(best)) == (480, 270, 390)
        assert (first.width, first.height, len(first)) == (320, 180, 325)
    with pytest.raises(VideoError, match=r"stream 1 .*0 \(320x180\), 3 \(480x270\)"):
        open_video(path, stream=1)


@pytest.mark.whole  # with the other cases of this clip, which is then decoded once
def test_a_decoder_that_starts_inside_knows_who_encoded_the_video(sample_videos):
    """Only the first packet names the version of x264, whose 4:4:4 streams have to be decoded in another way."""
    with open_video(sample_videos / "cockatoo_720p_yuv444.mp4", num_threads=1) as reader:
        assert_frames_are([94], reader.get_frames([94]), sample_videos, "cockatoo_720p_yuv444.mp4")


def test_a_variable_frame_rate_is_averaged(sample_videos):
    with open_video(sample_videos / "derived_vfr_cockatoo.mp4") as reader:
        assert reader.fps == pytest.approx(14.5)
        assert np.ptp(np.diff(reader.timestamps)) > 0.5


def test_behind_the_end_of_a_cut_off_video_an_error_says_how_many_frames_there_are(sample_videos, caplog):
    with open_video(sample_videos / "derived_truncated_faststart_udacity.mp4") as reader:
        assert len(reader) == 13
        with pytest.raises(VideoError, match=r"frame 13 .*first 13 frames.*cut off"):
            reader.get_frames([0, 13])
        with pytest.raises(IndexError, match=r"frame 38 .*range"):
            reader.get_frames([38])
    assert "only the first 13 frames can be read" in caplog.text


def test_a_video_whose_index_was_cut_off_cannot_be_opened(sample_videos):
    with pytest.raises(VideoError, match=r"truncated \(122819 bytes"):
        open_video(sample_videos / "derived_truncated_nomoov_pancake.mov")


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("ffmpeg") is None, reason="the ffmpeg command is not installed")
@pytest.mark.parametrize("clip", SOUND)
def test_the_installed_ffmpeg_puts_out_the_same_pictures(sample_videos, clip):
    name, _, stream = clip.partition("#")
    path, chosen = sample_videos / name, int(stream) if stream else None
    with open_clip(sample_videos, clip) as reader:
        times = ffmpeg_times(path, chosen)
        np.testing.assert_allclose(reader.timestamps, times - times[0], atol=1e-3)
        live = ffmpeg_frames(path, chosen, reader.width, reader.height)
        for _, frames in reader.iterate():
            for frame in frames:
                assert np.abs(frame.astype(int) - next(live)).mean() < LEVELS.get(clip, 0.5)
        assert next(live, None) is None
