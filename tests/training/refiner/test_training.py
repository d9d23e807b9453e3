"""Training the mask refiner: its windows and examples are consistent, and the run learns and resumes exactly."""

import os
import signal
from dataclasses import replace

import numpy as np
import pytest
import torch
from collage_files import write_materials
from commands import run_training
from PIL import Image
from safetensors.torch import load_file

from midway_hub.tracking.objects.refiner_network import RefinerNetwork
from midway_hub.training.engine.settings import ConfigurationChangedError
from midway_hub.training.refiner.examples import MIN_OVERLAP, RefinerExamples, overlap
from midway_hub.training.refiner.training import RefinerSettings, train_refiner
from midway_hub.training.refiner.windows import StoredWindow, Things
from midway_hub.training.runs.run import last_values
from midway_hub.training.tasks.small_networks import SmallTask

SETTINGS = RefinerSettings(windows=6, held_out_windows=2, steps=30, batch_size=2)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A finished training on two images of an ellipse: their folders, and the run's."""
    folder = tmp_path_factory.mktemp("refiner")
    things = write_materials(folder)["things"]
    for file in (things / "images").iterdir():
        is_thing = np.array(Image.open(things / "labels" / file.name))[..., None] < 255
        Image.fromarray(np.where(is_thing, np.uint8([250, 20, 20]), np.array(Image.open(file)) // 2)).save(file)
    assert train_refiner([things], folder / "out", SETTINGS).state == "finished"
    return [things], folder / "out"


@pytest.mark.whole
def test_masks_of_a_window_lie_on_its_things(trained):
    windows = [*map(StoredWindow.load, (trained[1] / "windows").iterdir())]
    assert any(len(window.things) > 1 for window in windows)  # a pasted neighbour
    for window in windows:
        assert window.things.sum(0).max() <= 260  # they do not overlap, apart from rounding
        is_red = window.pixels[0].int() - window.pixels[1] > 100
        assert is_red[(window.things.amax(0) > 128) & (window.lines == 0)].float().mean() > 0.85


@pytest.mark.whole
def test_examples_are_rough_but_recognisable(trained):
    examples = RefinerExamples(sorted((trained[1] / "windows").iterdir()), {})
    drawn = [examples.example(number % len(examples), np.random.default_rng(number)) for number in range(40)]
    overlaps = [float(overlap(torch.tensor(each["masks"]), torch.tensor(each["truth"]))) for each in drawn]
    assert min(overlaps) > MIN_OVERLAP - 0.1
    assert 0.6 < np.mean(overlaps) < 0.85
    assert {float(each["is_tracked"]) for each in drawn} == {0, 1}


@pytest.mark.whole
def test_training_improves_held_out_masks(trained):
    RefinerNetwork().load_state_dict(load_file(trained[1] / "model.safetensors"))
    scores = last_values(trained[1], "held_out/")
    assert scores["refined_j"] > scores["rough_j"]


@pytest.mark.whole
def test_interrupted_training_resumes_exactly(trained, tmp_path, monkeypatch):
    def interrupt_encoding(what, done, total):
        if done == 3:
            raise KeyboardInterrupt

    folders, out = trained
    with pytest.raises(KeyboardInterrupt):
        train_refiner(folders, tmp_path, SETTINGS, progress=interrupt_encoding)
    with monkeypatch.context() as patch:
        patch.setattr(SmallTask, "after_update", lambda _, step: step == 9 and os.kill(os.getpid(), signal.SIGTERM))
        assert train_refiner(folders, tmp_path, SETTINGS).state == "interrupted"
    assert not (tmp_path / "model.safetensors").exists()

    train_refiner(folders, tmp_path, SETTINGS)
    assert (tmp_path / "model.safetensors").read_bytes() == (out / "model.safetensors").read_bytes()


@pytest.mark.whole
@pytest.mark.parametrize("name", ["model.safetensors", "config.yaml"])
def test_other_settings_and_foreign_files_are_refused(trained, tmp_path, name):
    with pytest.raises(ConfigurationChangedError, match="steps"):
        train_refiner(*trained, replace(SETTINGS, steps=31))

    (tmp_path / name).write_text("mine")
    with pytest.raises(FileExistsError, match=name):
        train_refiner(trained[0], tmp_path, SETTINGS)
    assert [file.read_text() for file in tmp_path.iterdir()] == ["mine"]


def test_images_without_things_are_refused(tmp_path):
    Image.new("L", (64, 64), 100).save(tmp_path / "stuff.png")
    with pytest.raises(ValueError, match="80"):
        Things([(tmp_path / "image.jpg", tmp_path / "stuff.png")])


def test_the_command_names_a_missing_folder(tmp_path):
    ran = run_training("reproduce-refiner", "--data", tmp_path / "nowhere", "-o", tmp_path / "out")
    assert ran.exit_code == 1
    assert "nowhere" in ran.stderr
    assert not (tmp_path / "out").exists()
