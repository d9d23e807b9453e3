"""Complete runs of `guess_what_moves`, from videos to a checkpoint for `segment`."""

import shutil

import numpy as np
import pytest
from panning_scenes import scene, write_frames, write_scene
from training_runs import command, without_plots

import midway_hub as mh
from midway_hub.training.evaluation.propagation_scores import region_similarity
from midway_hub.training.experimental.guess_what_moves.run import MovingObjectsRun, make_plan
from midway_hub.training.experimental.guess_what_moves.validation import describe_collapse
from midway_hub.training.report.record import read_run

STEPS = 60
SMALL = ("start.weights=midway_pico", "data.source=frames", "data.size=[64,96]", "data.max_frames=10")
LINE = ("segment-motion", "guess_what_moves", *SMALL, "task.optimization.lr=0.03", "engine.accelerator=cpu")


def train(videos, folder, *overrides):
    with without_plots():
        return command(*LINE, f"data.path={videos}", f"steps={STEPS}", *overrides, "-o", folder)


@pytest.fixture(scope="module")
def videos(tmp_path_factory):
    folder = tmp_path_factory.mktemp("videos")
    write_scene(folder / "wide", 20)
    write_frames(folder / "upright", [scene(time, seed=1)[0].swapaxes(0, 1) for time in range(20)])
    write_scene(folder / "too short", 2)
    return folder


@pytest.fixture(scope="module")
def run(videos, tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs") / "moving"
    code, out, err = train(videos, folder)
    assert code == 0, err
    assert "learned " in out
    return folder


@pytest.mark.whole
def test_export_marks_the_object_in_a_new_image(run):
    image, mask = scene(9, seed=2)
    result = mh.segment(image, model=run / "export", progress=False)
    assert result.names == {0: "background", 1: "moving"}
    assert region_similarity(np.asarray(result.mask("moving")), mask) > 0.6


@pytest.mark.whole
def test_report_and_card(run):
    report = (run / "report.html").read_text(encoding="utf-8")
    assert "Held-out frames" in report
    assert "too short" in report
    assert not read_run(run).run["incidents"]
    assert "training segment-motion guess_what_moves" in (run / "export/README.md").read_text(encoding="utf-8")


@pytest.mark.whole
def test_resume_repairs_the_cache(run, tmp_path):
    folder = shutil.copytree(run, tmp_path / "run")
    damaged, *others = sorted((folder / "features").iterdir())
    contents = damaged.read_bytes()
    damaged.write_bytes(contents[:100])
    times = [file.stat().st_mtime_ns for file in others]

    with without_plots():
        code, _, err = command("resume", folder)
    assert code == 0, err
    assert damaged.read_bytes() == contents
    assert [file.stat().st_mtime_ns for file in others] == times


@pytest.mark.whole
def test_head_that_marks_nothing_is_reported(videos, run, tmp_path):
    code, out, err = train(videos, tmp_path / "run", f"data.cache={run / 'features'}", "task.area_cost=100")
    assert code == 0, err
    assert "learned " not in out
    assert "task.area_cost" in out
    assert [incident["kind"] for incident in read_run(tmp_path / "run").run["incidents"]] == ["collapse"]
    assert not (tmp_path / "run/features").exists()


def test_collapse_has_two_sides():
    assert "0.00%" in describe_collapse(0.0)
    assert describe_collapse(0.1) is None
    assert "98%" in describe_collapse(0.98)


@pytest.mark.whole
def test_moving_camera_alone_is_refused(tmp_path):
    write_scene(tmp_path / "pan", 20, square=False)
    code, _, err = train(tmp_path / "pan", tmp_path / "run", "data.max_frames=4")
    assert code == 1
    assert "0 of the 3 frames" in " ".join(err.split())


def test_dry_run_writes_nothing(videos, tmp_path):
    code, out, err = train(videos, tmp_path / "run", "--dry-run", "--json")
    assert code == 0, err
    assert '"training frames": 9' in out
    assert not (tmp_path / "run").exists()


def test_verdict_knows_the_warmup():
    warmup = ["task.optimization.warmup_epochs=null", "task.optimization.warmup_steps=40"]
    config = MovingObjectsRun.load("guess_what_moves", ["data.path=videos", *warmup])
    plan = make_plan(config, items=100, world_size=1)
    assert (plan.warmup_steps, plan.peak_lr) == (40, config.task.optimization.lr)


def test_videos_are_required(tmp_path):
    code, _, err = command("segment-motion", "guess_what_moves", "-o", tmp_path / "run")
    assert code == 1
    assert "data.path" in err


def test_other_commands_name_the_right_one():
    code, _, err = command("segmentation", "guess_what_moves")
    assert code == 1
    assert "`segment-motion`" in err
