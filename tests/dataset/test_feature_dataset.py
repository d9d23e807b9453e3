"""A folder of features as a dataset."""

import os
import pickle
import random
import re
import shutil
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import psutil
import pytest
import torch
from extraction import make_video
from processes import run_python
from safetensors.torch import load_file, save_file
from tiny_networks import WARPING, make_minimal_net, make_tiny_net
from torch.testing import assert_close
from torch.utils.data import DataLoader, DistributedSampler, default_collate

import midway_hub as mh
from midway_hub._utils.files.arrays import safetensors_header
from midway_hub.inference.core.array_files import read_arrays, read_metadata
from midway_hub.jobs.features import extract_features, extract_motion

SMALL = {"processor": mh.MidwayImageProcessor(fit="resize", size=(32, 48))}
LENGTHS = {"a.mp4": 12, "day/b.mp4": 7, "day/c.mp4": 1}  # frames, at 10 a second
PARTS = {("a.mp4", (0.0, 0.5)), ("a.mp4", (0.3, 1.1)), ("day/b.mp4", (0.2, 0.6))}


@pytest.fixture(scope="module")
def videos(tmp_path_factory):
    folder = tmp_path_factory.mktemp("videos")
    for seed, (name, length) in enumerate(LENGTHS.items()):
        make_video(folder / name, length, seed=seed)
    rows = [f"{name},{start},{end}" for name, (start, end) in sorted(PARTS, reverse=True)]
    (folder / "parts.csv").write_text("\n".join(["path,time_start,time_end", *rows]))
    return folder


@pytest.fixture(scope="module")
def folder(net, videos, tmp_path_factory):
    out = tmp_path_factory.mktemp("features")
    assert len(extract_features(net, videos, out, motion=True, layers=[0], **SMALL).done) == 3
    return out


def assert_same_item(item, expected):
    assert item.keys() == expected.keys()
    assert item["source"] == expected["source"]
    for key in expected.keys() - {"source"}:
        assert_close(item[key], torch.as_tensor(np.array(expected[key])), atol=0, rtol=0)


@pytest.mark.filterwarnings("ignore:left out")
@pytest.mark.parametrize("seed", range(24))
def test_windows_equal_rows_of_whole_files(videos, tmp_path, seed):
    draw = random.Random(seed)
    is_motion, has_parts = seed % 2 == 1, draw.random() < 0.4
    format = ("safetensors", "npz", "parquet")[seed // 2 % 3]
    has_latents = is_motion or format != "parquet"
    options = draw.choice([{}, {"every": 2}, {"sample_fps": 5}, {"sample_fps": 8}])
    if is_motion:
        options |= {"gap": draw.choice([None, 1, 2])}
    net = make_minimal_net().to(draw.choice([torch.float32, torch.float16]))
    extract = extract_motion if is_motion else extract_features
    options |= {} if is_motion else {"motion": has_latents, "output_format": draw.choice(["grid", "tokens"])}
    written = extract(
        net, videos / "parts.csv" if has_parts else videos, tmp_path, format=format, **options, **SMALL
    ).done
    length, stride = draw.choice([None, 1, 2, 3]), draw.randint(1, 3)

    expected = []
    for each in sorted(written, key=lambda each: (each.source.file_name, each.source.seconds)):
        arrays = read_arrays(each.output, lambda name: name not in ("metadata", "pair_timestamps"))
        count = len(arrays["timestamps"])
        for start in range(0, count - length + 1, stride) if length else [0]:
            stop = start + (length or count)
            item = {"source": each.source.file_name} | {name: array[start:stop] for name, array in arrays.items()}
            if has_latents:
                item["latents"] = item.pop("latents_level_0")[: stop - start - (not is_motion)]
            if has_latents and not is_motion:  # latent i runs from frame i to frame i + 1
                frames = item["frame_indices"]
                assert (
                    item.pop("pairs")[: len(frames) - 1].tolist() == np.column_stack([frames[:-1], frames[1:]]).tolist()
                )
            expected.append(
                item | ({} if is_motion else {"grid": (2, 3)}) | ({"part": each.source.seconds} if has_parts else {})
            )

    data = mh.FeatureDataset(tmp_path, length, stride=stride)
    assert len(data) == len(expected) > 0
    assert data.sources == tuple(item["source"] for item in expected)
    assert data.parts == tuple(item.get("part", (0, np.inf)) for item in expected)
    for item, reference in zip(data, expected, strict=True):
        assert_same_item(item, reference)
    assert_same_item(data[np.int64(-1)], expected[-1])


@pytest.mark.filterwarnings("ignore:left out")
@pytest.mark.parametrize(
    "method", [pytest.param("fork", marks=pytest.mark.posix), pytest.param("spawn", marks=pytest.mark.whole)]
)
def test_workers_give_the_same_batches(folder, method):
    data = mh.FeatureDataset(folder, 4)
    loader = DataLoader(data, batch_size=5, num_workers=2 if method == "fork" else 1, multiprocessing_context=method)
    for batch, expected in zip(loader, DataLoader(data, batch_size=5), strict=True):
        assert_same_item(batch, expected)
    assert batch["latents"].shape == (3, 3, 10, 24)


def test_samplers_share_the_items(folder, tmp_path, monkeypatch):
    monkeypatch.chdir(folder)
    data = pickle.loads(pickle.dumps(mh.FeatureDataset(".", 1, keys=["cls"])))
    monkeypatch.chdir(tmp_path)
    shares = [DataLoader(data, None, sampler=DistributedSampler(data, 2, rank)) for rank in range(2)]
    frames = [(item["source"], item["frame_indices"].item()) for share in shares for item in share]
    assert sorted(frames) == [(name, frame) for name, length in LENGTHS.items() for frame in range(length)]


def test_reading_changes_nothing(folder):
    def state():
        return {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in folder.rglob("*")}

    before = state()
    data = mh.FeatureDataset(folder)
    first = data[0]["cls"].clone()
    data[0]["cls"].zero_()
    assert torch.equal(data[0]["cls"], first)
    assert state() == before
    assert not [file for file in psutil.Process().open_files() if Path(file.path).is_relative_to(folder)]


def test_short_videos_are_counted(folder):
    with pytest.warns(UserWarning, match=r"2 of 3.*day/b\.mp4"):
        assert len(mh.FeatureDataset(folder, 8)) == 5
    with pytest.raises(ValueError, match=r"length=13.*12"):
        mh.FeatureDataset(folder, 13)


def test_sources_split_by_video(net, videos, tmp_path):
    extract_features(net, videos / "parts.csv", tmp_path, **SMALL)
    data = mh.FeatureDataset(tmp_path, sources=iter(["a.mp4"]))
    assert data.sources == ("a.mp4", "a.mp4")
    assert data.parts == ((0, 0.5), (0.3, 1.1))
    assert {*mh.FeatureDataset(tmp_path).sources} == {*mh.load_features(tmp_path).sources}


@pytest.mark.parametrize(
    ("options", "value"),
    [
        ({"length": 0}, "length"),
        ({"stride": 0}, "stride"),
        ({"keys": "cls"}, r"keys=\['cls'\]"),
        ({"keys": ["clss"]}, r"a\.mp4\.safetensors.*'clss'"),
        ({"keys": ["layer_1"]}, r"a\.mp4\.safetensors.*--layers 1"),
        ({"sources": ["b.mp4"]}, "'b.mp4'"),
        ({"sources": []}, "none"),
        ({"split": "train"}, "'train'.*table="),
        ({"skip_missing": True}, "table="),
        ({"classes": "labels"}, "'labels'"),
        ({"classes": {"day"}}, "'day'"),
        ({"classes": "folders"}, r"a\.mp4"),
    ],
)
def test_invalid_arguments_are_refused(folder, options, value):
    with pytest.raises(ValueError, match=value):
        mh.FeatureDataset(folder, **options)


def test_only_requested_keys_are_checked(net, videos, tmp_path):
    extract_features(net, videos / "a.mp4", tmp_path, motion=True, gap=2, **SMALL)
    with pytest.raises(ValueError, match=r"a\.mp4\.safetensors.*--gap 2"):
        mh.FeatureDataset(tmp_path)
    extract_features(net, videos / "day/b.mp4", tmp_path / "plain", keep=["cls"], every=2, **SMALL)
    (tmp_path / "plain/b.mp4.safetensors").rename(tmp_path / "b.mp4.safetensors")  # as earlier releases added it
    assert [item["cls"].shape for item in mh.FeatureDataset(tmp_path)] == [(12, 48), (4, 48)]
    with pytest.raises(ValueError, match=r"b\.mp4\.safetensors.*--keep last"):
        mh.FeatureDataset(tmp_path, keys=["last"])
    with pytest.raises(ValueError, match="--motion"):
        mh.FeatureDataset(tmp_path, keys=["latents"], sources=["b.mp4"])
    assert mh.FeatureDataset(tmp_path, keys=["source", "last", "grid"], sources=["a.mp4"])[0]["last"].shape == (
        12,
        48,
        2,
        3,
    )


@pytest.mark.parametrize("output_format", ["grid", "tokens"])
def test_mixed_grids_name_the_size(net, tmp_path, output_format):
    inputs = [make_video(tmp_path / "wide.mp4", 2, (32, 64)), make_video(tmp_path / "tall.mp4", 2, (64, 32))]
    options = {"processor": net.image_processor.with_short_side(32), "output_format": output_format}
    extract_features(net, inputs, tmp_path / "out", **options)
    with pytest.raises(ValueError, match=r"tall\.mp4.*\(4, 2\).*wide\.mp4.*\(2, 4\).*--size"):
        mh.FeatureDataset(tmp_path / "out")
    assert len(mh.FeatureDataset(tmp_path / "out", keys=["cls"])) == 2


def test_mixed_layouts_are_refused(net, videos, tmp_path):
    extract_features(net, videos / "a.mp4", tmp_path, **SMALL)
    extract_features(net, videos / "day", tmp_path, output_format="tokens", **SMALL)
    with pytest.raises(ValueError, match=r"b\.mp4.*a\.mp4.*--output-format"):
        mh.FeatureDataset(tmp_path)


def test_mixed_settings_are_refused(net, videos, folder, tmp_path):
    shutil.copytree(folder, tmp_path / "first")
    extract_features(net, videos / "a.mp4", tmp_path / "second", network="student", **SMALL)
    with pytest.raises(ValueError, match=r"second.*first.*network"):
        mh.FeatureDataset(tmp_path)


@pytest.mark.parametrize("format", ["safetensors", "npz", "parquet"])
def test_damaged_file_is_named(net, videos, tmp_path, format):
    (written,) = extract_features(net, videos / "a.mp4", tmp_path, format=format, **SMALL).done
    data = mh.FeatureDataset(tmp_path, 2)
    os.truncate(written.output, written.output.stat().st_size // 2)
    for read in (lambda: data[0], lambda: mh.FeatureDataset(tmp_path)):
        with pytest.raises(ValueError, match=rf"a\.mp4\.{format}.*again"):
            read()


def test_files_of_other_programs_are_ignored(folder, tmp_path):
    shutil.copytree(folder, tmp_path, dirs_exist_ok=True)
    pd.DataFrame({"source": ["a.mp4"], "label": ["wave"]}).to_parquet(tmp_path / "labels.parquet")
    np.savez(tmp_path / "stats.npz", mean=np.zeros(3))
    np.savez(tmp_path / "notes.npz", metadata=np.array({"seed": 1}))
    save_file({"weight": torch.zeros(2, dtype=torch.bfloat16)}, tmp_path / "model.safetensors", {"kind": "probe"})
    assert mh.FeatureDataset(tmp_path).sources == tuple(LENGTHS)
    assert len(mh.load_features(tmp_path)) == sum(LENGTHS.values())
    assert len(mh.load_motion(tmp_path)) == sum(LENGTHS.values()) - len(LENGTHS)


@pytest.mark.parametrize("dtype", [torch.int32, torch.bool, torch.int8])
def test_added_arrays_are_read(folder, tmp_path, dtype):
    stored = folder / "a.mp4.safetensors"
    added = {"contact": (torch.arange(12) % 2).to(dtype), "half": torch.zeros(12, dtype=torch.bfloat16)}
    save_file(load_file(stored) | added, tmp_path / stored.name, read_metadata(stored))
    data = mh.FeatureDataset(tmp_path, 3, keys=["cls", "contact"])
    assert_close(data[1]["contact"], added["contact"][1:4])
    assert len(mh.load_features(tmp_path)) == len(mh.load_features(tmp_path / stored.name, kind="patches")) == 12
    with pytest.raises(ValueError, match="'half'"):
        mh.FeatureDataset(tmp_path, keys=["half"])[0]
    with pytest.raises(ValueError, match="'contact'"):
        _ = data.extractor


@pytest.mark.parametrize("name", ["copy of a.mp4.safetensors", "a.mp4 (1).safetensors"])
def test_two_files_of_one_source_are_refused(folder, tmp_path, name):
    shutil.copytree(folder, tmp_path, dirs_exist_ok=True)
    shutil.copy(tmp_path / "a.mp4.safetensors", tmp_path / name)
    for read in (mh.FeatureDataset, mh.load_features, mh.load_motion):
        with pytest.raises(ValueError, match=re.escape(name)) as error:
            read(tmp_path)
        assert str(tmp_path / "a.mp4.safetensors") in str(error.value)


def test_linked_folders_of_earlier_releases_stay_apart(folder, tmp_path):
    stored = folder / "a.mp4.safetensors"
    earlier = {"package_version": "0.8.0", "reader": "images", "source_name": '["frames"]'}
    metadata = {key: text for key, text in read_metadata(stored).items() if key not in ("source_location", "duration")}
    for link in ("first", "second"):
        save_file(load_file(stored), tmp_path / f"{link}.safetensors", metadata | earlier)
    assert mh.FeatureDataset(tmp_path).sources == ("first", "second")
    (tmp_path / "first.safetensors").unlink()
    assert mh.FeatureDataset(tmp_path, table=pd.DataFrame({"path": ["second"]})).sources == ("frames",)


@pytest.mark.parametrize(
    ("extract", "options", "length"),
    [(extract_features, {"motion": True}, None), (extract_features, {}, 2), (extract_motion, {}, None)],
)
def test_uneven_time_steps_are_named(net, videos, tmp_path, extract, options, length):
    extract(net, videos / "a.mp4", tmp_path, **options, **SMALL)
    extract(net, videos / "day/b.mp4", tmp_path, every=2, **options, **SMALL)
    with pytest.warns(UserWarning, match=r"0\.1 seconds in a\.mp4 and 0\.2 in b\.mp4.*--sample-fps 10") as caught:
        mh.FeatureDataset(tmp_path, length)
    assert len(caught) == 1


@pytest.mark.filterwarnings("error")
def test_steps_that_all_files_share_give_no_warning(net, videos, tmp_path):
    inputs = [videos / "a.mp4", videos / "day/b.mp4"]
    extract_features(net, inputs, tmp_path, motion=True, sample_fps=7, **SMALL)
    steps = mh.FeatureDataset(tmp_path)[0]["timestamps"].diff()
    assert steps.max() > 1.5 * steps.min()


@pytest.mark.whole
def test_reading_imports_no_model_code(folder):
    code = "import sys, midway_hub as mh; mh.FeatureDataset(sys.argv[1])[0]; print(*sys.modules)"
    result = run_python("-c", code, str(folder), bare=True)
    assert result.returncode == 0, result.stderr
    models = {name for name in result.stdout.split() if name.startswith("midway_hub.models.")}
    assert models == {"midway_hub.models.auto", "midway_hub.models.auto.auto_classes"}  # the import hook


@pytest.mark.skipif(sys.platform != "linux", reason="needs sparse files and a limit on virtual memory")
def test_window_of_a_huge_file_needs_little_memory(folder, tmp_path):
    import resource

    frames = 10**8
    arrays = {"timestamps": ("F64", [frames], 8 * frames), "frame_indices": ("I64", [frames], 8 * frames)}
    arrays |= {"cls": ("F32", [frames, 48], 4 * 48 * frames)}
    header = safetensors_header(arrays, read_metadata(folder / "a.mp4.safetensors"))
    (tmp_path / "a.mp4.safetensors").write_bytes(header)
    os.truncate(tmp_path / "a.mp4.safetensors", len(header) + sum(size for *_, size in arrays.values()))

    limits = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (psutil.Process().memory_info().vms + 2**32, limits[1]))
    try:
        item = mh.FeatureDataset(tmp_path, 1)[frames // 2]
    finally:
        resource.setrlimit(resource.RLIMIT_AS, limits)
    assert item["cls"].shape == (1, 48)


def make_net(kind):
    if kind == "attention":
        return make_tiny_net()
    torch.manual_seed(0)
    return mh.MidwayNetwork(mh.MidwayConfig(**WARPING | {"levels": (1, 0)})).eval()


@pytest.mark.parametrize(
    ("kind", "output_format"), [("attention", "tokens"), ("warping", "tokens"), ("warping", "grid")]
)
def test_rollout_of_a_batch_equals_those_of_its_videos(videos, tmp_path, kind, output_format):
    net = make_net(kind)
    names = ["a.mp4", "day/b.mp4"]
    options = {"layers": net.config.levels, "network": "student", "output_format": output_format, "motion": True}
    extract_features(net, videos, tmp_path, processor=net.image_processor.with_short_side(32), **options)
    data = mh.FeatureDataset(tmp_path, 3, stride=4, sources=names)
    data.check(net)

    batch = default_collate([data[1], data[4]])  # frames 4 to 6 of both videos
    latents = batch["latents"].requires_grad_()
    joined = net.rollout(mh.Features.from_batch(batch), latents).predicted[-1]

    files = [tmp_path / f"{name}.safetensors" for name in names]
    single = [torch.tensor(mh.load_motion(file).latents[0][4:6], requires_grad=True) for file in files]
    starts = [mh.load_features(file, kind="patches")[4] for file in files]
    expected = torch.cat([net.rollout(*each).predicted[-1] for each in zip(starts, single, strict=True)])
    assert_close(joined, expected, atol=1e-4, rtol=1e-4)

    weights, parameters = torch.randn_like(joined), [each for each in net.dynamics.parameters() if each.requires_grad]
    of_batch = torch.autograd.grad(joined, [latents, *parameters], weights, materialize_grads=True)
    first, second, *of_videos = torch.autograd.grad(expected, [*single, *parameters], weights, materialize_grads=True)
    assert first.any()
    assert_close(of_batch, (torch.stack([first, second]), *of_videos), atol=1e-3, rtol=1e-3)
    assert torch.equal(mh.Features.from_batch(batch, frame=2).last, batch["last"][:, 2])


@pytest.mark.parametrize(
    ("options", "keys", "value"),
    [
        ({"layers": []}, None, "--layers 0,1,2"),
        ({"network": "teacher"}, None, "--network student"),
        ({"output_format": "grid"}, None, "--output-format tokens"),
        ({"keep": ["cls"]}, None, "--keep last"),
        ({}, ["last", "layer_1"], r"\['layer_2', 'layer_0'\]"),
    ],
)
def test_check_names_what_a_rollout_lacks(tiny_net, videos, tmp_path, options, keys, value):
    options = {"layers": [0, 1, 2], "network": "student", "output_format": "tokens"} | options
    extract_features(tiny_net, videos / "day/c.mp4", tmp_path, **options, **SMALL)
    with pytest.raises(ValueError, match=value):
        mh.FeatureDataset(tmp_path, keys=keys).check(tiny_net)


@pytest.mark.parametrize(("part", "value"), [("student", "features"), ("dynamics", "latents")])
def test_check_refuses_other_weights(videos, tmp_path, part, value):
    net = make_minimal_net()
    extract_motion(net, videos / "a.mp4", tmp_path, **SMALL)
    data = mh.FeatureDataset(tmp_path)
    data.check(net)
    for parameter in getattr(net, part).parameters():
        parameter.data += 1e-4
    with pytest.raises(ValueError, match=value):
        data.check(net)


def test_check_needs_no_patch_features(net, videos, tmp_path):
    extract_features(net, videos / "a.mp4", tmp_path, keep=["cls"], motion=True, **SMALL)
    data = mh.FeatureDataset(tmp_path)
    data.check(net)
    other = make_minimal_net()
    next(other.encoder("teacher").parameters()).data += 0.1
    with pytest.raises(ValueError, match="features"):
        data.check(other)


def test_features_need_a_batch_of_patches(folder):
    with pytest.raises(ValueError, match="'last'"):
        mh.Features.from_batch(default_collate([mh.FeatureDataset(folder, keys=["cls"])[0]]))
    with pytest.raises(ValueError, match="default_collate"):
        mh.Features.from_batch(mh.FeatureDataset(folder)[0])
