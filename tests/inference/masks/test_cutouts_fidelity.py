"""Cut-outs have the colours and the sound of their source, for FFmpeg and for our own reader."""

import io
import struct
from fractions import Fraction

import av
import numpy as np
import pytest
from PIL import Image, ImageCms

import midway_hub as mh
from midway_hub.inference.core.inputs import open_clip
from midway_hub.inference.masks.drawing import Objects

COLOUR = (90, 170, 80)
FPS = 10
SRGB = ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB"))
P3 = {b"rXYZ": (0.5151, 0.2412, -0.0011), b"gXYZ": (0.2920, 0.6922, 0.0419), b"bXYZ": (0.1571, 0.0666, 0.7841)}


def result_of(source):
    """Return a square in the middle of every frame but the last."""
    clip = open_clip(source)
    labels = np.zeros((clip.count, 48, 48), np.uint8)
    labels[:-1, 12:36, 12:36] = 1
    return mh.SegmentationResult(labels=labels, model="", _head=Objects.of([1]), _source=clip, _has_time_axis=True)


def write_film(path, codec="aac", layout="stereo", rate=44100, delay=0.0):
    """Write three seconds with a beep from 2.2 to 2.4 seconds. The sound begins `delay` seconds after the frames."""
    with av.open(str(path), "w") as container:
        video = container.add_stream("libx264", rate=FPS, width=48, height=48)
        audio = container.add_stream(codec, rate=rate, layout=layout)
        for number in range(3 * FPS):
            frame = av.VideoFrame.from_ndarray(np.full((48, 48, 3), COLOUR, np.uint8))
            frame.pts = number + round(max(0, -delay) * FPS)
            container.mux(video.encode(frame))

        times = np.arange(round(delay * rate), 3 * rate) / rate
        beep = np.sin(2 * np.pi * 440 * times) * ((times > 2.2) & (times < 2.4)) / 2
        sound = av.AudioFrame.from_ndarray(np.tile(np.float32(beep), (audio.channels, 1)), "fltp", layout)
        sound.sample_rate = rate
        sound.time_base = Fraction(1, rate)
        sound.pts = round(max(0, delay) * rate)
        container.mux([*video.encode(), *audio.encode(sound), *audio.encode()])
    return path


@pytest.mark.parametrize("name", ["a.webm", "a.mov", "a"])
def test_our_reader_sees_mid_grey(tmp_path, name):
    path = result_of(np.full((2, 48, 48, 3), COLOUR, np.uint8)).save(tmp_path / name, cutout=True)
    with mh.open_video(path) as video:
        first, empty = video.get_frames([0, 1])
    np.testing.assert_allclose(first[24, 24], COLOUR, atol=4)
    np.testing.assert_allclose(first[:8], 128, atol=2)
    np.testing.assert_allclose(empty, 128, atol=2)


@pytest.mark.parametrize("suffix", [".webm", ".mov"])
@pytest.mark.parametrize(
    ("name", "options", "start"),
    [
        ("a.mp4", {}, 0),
        ("a.mp4", {"layout": "mono", "rate": 8000}, 20),
        ("a.mkv", {"codec": "flac", "delay": 0.5}, 0),
        ("a.mkv", {"codec": "flac", "delay": -0.5}, 15),
        ("a.ts", {"codec": "ac3", "layout": "5.1(side)", "rate": 48000}, 20),
    ],
)
def test_sound_is_in_sync(tmp_path, name, options, start, suffix):
    path = result_of(write_film(tmp_path / name, **options))[start:27].save(tmp_path / f"b{suffix}", cutout=True)
    with av.open(str(path)) as container:
        frames = [*container.decode(audio=0)]
    resampler = av.AudioResampler("flt", "mono", 48000)
    samples = np.concatenate([each.to_ndarray()[0] for frame in frames for each in resampler.resample(frame)])
    loud = frames[0].time + np.flatnonzero(np.abs(samples) > 0.15) / 48000 + start / FPS
    np.testing.assert_allclose(loud[[0, -1]], [2.2, 2.4], atol=0.02)
    assert len(samples) / 48000 == pytest.approx((27 - start) / FPS, abs=0.03)
    with mh.open_video(path) as video:
        assert len(video) == 27 - start


def test_skipped_frames_have_no_sound(tmp_path):
    path = result_of(write_film(tmp_path / "a.mp4"))[::10].save(tmp_path / "b.mov", cutout=True)
    with av.open(str(path)) as container:
        assert not container.streams.audio


def shown_colour(path):
    with Image.open(path) as image:
        profile = io.BytesIO(image.info["icc_profile"])
        return ImageCms.profileToProfile(image.convert("RGB"), profile, SRGB).getpixel((24, 24))


def test_colour_profile_is_kept(tmp_path):
    profile = bytearray(SRGB.tobytes())
    for tag, values in P3.items():
        (offset,) = struct.unpack_from(">I", profile, profile.index(tag) + 4)
        struct.pack_into(">3i", profile, offset + 8, *(round(65536 * value) for value in values))
    (tmp_path / "photos").mkdir()
    for number in range(2):
        Image.new("RGB", (48, 48), COLOUR).save(tmp_path / "photos" / f"{number}.jpg", icc_profile=bytes(profile))
    expected = shown_colour(tmp_path / "photos" / "0.jpg")
    assert abs(expected[0] - COLOUR[0]) > 20

    files = sorted((tmp_path / "photos").iterdir())
    for images in ([Image.open(file) for file in files], [file.read_bytes() for file in files]):
        assert shown_colour(result_of(images).save(tmp_path / "a.png", cutout=True)) == expected

    result = result_of(tmp_path / "photos")
    assert shown_colour(result.save(tmp_path / "a.png", cutout=True)) == expected
    assert shown_colour(result.save(tmp_path / "a", cutout=True) / "0.png") == expected
    with av.open(str(result.save(tmp_path / "a.mov", cutout=True))) as container:
        pixels = next(container.decode(video=0)).to_ndarray(format="rgba")
    np.testing.assert_allclose(pixels[24, 24], [*expected, 255], atol=3)
    assert pixels[0, 0, 3] == 0
