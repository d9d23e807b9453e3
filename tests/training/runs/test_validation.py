"""Validation during pretraining: what is held out, and what the log and the report say."""

import json
import logging
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from training_runs import SHALLOW
from video_clips import write_clip

from midway_hub import sample_clip
from midway_hub.media.video.writer import write_video
from midway_hub.training.engine.settings import ConfigurationChangedError
from midway_hub.training.report.record import read_run
from midway_hub.training.runs.pretraining import Pretraining, pretrain
from midway_hub.training.runs.pretraining_config import load_config
from midway_hub.training.runs.probes import LabelProbe

QUICK = ("data.workers=0", "data.world.size=[64,64]", "data.world.textures.tiles=4", "data.world.textures.tile_size=64")
VIDEOS = ("data.source=videos", "data.path=videos", "data.gap.frames=[1,3]", "validation.held_out=0.25")


@pytest.fixture(autouse=True)
def _videos(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("videos").mkdir()
    write_clip(tmp_path / "videos/long.mp4", 40)


def smoke(*overrides):
    return load_config("smoke", [*QUICK, *SHALLOW, "data.visits_per_step=1", "steps=3", *overrides])


def finished(config, folder="run"):
    run = Pretraining(config, Path(folder))
    run.run()
    return run


def validated_steps(folder="run"):
    record = read_run(folder)
    return [
        step for step, value in zip(record.steps, record.series["held_out/feature_spread"], strict=True) if value > 0
    ]


def sampled_frames(source):
    clips = [clip for index in range(len(source)) for clip in source.clips(index, 300, np.random.default_rng(0))]
    return {(clip.name, frame) for clip in clips for frame in clip.frames}


@pytest.mark.whole
def test_held_out_frames_are_not_trained_on():
    for name in "abcd":
        write_clip(Path(f"videos/{name}.mp4"), 5)
    run = finished(smoke(*VIDEOS))
    assert json.loads(Path("run/held_out_frames.json").read_text()) == {"long.mp4": 30, "d.mp4": 0}
    short = {(f"{name}.mp4", frame) for name in "abc" for frame in range(5)}
    assert sampled_frames(run.batches.source) == {("long.mp4", frame) for frame in range(30)} | short
    assert run.batches.source.fingerprint() == run.inspect_data()
    assert "1 video and 1 whole video" in run.learned()


@pytest.mark.whole
def test_validation_is_logged_and_changes_no_weight(caplog):
    caplog.set_level(logging.INFO, "midway_hub")
    finished(smoke("validation.every_steps=2"))
    assert validated_steps() == [0, 2, 3]
    error = read_run("run").series["held_out/error_over_copying"][-1]
    assert f"{error:.3f}" in caplog.text
    assert "held_out/error_over_copying" in Path("run/report.html").read_text(encoding="utf-8")

    finished(smoke(), "plain")
    weights = [load_file(f"{folder}/export/model.safetensors") for folder in ("run", "plain")]
    torch.testing.assert_close(*weights, rtol=0, atol=0)


@pytest.mark.parametrize(("steps", "unit", "every"), [(3, 2, 2), (2000, 100, 400), (105_000, 1000, 5000)])
def test_long_run_is_probed_early(steps, unit, every):
    assert LabelProbe(None, steps, unit).every == every


@pytest.mark.whole
def test_trial_on_synthetic_scenes_is_not_validated():
    finished(smoke("validation.every_steps=100"))
    assert "held_out/feature_spread" not in read_run("run").series


@pytest.mark.whole
def test_resumed_run_keeps_its_frames_and_initial_metrics():
    config = smoke(*VIDEOS, "engine.checkpoint_every_steps=2")
    summary = finished(config).learned()
    for folder in ("run/export", "run/checkpoints/step_3"):
        shutil.rmtree(folder)
    assert finished(config).learned() == summary
    with pytest.raises(ConfigurationChangedError, match=r"validation\.held_out"):
        pretrain(smoke(*VIDEOS, "validation.held_out=0.5"), Path("run"))


@pytest.mark.whole
def test_still_footage_falls_back_to_synthetic_scenes(caplog):
    write_video("videos/long.mp4", [np.full((64, 64, 3), 90, dtype=np.uint8)] * 40, fps=10)
    assert "synthetic" in finished(smoke(*VIDEOS)).learned()
    assert "long.mp4" in caplog.text


@pytest.mark.whole
def test_too_little_footage_is_named(caplog):
    run = finished(smoke(*VIDEOS, "validation.held_out=0.001"))
    assert "validation.held_out=0.001" in caplog.text
    assert len(sampled_frames(run.batches.source)) == 40


@pytest.mark.whole
def test_collapse_is_reported(caplog):
    start = ("start.weights=midway_pico", "start.head_warmup_steps=0")
    training = ("steps=3", "data.visits_per_step=1", "method.warmup_epochs=0", "method.base_lr=1000")
    run = finished(load_config("smoke", [*QUICK, *start, *training, "validation.every_steps=3"]))
    warnings = [incident["warning"] for incident in read_run("run").run["incidents"]]
    header = Path("run/report.html").read_text(encoding="utf-8").partition("<h2")[0]
    assert "FAILED" in run.learned()
    assert warnings
    assert all(warning in caplog.text and warning[:25] in header for warning in warnings)


@pytest.mark.slow
@pytest.mark.parametrize(("overrides", "fails"), [([], False), (["method.base_lr=19.2"], True)])
def test_too_high_a_learning_rate_is_reported(overrides, fails, caplog, monkeypatch):
    monkeypatch.setattr("midway_hub.training.runs.validation.ENCODED_PAIRS", 4)
    data = [f"data.path={sample_clip()}", "data.visits_per_step=1", "views={dense_size: 96, global_size: 32}"]
    brief = ["steps=6", "start.head_warmup_steps=0", "method.warmup_epochs=0", "validation.every_steps=6"]
    run = finished(load_config("continue_small", [*data, *brief, *overrides]))

    warnings = [incident["warning"] for incident in read_run("run").run["incidents"]]
    assert bool(warnings) == fails
    assert ("FAILED" in run.learned()) == fails
    header = Path("run/report.html").read_text(encoding="utf-8").partition("<h2")[0]
    assert all(warning in caplog.text and warning[:25] in header for warning in warnings)
