"""A row with times gets the stored frames of that interval of its whole video."""

from fractions import Fraction
from pathlib import Path

import av
import numpy as np
import pandas as pd
import pytest
from collections_of_clips import SMALL, as_earlier_release, lengths, write, write_clip
from torch.testing import assert_close

import midway_hub as mh
from midway_hub.jobs.features import extract_features, extract_motion
from midway_hub.jobs.records import OutputExistsError

KINETICS = "label,youtube_id,time_start,time_end,split\n"
INTERVALS = [(0, 1), (0.3, 1.7), (0.95, 2.05), (1.2, 9), (0, 3)]  # of three seconds


@pytest.fixture(autouse=True)
def root(tmp_path, monkeypatch):
    (tmp_path / "home/me").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "home/me")


def table_of(*intervals, name="a.mp4"):
    return pd.DataFrame([(name, *each) for each in intervals], columns=["path", "time_start", "time_end"])


def write_variable_rate(path):
    Path(path).parent.mkdir()
    random = np.random.default_rng(0)
    with av.open(path, "w") as container:
        stream = container.add_stream("libx264", rate=10, width=16, height=16, time_base=Fraction(1, 100))
        stream.codec_context.time_base = Fraction(1, 100)
        for time in np.cumsum([0, *random.choice([4, 10, 16], 29)]):
            frame = av.VideoFrame.from_ndarray(random.integers(0, 256, (16, 16, 3), np.uint8), format="rgb24")
            frame.pts, frame.time_base = int(time), Fraction(1, 100)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())


@pytest.mark.whole
@pytest.mark.filterwarnings("ignore:the steps between frames")
@pytest.mark.parametrize("is_variable", [False, True])
@pytest.mark.parametrize(
    ("extract", "options"),
    [
        (extract_features, {}),
        (extract_features, {"motion": True, "sample_fps": 4}),
        (extract_features, {"motion": True, "every": 3, "format": "npz"}),
        (extract_motion, {"sample_fps": 5}),
        (extract_motion, {"gap": 2}),
    ],
)
def test_interval_equals_the_file_of_its_part(net, extract, options, is_variable):
    write_variable_rate("clips/a.mp4") if is_variable else write_clip("clips/a.mp4", 30)
    table_of(*INTERVALS).to_csv("clips/parts.csv", index=False)
    options = options | {"processor": SMALL["processor"]}
    assert len(extract(net, "clips/parts.csv", "parts", **options).done) == len(INTERVALS)
    extract(net, "clips", "whole", **options)

    for windows in ({}, {"length": 2}, {"length": 3, "stride": 2, "drop_last": False}):
        data, expected = (mh.FeatureDataset(each, table="clips/parts.csv", **windows) for each in ("whole", "parts"))
        assert (data.sources, data.parts) == (expected.sources, expected.parts)
        for item, reference in zip(data, expected, strict=True):
            assert_close(item | {"source": 0}, reference | {"source": 0}, atol=1e-5, rtol=0)


def test_file_of_the_part_comes_first(net):
    write_clip("clips/a.mp4", 30)
    table_of((1, 2)).to_csv("clips/parts.csv", index=False)
    extract_features(net, "clips/parts.csv", "features", **SMALL)
    extract_features(net, "clips", "features", every=5, **SMALL)
    assert lengths(mh.FeatureDataset("features", table=table_of((1, 2), (0, 1), (None, None)))) == [10, 2, 6]


def test_short_intervals(net):
    write_clip("clips/a.mp4", 30)
    extract_features(net, "clips", "features", motion=True, every=5, **SMALL)
    table = table_of((0.4, 0.6), (0.1, 0.4), (5, 6))
    with pytest.raises(ValueError, match=r"row 1.*0\.1, 0\.4"):
        mh.FeatureDataset("features", table=table)
    (item,) = mh.FeatureDataset("features", table=table, skip_missing=True)
    assert (item["frame_indices"].tolist(), len(item["latents"]), item["part"].tolist()) == ([5], 0, [0.4, 0.6])
    with pytest.raises(ValueError, match="seconds"):
        mh.FeatureDataset("features", table=table[1:], skip_missing=True)


@pytest.mark.parametrize("is_earlier", [False, True])
def test_cut_files_refuse_what_they_lack(net, is_earlier):
    write_clip("clips/a.mp4", 30)
    extract_features(net, "clips", "features", start=5, end=20, **SMALL)
    if is_earlier:
        as_earlier_release("features")
    assert lengths(mh.FeatureDataset("features", table=table_of((0.5, 2), (1, 1.5)))) == [15, 5]
    for interval in (0.3, 1), (1, 2.2), (2.5, 2.8):
        with pytest.raises(ValueError, match=r"row 1.*0\.5 to 2 .*--end"):
            mh.FeatureDataset("features", table=table_of((1, 2), interval), skip_missing=True)


def test_end_beyond_the_video_cuts_nothing(net):
    write_clip("clips/a.mp4", 30)
    extract_features(net, "clips", "features", end=100, **SMALL)
    assert lengths(mh.FeatureDataset("features", table=table_of((2, 20)))) == [10]


def test_file_without_times_is_named(net):
    write_clip("clips/a", 4)
    extract_features(net, "clips", "features", motion=True, **SMALL)
    with pytest.raises(ValueError, match=r"row 0.*--frame-rate"):
        mh.FeatureDataset("features", table=table_of((0, 1), name="a"), skip_missing=True)


@pytest.mark.parametrize("is_earlier", [False, True])
@pytest.mark.parametrize(("name", "frames", "expected"), [("a.mp4", 30, 6), ("a_2_5.mp4", 25, 5), ("a.mp4", 25, 1)])
def test_trimmed_video_is_used_whole(net, name, frames, expected, is_earlier):
    write_clip(f"clips/{name}", frames)
    extract_features(net, "clips", "features", every=5, **SMALL)
    if is_earlier:
        as_earlier_release("features")
    assert lengths(mh.FeatureDataset("features", table=table_of((2, 5), name=name))) == [expected]


@pytest.mark.parametrize("inputs", ["train.csv", "train"])
def test_short_clips_of_kinetics_are_not_cut_again(net, inputs):
    for seed, (name, frames) in enumerate({"short": 14, "late": 8, "long": 40}.items()):
        write_clip(f"train/{name}.mp4", frames, seed)
    write("train.csv", f"{KINETICS}0,short,1,3,train\n0,late,50,52,train\n0,long,1,3,train\n")
    assert not extract_features(net, inputs, "features", **SMALL).failed
    assert lengths(mh.FeatureDataset("features", table="train.csv")) == [14, 8, 20]


def test_rerun_finds_clips_that_were_cut_again(net):
    for seed, (name, frames) in enumerate({"short": 14, "long": 40}.items()):
        write_clip(f"train/{name}.mp4", frames, seed)
    rows = "0,short,1,3,train\n0,long,1,3,train\n"
    extract_features(net, write("train.csv", KINETICS.replace("youtube_id", "path") + rows), "features", **SMALL)
    with pytest.raises(OutputExistsError, match=r"1 of 2.*\n.*short"):
        extract_features(net, write("train.csv", KINETICS + rows), "features", **SMALL)
    assert len(extract_features(net, "train.csv", "features", overwrite=True, **SMALL).done) == 1
    assert lengths(mh.FeatureDataset("features", table="train.csv")) == [14, 20]


def test_splits_may_share_a_video_but_no_part(net):
    write_clip("clips/a.mp4", 30)
    extract_features(net, "clips", "features", **SMALL)
    table = table_of((0, 1), (1, 3)).assign(split=["train", "test"])
    assert lengths(mh.FeatureDataset("features", table=table, split="test")) == [20]
    with pytest.raises(ValueError, match=r"train.*row 0.*test.*row 1"):
        mh.FeatureDataset("features", table=table.assign(time_start=0, time_end=1))
