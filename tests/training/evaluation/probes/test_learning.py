"""The metrics that tell whether a run is learning, and their warnings."""

import pytest
import torch

from midway_hub.training.evaluation.probes.learning import ERROR, SPREAD, find_failures, measure_learning
from midway_hub.training.methods import all_methods
from midway_hub.training.runs.pretraining import make_trainable
from midway_hub.training.runs.pretraining_config import load_config, make_plan


def method_of(name):
    config = load_config(f"small/{name}")
    method, _ = make_trainable(config, make_plan(config, items=1, world_size=1))
    method.network.eval()
    return method


@pytest.fixture
def batches():
    generator = torch.Generator().manual_seed(0)
    return [{"frames": torch.randn(2, 2, 3, 64, 64, generator=generator)} for _ in range(2)]


@pytest.mark.parametrize("name", sorted(all_methods()))
def test_every_method_is_measured(name, batches):
    method = method_of(name)
    metrics = measure_learning(method, batches)
    assert metrics.keys() == ({ERROR, SPREAD} if method.readable.config.dynamics else {SPREAD})
    assert 0 < metrics[SPREAD] <= 1


def test_features_of_position_alone_have_no_spread(batches):
    method = method_of("midway")
    assert measure_learning(method, batches)[SPREAD] > 0.3
    torch.nn.init.zeros_(method.readable.student.patch_embed.proj.weight)
    assert measure_learning(method, batches)[SPREAD] < 1e-4


def test_copying_has_an_error_of_one(batches, monkeypatch):
    method = method_of("latent_dynamics")
    for level in method.readable.dynamics.levels.values():
        monkeypatch.setattr(level, "refine_source", lambda lateral, higher: lateral)
        monkeypatch.setattr(level, "predict", lambda motion, source: source)
    assert measure_learning(method, batches)[ERROR] == pytest.approx(1)


@pytest.mark.parametrize(
    ("error", "spread", "warmed_up", "expected"),
    [
        (0.6, 0.7, True, set()),
        (1.4, 0.7, False, set()),
        (1.0, 0.7, True, {"copying"}),
        (0.6, 0.1, False, {"collapse"}),
        (9.0, 0.1, True, {"collapse", "copying"}),
    ],
)
def test_failures(error, spread, warmed_up, expected):
    assert find_failures({ERROR: error, SPREAD: spread}, {SPREAD: 0.8}, warmed_up=warmed_up).keys() == expected
