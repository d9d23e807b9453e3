"""Which model a command uses and where it writes if neither is named."""

import json
from pathlib import Path

import pytest
import typer
from commands import run_cli
from hub_client import small_network
from user_files import write_user_files

from midway_hub import MidwayNetwork
from midway_hub.checkpoints import resolve
from midway_hub.cli import app
from midway_hub.hub.errors import WeightsError
from midway_hub.registry import (
    DEFAULT_CHECKPOINT,
    FLOW_MODEL,
    TOY_MODEL,
    RegisteredName,
    offline_flow_models,
)

OTHERS = [name for name in offline_flow_models() if name != FLOW_MODEL]


@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize("other", OTHERS)
@pytest.mark.whole
def test_a_folder_goes_on_with_the_checkpoint_that_began_it(tmp_path, other):
    frames = write_user_files(tmp_path) / "frames"

    def flow(*options):
        arguments = ["flow", str(frames), "-o", str(tmp_path / "out"), "--every", "3", "--json"]
        ran = run_cli(*arguments, *options)
        return "refused" if ran.exit_code else json.loads(ran.stdout)["pairs"]

    assert flow("-m", other) == 1
    assert flow() == 0
    assert flow("-m", FLOW_MODEL) == "refused"
    assert flow("--overwrite") == 1
    assert flow("-m", FLOW_MODEL) == 0


@pytest.fixture
def requested(tmp_path, monkeypatch):
    """Work in a folder of files, where the best model cannot be downloaded; returns the names that are asked for."""
    monkeypatch.chdir(write_user_files(tmp_path))
    names, load = [], MidwayNetwork.from_pretrained

    def load_offline(name, **options):
        names.append(name)
        if name == DEFAULT_CHECKPOINT:
            raise WeightsError("no connection")
        return load(name, **options)

    monkeypatch.setattr(MidwayNetwork, "from_pretrained", load_offline)
    return names


def run(line):
    ran = run_cli(*line.split(), "--json")
    assert ran.exit_code == 0, ran.stderr
    return json.loads(ran.stdout), ran.stderr


@pytest.mark.whole
@pytest.mark.parametrize(
    ("line", "out"),
    [
        ("segment a.png", "segmentation.png"),
        ("pca clip.mp4 --every 3", "pca.mp4"),
        ("perturb a.png b.png --at 9,9 --draws 1", "perturbation.png"),
        ("propagate frames --mask mask.png --size original", "propagation.mp4"),
    ],
)
def test_default_output(requested, line, out):
    assert run(f"{line} -m {TOY_MODEL}")[0]["out"] == out
    assert Path(out).is_file()


def test_only_track_falls_back(requested):
    facts, notes = run("track frames --grid 2 --size original --every 3")
    assert requested[:2] == [DEFAULT_CHECKPOINT, FLOW_MODEL]
    assert (facts["model"], facts["out"]) == (FLOW_MODEL, "tracks.mp4")
    assert Path("tracks.mp4").is_file()
    assert FLOW_MODEL in notes


def test_a_named_model_is_never_replaced(requested):
    assert run_cli("segment", "a.png", "-m", DEFAULT_CHECKPOINT).exit_code == 1
    assert requested == [DEFAULT_CHECKPOINT]


@pytest.mark.whole
@pytest.mark.parametrize("line", ["features a.png", "motion a.png b.png"])
def test_toy_continues_its_folder_with_a_warning(requested, line):
    assert DEFAULT_CHECKPOINT not in run(f"{line} -m {TOY_MODEL}")[1]
    facts, notes = run(line)
    assert (facts["model"], set(requested)) == (TOY_MODEL, {TOY_MODEL})
    assert DEFAULT_CHECKPOINT in notes


@pytest.mark.whole
@pytest.mark.parametrize("line", ["segment a.png b.png", "index frames --length 0.04 --frame-interval 0.04"])
def test_other_folders_continue_with_their_model_too(requested, line):
    run(f"{line} -m midway_pico_synthetic")
    assert run(line)[0]["model"] == "midway_pico_synthetic"
    assert DEFAULT_CHECKPOINT not in requested


@pytest.mark.whole
def test_an_unfinished_index_continues_with_the_former_default(requested):
    line = "index frames --length 0.04 --frame-interval 0.04 --size 32"
    run(f"{line} -m {TOY_MODEL}")
    Path("index/windows.safetensors").unlink()
    requested.clear()
    assert run(line)[0]["new"] == 0
    assert requested == [TOY_MODEL]


@pytest.mark.whole
def test_moving_objects_use_the_flow_of_their_model(requested):
    line = "segment-motion clip.mp4 --size 32 -m midway_pico_flow_v2"
    assert run(line)[0]["flow_model"] == "midway_pico_flow_v2"
    assert run(f"{line} --flow {FLOW_MODEL}")[0]["flow_model"] == FLOW_MODEL


@pytest.mark.slow
@pytest.mark.parametrize("former", [TOY_MODEL, "midway_pico_flow_v2"])
def test_a_fit_continues_with_the_former_default(requested, former):
    line = "fit-video clip.mp4 --frames 3 --steps 1 --size 32"
    assert run(f"{line} -o new")[0]["model"] == FLOW_MODEL
    run(f"{line} --flow {former}")
    assert run(line)[0]["model"] == former
    assert run_cli(*line.split(), "--flow", FLOW_MODEL).exit_code == 1


@pytest.mark.parametrize("command", ["export", "live", "segment-motion"])
def test_default_option_is_registered(command):
    parser = typer.main.get_command(app).commands[command]

    def parse(*arguments):
        values = parser.make_context(command, list(arguments), resilient_parsing=True).params
        return values["flow" if command == "segment-motion" else "model"]

    assert isinstance(parse(), RegisteredName)
    flags = {"export": [], "segment-motion": ["--flow"]}.get(command, ["--model"])
    assert type(parse(*flags, "midway_pico")) is str


def test_folders_do_not_hide_models(requested):
    small_network().save_pretrained(FLOW_MODEL)
    assert run("flow a.png b.png -o flows/")[0]["model"] == FLOW_MODEL
    Path("midway_pico_fast").mkdir()
    assert resolve("midway_pico_fast").source == "registry name midway_pico_fast"
