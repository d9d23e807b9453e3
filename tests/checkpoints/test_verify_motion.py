"""`verify --motion`, which is the test of the authors' real files."""

import pytest
import torch
from tiny_networks import make_minimal_net

from midway_hub import MidwayNetwork
from midway_hub.checkpoints.verify import verify
from midway_hub.hub import WeightsAccessError, WeightsNotFoundError, WeightsUnavailableError
from midway_hub.registry import COMPLETED

CHECKS = ("keys", "prediction", "reversed latents")


def results(name):
    passed = {check.name: check.passed for check in verify(name, motion=True)}
    return [passed[check] for check in CHECKS]


@pytest.mark.slow
@pytest.mark.parametrize("name", COMPLETED.values())
def test_authors_file(name):
    try:
        assert results(name) == [True, True, True]
    except WeightsAccessError, WeightsNotFoundError, WeightsUnavailableError:
        pytest.skip("the authors' files cannot be downloaded")


@pytest.mark.whole
def test_trained_dynamics_pass():
    assert results("midway_dino_s16") == [True, True, True]


def test_random_weights_fail(tmp_path):
    make_minimal_net().save_pretrained(tmp_path)
    assert results(tmp_path) == [True, False, False]


@pytest.mark.slow
def test_random_dynamics_on_a_trained_encoder_fail(tmp_path):
    trained = MidwayNetwork.from_pretrained("midway_dino_s16")
    random = MidwayNetwork(trained.config)
    with torch.no_grad():
        for name, parameter in trained.dynamics.named_parameters():
            parameter.copy_(random.dynamics.get_parameter(name))
    trained.save_pretrained(tmp_path)
    assert results(tmp_path)[2] is False
