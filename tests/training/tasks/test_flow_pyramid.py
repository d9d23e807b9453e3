"""Training the pyramid head: the multiscale loss, Muon, reused examples, and distillation on real videos."""

import copy

import numpy as np
import pytest
import torch
from small_scenes import SHIFTING

import midway_hub as mh
from midway_hub import MidwayNetwork, sample_clip
from midway_hub.models.layers.flow import warp
from midway_hub.training.methods.optimization import Muon
from midway_hub.training.tasks.data import FlowData
from midway_hub.training.tasks.supervised_losses import multiscale_robust


def test_multiscale_loss_uses_valid_pixels():
    flow, valid = torch.full((1, 2, 16, 24), 8.0), torch.ones(1, 16, 24, dtype=torch.bool)
    flow[..., :8], valid[..., 8:, :], flow[..., 8:, 8:] = torch.nan, False, 99
    estimates = [torch.full((1, 2, 2, 3), 0.5), torch.full((1, 2, 4, 6), 2.0)]
    loss = multiscale_robust(estimates, flow, valid, gamma=0.5, max_flow=400, weights=None)
    assert loss.item() == pytest.approx(0.5 * 8.05**0.7 + 0.05**0.7)


def test_muon_orthogonalises_and_resumes_exactly():
    def step(layer, optimizer, gradient):
        layer.weight.grad, layer.bias.grad = gradient.diag(), gradient.clone()
        optimizer.step()

    layer, gradient = torch.nn.Linear(25, 25), torch.linspace(1, 20, 25)
    optimizer, before = Muon(layer.parameters(), lr=1.0, weight_decay=0), copy.deepcopy(layer)
    step(layer, optimizer, gradient)
    torch.testing.assert_close(before.weight - layer.weight, torch.eye(25), atol=0.35, rtol=0)
    torch.testing.assert_close(before.bias - layer.bias, torch.ones(25))
    other = copy.deepcopy(layer)
    resumed = Muon(other.parameters())
    resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    step(layer, optimizer, -gradient.flip(0))
    step(other, resumed, -gradient.flip(0))
    assert all(map(torch.equal, layer.parameters(), other.parameters(), strict=True))


@pytest.mark.whole
def test_reused_examples_are_correct_and_reproducible():
    data = FlowData(world=SHIFTING, reuse=True)
    examples, motions = data.examples(), set()
    for visit in range(24):
        found, fresh = (each.example(visit % 3, np.random.default_rng(visit)) for each in (examples, data.examples()))
        np.testing.assert_equal(found, fresh)
        source, target, flow = (torch.tensor(found[name])[None].float() for name in ("source", "target", "flow"))
        assert (warp(target, flow) - source).abs().numpy()[..., ~found["occluded"]].mean() < 1
        motions.add(tuple(found["flow"][:, 0, 0].round()))
    assert len(motions) > 3


@pytest.mark.whole
@pytest.mark.parametrize(("max_scale", "counts"), [(0.1, False), (17, True)])
def test_teacher_labels_confident_pixels(max_scale, counts):
    data = FlowData(world=SHIFTING, teacher={"videos": sample_clip(), "share": 1, "max_scale": max_scale})
    found = data.examples().example(5, np.random.default_rng(0))
    frames = [found[name].transpose(1, 2, 0) for name in ("source", "target")]
    expected = mh.flow(*frames, model=MidwayNetwork.from_pretrained("midway_pico")).flow
    assert np.abs(found["flow"].transpose(1, 2, 0) - expected).mean() < 0.01
    assert (found["valid"] == counts).all()
