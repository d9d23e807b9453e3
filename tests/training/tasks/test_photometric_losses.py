"""The losses of unsupervised flow."""

import math

import numpy as np
import pytest
import torch

from midway_hub.training.tasks.photometric_losses import census_distance, photometric, smoothness


def frames(seed=0, size=(24, 32)):
    return torch.rand(1, 3, *size, generator=torch.Generator().manual_seed(seed))


@pytest.mark.whole
def test_gradients_of_the_census_are_those_of_its_values():
    one, other = (torch.rand(1, 3, 4, 5, dtype=torch.float64).requires_grad_() for _ in range(2))
    assert torch.autograd.gradcheck(census_distance, (one / 50, other / 50), atol=1e-5)


def test_the_census_is_that_of_its_formula():
    one, other = frames(0).double(), frames(1).double()
    weights = np.array([0.2989, 0.587, 0.114])
    grey = [255 * np.tensordot(weights, each[0].numpy(), 1) for each in (one, other)]
    y, x, total = 10, 12, 0.0
    for down in range(-3, 4):
        for right in range(-3, 4):
            differences = [each[y + down, x + right] - each[y, x] for each in grey]
            soft = [d / np.sqrt(0.81 + d * d) for d in differences]
            squared = (soft[0] - soft[1]) ** 2
            total += squared / (0.1 + squared)
    assert float(census_distance(one, other)[0, 0, y, x]) == pytest.approx(total, rel=1e-6)


def test_brightness_and_contrast_hardly_count():
    one = frames()
    changed = census_distance(one, 0.5 + 0.4 * one)[..., 3:-3, 3:-3].mean()
    assert changed < 0.05 * census_distance(one, frames(1))[..., 3:-3, 3:-3].mean()
    assert census_distance(one, one).abs().max() == 0


def test_occluded_pixels_and_the_border_do_not_count():
    one, other, flow = frames(0), frames(1), torch.zeros(1, 2, 24, 32)
    visible = torch.ones(1, 24, 32, dtype=torch.bool)
    visible[:, :, 16:] = False
    spoiled = other.clone()
    spoiled[..., 20:] = 0  # beyond what a census of a visible pixel sees
    assert torch.equal(photometric(one, other, flow, visible), photometric(one, spoiled, flow, visible))
    assert photometric(one, other, flow, torch.zeros_like(visible)) == 0


def test_the_right_flow_explains_a_shift_better_than_any_other():
    whole = frames(size=(40, 60))
    source, target = whole[..., 8:32, 8:40], whole[..., 6:30, 5:37]
    visible = torch.ones(1, 24, 32, dtype=torch.bool)
    errors = {
        shift: float(photometric(source, target, torch.tensor(shift).view(1, 2, 1, 1).expand(1, 2, 24, 32), visible))
        for shift in ((3.0, 2.0), (0.0, 0.0), (2.0, 2.0), (3.5, 2.0))
    }
    assert min(errors, key=errors.get) == (3.0, 2.0)


def test_smoothness_is_the_mean_length_of_changes_where_the_picture_has_no_edges():
    source = torch.zeros(1, 3, 1, 4, dtype=torch.float64)
    source[..., 3:] = 0.01  # an edge: e^(-150 * 0.01) of the last change counts
    flow = torch.zeros(1, 2, 1, 4, dtype=torch.float64)
    flow[0, 0, 0] = torch.tensor([0, 0.05, 0.05, 0.35], dtype=torch.float64)
    flow.requires_grad_()
    found = smoothness(source.expand(-1, -1, 2, -1), flow.expand(-1, -1, 2, -1), order=1)
    along_x = [math.hypot(0.05, 0.001), 0.001, math.exp(-1.5) * math.hypot(0.3, 0.001)]
    along_y = 0.001
    still = (2 + math.exp(-1.5)) * 0.001
    assert found.item() == pytest.approx(((sum(along_x) + still) / 6 + along_y) / 2, rel=1e-9)
    found.backward()
    assert flow.grad[0, 0, 0, 0].item() == pytest.approx(-1 / 12, rel=1e-3)  # the same pull as of any longer change


def test_affine_flow_is_smooth_to_the_second_order_alone():
    y, x = torch.meshgrid(torch.arange(24.0), torch.arange(32.0), indexing="ij")
    affine = torch.stack([0.5 * x - 0.25 * y, 0.1 * y])[None]
    grey = torch.full((1, 3, 24, 32), 0.5)
    rest = 0.001
    assert float(smoothness(grey, affine, order=2)) == pytest.approx(rest, rel=0.01)
    assert float(smoothness(grey, affine, order=1)) > 2 * rest
    step = torch.zeros(1, 2, 24, 32)
    step[..., 16:] = 4
    edge = grey.clone()
    edge[..., 16:] = 1
    assert smoothness(edge, step, order=1) < smoothness(grey, step, order=1)
    with pytest.raises(ValueError, match="1 or 2, got 3"):
        smoothness(grey, affine, order=3)
