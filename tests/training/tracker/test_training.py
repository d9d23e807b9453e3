"""Training the tracker's network: it learns, resumes exactly, and refuses a folder with other settings."""

import os
import shutil
import signal
from dataclasses import replace

import numpy as np
import pytest
import torch
from collage_files import write_materials
from commands import run_training
from safetensors.torch import load_file

from midway_hub.tracking.points.network import PointNetwork, bundled_network
from midway_hub.training.data.collages.materials import Materials
from midway_hub.training.engine.settings import ConfigurationChangedError
from midway_hub.training.tasks.small_networks import SmallTask
from midway_hub.training.tracker import clips, rollouts
from midway_hub.training.tracker.training import TrackerSettings, train_tracker

SETTINGS = TrackerSettings(clips=4, rounds=3, rollouts=2, points=16, steps=12, batch_size=16, encoder="midway_pico")


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """A finished training on tiny clips: its materials and its folder."""
    folder = tmp_path_factory.mktemp("tracker")
    materials = Materials(**write_materials(folder))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(clips, "SIZE", (64, 96))
        patch.setattr(clips, "FRAMES", 4)
        train_tracker(materials, folder / "out", SETTINGS)
        yield materials, folder / "out"


def roll_out(network, out, seed=0):
    clip, other = (clips.StoredClip.load(out / f"clips/{number}.safetensors") for number in (0, 2))
    return rollouts.roll_out(network, clip, other, 64, np.random.default_rng(seed))


@pytest.mark.whole
def test_training_lowers_the_loss(trained):
    _, out = trained
    torch.manual_seed(0)
    untrained, network = PointNetwork(), PointNetwork()
    network.load_state_dict(load_file(out / "model.safetensors"))
    rollout = roll_out(network, out)
    before, after = (sum(rollouts.losses(each, rollout).values()).item() for each in (untrained, network))
    assert after < 0.95 * before


def interrupt(materials, out, steps, monkeypatch):
    def stop(task, step):
        if step == steps - 2:  # the next step is completed too
            os.kill(os.getpid(), signal.SIGTERM)

    with monkeypatch.context() as patch:
        patch.setattr(SmallTask, "after_update", stop)
        outcome = train_tracker(materials, out, SETTINGS)
    assert (outcome.state, outcome.step) == ("interrupted", steps)
    assert not (out / "model.safetensors").exists()
    return outcome.checkpoint


@pytest.mark.whole
def test_resumes_exactly_within_and_between_rounds(trained, tmp_path, monkeypatch):
    materials, out = trained
    for steps in (17, 24):
        interrupt(materials, tmp_path, steps, monkeypatch)
    train_tracker(materials, tmp_path, SETTINGS)
    assert (tmp_path / "model.safetensors").read_bytes() == (out / "model.safetensors").read_bytes()


@pytest.mark.whole
def test_state_of_an_earlier_release_resumes(trained, tmp_path, monkeypatch):
    materials, out = trained
    checkpoint = interrupt(materials, tmp_path, 2 * SETTINGS.steps, monkeypatch)
    weights = load_file(checkpoint / "network.safetensors")
    network = {name.removeprefix("tracker."): values for name, values in weights.items()}
    optimizer = torch.load(checkpoint / "optimizer.pt")
    torch.save({"network": network, "optimizer": optimizer, "rounds": 2}, tmp_path / "state.pt")
    shutil.rmtree(tmp_path / "checkpoints")
    for name in ("config.yaml", "data.json", "run.json", "metrics.jsonl"):
        (tmp_path / name).unlink()

    assert train_tracker(materials, tmp_path, SETTINGS).step == SETTINGS.steps
    assert (tmp_path / "model.safetensors").read_bytes() == (out / "model.safetensors").read_bytes()


def test_other_settings_are_refused(trained):
    with pytest.raises(ConfigurationChangedError, match="steps"):
        train_tracker(*trained, replace(SETTINGS, steps=13))


def test_a_folder_keeps_its_settings_when_the_defaults_change(trained, tmp_path):
    assert TrackerSettings.for_folder(trained[1]) == SETTINGS
    assert TrackerSettings.for_folder(tmp_path) == TrackerSettings()


def test_points_are_neither_visible_nor_located_after_a_cut(trained, monkeypatch):
    monkeypatch.setattr(rollouts, "CUT", 1.0)
    recorded = [roll_out(bundled_network(torch.device("cpu")), trained[1], seed) for seed in range(3)]
    rollout = rollouts.Rollout.concatenate(recorded)
    elsewhere = rollout.weights == 0
    assert elsewhere.any()
    assert not elsewhere[:, 0].any()
    assert not rollout.visible[elsewhere].any()


def test_the_command_names_a_missing_folder(tmp_path):
    ran = run_training("reproduce-tracker", "--things", tmp_path / "nowhere", "-o", tmp_path / "out")
    assert ran.exit_code == 1
    assert "nowhere" in ran.stderr
    assert not (tmp_path / "out").exists()
