"""Runs that cache their features and hold out footage."""

import re
import shutil

import numpy as np
import pytest
import torch
from training_runs import command
from video_clips import write_clip

from midway_hub import MidwayNetwork
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data.features import FeatureSource
from midway_hub.training.runs.cached_videos import cache_videos, held_out_error
from midway_hub.training.runs.pretraining import build_parts, pretrain
from midway_hub.training.runs.pretraining_config import load_config

SMALL = ("data.source=videos", "data.path=videos", "data.gap.frames=[1,3]", "data.workers=0", "views.size=32")


@pytest.fixture(autouse=True)
def _videos(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "videos").mkdir()
    for name in "ab":
        write_clip(tmp_path / "videos" / f"{name}.mp4", 80)


def cached(folder, *overrides):
    config = load_config("small/projected_dynamics", [*SMALL, *overrides])
    cache_videos(config, build_parts(config).method, folder, torch.device("cpu"))
    return config, build_parts(config, directory=folder)


def sampled_frames(source):
    return {frame for clip in source.clips(0, 400, np.random.default_rng(0)) for frame in clip.frames}


def test_held_out_frames_are_not_trained_on(tmp_path):
    config, parts = cached(tmp_path, "feature_cache.held_out=0.25")
    assert sampled_frames(parts.batches.source) == set(range(60))
    assert sampled_frames(FeatureSource(tmp_path / "features", config.data.gap, span=(0.75, 1))) == set(range(60, 80))


def test_max_frames(tmp_path, caplog):
    _, parts = cached(tmp_path, "feature_cache.max_frames=32")
    frames = sampled_frames(parts.batches.source)
    assert (len(parts.batches.source), len(frames), min(frames), max(frames)) == (1, 32, 0, 79)
    assert "1 of 2" in caplog.text


def test_too_little_held_out(tmp_path, caplog):
    config, parts = cached(tmp_path, "feature_cache.held_out=0.001")
    assert held_out_error(config, parts.method.network, tmp_path) is None
    assert "held_out=0.001" in caplog.text


def test_cache_needs_videos():
    with pytest.raises(ConfigError, match="synthetic"):
        load_config("small/projected_dynamics", ["feature_cache.fps=5"])


@pytest.mark.whole
def test_continued_run(tmp_path):
    pretrain(load_config("small/projected_dynamics", [*SMALL, "steps=2", "feature_cache={}"]), tmp_path / "first")
    line = ["pretrain", "continue_dino", "data.path=videos", "start.weights=first/export", "views.size=32", "steps=20"]
    line += ["feature_cache.held_out=0.4", "method.augmentation={window: [1, 1], pasted: 0}"]
    code, out, err = command(*line, "-o", "second")
    assert code == 0, err
    errors = re.search(r"([\d.]+) before, ([\d.]+) after", out)
    assert errors[2] != errors[1]

    # The projection is fitted once
    first, second = (
        MidwayNetwork.from_pretrained(f"./{run}/export").dynamics.projections for run in ("first", "second")
    )
    assert not torch.equal(first["1"].weight, torch.eye(22, 64))
    torch.testing.assert_close(first.state_dict(), second.state_dict(), rtol=0, atol=0)

    shutil.rmtree("second/features")
    assert errors[0] in command(*line, "-o", "second")[1]
