"""Pixels that are not square, and colour of more than 8 bits."""

import sys
from fractions import Fraction
from pathlib import Path

import av
import numpy as np
import pytest
from commands import run_cli
from editing import shown_pixel_aspect, walking_man

from midway_hub.media.clip import VideoClip
from midway_hub.media.video import open_video
from midway_hub.media.video.writer import write_video
from midway_hub.training.data.contrast import needs_stretch

WIDE = Fraction(64, 45)  # of PAL's 16:9
RAMP = np.linspace(0, 1, 256)[None, :, None] * np.ones((32, 1, 3))


@pytest.fixture
def anamorphic(tmp_path):
    with av.open(str(tmp_path / "dvd.mp4"), "w") as container:
        stream = container.add_stream("libx264", rate=25, width=64, height=48)
        stream.codec_context.sample_aspect_ratio = WIDE
        for image in np.random.default_rng(0).integers(256, size=(3, 48, 64, 3), dtype=np.uint8):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(image, "rgb24")))
        container.mux(stream.encode())
    return tmp_path / "dvd.mp4"


@pytest.mark.parametrize("suffix", [".mp4", ".webm"])
def test_output_has_the_inputs_pixel_aspect(anamorphic, tmp_path, suffix):
    with VideoClip.open(anamorphic) as clip:
        assert clip.size == (48, 64)
        clip.write_video(tmp_path / f"out{suffix}", (frame.rgb for frame in clip))
    assert float(shown_pixel_aspect(tmp_path / f"out{suffix}")) == pytest.approx(float(WIDE), rel=0.01)


@pytest.mark.whole
@pytest.mark.parametrize(
    ("arguments", "output"),
    [("live {} --headless -o out.mp4", "out.mp4"), ("fit-video {} -o out --steps 1 --size 32", "out/preview.mp4")],
    ids=["live", "fit-video"],
)
def test_commands_keep_the_pixel_aspect(tmp_path, monkeypatch, arguments, output):
    monkeypatch.chdir(tmp_path)
    write_video("dvd.mp4", walking_man(4), fps=10, pixel_aspect=WIDE)
    ran = run_cli(*arguments.format("dvd.mp4").split())
    assert ran.exit_code == 0, ran.output
    assert shown_pixel_aspect(output) == WIDE


def test_cached_index_keeps_the_pixel_aspect(anamorphic, tmp_path):
    for _ in ("written", "read"):
        with open_video(anamorphic, index_cache=tmp_path / "cache") as video:
            assert video.index.pixel_aspect == WIDE


def test_square_pixels_stay_square(tmp_path):
    write_video(tmp_path / "clip.mp4", np.zeros((2, 16, 16, 3), np.uint8), fps=25)
    with open_video(tmp_path / "clip.mp4") as video:
        assert video.index.pixel_aspect == 1


def write_deep(path, pixel_format, low, high):
    with av.open(str(path), "w") as container:
        stream = container.add_stream("ffv1", rate=5, width=256, height=32, pix_fmt=pixel_format)
        counts = (65535 * (low + (high - low) * RAMP)).astype(np.uint16)
        for _ in range(2):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(counts, "rgb48le")))
        container.mux(stream.encode())
    return path


@pytest.mark.parametrize("pixel_format", ["gbrp16le", "gbrp12le", "yuv420p10le", "yuv444p12le", "gray10le"])
def test_narrow_range_is_stretched_at_full_depth(tmp_path, pixel_format):
    """At 8 bits, this ramp has 17 levels."""
    path = write_deep(tmp_path / "camera.mkv", pixel_format, 0.25, 0.25 + 1 / 16)
    with open_video(path, stretch=True) as video:
        assert needs_stretch(video)
        (frame,) = video.get_frames([0])
    assert len(np.unique(frame[..., 1])) > 50
    assert np.abs(frame - 255 * RAMP).mean() < 8


@pytest.mark.parametrize("stretch", [False, True])
def test_deep_colour_of_a_wide_range_stays_uint8(tmp_path, stretch):
    with open_video(write_deep(tmp_path / "phone.mkv", "yuv420p10le", 0, 1), stretch=stretch) as video:
        assert not needs_stretch(video)
        frames = video.get_frames([0], full_depth=True)
    assert frames.dtype == np.uint8
    assert np.abs(frames - 255 * RAMP).max() < 4


def write_noise(path, codec, pixel_format, width):
    noise = np.random.default_rng(0).integers(0, 256, (6, 16, width, 3), np.uint8)
    with av.open(str(path), "w") as container:
        stream = container.add_stream(codec, rate=5, width=width, height=16, pix_fmt=pixel_format)
        for pixels in noise:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, "rgb24")))
        container.mux(stream.encode())
    return path


@pytest.mark.parametrize("width", [64, 50])  # FFmpeg pads the rows of the second
@pytest.mark.parametrize(("codec", "pixel_format"), [("ffv1", "yuv420p"), ("ffv1", "gray16le"), ("png", "rgb24")])
def test_frames_of_batches_belong_to_the_caller(tmp_path, codec, pixel_format, width):
    with open_video(write_noise(tmp_path / "clip.nut", codec, pixel_format, width)) as video:
        expected = video.get_frames(range(6), full_depth=True)
        frames = [frame for _, batch in video.read_batches(range(6), 2) for frame in batch]
        np.testing.assert_array_equal(frames, expected, strict=True)
        assert all(frame.flags.c_contiguous for frame in frames)

        frames[-1][:] = 0
        np.testing.assert_array_equal(video.get_frames([5], full_depth=True), expected[5:])
    np.testing.assert_array_equal(frames[:-1], expected[:-1])


@pytest.mark.skipif(sys.platform != "linux", reason="counts the threads in /proc")
def test_one_thread_starts_no_others(tmp_path):
    path = write_noise(tmp_path / "clip.mkv", "ffv1", "yuv420p", 64)
    before = set(Path("/proc/self/task").iterdir())
    with open_video(path, num_threads=1) as video:
        video.get_frames([0])
        assert set(Path("/proc/self/task").iterdir()) <= before
