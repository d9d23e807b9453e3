"""Reading some of the frames skips others, and gives the pixels of a full decode."""

from collections import Counter
from itertools import chain

import av
import numpy as np
import pytest
from video_clips import numbers_of, packet_places, trimmed_copy, write_clip

from midway_hub.media.video import VideoError, open_video
from midway_hub.media.video.nal_units import NalUnits
from midway_hub.media.video.pyav_reader import Decoder

FRAMES = 64
UNEVEN = np.cumsum([1 + (number % 5 == 0) * 3 for number in range(FRAMES)]).tolist()


def x264(parameters="", **more):
    return {"options": {"x264-params": f"keyint=24:bframes=3:b-adapt=0:scenecut=0:threads=1:{parameters}"}, **more}


def x265(parameters=""):
    common = "keyint=24:bframes=3:b-adapt=0:scenecut=0:log-level=error:pools=none:frame-threads=1"
    return {"codec": "libx265", "options": {"x265-params": f"{common}:{parameters}", "preset": "ultrafast"}}


SKIPPING = {
    "pyramid.mp4": x264("b-pyramid=normal"),
    "HEVC open GOP.mp4": x265("open-gop=1"),
    "open GOP.mkv": x264("open-gop=1"),
    "flat.mp4": x264("b-pyramid=none"),
    "deep.mp4": x264("bframes=15:ref=8:b-pyramid=strict"),
    "start codes.ts": x264("aud=1"),
    "interlaced.mp4": x264("tff=1:pic-struct=1"),
    "slices.mp4": x264("slices=3"),
    "intra refresh.mp4": x264("intra-refresh=1"),
    "variable rate.mp4": x264(times=UNEVEN),
    "ten bits.mp4": x264(pixel_format="yuv420p10le"),
    "no subsampling.mp4": x264(pixel_format="yuv444p"),
    "HEVC closed GOP.mkv": x265("open-gop=0:radl=2"),
    "HEVC start codes.ts": x265("open-gop=1"),
    "HEVC two layers.mp4": x265("temporal-layers=2"),
    "HEVC three layers.mp4": x265("temporal-layers=3"),
    "HEVC three layers.ts": x265("temporal-layers=3"),
}
OTHERS = {
    "no times.avi": x264(),
    "no B-frames.mp4": x264("bframes=0"),
    "VP9.webm": {"codec": "libvpx-vp9", "options": {"g": "24", "cpu-used": "8", "auto-alt-ref": "1"}},
    "AV1.mp4": {"codec": "libsvtav1", "options": {"g": "24", "preset": "12"}},
    "MPEG-2.mpg": {"codec": "mpeg2video", "options": {"g": "12", "bf": "2", "flags": "+ildct+ilme"}},
    "MPEG-4.mp4": {"codec": "mpeg4", "options": {"g": "12", "bf": "2"}},
}


def make(folder, name):
    settings = (SKIPPING | OTHERS)[name]
    if settings.get("codec", "libx264") not in av.codecs_available:
        pytest.skip(f"this build of PyAV has no encoder {settings['codec']}")
    return write_clip(folder / name, FRAMES, **settings)


@pytest.fixture
def packets(monkeypatch):
    """Count the packets that are decoded and skipped, and those of the slow path for damaged files."""
    counts = Counter()
    feed, decode = Decoder._feed, Decoder.decode

    def counting_feed(self, ordinal, packet, leading, skip=False):
        counts["skipped" if skip else "decoded"] += packet is not None
        return feed(self, ordinal, packet, leading, skip=skip)

    def counting_decode(self, entry, stop=None, needs=None):
        counts["inspections"] += needs is None
        return decode(self, entry, stop, needs)

    monkeypatch.setattr(Decoder, "_feed", counting_feed)
    monkeypatch.setattr(Decoder, "decode", counting_decode)
    return counts


def read_all(path, count=None):
    with open_video(path, num_threads=1) as reader:
        return reader.get_frames(range(len(reader))[:count])


def assert_same_pixels(path, threads, count=None):
    """Read with steps, at random and in turns, all on one reader."""
    truth = read_all(path, count)
    count = len(truth)
    generator = np.random.default_rng(0)
    with open_video(path, num_threads=threads) as reader:
        for start, step, batch in (0, 4, 3), (1, 2, 8), (2, 15, 1), (3, 3, 2):
            for numbers, frames in reader.iterate(start, count, step, batch):
                assert np.array_equal(frames, truth[numbers]), numbers

        # Between two batches, read a frame that the iterator had the decoder skip
        for numbers, frames in reader.iterate(0, count, 4, 2):
            after = min(count - 1, numbers[-1] + 9)
            assert np.array_equal(frames, truth[numbers]), numbers
            assert np.array_equal(reader.get_frames([after])[0], truth[after]), after

        successive = ([number] for number in range(1, count, 3))
        scattered = (generator.integers(count, size=size) for size in (1, 2, 5) * 4)
        for numbers in chain(successive, scattered):
            assert np.array_equal(reader.get_frames(numbers), truth[numbers]), numbers


@pytest.mark.whole
@pytest.mark.matrix(keep=6)
@pytest.mark.parametrize("name", SKIPPING | OTHERS)
@pytest.mark.parametrize("threads", [1, 3])
def test_pixels_equal_a_full_decode(tmp_path, packets, name, threads):
    path = make(tmp_path, name)
    assert numbers_of(read_all(path)) == list(range(FRAMES))
    assert not packets["skipped"]

    assert_same_pixels(path, threads)
    assert bool(packets["skipped"]) == (name in SKIPPING)
    assert not packets["inspections"] or name == "intra refresh.mp4"


@pytest.mark.whole
@pytest.mark.parametrize("first", [1, 6, 27])
def test_pixels_behind_an_edit_list(tmp_path, packets, first):
    source = make(tmp_path, "pyramid.mp4")
    path = trimmed_copy(source, tmp_path / "trimmed.mp4", first)
    np.testing.assert_array_equal(read_all(path), read_all(source)[first:])
    assert_same_pixels(path, threads=1)
    assert packets["skipped"]
    assert not packets["inspections"]


@pytest.mark.slow
def test_pixels_of_real_videos(sample_videos):
    unreadable = {"derived_truncated_nomoov_pancake.mov"}
    for path in sorted(path for path in sample_videos.iterdir() if path.name not in unreadable):
        assert_same_pixels(path, threads=2, count=25 if path.name.startswith("corrupted") else 48)


@pytest.mark.parametrize(("step", "decoded"), [(1, 64), (4, 37), (24, 3)])
def test_only_needed_packets_are_decoded(tmp_path, packets, step, decoded):
    with open_video(make(tmp_path, "pyramid.mp4"), num_threads=1) as reader:
        assert sum(len(frames) for _, frames in reader.iterate(step=step, batch=2)) == len(range(0, FRAMES, step))
    assert packets["decoded"] <= decoded


def test_single_frames_in_order_are_decoded_once(tmp_path, packets):
    with open_video(make(tmp_path, "pyramid.mp4"), num_threads=1) as reader:
        for number in range(FRAMES):
            reader.get_frames([number])
    assert (packets["decoded"], packets["skipped"]) == (FRAMES, 0)


@pytest.mark.whole
@pytest.mark.parametrize("name", ["pyramid.mp4", "HEVC open GOP.mp4"])
@pytest.mark.parametrize("damage", ["header", "data", "unit type"])
def test_skipping_hides_no_damage_that_matters(tmp_path, name, damage):
    """Every packet of a group is damaged in turn; what is then read is right, or what a full decode gives."""
    clean = make(tmp_path, name)
    truth = read_all(clean)
    refused = 0
    for offset, size, _ in packet_places(clean)[6:14]:
        data = bytearray(clean.read_bytes())
        if damage == "unit type":
            data[offset + 4] = 12 if name == "pyramid.mp4" else 38 << 1  # filler, which decoders pass over
        else:
            start = offset if damage == "header" else offset + size // 2
            data[start : offset + size] = np.random.default_rng(0).bytes(offset + size - start)
        (tmp_path / "damaged.mp4").write_bytes(data)

        with open_video(tmp_path / "damaged.mp4", num_threads=1) as full:
            try:
                expected = full.get_frames(range(21))[[16, 20]]
            except VideoError:
                expected = truth[[16, 20]]
        with open_video(tmp_path / "damaged.mp4", num_threads=1) as reader:
            try:
                np.testing.assert_array_equal(reader.get_frames([16, 20]), expected)
            except VideoError:
                refused += 1
    assert refused or (name, damage) == ("HEVC open GOP.mp4", "data")  # which its decoder does not notice


def unit(*header):
    return (len(header) + 1).to_bytes(4) + bytes(header) + b"\x80"


def test_lower_temporal_layers_are_not_disposable():
    record = bytes([1, *[0] * 20, 2 << 3 | 3])  # two layers, and lengths of four bytes
    units = NalUnits("hevc", record)
    assert [units.is_disposable(unit(0, layer)) for layer in (1, 2)] == [False, True]
    units.read_parameter_sets(unit(33 << 1, 1, 2 << 1))  # from here on there are three
    assert [units.is_disposable(unit(0, layer)) for layer in (2, 3)] == [False, True]
    assert not NalUnits("hevc", bytes([1, *[0] * 20, 3])).is_disposable(unit(0, 1))


def test_reference_field_keeps_its_packet():
    units = NalUnits("h264", bytes([1, 0, 0, 0, 3]))
    assert units.is_disposable(unit(6) + unit(1) + unit(1))
    assert not any(map(units.is_disposable, [unit(1) + unit(0x41), unit(8) + unit(1), unit(6), unit(1)[:-1], b""]))
