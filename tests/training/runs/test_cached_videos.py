"""Runs that cache their features and hold out footage."""

import re
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from processes import Python
from training_runs import command
from video_clips import write_clip

from midway_hub import MidwayNetwork
from midway_hub.media.video.writer import write_video
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data.examples import MovingPairs
from midway_hub.training.data.rejections import TooManyRejectedError
from midway_hub.training.engine.run_directory import Lock, RunDirectoryInUseError
from midway_hub.training.runs.cached_videos import cache_videos, read_footage
from midway_hub.training.runs.pretraining import Pretraining, build_parts, pretrain
from midway_hub.training.runs.pretraining_config import load_config
from midway_hub.training.runs.validation import Validation

SMALL = ("data.source=videos", "data.path=videos", "data.gap.frames=[1,3]", "data.workers=0", "views.size=32")


@pytest.fixture(autouse=True)
def _videos(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("midway_hub.training.runs.validation.CACHED_PAIRS", 24)
    (tmp_path / "videos").mkdir()
    for name in "ab":
        write_clip(tmp_path / "videos" / f"{name}.mp4", 80)


def cached(folder, *overrides):
    config = load_config("small/projected_dynamics", [*SMALL, *overrides])
    cache_videos(config, build_parts(config).method, folder, torch.device("cpu"))
    return config, build_parts(config, directory=folder)


def sampled_frames(source):
    return {frame for clip in source.clips(0, 400, np.random.default_rng(0)) for frame in clip.frames}


@pytest.mark.whole
def test_held_out_frames_are_not_trained_on(tmp_path):
    _, parts = cached(tmp_path, "feature_cache.held_out=0.25")
    assert sampled_frames(parts.batches.source) == set(range(60))
    assert sampled_frames(parts.held_out.source) == set(range(60, 80))


def test_max_frames(tmp_path, caplog):
    _, parts = cached(tmp_path, "feature_cache.max_frames=32")
    frames = sampled_frames(parts.batches.source)
    assert (len(parts.batches.source), len(frames), min(frames), max(frames)) == (1, 32, 0, 79)
    assert "1 of 2" in caplog.text


@pytest.mark.whole
def test_too_little_held_out(tmp_path, caplog):
    overrides = ["feature_cache.held_out=0.001", "data.pattern=a.mp4", "steps=1"]
    run = Pretraining(load_config("small/projected_dynamics", [*SMALL, *overrides]), tmp_path / "run")
    run.run()
    assert run.monitor is None
    assert "feature_cache.held_out=0.001" in caplog.text


@pytest.mark.whole
def test_still_frames_are_not_measured(tmp_path):
    texture = np.random.default_rng(0).integers(0, 256, (32, 32, 3), dtype=np.uint8)
    frames = [np.roll(texture, 4 * min(number, 33), axis=1) for number in range(40)]
    write_video("ending.mp4", frames, fps=10)
    config, parts = cached(tmp_path, "data.path=ending.mp4", "feature_cache.held_out=0.25")
    moving = MovingPairs(parts.held_out.source)
    assert {clip.frames[0] for clip in moving.clips(0, 100, np.random.default_rng(0))} == {30, 31, 32}

    # A run of an earlier release measured them, and goes on doing so
    def error():
        return Validation(config, parts.method, tmp_path, parts.held_out)(parts.method)["error_over_copying"]

    without_still = error()
    (tmp_path / "held_out.json").write_text('{"before": 1.5}')
    assert without_still < error()


@pytest.mark.whole
def test_unusable_video_stops_before_encoding(tmp_path, caplog):
    Path("videos/empty.mp4").touch()
    with pytest.raises(TooManyRejectedError, match=r"empty\.mp4.*0 bytes"):
        cached(tmp_path / "run", "feature_cache={}")
    assert not (tmp_path / "run").exists()

    _, parts = cached(tmp_path / "run", "feature_cache={}", "data.max_rejected=0.4")
    assert parts.batches.source.videos == ["a.mp4", "b.mp4"]
    assert "empty.mp4" in caplog.text


@pytest.mark.whole
def test_videos_may_change_before_training(tmp_path):
    cached(tmp_path, "feature_cache={}")
    Path("videos/a.mp4").unlink()
    assert cached(tmp_path, "feature_cache={}")[1].batches.source.videos == ["b.mp4"]


@pytest.mark.whole
def test_features_in_use_are_kept(tmp_path):
    cached(tmp_path, "feature_cache={}")
    files = sorted(Path("features").iterdir())
    lock = f"import pathlib; from {Lock.__module__} import Lock; lock = Lock(pathlib.Path('lock')); lock.acquire()"
    job = Python("-c", f"{lock}; print('locked', flush=True); import time; time.sleep(600)")
    job.wait_until(lambda: job.stdout)

    Path("videos/a.mp4").unlink()
    with pytest.raises(RunDirectoryInUseError):
        cached(tmp_path, "feature_cache={}")
    assert sorted(Path("features").iterdir()) == files


@pytest.mark.whole
def test_earlier_run_keeps_its_frames(tmp_path):
    (tmp_path / "checkpoints/step_1").mkdir(parents=True)
    _, parts = cached(tmp_path, "feature_cache={max_frames: 64, held_out: 0.25}")
    assert sampled_frames(parts.batches.source) == {*range(8), *range(24, 32), *range(48, 56)}
    assert read_footage(tmp_path).held_out["b.mp4"] == list(range(72, 80))


@pytest.mark.whole
def test_failed_start_accepts_other_videos():
    Path("videos/cut.mp4").write_bytes(Path("videos/a.mp4").read_bytes()[:100])
    line = ["pretrain", "small/projected_dynamics", *SMALL, "steps=2", "data.world.textures.tiles=4", "-o", "run"]
    code, _, err = command(*line)
    assert code == 1
    assert "cut.mp4" in err

    Path("videos/cut.mp4").unlink()
    code, _, err = command(*line)
    assert code == 0, err


def test_cache_needs_videos():
    with pytest.raises(ConfigError, match="synthetic"):
        load_config("small/projected_dynamics", ["feature_cache.fps=5"])


@pytest.mark.whole
def test_continued_run(tmp_path):
    pretrain(load_config("small/projected_dynamics", [*SMALL, "steps=2", "feature_cache={}"]), tmp_path / "first")
    line = ["pretrain", "continue_dino", "data.path=videos", "start.weights=first/export", "views.size=32", "steps=8"]
    line += ["feature_cache.held_out=0.4", "method.augmentation={window: [1, 1], pasted: 0}"]
    code, out, err = command(*line, "-o", "second")
    assert code == 0, err
    errors = re.search(r"([\d.]+) before, ([\d.]+) after", out)
    assert errors[2] != errors[1]
    assert "2 videos" in out

    # The projection is fitted once
    first, second = (
        MidwayNetwork.from_pretrained(f"./{run}/export").dynamics.projections for run in ("first", "second")
    )
    assert not torch.equal(first["1"].weight, torch.eye(22, 64))
    torch.testing.assert_close(first.state_dict(), second.state_dict(), rtol=0, atol=0)

    shutil.rmtree("second/features")
    assert errors[0] in command(*line, "-o", "second")[1]
