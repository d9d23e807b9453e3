"""Cut-outs have the colours and the sound of their source, for FFmpeg and for our own reader."""

import io
import struct
from fractions import Fraction

import av
import numpy as np
import pytest
from commands import run_cli
from PIL import Image, ImageCms

import midway_hub as mh
from midway_hub.inference.masks.drawing import Objects
from midway_hub.media.inputs import open_clip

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


def read_track(path, track=0):
    """Return the times in seconds and the values of a sound track's samples."""
    with av.open(str(path)) as container:
        frames = [*container.decode(audio=track)]
    resampler = av.AudioResampler("flt", "mono", 48000)
    samples = np.concatenate([each.to_ndarray()[0] for frame in frames for each in resampler.resample(frame)])
    return frames[0].time + np.arange(len(samples)) / 48000, samples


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
    times, samples = read_track(path)
    loud = times[np.abs(samples) > 0.15] + start / FPS
    np.testing.assert_allclose(loud[[0, -1]], [2.2, 2.4], atol=0.02)
    assert len(samples) / 48000 == pytest.approx((27 - start) / FPS, abs=0.03)
    with mh.open_video(path) as video:
        assert len(video) == 27 - start


@pytest.mark.parametrize("suffix", [".webm", ".mov"])
@pytest.mark.parametrize("step", [2, 7])
def test_skipped_frames_keep_their_sound(tmp_path, step, suffix):
    path = result_of(write_film(tmp_path / "a.mp4"))[5::step].save(tmp_path / f"b{suffix}", cutout=True)
    times, samples = read_track(path)
    np.testing.assert_allclose(times[np.abs(samples) > 0.15][[0, -1]], [1.7, 1.9], atol=0.02)
    assert times[-1] == pytest.approx(2.5, abs=0.03)
    with mh.open_video(path) as video:
        np.testing.assert_allclose(video.timestamps, np.arange(0, 25, step) / FPS, atol=0.002)


def test_video_in_memory_keeps_its_sound(tmp_path):
    result = result_of(write_film(tmp_path / "a.mp4").read_bytes())
    result._source.close()
    times, samples = read_track(result.save(tmp_path / "b.mov", cutout=True))
    np.testing.assert_allclose(times[np.abs(samples) > 0.15][[0, -1]], [2.2, 2.4], atol=0.02)


def write_tracks(path, pitches, default=0):
    """Write a second with black bars, and with a track for each language's pitch in Hz."""
    with av.open(str(path), "w") as container:
        video = container.add_stream("libx264", rate=FPS, width=48, height=48)
        tracks = [container.add_stream("flac", rate=8000, layout="mono") for _ in pitches]
        for track, language in zip(tracks, pitches, strict=True):
            track.metadata["language"] = language
        tracks[default].disposition = av.stream.Disposition.default
        pixels = np.pad(np.full((32, 48, 3), COLOUR, np.uint8), ((8, 8), (0, 0), (0, 0)))
        for _ in range(FPS):
            container.mux(video.encode(av.VideoFrame.from_ndarray(pixels)))
        container.mux(video.encode())

        for track, pitch in zip(tracks, pitches.values(), strict=True):
            wave = np.sin(2 * np.pi * pitch * np.arange(8000) / 8000) / 2
            sound = av.AudioFrame.from_ndarray(np.float32(wave[None]), "fltp", "mono")
            sound.sample_rate = 8000
            sound.pts = 0
            container.mux([*track.encode(sound), *track.encode()])
    return path


def pitches_of(path):
    with av.open(str(path)) as container:
        languages = [stream.language for stream in container.streams.audio]
    spectra = (np.abs(np.fft.rfft(read_track(path, track)[1], 48000)) for track in range(len(languages)))
    return [*zip(languages, map(np.argmax, spectra), strict=True)]


@pytest.mark.parametrize("suffix", [".webm", ".mov"])
def test_all_tracks_stay_and_the_default_is_first(tmp_path, suffix):
    source = write_tracks(tmp_path / "a.mkv", {"eng": 300, "spa": 500, "ita": 700}, default=1)
    path = result_of(source).save(tmp_path / f"b{suffix}", cutout=True)
    assert pitches_of(path) == [("spa", 500), ("eng", 300), ("ita", 700)]


def test_undecodable_track_is_named(tmp_path, caplog):
    source = write_tracks(tmp_path / "a.mkv", {"eng": 300, "spa": 500})
    source.write_bytes(source.read_bytes().replace(b"A_FLAC", b"A_NONE", 1))
    assert pitches_of(result_of(source).save(tmp_path / "b.mov", cutout=True)) == [("spa", 500)]
    assert "stream 1" in caplog.text


def test_sound_can_be_left_out(tmp_path):
    result = result_of(write_tracks(tmp_path / "a.mkv", {"eng": 300}))
    assert pitches_of(result.save(tmp_path / "b.webm", cutout=True, sound=False)) == []


@pytest.mark.whole
@pytest.mark.parametrize(("options", "expected"), [([], [("eng", 300), ("spa", 500)]), (["--no-sound"], [])])
def test_sound_of_a_command(tmp_path, options, expected):
    source = write_tracks(tmp_path / "a.mkv", {"eng": 300, "spa": 500})
    Image.fromarray(np.pad(np.ones((16, 16), np.uint8), 16)).save(tmp_path / "mask.png")
    arguments = ["--mask", tmp_path / "mask.png", "--model", "midway_pico", "--protocol", "dino", "--size", 32]
    outputs = ["--cutout", tmp_path / "b.mov", "-o", tmp_path / "b.mp4"]
    assert run_cli("propagate", source, "--every", 2, *arguments, *outputs, *options).exit_code == 0
    assert pitches_of(tmp_path / "b.mov") == expected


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
