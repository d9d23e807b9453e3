"""The `compare` command: its rows, references, page and errors."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import yaml
from labelled_scenes import COLOURS, write_labelled
from PIL import Image
from training_runs import command

from midway_hub import sample_clip
from midway_hub.training.comparison import agreement, motion_pairs
from midway_hub.training.report.record import PROBE_MIOU, read_run

pytestmark = pytest.mark.whole


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("compared")
    labels = write_labelled(folder / "scenes", {"train": 2, "val": 3})
    data = (f"data.path={sample_clip()}", "data.visits_per_step=2", "validation.held_out=0.4")
    data += ("engine.checkpoint_every_steps=1",)
    code, _, err = command("pretrain", "nano", *data, "steps=2", f"validation.labels={labels}", "-o", folder / "a")
    assert code == 0, err
    return folder


@pytest.fixture(autouse=True)
def _in_a_copy(trained, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(trained, tmp_path / "work"))


@pytest.fixture(autouse=True)
def _few_pairs(monkeypatch):
    """The tests of `motion` and `motion_pairs` have the full numbers."""
    monkeypatch.setattr(motion_pairs, "TRAIN_PAIRS", 16)
    monkeypatch.setattr(motion_pairs, "TEST_PAIRS", 16)


def copy_run(name, /, seed=0, **method):
    shutil.copytree("a", name)
    config = read_run("a").config
    config["method"] |= method
    Path(name, "config.yaml").write_text(yaml.safe_dump(config | {"seed": seed}))


def rows_of(*arguments):
    code, out, err = command("compare", *arguments, "--json")
    assert code == 0, err
    return json.loads(out)["rows"]


def test_scores_equal_those_in_the_run():
    shutil.move("a/export", "weights")  # so the run's checkpoint is scored
    export, run, start, filters = rows_of("weights", "a", "--labels", "scenes")
    logged = read_run("a").logged(PROBE_MIOU)
    assert [export["probe"], run["probe"], start["probe"]] == pytest.approx([logged[2], logged[2], logged[0]])
    assert (export["samples"], run["samples"]) == (None, 4)
    assert [row["reference"] for row in (run, start, filters)] == [False, True, True]


def test_only_other_seeds_share_a_row():
    copy_run("seed", seed=1)
    copy_run("again")
    copy_run("rate", seed=2, base_lr=0.5)
    rows = rows_of("a", "rate", "seed/export", "again", "--labels", "scenes")
    assert [len(row["entries"]) for row in rows] == [2, 1, 1, 2, 1]
    assert rows[1]["settings"] == {"method.base_lr": 0.5}


def test_motion_is_scored_and_plotted():
    run, start, filters = rows_of("a", "--labels", "scenes")
    assert len({row["motion_matching"] for row in (run, start, filters)}) == 3
    assert [row["motion_latents"] is None for row in (run, start, filters)] == [False, False, True]
    page = Path("comparison.html").read_text(encoding="utf-8")
    assert [panel.count('<circle r="7"') for panel in page.split('role="img"')[1:]] == [3, 2]
    assert 'id="pairs"' in page


@pytest.mark.parametrize("source", ["videos", "pack"])
def test_missing_footage_gives_a_reason_and_the_other_scores(source):
    shutil.rmtree("a/frames")
    config = read_run("a").config
    config["data"] |= {"source": source, "path": "moved"}
    Path("a/config.yaml").write_text(yaml.safe_dump(config))
    code, out, err = command("compare", "a", "--labels", "scenes", "--json")
    assert code == 0, err
    result = json.loads(out)
    assert result["motion"] is None
    assert "moved" in result["caveats"][0]
    assert "probe" in result["rows"][0]
    assert "motion_matching" not in result["rows"][0]


def test_checkpoint_of_a_run_is_scored_at_its_step():
    first, last, *_ = rows_of("a/checkpoints/step_1", "a", "--labels", "scenes")
    assert (first["samples"], last["samples"]) == (2, 4)
    assert first["motion_latents"] != last["motion_latents"]


def test_missing_plugin_and_markup():
    copy_run("mine", name="<i>method")
    Path("scenes/classes.txt").write_text("<i>red\ngreen\nblue")
    code, out, err = command("compare", "mine", "a", "--labels", "scenes")
    assert code == 0, err
    assert "method.name=<i>method" in out
    page = Path("comparison.html").read_text(encoding="utf-8")
    assert "&lt;i&gt;red" in page
    assert "<i>" not in page


def test_masks_follow_an_object():
    for frame in range(9):
        mask = np.zeros((32, 56), dtype=np.uint8)
        mask[8:24, 8 + 2 * frame : 24 + 2 * frame] = 1
        for folder, extension, pixels in (("JPEGImages", "jpg", COLOURS[mask]), ("Annotations", "png", 255 * mask)):
            Path(f"davis/{folder}/480p/box").mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels).save(f"davis/{folder}/480p/box/{frame:05}.{extension}")
    assert rows_of("a", "--labels", "scenes", "--masks", "davis")[-1]["masks"] > 95


def test_agreement_with_and_without_cached_frames(monkeypatch):
    monkeypatch.setattr(agreement, "NUM_FRAMES", 2)
    monkeypatch.setattr(agreement, "DEFAULT_CHECKPOINT", "midway_pico")
    assert "probe" not in rows_of("a")[0]
    shutil.rmtree("a/frames")
    assert rows_of("a")[0]["agreement"] > 0
    assert "held-out frames of a, model-labelled" in Path("comparison.html").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (["a", "a/typo"], "a/typo"),
        (["a", "a/checkpoints/step_7"], "step_7"),
        (["a", "--labels", "typo"], "typo"),
        (["a", "--masks", "scenes"], "scenes"),
        (["a", "-o", "a/report.html"], "report.html"),
        (["midway_pico"], "--labels"),
    ],
)
def test_bad_input_is_named(arguments, named):
    code, _, err = command("compare", *arguments)
    assert code != 0
    assert named in err
    assert not Path("comparison.html").exists()
