"""The all-pairs cost volume."""

import pytest
import torch

from midway_hub.models.heads.all_pairs.cost_volume import CostVolume
from midway_hub.models.layers.correlation import unit


@pytest.fixture
def source():
    return unit(torch.randn(2, 64, 6, 10, generator=torch.Generator().manual_seed(0)))


def constant_flow(x, y):
    return torch.tensor([x, y], dtype=torch.float32).view(1, 2, 1, 1).expand(2, 2, 6, 10)


def test_one_cell_keeps_its_own_match(source):
    target = source.clone()
    target[..., [1, 4], [2, 9]] = source[..., [4, 1], [9, 2]]
    flow, confidence, *_ = CostVolume(source, target).best_matches()

    expected = torch.zeros_like(flow)
    expected[:, :, 1, 2] = torch.tensor([7.0, 3.0])
    expected[:, :, 4, 9] = torch.tensor([-7.0, -3.0])
    assert torch.equal(flow, expected)
    assert confidence.min() > 0.99


def test_cell_without_a_partner_has_no_confidence(source):
    target = source.clone()
    target[..., 3, 3] = -source[..., 3, 3]
    _, confidence, source_maximum, target_maximum = CostVolume(source, target).best_matches()
    assert confidence[..., 3, 3].max() < 0.5
    assert max(source_maximum[..., 3, 3].max(), target_maximum[..., 3, 3].max()) < 0.6
    assert source_maximum[..., 0, 0].flatten().tolist() == pytest.approx([1, 1], abs=1e-3)


def test_lookup_is_bilinear_and_zero_outside(source):
    candidates = torch.stack([constant_flow(0, 0), constant_flow(0.25, 0), constant_flow(0, 7)], 1)
    still, between, outside = CostVolume(source, source).at(candidates).unbind(1)
    neighbour = (source[..., :-1] * source[..., 1:]).sum(1)
    torch.testing.assert_close(still, torch.ones_like(still))
    torch.testing.assert_close(between[..., :-1], 0.75 + 0.25 * neighbour)
    assert not outside.any()


def test_window_steps_to_the_match(source):
    volume = CostVolume(source, source.roll((1, 3), (2, 3)))
    window, step = volume.around(constant_flow(1, 2), radius=2)
    assert window.shape == (2, 25, 6, 10)
    torch.testing.assert_close(step[..., :5, :7], constant_flow(2, -1)[..., :5, :7], atol=1e-3, rtol=0)
