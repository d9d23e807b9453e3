"""Losses that do not train what they seem to."""

import pytest
import torch
from torch import nn

from midway_hub.training.engine.gradients import check_gradients, refuse_own_layers


@pytest.mark.parametrize(
    ("loss", "count"),
    [
        (lambda x: x.square().mean(), 0),
        (lambda x: nn.Linear(2, 7).requires_grad_(False)(x).mean(), 0),
        (lambda x: x.detach().mean(), 1),
        (lambda x: x.argmax().float(), 1),
        (lambda x: torch.tensor(x.mean().item(), requires_grad=True), 1),
        (lambda x: nn.Linear(2, 7)(x).mean(), 1),
        (lambda x: x.mean() * torch.ones((), requires_grad=True), 1),
        (lambda x: nn.Linear(2, 7)(x.detach()).mean(), 2),
    ],
    ids=["trains", "fixed layer", "detach", "argmax", "item", "own layer", "own scale", "only its own layer"],
)
def test_warnings(loss, count):
    network = nn.Linear(3, 2)
    outputs = network(torch.ones(4, 3))
    warnings = list(check_gradients({"main": outputs.sum(), "my_term": loss(outputs)}, network.parameters()))
    assert len(warnings) == count
    assert all("my_term" in warning for warning in warnings)


def test_own_layer_stops_a_new_run():
    network = nn.Linear(3, 2)
    loss = nn.Linear(2, 7)(network(torch.ones(4, 3))).mean()
    with pytest.raises(ValueError, match=r"my_term.*\(7, 2\)"):
        refuse_own_layers({"my_term": loss}, network.parameters())
