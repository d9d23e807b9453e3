"""What a run says when it has finished, and when the same command is given again."""

import json
import sys
from importlib import import_module
from pathlib import Path

import pytest
from labelled_scenes import write_labelled
from training_runs import SHALLOW, command, without_plots

from midway_hub._utils.plugins import VARIABLE
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.engine.run_directory import RunRecord
from midway_hub.training.evaluation.probes.learning import ERROR, SPREAD, TRANSFER
from midway_hub.training.methods import extra_losses, register_loss
from midway_hub.training.report.record import PROBE_MIOU, read_run
from midway_hub.training.runs.pretraining import Pretraining
from midway_hub.training.runs.probes import LabelProbe
from midway_hub.training.runs.validation import Validation

SCENES = "data.world={size: [48, 64], textures: {tiles: 4, tile_size: 64}}"
QUICK = ("steps=2", "data.workers=0", "data.visits_per_step=2", "data.pairs_per_visit=1", SCENES, *SHALLOW)


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(extra_losses, "_losses", {})
    with without_plots():
        yield
    for name in ("mine", "mine.losses", "renamed"):
        sys.modules.pop(name, None)


def finished(*overrides, recipe="small/dino"):
    run = Pretraining(Pretraining.load(recipe, [*QUICK, *overrides]), Path("run"))
    run.run()
    return run


def report_header():
    return Path("run/report.html").read_text(encoding="utf-8").partition("<h2")[0].lower()


def load_plugin(monkeypatch, name):
    monkeypatch.setenv(VARIABLE, name)
    import_module(name)


@pytest.mark.whole
def test_edited_plugin_stops_the_command(monkeypatch, caplog):
    Path("mine.py").write_text("")
    load_plugin(monkeypatch, "mine")
    finished()
    finished()
    assert "mine" not in caplog.text

    Path("mine.py").write_text("WEIGHT = 2")
    for _ in range(2):
        with pytest.raises(ConfigError, match=r"mine.*resume run"):
            finished()
        caplog.clear()
        Pretraining(Pretraining.load_stored(Path("run")), Path("run")).run()
        assert "mine" in caplog.text


def test_plugin_packages_and_renamed_plugins(monkeypatch):
    Path("mine").mkdir()
    for file, text in {"mine/__init__.py": "from . import losses", "mine/losses.py": "", "renamed.py": ""}.items():
        Path(file).write_text(text)
    load_plugin(monkeypatch, "mine")
    record = RunRecord(Path("run.json"))
    record.start(step=0)
    Path("mine/losses.py").write_text("WEIGHT = 2")
    assert list(record.changed_plugins()) == ["mine.losses"]

    monkeypatch.delenv(VARIABLE)
    assert not record.changed_plugins()
    load_plugin(monkeypatch, "renamed")
    assert "mine" in record.changed_plugins()


@pytest.mark.whole
def test_late_probe_is_run_once_for_each_dataset(monkeypatch):
    write_labelled(Path("few"), {"train": 2, "val": 1})
    write_labelled(Path("more"), {"train": 3, "val": 1})
    scores = [20.5, 30.5]
    monkeypatch.setattr(LabelProbe, "__call__", lambda *_: {"miou": scores.pop(0)})
    finished()
    for labels, expected in (("few", 20.5), ("few", 20.5), ("more", 30.5)):
        assert str(expected) in finished(f"validation.labels={labels}").learned()
        assert str(expected) in report_header()
        assert read_run("run").logged(PROBE_MIOU) == {2: expected}

    finished("probes={every_steps: 1000, worlds: 2, size: 32, dense: false}")
    record = read_run("run")
    assert list(record.logged("probe/seconds")) == [2]
    assert (record.run["resumes"], record.run["incidents"]) == ([], [])


@pytest.mark.whole
@pytest.mark.parametrize(("detached_steps", "expected"), [(1, ["constant"]), (5, ["constant", "student"])])
def test_loss_without_gradient_is_named(caplog, detached_steps, expected):
    @register_loss
    def constant(step):
        return step.teacher_tokens[0].mean()

    @register_loss
    def student(step):
        return step.student_tokens[0].mean()

    shifted = (f"method.shift_only_steps={detached_steps}", "views.dense_shift=16")
    finished("method.extra_losses={constant: 1, student: 1}", *shifted, recipe="smoke")
    for text in (caplog.text, report_header()):
        assert [name for name in ("constant", "student") if f"extra_{name} has" in text] == expected


@pytest.mark.whole
def test_small_gain_is_given_in_figures(monkeypatch):
    errors = iter([0.924, 0.912])
    monkeypatch.setattr(Validation, "__call__", lambda *_: {ERROR: next(errors), SPREAD: 0.5, TRANSFER: 0.3})
    monkeypatch.setattr("midway_hub.training.runs.verdict.MIN_TOTAL_LEARNING_RATE", 0)
    reason = finished("validation.every_steps=2", recipe="smoke").judge().reason
    assert "0.924" in reason
    assert "0.912" in reason
    assert "clearly" not in reason


@pytest.mark.whole
def test_short_run_is_called_short():
    code, out, err = command("pretrain", "small/dino", *QUICK, "-o", "run")
    assert code == 0, err
    assert read_run("run").run["verdict"]["outcome"] == "too short to judge"
    assert "too short" in out
    assert report_header().index("too short") < report_header().index("optimizer steps")

    # A run of an earlier release gets its verdict without training
    record = read_run("run").run
    del record["verdict"]
    Path("run/run.json").write_text(json.dumps(record))
    assert command("report", "run")[0] == 0
    assert "`resume`" in report_header()
    assert command("resume", "run")[0] == 0
    assert "too short" in report_header()


@pytest.mark.whole
@pytest.mark.parametrize(
    ("scores", "outcome"), [([20, 30], "learned"), ([20, 20], "no clear gain"), ([], "not measured")]
)
def test_verdict_of_a_long_run(monkeypatch, scores, outcome):
    write_labelled(Path("scenes"), {"train": 2, "val": 1})
    remaining = iter(scores)
    monkeypatch.setattr(LabelProbe, "__call__", lambda *_: {"miou": next(remaining)})
    monkeypatch.setattr("midway_hub.training.runs.verdict.MIN_JUDGED_STEPS", 2)
    labels = ["validation.labels=scenes"] if scores else []
    verdict = finished("method.warmup_epochs=0", "method.base_lr=0.1", *labels).judge()
    assert verdict.outcome == outcome
    assert all(f"{score:.1f}" in verdict.reason for score in scores)
    assert f"{outcome}:" in report_header()
