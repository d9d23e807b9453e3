"""Columns beside the episodes of a LeRobot data set that is made here, by its documentation, with real videos."""

import json
import os
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from commands import run_cli
from lerobot_dataset import CAMERA, LENGTHS, RATE, make_dataset
from pyarrow import parquet
from tiny_networks import make_tiny_net
from video_clips import write_clip

from midway_hub.inference.features.stages import feature_processor
from midway_hub.jobs.lerobot import extract_lerobot
from midway_hub.jobs.records import OutputExistsError
from midway_hub.media.video import open_video

SIZE = {"batch": 2}


@pytest.fixture(scope="module")
def net():
    return make_tiny_net(depth=3, levels=(1,))


@pytest.fixture(scope="module")
def dataset(tmp_path_factory):
    return make_dataset(tmp_path_factory.mktemp("data") / "push")


def columns(root: Path) -> dict[str, np.ndarray]:
    table = parquet.read_table(root / "data/chunk-000/file-000.parquet")
    return {name: np.array(table[name].to_pylist()) for name in table.column_names}


def contents(root: Path) -> dict[str, bytes]:
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


@pytest.mark.whole
@pytest.mark.parametrize("gap", [1, 2])
def test_every_frame_has_the_latents_to_a_later_frame_of_its_own_episode(net, dataset, tmp_path, gap):
    before = contents(dataset)
    extract_lerobot(net, dataset, tmp_path / "out", gap=gap, **SIZE)
    assert contents(dataset) == before
    found = columns(tmp_path / "out")
    with open_video(dataset / f"videos/{CAMERA}/chunk-000/file-000.mp4") as video:
        frames = torch.from_numpy(video.get_frames(range(8))).movedim(-1, 1)
    pixels = feature_processor(net, None)(frames)["pixel_values"]
    target = [min(row + gap, 4 if row < 5 else 7) for row in range(8)]
    with torch.no_grad():
        wanted = net.infer_motion(pixels, pixels[target]).latents[-1].flatten(1)
        looks = net.encode(pixels).cls
    np.testing.assert_allclose(found["latent_action"], wanted.numpy(), rtol=1e-3, atol=1e-4)
    np.testing.assert_allclose(found["features"], looks.numpy(), rtol=1e-3, atol=1e-4)
    assert found["index"].tolist() == list(range(8))


def test_the_new_data_set_declares_its_columns_and_holds_all_of_the_old_one(net, dataset, tmp_path):
    out = tmp_path / "out"
    extract_lerobot(net, dataset, out, **SIZE)
    old, new = (json.loads((root / "meta/info.json").read_text()) for root in (dataset, out))
    stats = json.loads((out / "meta/stats.json").read_text())
    found = columns(out)
    for name in ("latent_action", "features"):
        assert new["features"].pop(name) == {"dtype": "float32", "shape": [found[name].shape[1]], "names": None}
        np.testing.assert_allclose(stats[name]["mean"], found[name].mean(axis=0), atol=1e-5)
        np.testing.assert_allclose(stats[name]["std"], found[name].std(axis=0), atol=1e-4)
    assert new == old
    assert stats["action"] == {"mean": [0.0, 0.0]}
    assert contents(out).keys() == contents(dataset).keys()
    assert (out / f"videos/{CAMERA}/chunk-000/file-000.mp4").stat().st_nlink == 1
    held = parquet.ParquetFile(out / "data/chunk-000/file-000.parquet").metadata
    assert [held.row_group(group).num_rows for group in range(held.num_row_groups)] == [5, 3]


def test_the_datasets_library_reads_it_by_what_info_json_says(net, dataset, tmp_path):
    datasets = pytest.importorskip("datasets")
    extract_lerobot(net, dataset, tmp_path / "out", **SIZE)
    declared = json.loads((tmp_path / "out/meta/info.json").read_text())["features"]
    features = {
        name: datasets.Value(each["dtype"])
        if each["shape"] == [1]
        else datasets.Sequence(datasets.Value(each["dtype"]), length=each["shape"][0])
        for name, each in declared.items()
        if each["dtype"] != "video"
    }
    files = [str(tmp_path / "out/data/chunk-000/file-000.parquet")]
    rows = datasets.Dataset.from_parquet(files, features=datasets.Features(features), cache_dir=str(tmp_path / "cache"))
    np.testing.assert_allclose(rows["latent_action"], columns(tmp_path / "out")["latent_action"])


@pytest.mark.whole
def test_several_cameras_have_columns_of_their_own_and_a_second_run_does_nothing(net, tmp_path):
    root = make_dataset(tmp_path / "two", (CAMERA, "observation.images.wrist"))
    extract_lerobot(net, root, tmp_path / "out", **SIZE)
    assert {"latent_action.top", "latent_action.wrist", "features.top", "features.wrist"} <= columns(
        tmp_path / "out"
    ).keys()
    again = extract_lerobot(net, root, tmp_path / "out", **SIZE)
    assert (len(again.done), len(again.skipped)) == (0, 1)
    with pytest.raises(OutputExistsError, match="gap was 1, now 2"):
        extract_lerobot(net, root, tmp_path / "out", gap=2, **SIZE)


ROWS = "data/chunk-000/file-000.parquet"
VIDEO = f"videos/{CAMERA}/chunk-000/file-000.mp4"


def test_rerun_replaces_hard_links(net, dataset, tmp_path):
    extract_lerobot(net, dataset, tmp_path / "out", **SIZE)
    video = tmp_path / "out" / VIDEO
    video.unlink()
    video.hardlink_to(dataset / VIDEO)
    before = contents(tmp_path)
    extract_lerobot(net, dataset, tmp_path / "out", **SIZE)
    assert not video.samefile(dataset / VIDEO)
    assert contents(tmp_path) == before


@pytest.mark.posix
def test_dataset_in_hub_cache(net, dataset, tmp_path):
    snapshot = tmp_path / "snapshots/main"
    (tmp_path / "blobs").mkdir()
    for number, (name, content) in enumerate(contents(dataset).items()):
        blob = tmp_path / "blobs" / str(number)
        blob.write_bytes(content)
        (snapshot / name).parent.mkdir(parents=True, exist_ok=True)
        (snapshot / name).symlink_to(os.path.relpath(blob, (snapshot / name).parent))
    extract_lerobot(net, snapshot, tmp_path / "out", **SIZE)
    assert contents(tmp_path / "out").keys() == contents(dataset).keys()
    assert not (tmp_path / "out" / VIDEO).is_symlink()
    assert (tmp_path / "out" / VIDEO).read_bytes() == (dataset / VIDEO).read_bytes()


@pytest.mark.whole
def test_statistics_suit_lerobot(net, tmp_path):
    root = make_dataset(tmp_path / "libero", ("observation.images.image", "observation.images.wrist_image"))
    out = tmp_path / "out"
    extract_lerobot(net, root, out, **SIZE)
    stats = json.loads((out / "meta/stats.json").read_text())
    episodes = parquet.read_table(out / "meta/episodes/chunk-000/file-000.parquet").to_pylist()
    assert not any("image" in name for name in stats)
    for name in ("features.camera", "latent_action.wrist_camera"):
        parts = np.split(columns(out)[name], [LENGTHS[0]])
        for episode, rows in zip(episodes, parts, strict=True):
            assert episode[f"stats/{name}/count"] == [len(rows)]
            np.testing.assert_allclose(episode[f"stats/{name}/std"], rows.std(axis=0), atol=1e-6)
        np.testing.assert_allclose(stats[name]["q01"], columns(out)[name].min(axis=0), atol=1e-6)  # of so few rows
        np.testing.assert_allclose(stats[name]["q99"], columns(out)[name].max(axis=0), atol=1e-6)


@pytest.mark.whole
def test_existing_output_keeps_its_column_names(net, tmp_path, monkeypatch):
    cameras = {".image": "observation.images.image", ".image2": "observation.images.image2"}
    root = make_dataset(tmp_path / "libero", [*cameras.values()])
    with monkeypatch.context() as patch:
        patch.setattr("midway_hub.jobs.lerobot._by_suffix", lambda keys: cameras)
        extract_lerobot(net, root, tmp_path / "out", **SIZE)
    assert extract_lerobot(net, root, tmp_path / "out", **SIZE).skipped
    assert "features.image2" in columns(tmp_path / "out")


@pytest.mark.parametrize("rows", ["readable", "a pointer of Git LFS", "under another name"])
def test_another_dataset_at_the_output_is_refused(net, dataset, tmp_path, rows):
    other = make_dataset(tmp_path / "other")
    write_clip(other / f"videos/{CAMERA}/chunk-000/file-000.mp4", 9, rate=RATE)
    if rows == "a pointer of Git LFS":
        (other / ROWS).write_text("version https://git-lfs.github.com/spec/v1")
    elif rows == "under another name":
        (other / ROWS).rename(other / "data/chunk-000/episode_000000.parquet")
    before = contents(tmp_path)
    with pytest.raises(OutputExistsError, match=r"file-000\.mp4"):
        extract_lerobot(net, dataset, other, **SIZE)
    assert contents(tmp_path) == before


def test_a_copy_of_the_input_needs_overwrite(net, dataset, tmp_path):
    out = shutil.copytree(dataset, tmp_path / "out")
    tasks = out / "meta/tasks.parquet"
    with pytest.raises(OutputExistsError, match=r"file-000\.parquet"):
        extract_lerobot(net, dataset, out, **SIZE)
    assert contents(out) == contents(dataset)

    tasks.write_bytes(tasks.read_bytes().replace(b"push", b"pour"))  # another file of the same size
    extract_lerobot(net, dataset, out, overwrite=True, **SIZE)
    assert "features" in columns(out)
    assert tasks.read_bytes() == (dataset / "meta/tasks.parquet").read_bytes()


@pytest.mark.whole
def test_lost_rows_are_written_again(net, dataset, tmp_path):
    extract_lerobot(net, dataset, tmp_path / "out", **SIZE)
    before = contents(tmp_path)
    (tmp_path / "out" / ROWS).unlink()
    assert extract_lerobot(net, dataset, tmp_path / "out", **SIZE).done
    assert contents(tmp_path) == before


def test_without_its_video_an_episode_is_reported_and_the_data_set_stays_unfinished(net, tmp_path):
    root = make_dataset(tmp_path / "broken")
    video = root / f"videos/{CAMERA}/chunk-000/file-000.mp4"
    write_clip(video, 6, rate=RATE)
    (failure,) = extract_lerobot(net, root, tmp_path / "out", **SIZE).failed
    assert "has no frame at 0.700 s, the nearest is 0.200 s away" in failure.reason
    assert not (tmp_path / "out").exists()


def test_what_is_no_such_data_set_is_refused(net, dataset, tmp_path):
    with pytest.raises(ValueError, match=r"LeRobot.*meta.info\.json"):
        extract_lerobot(net, tmp_path, tmp_path.parent / "out")
    with pytest.raises(ValueError, match=r"has format v2\.1, expected v3\.0"):
        extract_lerobot(net, make_dataset(tmp_path / "old", version="v2.1"), tmp_path / "out")
    with pytest.raises(ValueError, match=r"no camera.*video"):
        extract_lerobot(net, make_dataset(tmp_path / "blind", ()), tmp_path / "out")
    with pytest.raises(ValueError, match="is inside the input dataset"):
        extract_lerobot(net, dataset, dataset / "more")
    extract_lerobot(net, dataset, tmp_path / "out", **SIZE)
    with pytest.raises(ValueError, match="already has a column latent_action"):
        extract_lerobot(net, tmp_path / "out", tmp_path / "twice")


def test_options_that_its_columns_do_not_have_are_refused(dataset, tmp_path):
    for option in (("--keep", "cls"), ("--network", "student"), ("--layers", "1"), (dataset,)):
        ran = run_cli(*("features", dataset, "--format", "lerobot", *option, "-o", tmp_path / "out"))
        assert ran.exit_code == 1
        assert "--format lerobot takes one" in ran.stderr.replace("\n", " ")
