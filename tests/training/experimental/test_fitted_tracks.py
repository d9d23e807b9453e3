"""Evaluations of `fit` that were started while its field was a canonical volume."""

import json
from dataclasses import replace

import numpy as np
import pytest
from small_heads import CORRELATION
from tiny_networks import make_minimal_net

from midway_hub.experimental.fitting import FitSettings
from midway_hub.training.evaluation.loop import RecordMismatchError
from midway_hub.training.evaluation.tapvid import PointVideo, evaluate_tapvid
from midway_hub.training.evaluation.trackers import StandStill
from midway_hub.training.experimental.fitted_tracks import FitTracker

EARLIER = {"kind": "a field fitted to the video", "size": 96, "steps": 4000, "lr": 0.002}


class StillVideos(list):
    name = "still"
    fps = None

    def missing(self):
        return []

    def fingerprint(self):
        return {}


VIDEO = PointVideo("a", [np.zeros((16, 24, 3), np.uint8)] * 3, np.full((1, 3, 2), 0.5), np.zeros((1, 3), bool))
VIDEOS = StillVideos([VIDEO, replace(VIDEO, name="b")])


class LosesAllPoints:
    name = "fit"

    def __init__(self, settings):
        self.settings = settings

    def __call__(self, frames, queries):
        return np.zeros((1, len(frames), 2)), np.ones((1, len(frames)), bool)


def make_tracker(**settings):
    return FitTracker(make_minimal_net(flow_head=CORRELATION), FitSettings(**settings), name="fit")


@pytest.fixture
def out(tmp_path, monkeypatch):
    """An earlier release's results for the first video. Today's fit finds every point."""
    earlier = LosesAllPoints(make_tracker().settings | EARLIER)
    evaluate_tapvid(VIDEOS, [earlier, StandStill()], out=tmp_path / "out", limit=1, pictures=0)
    monkeypatch.setattr(FitTracker, "__call__", lambda self, frames, queries: StandStill()(frames, queries))
    return tmp_path / "out"


def records(folder):
    return {file.name: file.read_text() for file in folder.glob("*.json*")}


def test_finished_evaluation_keeps_its_scores_and_settings(out):
    before = records(out)
    (result,) = evaluate_tapvid(VIDEOS, [make_tracker()], out=out, limit=1).results
    assert (result.scores.aj, result.settings.items() >= EARLIER.items()) == (0, True)
    assert records(out) | {"results.json": ""} == before | {"results.json": ""}


def test_unfinished_evaluation_is_moved_aside(out):
    before = records(out)
    for _ in range(2):
        (result,) = evaluate_tapvid(VIDEOS, [make_tracker()], out=out, pictures=0).results
        assert (result.scores.aj, result.settings["steps"]) == (100, FitSettings.steps)
        assert records(out.with_suffix(".replaced") / "1") == before
    methods = [json.loads(line)["measured"] for line in records(out)["per_video.jsonl"].splitlines()]
    assert methods == [StandStill().name, "fit", "fit"]


@pytest.mark.parametrize("settings", [{"steps": 7}, {"seed": 1}])
def test_other_settings_are_refused(out, settings):
    before = records(out)
    with pytest.raises(RecordMismatchError, match=next(iter(settings))):
        evaluate_tapvid(VIDEOS, [make_tracker(**settings)], out=out)
    assert records(out) == before
