"""The commands of `python -m midway_hub.training`, run as a user runs them."""

import json
import os
import re
import shutil
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file
from training_runs import SHALLOW, command

from midway_hub import MidwayNetwork
from midway_hub._utils.files.json import DamagedFileError
from midway_hub.training.commands.running import START_HERE
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.engine.run_directory import read_config
from midway_hub.training.engine.settings import ConfigurationChangedError
from midway_hub.training.recipes import list_recipes
from midway_hub.training.report.plots import Plot
from midway_hub.training.report.record import read_run
from midway_hub.training.runs.pretraining_config import RunConfig
from midway_hub.training.runs.run import KINDS, kind, last_values

SCENES = ("data.world.size=[64,64]", "data.world.textures.tiles=4", "data.world.textures.tile_size=64")
DRAW = Plot.draw
PROBED = ("probes.every_steps=4", "probes.worlds=4")
MODEL = (*SHALLOW, "model.depth=4", "model.levels=[2,0]")
QUICK = ("steps=4", "engine.log_every=2", "engine.checkpoint_every_steps=2", "data.workers=0", *SCENES, *MODEL)


def refusal(error_type, *arguments):
    """Return the message of a command that has to fail with an error of this type, and without a traceback."""
    code, _, err = command(*arguments)
    assert code == 1
    assert "Traceback" not in err
    with patch.dict(os.environ, MIDWAY_HUB_DEBUG="1"), pytest.raises(error_type):
        command(*arguments)
    return err


def numbers_in(line):
    return [float(number) for number in re.findall(r"\d+(?:\.\d+)?", line)]


def line_with(text, output):
    return next(line for line in output.splitlines() if text in line)


def assert_finished(folder, step, output):
    record = read_run(folder)
    assert (record.run["state"], record.step) == ("finished", step)
    assert numbers_in(line_with("finished", output))[0] == step


@pytest.fixture(scope="module")
def run_dir(tmp_path_factory):
    """A finished run of four steps on synthetic worlds."""
    folder = tmp_path_factory.mktemp("runs") / "quick"
    with patch("midway_hub.training.report.plots.Plot.draw", DRAW):  # with plots, unlike the other runs
        code, out, err = command("pretrain", "smoke", *QUICK, *PROBED, "--run-dir", folder)
    assert code == 0, err
    assert_finished(folder, 4, out)

    # The summary has the recipe's description, the verdict, and the scores of both probes.
    record = read_run(folder)
    probes = last_values(folder, "probe/")
    error = min(value for name, value in probes.items() if name.endswith("error_over_trivial"))
    assert record.config["description"] in out
    assert record.run["verdict"]["outcome"] in out
    assert f"{error:.2f}" in out
    assert f"{probes['dense/linear/accuracy']:.0%}" in out
    return folder


@pytest.mark.whole
def test_pretraining_leaves_weights_that_load(run_dir):
    net = MidwayNetwork.from_pretrained(run_dir / "export")
    frame = torch.randn(1, 3, 64, 64)
    assert net.infer_motion(frame, frame).levels == (2, 0)


@pytest.mark.whole
def test_a_run_leaves_what_its_page_needs(run_dir):
    assert (run_dir / "report.html").stat().st_size > 10_000
    assert {entry["name"] for entry in json.loads((run_dir / "derived.json").read_text())} >= {
        "steps",
        "pairs per step",
    }
    assert len(list((run_dir / "samples").iterdir())) == 3


@pytest.mark.whole
def test_probes_are_logged_with_the_losses(run_dir):
    lines = [json.loads(line) for line in (run_dir / "metrics.jsonl").read_text().splitlines()]
    assert all("dino" in line for line in lines if line.get("loss"))
    probed = {key for line in lines for key in line if key.startswith("probe/")}
    assert any("coarse_flow" in key for key in probed)
    assert any("prediction" in key for key in probed)


@pytest.mark.whole
def test_the_same_command_on_a_finished_run_changes_nothing(run_dir):
    before = (run_dir / "export" / "model.safetensors").stat().st_mtime_ns
    code, out, _ = command("pretrain", "smoke", *QUICK, *PROBED, "--run-dir", run_dir)
    assert code == 0
    assert_finished(run_dir, 4, out)
    assert (run_dir / "export" / "model.safetensors").stat().st_mtime_ns == before


@pytest.mark.whole
def test_resume_refuses_what_would_change_what_is_learned(run_dir):
    err = refusal(ConfigurationChangedError, "resume", run_dir, "method.base_lr=1")
    assert re.search(r"method\.base_lr\D+0\.004\D+1\.0", err)


@pytest.mark.whole
def test_resume_allows_what_does_not(run_dir):
    assert command("resume", run_dir, "engine.log_every=1", "data.workers=1")[0] == 0


@pytest.mark.whole
def test_resume_goes_on_for_longer_and_keeps_what_was_exported(run_dir, tmp_path):
    longer = shutil.copytree(run_dir, tmp_path / "longer")
    before = load_file(run_dir / "export" / "model.safetensors")
    code, out, err = command("resume", longer, "steps=6")
    assert code == 0, err
    assert numbers_in(line_with("steps", out))[:2] == [4, 6]
    assert_finished(longer, 6, out)
    kept = load_file(longer / "export_step_4" / "model.safetensors")
    assert all(torch.equal(value, kept[name]) for name, value in before.items())
    assert [(each["from"], each["to"], each["step"]) for each in read_run(longer).run["lengths"]] == [(4, 6, 4)]
    assert numbers_in(line_with("extended", (longer / "export" / "README.md").read_text())) == [4, 6, 4]
    assert "steps=5" in refusal(ConfigError, "resume", longer, "steps=5")


@pytest.mark.parametrize("content", [b"", b"\0" * 100, b"a: [", b"a: 1\na: 2\n"])
@pytest.mark.whole
def test_resume_of_a_run_with_a_damaged_configuration_is_one_line(run_dir, tmp_path, content):
    shutil.copytree(run_dir, tmp_path / "run")
    (tmp_path / "run" / "config.yaml").write_bytes(content)
    assert "config.yaml" in refusal(DamagedFileError, "resume", tmp_path / "run")


@pytest.mark.whole
def test_a_run_without_its_configuration_resumes_by_that_of_its_last_checkpoint(run_dir, tmp_path):
    copy = shutil.copytree(run_dir, tmp_path / "run")
    (copy / "config.yaml").unlink()
    code, out, err = command("resume", copy)
    assert code == 0, err
    assert_finished(copy, 4, out)
    resumed, before = (read_config(folder / "config.yaml") for folder in (copy, run_dir))
    assert (resumed["method"], resumed["model"]) == (before["method"], before["model"])


def test_a_recipe_is_shown_with_what_its_keys_mean(tmp_path):
    code, out, _ = command("recipes", "--show", "smoke")
    assert code == 0
    assert f"# {RunConfig.model_fields['steps'].description.splitlines()[0]}" in out
    (tmp_path / "mine.yaml").write_text(out)
    assert command("pretrain", tmp_path / "mine.yaml", "--dry-run")[0] == 0
    assert json.loads(command("recipes", "--show", "smoke", "--json")[1])["steps"] == 30


def test_resume_of_a_folder_that_is_no_run_says_so(tmp_path):
    err = refusal(FileNotFoundError, "resume", tmp_path)
    assert str(tmp_path) in err
    assert "pretrain" in err


def test_a_dry_run_prints_every_number_and_writes_nothing(tmp_path):
    code, out, _ = command("pretrain", "smoke", "--dry-run", "--run-dir", tmp_path / "run")
    assert code == 0
    assert numbers_in(line_with("method.base_lr", out))[:4] == [0.004 * 8 / 256, 0.004, 8, 256]
    assert not (tmp_path / "run").exists()


def test_a_dry_run_speaks_json():
    code, out, _ = command("pretrain", "smoke", "--dry-run", "--json")
    assert code == 0
    numbers = json.loads(out)
    assert numbers["pairs per step"] == 8


@pytest.mark.whole
def test_trace_prints_a_step_as_a_reading_map():
    code, out, err = command("trace", "smoke")
    assert code == 0, err
    for expected in ("dynamics_4", "student_matrices", "teacher", "losses"):
        assert expected in out


@pytest.mark.whole
def test_export_writes_half_precision_with_a_licence(run_dir, tmp_path):
    code, out, err = command("export", run_dir, "-o", tmp_path / "net", "--dtype", "float16", "--license", "cc0-1.0")
    assert code == 0, err
    assert "MidwayNetwork.from_pretrained" in out
    assert MidwayNetwork.from_pretrained(tmp_path / "net")
    weights = load_file(tmp_path / "net" / "model.safetensors")
    assert {tensor.dtype for tensor in weights.values()} == {torch.float16}
    assert "license: cc0-1.0" in (tmp_path / "net" / "README.md").read_text()


@pytest.mark.whole
def test_report_writes_where_it_is_told(run_dir, tmp_path):
    code, _, _ = command("report", run_dir, "--out", tmp_path / "page.html")
    assert code == 0
    assert (tmp_path / "page.html").read_text().startswith("<!doctype html>")


@pytest.mark.parametrize(
    ("arguments", "error_type", "values"),
    [
        ("pretrain smok", ValueError, ["'smok'", "'smoke'"]),
        ("pretrain smoke engine.presision=bf16", ConfigError, ["presision", "'engine.precision'"]),
        ("pretrain smoke data.source=videos data.path=nowhere", FileNotFoundError, ["nowhere"]),
        ("pretrain paper/bdd_vits", ConfigError, ["data.source=videos", "data.path"]),
        ("export nowhere -o out", FileNotFoundError, ["nowhere"]),
        ("report nowhere", FileNotFoundError, ["nowhere"]),
        ("pack nowhere.mp4 -o pack", FileNotFoundError, ["nowhere.mp4"]),
        ("pack x.mp4 -o pack -s form=gif", ConfigError, ["'jpeg'", "'h264'"]),
    ],
)
def test_mistakes_are_one_clear_line(arguments, error_type, values, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    err = refusal(error_type, *arguments.split())
    assert [value for value in values if value not in err] == []


def test_an_empty_folder_of_videos_is_named_before_training(tmp_path):
    (tmp_path / "videos").mkdir()
    (tmp_path / "videos" / "notes.txt").write_text("none yet")
    err = refusal(ValueError, "pretrain", "smoke", "data.source=videos", f"data.path={tmp_path / 'videos'}")
    assert str(tmp_path / "videos") in err


def test_submit_prints_the_script_without_a_cluster(tmp_path):
    pytest.importorskip("submitit")
    code, out, err = command("submit", "smoke", "--run-dir", tmp_path / "job", "--processes", 2, "--dry-run")
    assert code == 0, err
    assert "#SBATCH" in out
    assert "--ntasks-per-node=2" in out


@pytest.mark.whole
def test_every_command_has_help():
    listed = command("--help")[1]
    for name in (
        "pretrain",
        "resume",
        "pack",
        "check-pack",
        "doctor",
        "export",
        "report",
        "trace",
        "submit",
        "recipes",
    ):
        assert name in listed
        assert command(name, "--help")[0] == 0


@pytest.mark.slow
def test_the_smoke_recipe_trains_on_real_clips(sample_videos, tmp_path):
    options = ("data.source=videos", f"data.path={sample_videos}")
    code, _, err = command("pretrain", "smoke", *options, "--run-dir", tmp_path / "run")
    assert code == 0, err
    assert MidwayNetwork.from_pretrained(tmp_path / "run" / "export").config.embed_dim == 48
    rejected = json.loads((tmp_path / "run" / "data.json").read_text())["rejected"]
    assert any("corrupted" in entry["file"] for entry in rejected)


@pytest.mark.slow
def test_packed_clips_are_checked_and_trained_on(sample_videos, tmp_path):
    clips = [sample_videos / name for name in ("cockatoo_720p.mp4", "pancake.mkv", "dog_mpeg4.mp4")]
    code, out, err = command("pack", *clips, "-o", tmp_path / "pack", "-s", "short_side=96")
    assert code == 0, err
    assert command("check-pack", tmp_path / "pack")[0] == 0
    options = ("data.source=pack", f"data.path={tmp_path / 'pack'}")
    code, _, err = command("pretrain", "smoke", *QUICK, *options, "--run-dir", tmp_path / "run")
    assert code == 0, err
    shard = next((tmp_path / "pack" / "shards").glob("*.tar"))
    shard.write_bytes(shard.read_bytes()[:-5000])
    code, out, _ = command("check-pack", tmp_path / "pack")
    assert code == 1
    assert shard.name in out


@pytest.mark.slow
def test_the_doctor_measures_and_advises(sample_videos):
    options = ("data.source=videos", f"data.path={sample_videos / 'udacity_highway_720p.mp4'}", "data.max_rejected=1")
    code, out, err = command("doctor", "smoke", *options, "--seconds", "0.5")
    assert code == 0, err
    assert "cores for loading" in out
    assert "pack" in out


def test_every_recipe_is_listed_and_the_ones_to_start_with_load():
    listed = command("recipes")[1]
    assert all(name in listed for kind in KINDS for name in list_recipes(kind))
    for _, line in START_HERE:
        assert line in listed
        name, recipe, *overrides = line.split()
        if name != "complete":  # which takes a checkpoint
            kind(name).load(recipe, overrides)
