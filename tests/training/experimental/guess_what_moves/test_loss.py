"""The distance of flow from the motions of regions."""

import pytest
import torch

from midway_hub.training.experimental.guess_what_moves.loss import (
    FLOW_NOISE,
    motion_distances,
    motion_loss,
    moving_cells,
)

HEIGHT, WIDTH = 16, 24


def box(left=6):
    mask = torch.zeros(1, HEIGHT, WIDTH, dtype=torch.bool)
    mask[:, 4:12, left : left + 8] = True
    return mask


def camera_flow():
    y, x = torch.meshgrid(torch.linspace(-1, 1, HEIGHT), torch.linspace(-1, 1, WIDTH), indexing="ij")
    return torch.stack([5 + 2 * x + x * y, y * y - x])[None]


def regions_of(mask):
    return torch.stack([~mask, mask], dim=1).float()


def test_each_region_has_its_own_motion():
    flow = camera_flow() + 3 * box()
    distances = motion_distances(flow, regions_of(box()), refits=0)
    assert distances[:, 0][~box()].max() == pytest.approx(FLOW_NOISE, abs=0.01)
    assert distances[:, 0][box()].mean() == pytest.approx(3, abs=0.01)
    assert distances[:, 1][box()].max() == pytest.approx(FLOW_NOISE, abs=0.01)


def test_loss_prefers_the_true_outline():
    flow = camera_flow() + 3 * box()
    right, shifted, far = (motion_loss(flow, regions_of(box(left))) for left in (6, 8, 16))
    assert right < 0.2 < shifted < far


def test_loss_is_the_same_for_transposed_maps():
    flow = camera_flow() + 3 * box()
    regions = regions_of(box(8))
    torch.testing.assert_close(motion_loss(flow.mT, regions.mT), motion_loss(flow, regions))


def test_empty_region_and_zero_flow_have_a_finite_gradient():
    regions = regions_of(torch.zeros_like(box())).requires_grad_()
    loss = motion_loss(torch.zeros(1, 2, HEIGHT, WIDTH), regions)
    loss.backward()
    assert loss.item() == pytest.approx(1)
    assert regions.grad.isfinite().all()


def test_moving_cells_ignore_the_camera():
    assert not moving_cells(camera_flow()).any()
    assert torch.equal(moving_cells(camera_flow() + 3 * box()), box())
