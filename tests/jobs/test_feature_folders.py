"""A folder of features stays fit to be read as one dataset."""

import csv
import shutil
import threading
import tracemalloc
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pytest
import torch
from commands import run_cli
from extraction import make_video
from PIL import Image
from safetensors.numpy import load_file, save_file
from tiny_networks import make_minimal_net
from video_clips import write_clip

import midway_hub as mh
from midway_hub.inference import read_metadata
from midway_hub.jobs.embeddings import extract_embeddings
from midway_hub.jobs.features import extract_features, extract_motion
from midway_hub.jobs.records import OutputExistsError
from midway_hub.models.running import precision

SMALL = {"processor": mh.MidwayImageProcessor(fit="resize", size=(32, 48))}


@pytest.fixture(autouse=True)
def videos(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seed, name in enumerate(["train/a.mp4", "train/b.mp4", "test/c.mp4"]):
        make_video(Path("videos", name), 4, seed=seed)


@pytest.fixture
def extract(minimal_net):
    return partial(extract_features, minimal_net, **SMALL)


def write_parts(rows):
    Path("parts.csv").write_text("\n".join(["path,time_start,time_end", *rows]))
    return "parts.csv"


def as_of_0_7(folder):
    """Remove from the files in a folder what only later releases record."""
    for file in Path(folder).rglob("*.safetensors"):
        metadata = read_metadata(file)
        for key in ("content_checksum", "seconds", "encoder_fingerprint"):
            del metadata[key]
        save_file(load_file(file), file, metadata)


@pytest.mark.parametrize("command", [extract_features, extract_motion])
@pytest.mark.parametrize("target", ["test/b.mp4", "train/renamed.mp4"])
def test_moved_video_is_not_stored_twice(minimal_net, command, target):
    run = partial(command, minimal_net, "videos", "out", **SMALL)
    run()
    Path("videos/train/b.mp4").rename(f"videos/{target}")
    make_video(Path("videos/test/new.mp4"), 4, seed=9)
    old = Path("out/train/b.mp4.safetensors")

    for result in (run(), run(overwrite=True)):
        (failure,) = result.failed
        assert str(old) in failure.reason
        assert str(Path(f"out/{target}.safetensors")) in failure.reason
    assert mh.FeatureDataset("out").sources == ("test/c.mp4", "test/new.mp4", "train/a.mp4", "train/b.mp4")

    old.unlink()
    assert [each.source.name for each in run().done] == [target]


def test_moved_video_of_an_earlier_release_is_recognised(extract):
    extract("videos/train", "out")
    as_of_0_7("out")
    Path("videos/train/b.mp4").rename("videos/train/renamed.mp4")
    assert [each.source.name for each in extract("videos", "out").failed] == ["train/a.mp4", "train/renamed.mp4"]


def test_moved_video_does_not_replace_another(extract):
    extract("videos", "out")
    Path("videos/train/a.mp4").replace("videos/test/c.mp4")
    assert [each.source.name for each in extract("videos", "out", overwrite=True).failed] == ["test/c.mp4"]


def test_table_of_embeddings_is_no_other_output(extract, minimal_net):
    Path("out").mkdir()
    extract_embeddings(minimal_net, "videos", "out/table.parquet", size=48)
    assert len(extract("videos", "out").done) == 3


def test_weights_stay_trainable_after_inference_mode(tmp_path, monkeypatch):
    monkeypatch.setattr(precision, "CPU_FACTS", tmp_path / "missing")
    net = make_minimal_net().half()
    with torch.inference_mode():
        extract_features(net, "videos/test", "out", **SMALL)
    net.encode(torch.randn(1, 3, 32, 32).half(), network="student").cls.sum().backward()
    assert net.student.norm.weight.grad is not None


def test_other_format_and_renamed_frames_are_copies(extract, minimal_net):
    extract("videos/test", "out")
    assert len(extract("videos/test", "out", format="npz", end=3).failed) == 1

    Path("frames/first").mkdir(parents=True)
    for number in range(2):
        Image.new("RGB", (48, 32), (number * 99, 0, 0)).save(f"frames/first/{number}.png")
    assert extract_motion(minimal_net, "frames", "latents", **SMALL).done
    Path("frames/first").rename("frames/second")
    assert extract_motion(minimal_net, "frames", "latents", **SMALL).failed


def test_true_copies_are_stored_in_shards(extract):
    shutil.copy("videos/train/a.mp4", "videos/test/a.mp4")
    results = [extract("videos", "out", rank=rank, world_size=3) for rank in range(3)]
    assert [len(result.done) for result in results] == [2, 1, 1]

    Path("videos/train/b.mp4").rename("videos/test/b.mp4")
    results = [extract("videos", "out", rank=rank, world_size=3) for rank in range(3)]
    assert [each.source.name for result in results for each in result.failed] == ["test/b.mp4"]


@pytest.mark.parametrize("is_earlier", [False, True])
def test_only_the_same_part_is_a_copy(extract, is_earlier):
    extract(write_parts(["videos/train/a.mp4,0,0.2"]), "out")
    if is_earlier:
        as_of_0_7("out")
    Path("videos/train/a.mp4").rename("videos/test/a.mp4")
    result = extract(write_parts(["videos/test/a.mp4,0,0.2", "videos/test/a.mp4,0.2,0.4"]), "out")
    assert [each.source.seconds for each in (*result.failed, *result.done)] == [(0, 0.2), (0.2, 0.4)]
    assert extract("videos/test/a.mp4", "out").done


def test_download_of_a_stored_video_is_a_copy(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "cache"))
    options = ["-m", "midway_pico", "--size", 32, "-o", "out"]
    assert run_cli("features", "videos/train", *options).exit_code == 0
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory="videos")) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        shutil.copy("videos/train/a.mp4", "videos/copy.mp4")
        results = [run_cli("features", f"{url}/{name}", *options) for name in ("test/c.mp4", "test/c.mp4", "copy.mp4")]
        server.shutdown()
    assert [result.exit_code for result in results] == [0, 0, 1]
    assert mh.FeatureDataset("out").sources == ("a.mp4", "b.mp4", "c.mp4")


def test_finished_outputs_are_not_opened(extract, monkeypatch):
    extract("videos", "out")
    monkeypatch.setattr("midway_hub.jobs.feature_folders.read_metadata", None)
    assert len(extract("videos", "out").skipped) == 3


@pytest.mark.parametrize(
    ("call", "value"),
    [
        (lambda net: partial(extract_features, net, processor=net.image_processor.with_short_side(48)), "--size 32x48"),
        (lambda net: partial(extract_features, net, network="student", **SMALL), "--network teacher"),
        (lambda net: partial(extract_features, net, stretch=True, **SMALL), "--stretch"),
        (lambda net: partial(extract_features, net.half(), **SMALL), "float32"),
        (lambda net: partial(extract_features, make_minimal_net(num_heads=2), **SMALL), "weights"),
        (lambda net: partial(extract_motion, net, **SMALL), "midway-hub features"),
    ],
)
def test_command_refuses_what_loaders_would(extract, call, value):
    extract("videos/train", "out")
    for options in ({}, {"overwrite": True}, {"rank": 0, "world_size": 2}):
        with pytest.raises(OutputExistsError, match=rf"a\.mp4\.safetensors.*{value}"):
            call(make_minimal_net())("videos/test", "out", **options)
    assert len(mh.load_features("out")) == 8


@pytest.mark.parametrize("is_earlier", [False, True])
def test_parts_load_in_order_of_time(extract, minimal_net, is_earlier):
    make_video(Path("long.mp4"), 105, size=(16, 16))
    parts = write_parts(["long.mp4,10,10.2", "long.mp4,2,2.3", "long.mp4,2,2.2"])
    extract(parts, "out", motion=True)
    extract("videos/test", "out", motion=True, end=2)
    if is_earlier:
        as_of_0_7("out")

    table, motion = mh.load_features("out"), mh.load_motion("out")
    assert table.sources == ("c.mp4",) * 2 + ("long.mp4",) * 7
    assert table.frames.tolist() == [0, 1, 20, 21, 20, 21, 22, 100, 101]
    assert table.parts.tolist() == [[0, np.inf]] * 2 + [[2, 2.2]] * 2 + [[2, 2.3]] * 3 + [[10, 10.2]] * 2
    assert motion.pairs[:, 0].tolist() == [0, 20, 20, 21, 100]
    assert motion.parts[:, 1].tolist() == [np.inf, 2.2, 2.3, 2.3, 10.2]


def test_saved_tables_have_the_parts(extract, minimal_net):
    parts = write_parts(["videos/test/c.mp4,0,0.2", "videos/test/c.mp4,0.1,0.3"])
    expected = [[0, 0.2]] * 2 + [[0.1, 0.3]] * 2
    extract(parts, "out")
    table = mh.load_features("out")
    assert np.load(table.save("table.npz"))["parts"].tolist() == expected
    with table.save("table.csv").open() as file:
        assert [[float(row["part_start"]), float(row["part_end"])] for row in csv.DictReader(file)] == expected

    extract_embeddings(minimal_net, parts, "table.parquet", size=32)
    assert mh.load_features("table.parquet").parts.tolist() == expected


@pytest.mark.parametrize("format", ["safetensors", "npz"])
def test_clip_without_a_pair_has_features(extract, minimal_net, format):
    make_video(Path("videos/short.mp4"), 2, seed=7)
    options = {"every": 2, "format": format}
    assert not extract("videos", "out", motion=True, **options).failed
    assert mh.load_features("out").sources.count("short.mp4") == 1
    assert mh.load_motion("out").sources == ("test/c.mp4", "train/a.mp4", "train/b.mp4")
    assert mh.load_motion(f"out/short.mp4.{format}").latents[0].shape == (0, 10, 24)
    (failure,) = extract_motion(minimal_net, "videos", "latents", **options, **SMALL).failed
    assert "2 apart" in failure.reason
    if format == "npz":
        assert len(mh.load_result("out/short.mp4.npz")) == 1


def test_function_keeps_a_clip_without_a_pair(minimal_net):
    make_video(Path("videos/short.mp4"), 2, seed=7)
    call = partial(mh.features, model=minimal_net, size=32, every=2, motion=True, progress=False)
    alone, among_others = call("videos/short.mp4"), call("videos")
    assert (len(alone), alone.latents) == (1, None)
    assert (len(among_others), len(among_others.latents)) == (7, 3)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
@pytest.mark.parametrize(("flags", "is_native"), [("avx2 f16c", False), ("avx512_fp16 avx512_bf16", True)])
def test_emulated_precision_computes_in_float32(tmp_path, monkeypatch, dtype, flags, is_native):
    monkeypatch.setattr(precision, "CPU_FACTS", tmp_path / "cpuinfo")
    precision.CPU_FACTS.write_text(f"flags : {flags}")
    net, computed_in = make_minimal_net().to(dtype), set()
    weights = {name: value.clone() for name, value in net.state_dict().items()}
    net.teacher.norm.register_forward_hook(lambda module, inputs, output: computed_in.add(output.dtype))
    extract_features(net, "videos/test", "out", motion=True, **SMALL)

    assert computed_in == {dtype if is_native else torch.float32}
    assert read_metadata("out/c.mp4.safetensors")["dtype"] == str(dtype).removeprefix("torch.")
    torch.testing.assert_close(net.state_dict(), weights, atol=0, rtol=0)
    if not is_native:
        extract_features(net.float(), "videos/test", "full", motion=True, **SMALL)
        expected = mh.load_features("full").features.astype(np.float16)
        np.testing.assert_array_equal(mh.load_features("out").features, expected, strict=True)


def test_motion_table_takes_its_memory_once():
    extract_motion(make_minimal_net(num_motion_tokens=400), "videos/test", "one", **SMALL)
    for copy in range(30):
        shutil.copytree("one", f"out/{copy}")
    mh.load_motion("one")
    tracemalloc.start()
    table = mh.load_motion("out")
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 1.25 * table.latents[0].nbytes
    with pytest.raises(KeyError, match=r"\[0\].*-1"):
        table.latents[-1]


@pytest.mark.parametrize("command", ["features", "motion"])
def test_fixed_size_crops_the_centre(command):
    make_video(Path("videos/tall.mp4"), 4, size=(96, 48), seed=5)
    arguments = [command, "videos", "-m", "midway_pico", "-o", "out"]
    assert run_cli(*arguments, "--size", "30x40").exit_code == 0
    assert run_cli(*arguments).exit_code == 0  # a rerun keeps the size
    (batch,) = torch.utils.data.DataLoader(mh.FeatureDataset("out"), batch_size=4)

    net = mh.MidwayNetwork.from_pretrained("midway_pico")
    processor = mh.MidwayImageProcessor(fit="crop", size=(32, 40), multiple=8)
    with mh.open_video("videos/tall.mp4") as video, torch.no_grad():
        output = net(processor(clips=video.get_frames(range(4)))["pixel_values"])
    key, expected = ("last", output.feature_map) if command == "features" else ("latents", output.motion.latents[-1])
    torch.testing.assert_close(batch[key][:1], expected, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("size", ["0x32", "32x", "axb", "32x32x32", "99999x32"])
def test_invalid_fixed_size_is_refused(size):
    assert run_cli("features", "videos", "-m", "midway_pico", "--size", size).exit_code != 0
    assert not Path("features").exists()


def test_outputs_of_other_inputs_are_counted(extract, caplog):
    extract("videos/train", "out")
    extract("videos/train", "out")
    assert not caplog.messages

    Path("videos/train/b.mp4").rename("videos/test/b.mp4")
    assert not extract("videos/train", "out").done
    (warning,) = caplog.messages
    assert f"1, such as {Path('out/b.mp4.safetensors')}" in warning
    assert Path("out/b.mp4.safetensors").exists()


def test_outputs_of_corrected_parts_are_counted(extract, caplog):
    extract(write_parts(["videos/test/c.mp4,0,0.05", "videos/test/c.mp4,0.05,1"]), "out")
    extract(write_parts(["videos/test/c.mp4,0,0.08"]), "out")
    assert "2, such as" in caplog.text
    assert "c.mp4@0.0-0.05" in caplog.text


@pytest.mark.parametrize("motion", [False, True])
def test_added_videos_must_agree_on_motion(extract, motion):
    extract("videos/train", "out", motion=motion)
    with pytest.raises(OutputExistsError, match=f"{'with' if motion else 'without'} --motion"):
        extract("videos/test", "out", motion=not motion)
    assert not Path("out/c.mp4.safetensors").exists()


@pytest.mark.parametrize("motion", [False, True])
@pytest.mark.parametrize(
    ("slots", "sample_fps", "is_short"),
    [
        (range(0, 12, 2), 25, True),
        ([0, 1, 2, 3, 20, 21], 10, True),
        (range(12), 30, False),
        (range(12), 29, False),
        (range(12), 7, False),
    ],
)
def test_rate_that_is_not_reached(extract, caplog, slots, sample_fps, is_short, motion):
    for name in ("a.mp4", "b.mp4"):
        write_clip(Path(name), len(slots), times=[*slots])
    extract(["a.mp4", "b.mp4"], "out", sample_fps=sample_fps, motion=motion)
    assert caplog.text.count(f"a.mp4 has fewer than {sample_fps} ") == caplog.text.count("has fewer than") == is_short
