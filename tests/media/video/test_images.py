"""Folders of frames and TIFF stacks are clips like videos, and frames of more than 8 bits keep their precision."""

from fractions import Fraction

import av
import numpy as np
import pytest
from PIL import Image
from video_clips import numbered_frame, numbers_of

from midway_hub.media.finding import is_clip, kind_of
from midway_hub.media.video import VideoError, as_uint8, open_images, open_video
from midway_hub.models.processing import load_frame

THERMAL = np.random.default_rng(0).integers(7000, 7200, (4, 24, 32), dtype=np.uint16)
"""16-bit frames that span less than one 8-bit level."""


def write_folder(folder, frames, suffix=".png"):
    path = folder / "frames"
    path.mkdir()
    for number, frame in enumerate(frames):
        Image.fromarray(frame).save(path / f"frame_{number}{suffix}")
    return path


def write_stack(folder, frames):
    first, *rest = map(Image.fromarray, frames)
    first.save(folder / "stack.tif", save_all=True, append_images=rest)
    return folder / "stack.tif"


def write_grey_video(folder, frames):
    with av.open(str(folder / "grey.mkv"), "w") as container:
        stream = container.add_stream("ffv1", rate=24)
        stream.height, stream.width, stream.pix_fmt = *frames[0].shape, "gray16le"
        for frame in frames:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="gray16le")))
        container.mux(stream.encode())
    return folder / "grey.mkv"


DEEP_WRITERS = [write_folder, write_stack, write_grey_video]


@pytest.mark.parametrize("write", [write_folder, write_stack])
def test_images_are_read_as_a_clip(tmp_path, write):
    path = write(tmp_path, [numbered_frame(number) for number in range(12)])
    assert is_clip(path)
    with open_video(path) as video:
        assert (len(video), video.height, video.width, video.fps, video.start_time) == (12, 96, 128, 24, 0)
        assert numbers_of(video.get_frames([10, 2, -1, 2])) == [10, 2, 11, 2]
        assert [numbers_of(frames) for _, frames in video.iterate(1, None, 4, 2)] == [[1, 5], [9]]
        assert video.get_frames([0], full_depth=True).dtype == np.uint8
        assert video.frame_name(10) == ("frame_10" if path.is_dir() else "00010")


def test_a_tiff_is_a_video_only_with_several_full_pages(tmp_path):
    assert kind_of(write_stack(tmp_path, THERMAL[:2])) == "video"
    assert kind_of(write_stack(tmp_path, THERMAL[:1])) == "image"
    assert kind_of(tmp_path / "missing.tif") == "image"
    (tmp_path / "damaged.tif").write_bytes(b"II*\0")
    assert kind_of(tmp_path / "damaged.tif") == "image"


def test_thumbnails_in_a_stack_are_not_frames(tmp_path):
    first, second = map(Image.fromarray, THERMAL[:2])
    thumbnail = first.crop((0, 0, 4, 4))
    thumbnail.encoderinfo = {"tiffinfo": {254: 1}}
    first.save(tmp_path / "stack.tif", save_all=True, append_images=[thumbnail, second])
    with open_video(tmp_path / "stack.tif") as video:
        assert video.get_frames(range(len(video))).shape == (2, 24, 32, 3)


@pytest.mark.filterwarnings("ignore:Corrupt EXIF")
def test_a_truncated_stack_says_how_many_frames_remain(tmp_path, caplog):
    path = write_stack(tmp_path, THERMAL)
    path.write_bytes(path.read_bytes()[: path.stat().st_size * 3 // 4])
    with open_video(path) as video:
        assert len(video.get_frames(range(len(video)))) == 3
    assert "first 3 frames" in caplog.text


@pytest.mark.parametrize("write", [write_folder, write_stack])
def test_frames_of_different_sizes_are_refused(tmp_path, write):
    with open_video(write(tmp_path, [THERMAL[0], THERMAL[1, :10]])) as video, pytest.raises(ValueError, match="10×32"):
        video.get_frames([0, 1])


@pytest.mark.parametrize("write", DEEP_WRITERS)
def test_16_bit_frames_equal_those_of_single_images(tmp_path, write):
    expected = np.stack([load_frame(Image.fromarray(frame)).movedim(0, -1).numpy() for frame in THERMAL])
    with open_video(write(tmp_path, THERMAL)) as video:
        assert np.array_equal(video.get_frames(range(4), full_depth=True), expected)
        assert np.array_equal(next(video.iterate(full_depth=True))[1], expected)
        rounded = video.get_frames(range(4))
    assert rounded.dtype == np.uint8
    assert np.abs(rounded.astype(int) - as_uint8(expected)).max() <= 1


@pytest.mark.parametrize("write", DEEP_WRITERS)
def test_a_narrow_range_is_stretched(tmp_path, write, caplog):
    with open_video(write(tmp_path, THERMAL)) as video:
        frames = video.get_frames(range(4), full_depth=True)
    np.testing.assert_allclose(frames[..., 0], (THERMAL - 7000) / 199, atol=1e-4)
    assert not caplog.text


def test_a_wide_range_stays(tmp_path):
    frames = (THERMAL - 7000) * 300
    with open_video(write_stack(tmp_path, frames)) as video:
        np.testing.assert_allclose(video.get_frames([0], full_depth=True)[0, ..., 0], frames[0] / 65535, atol=1e-6)


@pytest.mark.parametrize("write", DEEP_WRITERS)
def test_stretching_uses_one_range_for_the_whole_clip(tmp_path, write, caplog):
    frames = [THERMAL[0], THERMAL[0] + 200]
    low, high = int(frames[0].min()), int(frames[1].max())
    with open_video(write(tmp_path, frames), stretch=True) as video:
        stretched = np.concatenate([video.get_frames([number], full_depth=True) for number in range(2)])
        assert np.array_equal(video.get_frames([0, 1]), as_uint8(stretched))
    np.testing.assert_allclose(stretched[..., 1], (np.stack(frames) - low) / (high - low), atol=1e-4)
    assert not caplog.text


def test_a_hot_pixel_does_not_set_the_range(tmp_path):
    frames = np.tile(THERMAL[:2], (1, 8, 8))
    frames[:, 0, 0] = 65535
    with open_video(write_stack(tmp_path, frames), stretch=True) as video:
        assert video.get_frames([0], full_depth=True).mean() == pytest.approx(0.5, abs=0.02)


def test_floats_outside_the_unit_range_need_stretching(tmp_path):
    path = write_stack(tmp_path, THERMAL.astype(np.float32))
    with open_video(path) as video, pytest.raises(VideoError, match=r"7000 .*--stretch"):
        video.get_frames([0])
    with open_video(path, stretch=True) as video:
        assert np.ptp(video.get_frames([0])) == 255


def test_given_images_keep_their_order_and_may_differ_in_depth(tmp_path):
    files = sorted(write_folder(tmp_path, [THERMAL[0] * 8, np.full((24, 32), 51, np.uint8)]).iterdir())
    with open_images(files[::-1]) as video:
        frames = video.get_frames([0, 1], full_depth=True)
    np.testing.assert_allclose(frames[..., 0], [np.full((24, 32), 0.2), THERMAL[0] * 8 / 65535], rtol=1e-6)


@pytest.mark.parametrize(("name", "codec"), [("late.mp4", "aac"), ("late.mkv", "flac"), ("late.ts", "mp2")])
def test_the_start_time_says_how_much_earlier_the_sound_starts(tmp_path, name, codec):
    with av.open(str(tmp_path / name), "w") as container:
        video, sound = container.add_stream("libx264", rate=10), container.add_stream(codec, rate=48000)
        video.height, video.width = 96, 128
        silence = av.AudioFrame.from_ndarray(np.zeros((1, 2 * 96000), np.int16), format="s16", layout="stereo")
        silence.sample_rate, silence.pts = 48000, 0
        container.mux([*sound.encode(silence), *sound.encode()])
        for number in range(5):
            frame = av.VideoFrame.from_ndarray(numbered_frame(number), format="rgb24")
            frame.pts, frame.time_base = 15 + number, Fraction(1, 10)
            container.mux(video.encode(frame))
        container.mux(video.encode())
    for _ in ("scanned", "cached"):
        with open_video(tmp_path / name, index_cache=tmp_path / "cache") as reader:
            assert reader.timestamps[0] == 0
            assert reader.start_time == pytest.approx(1.5, abs=0.03)
