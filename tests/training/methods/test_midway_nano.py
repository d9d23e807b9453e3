"""What the settings and messages say about the first steps of `nano/midway`."""

import json

import pytest
import torch
from training_runs import command, without_plots

from midway_hub.training.methods import extra_losses
from midway_hub.training.runs.pretraining import Pretraining
from midway_hub.training.runs.pretraining_config import load_config


@pytest.mark.parametrize(("gate", "passed"), [(4.0, 0.12), (10.0, 0.98)])
def test_local_attention_lowers_the_first_gate(gate, passed):
    config = load_config("nano/midway", ["data.source=synthetic", "frame_cache=null", f"method.initial.gate={gate}"])
    net = Pretraining.rebuild(config.to_dict()).network.model
    for level in net.dynamics.levels.values():
        tokens = torch.randn(1, 4, level.gates[0].mlp.fc1.in_features)
        assert level.gates[0](tokens).mean().item() == pytest.approx(passed, abs=0.02)


@pytest.mark.whole
def test_run_within_its_detached_steps_names_the_setting(tmp_path, monkeypatch):
    monkeypatch.setattr(extra_losses, "_losses", {})

    @extra_losses.register_loss
    def small_tokens(step):
        return sum(tokens.square().mean() for tokens in step.student_tokens.values())

    data = "data={source: synthetic, workers: 0, visits_per_step: 2, world: {textures: {tiles: 4, tile_size: 64}}}"
    with without_plots():
        code, _, errors = command(
            "pretrain",
            "nano/midway",
            data,
            "frame_cache=null",
            "steps=1",
            "method.extra_losses.small_tokens=1",
            "-o",
            tmp_path,
        )
    assert code == 0, errors
    (incident,) = json.loads((tmp_path / "run.json").read_text())["incidents"]
    assert "method.shift_only_steps" in incident["warning"]
