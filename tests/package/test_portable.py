"""What differs on Windows: replacing open files, locks, signals, worker processes, paths and encodings."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from authors_checkpoint import build_authors_checkpoint
from commands import run_cli, run_training
from training_runs import SHALLOW
from video_clips import write_clip

import midway_hub as mh
from midway_hub._utils.files.atomic import read_at
from midway_hub.inference.retrieval.index import MomentIndex

pytestmark = [pytest.mark.portable, pytest.mark.whole]

TOY = ("--model", "midway_pico", "--size", "32")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    folder = tmp_path / "mes vidéos"
    (folder / "videos").mkdir(parents=True)
    monkeypatch.chdir(folder)
    write_clip(folder / "videos/été 日本.mp4", 4, rate=2)
    return folder


def succeed(result):
    assert result.exit_code == 0, result.output


def test_saving_over_a_loaded_network(folder):
    mh.MidwayNetwork.from_pretrained("midway_pico").save_pretrained("net")
    net = mh.MidwayNetwork.from_pretrained(folder / "net")
    net.encoder().cls_token.data += 1
    net.save_pretrained("net")
    for source in (folder / "net", folder / "net/model.safetensors"):
        images = torch.randn(1, 3, 16, 16)
        torch.testing.assert_close(mh.MidwayNetwork.from_pretrained(source).encode(images).cls, net.encode(images).cls)
    shutil.rmtree("net")


def test_conversion(folder):
    entries = build_authors_checkpoint(folder / "poids é.pth", embed_dim=24, motion_dim=12, depth=9, dynamics_depth=2)
    succeed(run_cli("convert", folder / "poids é.pth", "-o", "net"))
    assert torch.equal(
        mh.MidwayNetwork.from_pretrained("net").teacher.cls_token, entries["teacher"]["backbone.cls_token"]
    )


@pytest.mark.parametrize("command", ["flow --format flo", "segment", "features", "motion --format npz"])
def test_jobs_resume(folder, command):
    line = (*command.split(), folder / "videos", "-o", folder / "out", *TOY)
    succeed(run_cli(*line))
    first = {
        path: path.stat().st_mtime_ns for path in Path("out").rglob("*.*") if path.suffix != ".json" and path.is_file()
    }
    write_clip(folder / "videos/more.mp4", 3)
    succeed(run_cli(*line))
    assert {path: path.stat().st_mtime_ns for path in first} == first != {}
    assert [*Path("out").rglob("more*")]
    assert not [*Path("out").rglob(".*")]


def test_open_index_grows(folder):
    succeed(run_cli("index", "videos", *TOY))
    before = MomentIndex.open("index")
    write_clip(folder / "videos/more.mp4", 4, rate=2)
    succeed(run_cli("index", "videos", *TOY))
    succeed(run_cli("search", "index", "--like", f"{folder / 'videos/more.mp4'}@0:01", "--by", "appearance"))
    assert len(MomentIndex.open("index")) == 2 * len(before)


def test_video_from_bytes():
    video = Path("videos/été 日本.mp4")
    np.testing.assert_allclose(*(mh.embed(each, model="midway_pico", size=32) for each in (video, video.read_bytes())))
    video.unlink()


@pytest.mark.matrix(keep=1)
@pytest.mark.parametrize("arguments", [["--help"], ["flow", "videos/été 日本.mp4", "-o", "é 日本.mp4", "--size", "32"]])
def test_output_redirected_under_cp1252(arguments):
    environment = os.environ | {"PYTHONIOENCODING": "cp1252", "PYTHONUTF8": "0"}
    done = subprocess.run([sys.executable, "-m", "midway_hub.cli", *arguments], capture_output=True, env=environment)
    assert done.returncode == 0, done.stderr
    assert "flow" in done.stdout.decode("cp1252")


def test_reading_without_pread(monkeypatch):
    monkeypatch.delattr(os, "pread", raising=False)
    Path("data").write_bytes(b"0123456789")
    with Path("data").open("rb") as file:
        assert (file.read(1), read_at(file, 3, 4), read_at(file, 5, 8), file.read(1)) == (b"0", b"456", b"89", b"1")


@pytest.mark.parametrize(
    "recipe",
    [
        "smoke data.workers=1 data.visits_per_step=1 data.world.size=[64,64] data.world.textures.tiles=4 "
        + " ".join(SHALLOW),
        pytest.param(
            "continue_dino data.path=videos data.visits_per_step=1 views.size=64 feature_cache.max_frames=40",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_pretraining_resumes(folder, monkeypatch, recipe):
    monkeypatch.setattr("midway_hub.training.runs.validation.CACHED_PAIRS", 8)
    write_clip(folder / "videos/été 日本.mp4", 40, rate=8)
    succeed(run_training("pretrain", *recipe.split(), "steps=2", "--run-dir", folder / "run"))
    before = mh.MidwayNetwork.from_pretrained("run/export")
    succeed(run_training("resume", folder / "run", "steps=4"))
    assert json.loads(Path("run/run.json").read_bytes())["state"] == "finished"
    assert not torch.equal(
        before.dynamics.motion_tokens, mh.MidwayNetwork.from_pretrained("run/export").dynamics.motion_tokens
    )


@pytest.mark.skipif(sys.platform != "win32", reason="the engine's tests cover the POSIX lock")
def test_run_directory_is_locked():
    from midway_hub.training.engine.run_directory import Lock

    lock = Lock(Path("lock"))
    lock.acquire()
    code = f"from pathlib import Path; from {Lock.__module__} import Lock; Lock(Path('lock')).acquire()"
    assert b"RunDirectoryInUseError" in subprocess.run([sys.executable, "-c", code], capture_output=True).stderr
    lock.release()
