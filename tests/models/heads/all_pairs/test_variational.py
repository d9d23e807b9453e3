"""The Gauss-Newton step of variational flow."""

import pytest
import torch

from midway_hub.models.heads.all_pairs import variational
from midway_hub.models.heads.all_pairs.variational import brightness_moments, solve_flow
from midway_hub.models.layers.flow import places


def texture(shift_x=0.0, shift_y=0.0):
    x, y = (places(torch.empty(1, 1, 48, 64)) - torch.tensor([shift_x, shift_y]).view(2, 1, 1)).split(1, 1)
    return (0.4 * x + 0.1 * y).sin() + (0.35 * y - 0.15 * x).cos()


@pytest.fixture
def converging(monkeypatch):
    monkeypatch.setattr(variational, "JACOBI_ITERATIONS", 300)


@pytest.mark.usefixtures("converging")
@pytest.mark.parametrize("brightness", [0.0, 0.7])
def test_finds_a_subpixel_shift(brightness):
    flow = torch.zeros(1, 2, 12, 16)
    moments, _ = brightness_moments(texture(), texture(0.3, -0.2) + brightness, flow, cell=4)
    weights = torch.full_like(flow, 0.01)
    pixels = solve_flow(flow, moments[:, :5], flow, 1e-4 * weights[:, :1], weights)
    assert (pixels[0, :, 3:-3, 3:-3] - torch.tensor([0.3, -0.2]).view(2, 1, 1)).abs().max() < 0.02


@pytest.mark.usefixtures("converging")
def test_plain_cells_follow_textured_ones_up_to_a_boundary():
    flow = torch.zeros(1, 2, 1, 6)
    data = torch.zeros(1, 5, 1, 6)
    data[0, :, 0, 0] = torch.tensor([1.0, 0, 1, -2, 0])  # the first cell moves 2 to the right
    edges = torch.ones(1, 2, 1, 6)
    edges[0, 0, 0, 2] = 0
    solved = solve_flow(flow, data, flow, torch.full((1, 1, 1, 6), 1e-4), edges)
    assert solved[0, 0, 0].tolist() == pytest.approx([2, 2, 2, 0, 0, 0], abs=0.01)


def test_without_data_and_edges_the_proposal_wins():
    flow, proposal = torch.randn(2, 1, 2, 3, 4)
    solved = solve_flow(flow, torch.zeros(1, 5, 3, 4), proposal, torch.ones(1, 1, 3, 4), torch.zeros_like(flow))
    torch.testing.assert_close(solved, flow + proposal)
