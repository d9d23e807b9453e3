"""A run whose export would lose a plugin's change stops before it trains; and what messages advise about runs."""

import pytest
import torch
from torch import nn
from training_runs import SHALLOW, command

from midway_hub import MidwayNetwork
from midway_hub._utils.plugins import VARIABLE
from midway_hub.models.dynamics.attention import GatingUnit
from midway_hub.training.methods.midway import Midway
from midway_hub.training.report.export_check import check_exportable
from midway_hub.training.runs.pretraining import Pretraining
from midway_hub.training.runs.pretraining_config import load_config

SHORT = ("steps=2", "data.workers=0", *SHALLOW, "data.world={size: [32, 32], textures: {tiles: 4, tile_size: 64}}")
GATED = (*SHORT, "model.predictor_depth=2")
STOCK_FORWARD = GatingUnit.forward


class ClampedGate(GatingUnit):
    """Equal to the stock gate until training has closed it."""

    def forward(self, x):
        return super().forward(x).clamp(min=1e-6)


def level(net):
    return next(iter(net.dynamics.levels.values()))


def replace_gate(net):
    level(net).gates[0] = ClampedGate(level(net).gates[0].mlp.fc1.in_features)


CHANGES = {
    "gate": (replace_gate, "gates.0"),
    "activation": (lambda net: setattr(net.student.blocks[0].mlp, "act", nn.Tanh()), "student"),
    "constant": (lambda net: setattr(level(net).gates[0], "OPEN", 0.0), "predictions"),
    "hook": (lambda net: net.teacher.blocks[0].register_forward_hook(lambda *call: call[2].flip(1)), "features"),
    "more weights": (lambda net: level(net).gates.append(nn.Linear(2, 2)), "gates.1.weight"),
}


@pytest.fixture
def method(monkeypatch):
    """Midway, with this module as a plugin."""
    monkeypatch.setenv(VARIABLE, __name__)
    return Pretraining.rebuild(load_config("small/midway", GATED).to_dict())


@pytest.mark.parametrize("name", CHANGES)
def test_changed_network_is_refused(name, method):
    change, cause = CHANGES[name]
    change(method.network.model)
    with pytest.raises(ValueError, match=cause):
        check_exportable(method)


def test_patched_class_is_refused(method, monkeypatch):
    monkeypatch.setattr(GatingUnit, "forward", lambda gate, x: STOCK_FORWARD(gate, x) ** 2)
    with pytest.raises(ValueError, match=r"gates\.0"):
        check_exportable(method)


def test_other_weights_and_observers_pass_unchanged(method):
    network = method.network.train()
    nn.init.normal_(level(network.model).gates[0].mlp.fc2.bias)
    network.model.student.blocks[0].register_forward_hook(lambda *_: None)
    modes, random_state = [module.training for module in network.modules()], torch.get_rng_state()
    check_exportable(method)
    assert [module.training for module in network.modules()] == modes
    assert torch.equal(torch.get_rng_state(), random_state)


@pytest.mark.whole
def test_run_stops_before_its_first_step(tmp_path, monkeypatch):
    make_network = Midway.make_network

    def with_own_gate(method, model):
        network = make_network(method, model)
        replace_gate(network.model)
        return network

    monkeypatch.setenv(VARIABLE, __name__)
    monkeypatch.setattr(Midway, "make_network", with_own_gate)
    code, _, errors = command("pretrain", "small/midway", *GATED, "-o", tmp_path / "run")
    assert code != 0
    assert "gates.0" in errors
    assert not (tmp_path / "run/metrics.jsonl").exists()


@pytest.mark.parametrize("is_finished", [True, False])
def test_run_directory_advises_its_export(is_finished, tmp_path):
    for name in ("config.yaml", "run.json"):
        (tmp_path / name).write_text("{}", encoding="utf-8")
    if is_finished:
        (tmp_path / "export").mkdir()
    with pytest.raises(OSError, match="export") as refusal:
        MidwayNetwork.from_pretrained(tmp_path)
    assert str(tmp_path / "export") in str(refusal.value)
    assert ("train export" in str(refusal.value)) != is_finished
