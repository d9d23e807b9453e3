"""Training the all-pairs head: pixel weights, the loss on motion latents, and `start.head`."""

from dataclasses import replace

import pytest
import torch
from small_heads import ALL_PAIRS
from tiny_networks import WARPING

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.heads.base import head_config
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.tasks.base import StartSettings, starting_network
from midway_hub.training.tasks.flow import FlowSettings, FlowTask

LENGTH = RunLength(2, 2, 2, 2)


def network(**head):
    torch.manual_seed(0)
    return MidwayNetwork(MidwayConfig(**WARPING, flow_head=ALL_PAIRS | head))


def batch(**more):
    source, target = torch.randn(2, 1, 3, 32, 64, generator=torch.Generator().manual_seed(0))
    flow = torch.tensor([4.0, -2.0]).view(1, 2, 1, 1).repeat(1, 1, 32, 64)
    return {"source": source, "target": target, "flow": flow, "valid": torch.ones(1, 32, 64) > 0, **more}


@pytest.mark.whole
def test_pixel_weights_scale_the_losses():
    task = FlowTask(network(dynamics=True), FlowSettings(latent_weight=1), LENGTH).network.eval()
    plain = task(batch()).losses
    weighted = task(batch(weight=torch.full((1, 32, 64), 3.0))).losses
    for name in ("flow", "matching", "latents"):
        torch.testing.assert_close(weighted[name], 3 * plain[name])


@pytest.mark.whole
def test_latent_loss_is_minimal_at_ground_truth(monkeypatch):
    net = network(dynamics=True)
    task = FlowTask(net, FlowSettings(latent_weight=1), LENGTH).network.eval()
    forward = net.dynamics.forward

    def loss(x, y):
        latents = (torch.tensor([x, y, 0, 0]).expand(1, 16, 4),)
        monkeypatch.setattr(net.dynamics, "forward", lambda *inputs: replace(forward(*inputs), latents=latents))
        return task(batch()).losses["latents"].item()

    assert loss(0.5, -0.25) == pytest.approx(0.05**0.7)  # patches of 8 pixels
    assert loss(-0.25, 0.5) > 1


@pytest.mark.whole
def test_subpatch_matching_prefers_the_true_direction():
    task = FlowTask(network(dynamics=True), FlowSettings(latent_weight=1), LENGTH).network.eval()
    source = batch()["source"]
    pair = batch(target=source.roll(8, 3))
    right, left = (torch.tensor([x, 0.0]).view(1, 2, 1, 1).expand(1, 2, 32, 64) for x in (8.0, -8.0))
    losses = [task(pair | {"flow": flow}).losses["subpatch_matching"] for flow in (right, left)]
    assert losses[0] < 0.5 * losses[1]


def test_dynamics_are_trained_except_positions():
    net = network(dynamics=True)
    FlowTask(net, FlowSettings(latent_weight=1, dynamics_weight=1), LENGTH)
    frozen = {name.split(".")[0] for name, weight in net.dynamics.named_parameters() if not weight.requires_grad}
    assert frozen == {"positions"}
    assert all(weight.requires_grad for weight in net.flow_head.parameters())


def test_latent_weight_needs_warping_dynamics():
    with pytest.raises(ValueError, match=r"latent_weight=0\.5"):
        FlowTask(network(), FlowSettings(latent_weight=0.5), LENGTH)


@pytest.mark.whole
def test_start_head_comes_from_another_checkpoint(tmp_path):
    body = MidwayNetwork(MidwayConfig(**WARPING))
    body.save_pretrained(tmp_path / "body")
    donor = network()
    donor.save_head("flow", tmp_path / "head")

    start = StartSettings(weights=str(tmp_path / "body"), head=str(tmp_path / "head"))
    wanted = {"kind": "all_pairs", "dynamics": True}
    net = starting_network(start, head_config("flow", wanted), which="flow_head", seed=1, named=wanted)
    torch.testing.assert_close(net.dynamics.state_dict(), body.dynamics.state_dict())
    assert net.flow_head.tokens is not None
    for name, weight in donor.flow_head.state_dict().items():
        assert torch.equal(net.flow_head.state_dict()[name], weight)
