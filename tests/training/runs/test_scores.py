"""Scores before and after training, and when a run may say that it has learned."""

import logging
import math
from pathlib import Path
from types import SimpleNamespace

import pytest
from labelled_scenes import write_labelled
from tiny_networks import make_minimal_net
from training_runs import SHALLOW, SMALL, command, last_weights

from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.report.record import PROBE_MIOU, read_run
from midway_hub.training.runs.pretraining import Pretraining
from midway_hub.training.runs.probes import LabelProbe
from midway_hub.training.runs.scores import Score, ScoreMonitor

SCENES = "data.world={size: [48, 64], textures: {tiles: 4, tile_size: 64}}"
QUICK = ("steps=3", "data.workers=0", "data.visits_per_step=2", "data.pairs_per_visit=1", SCENES, "probes.size=32")
IMAGES = ("probes.images=scenes/train/images", "probes.labels=scenes/train/labels")
MIOU = Score("miou", "mIoU", min_gain=2, threshold=10)
ERROR = Score("error", "error", min_gain=None, threshold=1)


@pytest.fixture(autouse=True)
def _labels(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_labelled(Path("scenes"), {"train": 2, "val": 1})


def finished(*overrides, folder="run"):
    run = Pretraining(Pretraining.load("small/dino", [*QUICK, *SHALLOW, *overrides]), Path(folder))
    run.run()
    return run


@pytest.mark.parametrize(
    ("score", "before", "after", "expected"),
    [
        (MIOU, 20, 23, True),
        (MIOU, 20, 21, False),
        (MIOU, 2, 8, False),
        (MIOU, math.nan, 50, False),
        (ERROR, 1, 0.8, True),
        (ERROR, 3, 1, False),
        (ERROR, 0.5, 0.5, False),
    ],
)
def test_gain(score, before, after, expected):
    assert score.is_gain(before, after) == expected


def test_gain_needs_the_same_data():
    def monitor(data):
        return ScoreMonitor(SimpleNamespace(name="probe", every=1), MIOU, Path(), data)

    assert not monitor("hard").shows_gain({"miou": 50})
    monitor("hard").review(0, {"miou": 20})
    assert monitor("hard").shows_gain({"miou": 50})
    assert not monitor("easy").shows_gain({"miou": 50})


@pytest.mark.parametrize(
    "overrides", [["validation.labels=typo"], ["validation.labels=scenes/val"], [*IMAGES, "probes.images=typo"]]
)
def test_wrong_labels_are_refused_first(overrides):
    with pytest.raises(ConfigError, match=overrides[-1].partition("=")[0]):
        finished(*overrides)
    assert not Path("run").exists()


@pytest.mark.whole
def test_probes_are_shown_and_change_no_weight(caplog):
    caplog.set_level(logging.INFO, "midway_hub")
    run = finished("validation.labels=scenes", "validation.every_steps=2", *IMAGES)
    scores = read_run("run").logged(PROBE_MIOU)
    assert list(scores) == [0, 2, 3]
    assert list(read_run("run").logged("probe/dense/linear/miou")) == [0, 3]
    for text in (caplog.text, run.learned()):
        assert f"{scores[3]:#.3g}" in text
        assert "probes.images" in text
    for file in ("run/report.html", "run/export/README.md"):
        assert f"{scores[0]:.1f} at step 0" in Path(file).read_text(encoding="utf-8")

    finished(folder="plain")
    assert last_weights(Path("run"), 3) == last_weights(Path("plain"), 3)


@pytest.mark.whole
@pytest.mark.parametrize(("rate", "expected"), [(0.1, True), (1e-9, False)])
def test_gain_without_learning_rate_is_not_learning(monkeypatch, rate, expected):
    scores = iter([20, 30])
    monkeypatch.setattr(LabelProbe, "__call__", lambda *_: {"miou": next(scores)})
    verdict = finished("validation.labels=scenes", f"method.base_lr={rate}").judge()
    assert (verdict.outcome == "learned") == expected


@pytest.mark.whole
def test_short_finetuning_is_measured():
    make_minimal_net().save_pretrained("net")
    line = ("segmentation", "segmentation_synthetic_small", "start.weights=net", "steps=2", *SMALL, "-o", "run")
    code, _, err = command(*line, "evaluation.root=typo")
    assert code != 0
    assert "typo" in err

    code, out, err = command(*line)
    assert code == 0, err
    assert list(read_run("run").logged("evaluation/segmentation/miou")) == [0, 2]
    assert "  measured " in out
