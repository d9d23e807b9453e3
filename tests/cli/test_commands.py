import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
from commands import run_cli
from PIL import Image
from safetensors.numpy import load_file
from video_clips import write_clip

from midway_hub import __version__, list_models
from midway_hub.media.samples import sample_clip
from midway_hub.models.storage.sharing.cards import card_of

SAMPLE = str(sample_clip())


@dataclass(frozen=True)
class Ran:
    returncode: int
    stdout: str
    stderr: str


def installed(*arguments: object, **environment: str) -> Ran:
    """Run the installed command as a user would, in a process of its own."""
    command = [str(Path(sys.executable).with_name("midway-hub")), *map(str, arguments)]
    ran = subprocess.run(command, capture_output=True, text=True, env={**os.environ, "COLUMNS": "120", **environment})
    return Ran(ran.returncode, ran.stdout, ran.stderr)


def cli(*arguments: object, **environment: str) -> Ran:
    """Run the command in this process, which has imported everything already; else as `installed`."""
    ran = run_cli(*arguments, env={"COLUMNS": "120", **environment})
    if ran.exception is not None and not isinstance(ran.exception, SystemExit):
        raise ran.exception
    return Ran(ran.exit_code, ran.stdout, ran.stderr)


@pytest.fixture
def picture(tmp_path):
    path = tmp_path / "picture.png"
    Image.effect_noise((70, 50), 60).convert("RGB").save(path)
    return path


def test_help_fits_one_screen():
    text = cli("--help", COLUMNS="80").stdout
    assert len(text.strip().splitlines()) <= 24
    assert all(word in text for word in ("propagate", "train", "--help-all"))
    assert re.search(r"(?m)^\W+features ", text)
    assert "fit-video" not in text


@pytest.mark.parametrize(("command", "option"), [("track", "--draws"), ("propagate", "--protocol")])
def test_everyday_options_come_first(command, option):
    text = cli(command, "--help").stdout
    assert text.index(option) > max(map(text.index, ("--out", "--device", "--every")))


def test_recommended_checkpoints_come_first():
    text = cli("list").stdout
    in_table = re.findall(r"(?m)^\W+(midway_\w+)", text)
    assert in_table[:3] == ["midway_dinov2_v3", "midway_pico_flow_v3", "midway_vits"]
    assert "midway_pico" not in in_table
    assert set(list_models()) <= set(re.findall(r"midway_\w+", text))
    assert set(re.findall(r"(midway_\w+)\*", text)) == {
        name for name in list_models() if "only non-commercial" in card_of(name)
    }


def test_list_of_a_name_has_its_licence():
    for name in ("midway_pico", "midway_dinov2_v2", "midway_dino_s16"):
        assert "Apache-2.0" in cli("list", name).stdout, name


def test_help_all_names_every_command():
    ran = cli("--help-all")
    assert ran.returncode == 0
    for command in ("list", "info", "download", "convert", "verify", "features", "motion", "doctor", "demo"):
        assert command in ran.stdout


def test_version():
    assert cli("--version").stdout.strip() == __version__


def test_list_gives_every_registered_name():
    assert [entry["name"] for entry in json.loads(cli("list", "--json").stdout)] == list_models()
    assert "midway_pico_untrained" in cli("list", "*pico*").stdout


def test_info_shows_the_card_and_the_entry():
    card = cli("info", "midway_pico_untrained").stdout
    assert card.startswith("# midway_pico_untrained")
    assert "UNTRAINED" in card
    assert json.loads(cli("info", "midway_vits_bdd100k", "--json").stdout)["licence"] == "CC-BY-4.0"


def test_an_unknown_name_is_one_line_with_close_names():
    ran = cli("info", "midway_vits_bdd")
    assert ran.returncode == 1
    assert "error:" in ran.stderr
    assert "midway_vits_bdd100k" in ran.stderr
    assert "Traceback" not in ran.stderr


@pytest.mark.whole
def test_the_place_of_an_error_shows_on_request():
    assert "Traceback" in installed("info", "nothing", MIDWAY_HUB_DEBUG="1").stderr


def test_download_of_the_bundled_checkpoint_says_where_it_is():
    facts = json.loads(cli("download", "midway_pico_untrained", "--json").stdout)
    assert Path(facts["directory"], "model.safetensors").is_file()


@pytest.mark.whole
def test_verify_passes_on_the_bundled_checkpoint():
    ran = cli("verify", "midway_pico_untrained", "--json")
    assert ran.returncode == 0
    assert all(check["passed"] for check in json.loads(ran.stdout))


@pytest.mark.whole
def test_features_of_an_image_and_a_video(tmp_path, picture):
    out = tmp_path / "out"
    command = ("features", picture, SAMPLE, "-o", out, "--layers", "2,-1", "--every", 125, "--size", 64, "--json")
    ran = cli(*command)
    assert ran.returncode == 0, ran.stderr
    assert [item["frames"] for item in json.loads(ran.stdout)["done"]] == [1, 2]
    video = load_file(out / "bikes.mp4.safetensors")
    assert video["last"].shape == (2, 384, 5, 11)
    assert video["layer_2"].shape == (2, 384, 5, 11)
    assert video["frame_indices"].tolist() == [0, 125]
    assert video["timestamps"].tolist() == pytest.approx([0.0, 5.0])
    again = json.loads(
        cli("features", picture, SAMPLE, "-o", out, "--layers", "2,-1", "--every", 125, "--size", 64, "--json").stdout
    )
    assert again["done"] == []
    assert len(again["skipped"]) == 2


@pytest.mark.whole
@pytest.mark.parametrize("command", ["features", "embed", "index"])
def test_a_job_reports_its_speed_if_it_computed_something(tmp_path, command):
    clip = write_clip(tmp_path / "clip.mp4", frames=8, rate=2)
    arguments = (command, clip, "-m", "midway_pico_untrained", "--size", 32, "--json")
    arguments += ("-o", tmp_path / ("out.parquet" if command == "embed" else "out"))
    facts = json.loads(cli(*arguments).stdout)
    assert facts["frames_per_second"] > 0
    assert facts["limited_by"] in ("reading", "device", "writing")
    assert "frames_per_second" not in json.loads(cli(*arguments).stdout)


@pytest.mark.whole
def test_a_bad_video_fails_by_name_and_the_rest_is_done(tmp_path, picture):
    bad = tmp_path / "bad.mp4"
    bad.write_bytes(b"not a video")
    ran = cli("features", picture, bad, "-o", tmp_path / "out", "--size", 32)
    assert ran.returncode == 1
    assert "bad.mp4" in ran.stderr
    assert "1 done" in ran.stdout
    assert "frames/s" in ran.stdout
    assert (tmp_path / "out" / "picture.png.safetensors").is_file()


@pytest.mark.whole
def test_motion_of_a_pair_of_images(tmp_path, picture):
    other = tmp_path / "other.png"
    Image.open(picture).transpose(Image.Transpose.FLIP_LEFT_RIGHT).save(other)
    ran = cli("motion", picture, other, "-o", tmp_path / "out", "--format", "npz", "--json")
    assert ran.returncode == 0, ran.stderr
    done = json.loads(ran.stdout)["done"]
    assert done[0]["pairs"] == 1
    assert Path(done[0]["file"]).is_file()


def test_untrained_weights_are_noted(tmp_path, picture):
    ran = cli("features", picture, "-o", tmp_path / "out", "-m", "midway_pico_untrained")
    assert "untrained weights" in ran.stderr


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--dtype", "int4"], "--dtype.*float32.*'int4'"),
        (["--layers", "two"], "--layers.*2,5,8.*-1.*'two'"),
        (["--layers", "99"], r"layers \[99\].*0 to 11"),
        (["--device", "tpu9"], "unknown device 'tpu9'"),
        (["--model", "./nowhere"], "nowhere"),
    ],
)
def test_wrong_options_are_refused_in_words(tmp_path, picture, options, message):
    ran = cli("features", picture, "-o", tmp_path / "out", *options)
    assert ran.returncode == 1
    assert re.search(message, ran.stderr)
    assert "Traceback" not in ran.stderr


def test_doctor_examines_this_installation():
    found = json.loads(cli("doctor", "--json").stdout)
    assert found["versions"]["midway-hub"] == __version__
    assert found["versions"]["torch"]
    assert found["versions"]["lightning-fabric"]
    assert found["would_use"]["reader_for_the_sample_clip"] in found["readers"]
    assert found["cache"]["writable"] in (True, False)


def test_doctor_is_online_if_offline_is_zero(monkeypatch):
    monkeypatch.setenv("TRANSFORMERS_OFFLINE", "0")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    assert json.loads(cli("doctor", "--json").stdout)["cache"]["offline"] is False


@pytest.mark.whole
def test_doctor_advises_when_offline_or_the_cache_cannot_be_written(tmp_path):
    (tmp_path / "file").write_text("")
    found = json.loads(installed("doctor", "--json", HF_HUB_OFFLINE="1", HF_HOME=str(tmp_path / "hf")).stdout)
    assert any("HF_HUB_OFFLINE" in sentence for sentence in found["advice"])


@pytest.mark.slow
def test_demo_prints_the_page(tmp_path):
    ran = cli("demo", "-o", tmp_path, "--frames", 2, "-m", "midway_pico_flow", "--json")
    assert ran.returncode == 0, ran.stderr
    assert Path(json.loads(ran.stdout)["open"]).is_file()


@pytest.mark.whole
def test_features_of_a_folder_become_one_table(picture, tmp_path):
    ran = cli("features", picture, "-o", tmp_path / "out", "--table", tmp_path / "all.csv")
    assert ran.returncode == 0, ran.stderr
    header, row = (tmp_path / "all.csv").read_text(encoding="utf-8").splitlines()
    assert header.startswith("source,frame,seconds,feature_0")
    assert row.startswith("picture.png,0,0.0,")
    refused = cli("features", picture, "-o", tmp_path / "out", "--table", tmp_path / "out/all.npz")
    assert refused.returncode == 1
    assert "all.npz" in refused.stderr


def test_repeated_option_is_noted():
    ran = cli("list", "--task", "motion", "--task", "flow", "--json")
    assert [entry["name"] for entry in json.loads(ran.stdout)] == list_models(task="flow")
    assert "--task" in ran.stderr
