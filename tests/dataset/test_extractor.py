"""A new video gets the inputs that the stored ones have."""

import copy
import json
import pickle
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from commands import run_cli
from extraction import decode, make_video
from PIL import Image
from processes import run_python
from tiny_networks import make_minimal_net
from torch.testing import assert_close

import midway_hub as mh
from midway_hub.jobs.features import extract_features

SMALL = {"processor": mh.MidwayImageProcessor(fit="resize", size=(16, 32))}


@pytest.fixture(scope="module")
def inputs(net, tmp_path_factory):
    root = tmp_path_factory.mktemp("inputs")
    net.save_pretrained(root / "net")
    (root / "frames").mkdir()
    for number, frame in enumerate(decode(make_video(root / "a.mp4", 8))):
        Image.fromarray(frame // 4 + 20).save(root / f"frames/{number}.png")
    return root


def assert_same_item(item, expected):
    assert item.pop("source") == expected.pop("source")
    assert_close(item, expected, atol=1e-5, rtol=0, equal_nan=True)


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        ("features a.mp4 --motion --size 32x32 --sample-fps 5 --layers 0", None),
        ("features a.mp4 --size 32 --every 3 --start 1 --end 7 --output-format tokens --network student", None),
        ("features a.mp4 --motion --size 32 --every 2 --format npz", ["latents", "pair_timestamps"]),
        ("features a.mp4 --motion --size 32 --gap 2 --dtype float16", ["cls"]),
        ("features a.mp4 --motion --size 32 --end 1", None),
        ("features frames --motion --size 32 --stretch --frame-rate 30 --sample-fps 15", None),
        ("features frames --motion --size 32", None),
        ("features frames --size 32 --frame-rate 24", None),
        ("motion a.mp4 --size 32 --every 2 --gap 3 --format parquet", None),
    ],
)
def test_extract_equals_the_stored_item(inputs, tmp_path, command, keys):
    name, video, *options = command.split()
    result = run_cli(name, inputs / video, *options, "--model", inputs / "net", "-o", tmp_path / "out")
    assert result.exit_code == 0, result.output
    data = mh.FeatureDataset(tmp_path / "out", keys=keys)
    assert_same_item(data.extract(inputs / video), data[0])
    data.extractor.save(tmp_path / "extractor.json")
    assert_same_item(mh.FeatureExtractor.load(tmp_path / "extractor.json", net=inputs / "net")(inputs / video), data[0])


IN_NEW_PROCESS = """
import sys, torch, midway_hub as mh
extractor = mh.FeatureExtractor.load("extractor.json")
torch.save(extractor.collate([extractor("a.mp4", net=sys.argv[1] or None)]) | {"classes": extractor.classes}, "item.pt")
"""


@pytest.mark.whole
@pytest.mark.parametrize("is_own", [False, True], ids=["default model", "own checkpoint"])
def test_saved_extractor_works_alone(inputs, tmp_path, monkeypatch, is_own):
    monkeypatch.chdir(tmp_path)
    shutil.copy(inputs / "a.mp4", "a.mp4")
    model = ["--model", shutil.copytree(inputs / "net", tmp_path / "secret/net")] if is_own else []
    Path("labels.csv").write_text("path,label\na.mp4,wave\n")
    result = run_cli("features", "labels.csv", "--motion", "--size", "28", "--every", "4", *model, "-o", "features")
    assert result.exit_code == 0, result.output
    data = mh.FeatureDataset("features", table="labels.csv")
    expected = data.collate([data[0]])
    data.extractor.save("extractor.json")
    text = Path("extractor.json").read_text()
    assert len(text) < 4000
    assert not any(word in text for word in ("secret", "a.mp4", tmp_path.name))

    shutil.rmtree("features")
    Path("labels.csv").unlink()
    result = run_python("-c", IN_NEW_PROCESS, shutil.move("secret/net", "moved") if is_own else "")
    assert result.returncode == 0, result.stderr
    batch = torch.load("item.pt")
    assert batch.pop("classes") == ["wave"]
    assert_same_item(batch, {key: value for key, value in expected.items() if key not in ("row", "label")})


def test_pickles_need_no_folder(net, inputs, tmp_path):
    loaded = mh.MidwayNetwork.from_pretrained(shutil.copytree(inputs / "net", tmp_path / "net"))
    extract_features(loaded, inputs / "a.mp4", tmp_path / "out", motion=True, **SMALL)
    data = mh.FeatureDataset(tmp_path / "out")
    expected = data[0]
    data, extractor = pickle.loads(pickle.dumps((data, data.extractor)))
    shutil.rmtree(tmp_path / "out")
    for extract in (data.extract, extractor):
        assert_same_item(extract(inputs / "a.mp4"), {**expected})

    extractor.save(tmp_path / "extractor.json")
    shutil.rmtree(tmp_path / "net")
    for extract in (data.extract, extractor, mh.FeatureExtractor.load(tmp_path / "extractor.json")):
        with pytest.raises(ValueError, match="net="):
            extract(inputs / "a.mp4")
    with_network = pickle.loads(pickle.dumps(mh.FeatureExtractor.load(tmp_path / "extractor.json", net=net)))
    assert_same_item(with_network(inputs / "a.mp4"), expected)


@pytest.mark.parametrize(
    ("label", "classes", "expected"),
    [("2", None, range(3)), ("7", np.array([7, 3]), [7, 3]), ("café", ("café", "b"), ["café", "b"])],
)
def test_classes_are_saved(net, inputs, tmp_path, label, classes, expected):
    extract_features(net, inputs / "a.mp4", tmp_path, **SMALL)
    table = pd.DataFrame({"path": ["a.mp4"], "label": [label]})
    mh.FeatureDataset(tmp_path, table=table, classes=classes).extractor.save(tmp_path / "extractor.json")
    assert mh.FeatureExtractor.load(tmp_path / "extractor.json").classes == expected


@pytest.mark.parametrize(("change", "value"), [({"format": 2}, "format 2"), ({"reading": None}, "extractor.json")])
def test_other_files_are_refused(net, inputs, tmp_path, change, value):
    extract_features(net, inputs / "a.mp4", tmp_path, **SMALL)
    file = tmp_path / "extractor.json"
    mh.FeatureDataset(tmp_path).extractor.save(file)
    file.write_text(json.dumps(json.loads(file.read_text()) | change))
    with pytest.raises(ValueError, match=value):
        mh.FeatureExtractor.load(file)
    with pytest.raises(ValueError, match=r"config\.json"):
        mh.FeatureExtractor.load(inputs / "net/config.json")


def test_frames_in_memory_take_their_rate(net, inputs, tmp_path):
    extract_features(net, inputs / "a.mp4", tmp_path, motion=True, sample_fps=5, **SMALL)
    frames = decode(inputs / "a.mp4")
    windows = mh.FeatureDataset(tmp_path, 2)
    expected = mh.FeatureDataset(tmp_path)[0] | {"source": ""}
    assert_same_item(windows.extract(frames, net=net, frame_rate=10), expected)
    with pytest.raises(ValueError, match="frame_rate"):
        windows.extract(frames, net=net)


def test_new_video_of_another_rate_is_named(net, inputs, tmp_path):
    extract_features(net, inputs / "a.mp4", tmp_path, motion=True, **SMALL)
    with pytest.warns(UserWarning, match=r"0\.0333 seconds in frames and 0\.1 in the dataset"):
        mh.FeatureDataset(tmp_path).extract(inputs / "frames", net=net, frame_rate=30)


def test_origins_of_frames_without_times_count_24_a_second(net, inputs, tmp_path):
    extract_features(net, inputs / "frames", tmp_path, motion=True, **SMALL)
    table = mh.load_motion(tmp_path)
    assert torch.tensor(table.timestamps).isnan().all()
    assert table.latents[0].origins[3].time == 3 / 24


def test_item_has_the_stored_precision(net, inputs, tmp_path):
    extract_features(copy.deepcopy(net).half(), inputs / "a.mp4", tmp_path, **SMALL)
    data = mh.FeatureDataset(tmp_path)
    item = data.extract(inputs / "a.mp4", net=net)
    assert item["cls"].dtype == torch.float16
    assert_close(item["cls"], data[0]["cls"], atol=0.05, rtol=0)


def test_other_weights_are_refused(net, inputs, tmp_path):
    extract_features(net, inputs / "a.mp4", tmp_path, motion=True, **SMALL)
    other = make_minimal_net()
    for parameter in other.dynamics.parameters():
        parameter.data += 0.01
    with pytest.raises(ValueError, match="latents"):
        mh.FeatureDataset(tmp_path).extract(inputs / "a.mp4", net=other)


def test_mixed_settings_are_named(net, inputs, tmp_path):
    extract_features(net, inputs / "a.mp4", tmp_path, **SMALL)
    extract_features(net, inputs / "frames", tmp_path, every=2, **SMALL)
    with pytest.raises(ValueError, match=r"a\.mp4.*--every 1.*frames.* 2"):
        mh.FeatureDataset(tmp_path).extract(inputs / "a.mp4", net=net)
    assert len(mh.FeatureDataset(tmp_path, sources=["frames"]).extract(inputs / "a.mp4", net=net)["cls"]) == 4


def test_other_patch_grid_is_refused(net, inputs, tmp_path):
    options = {"processor": net.image_processor.with_short_side(32), "output_format": "tokens"}
    extract_features(net, inputs / "a.mp4", tmp_path / "out", **options)
    tall = make_video(Path(tmp_path, "tall.mp4"), 2, (96, 64))
    with pytest.raises(ValueError, match=r"tall\.mp4.*\(3, 2\).*\(2, 3\)"):
        mh.FeatureDataset(tmp_path / "out").extract(tall, net=net)
    assert mh.FeatureDataset(tmp_path / "out", keys=["cls"]).extract(tall, net=net)["cls"].shape == (2, 48)
