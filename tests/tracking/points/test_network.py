"""The network that chooses among the candidates of a tracked point."""

import torch

from midway_hub.tracking.points.candidates import CANDIDATE_CUES, CANDIDATES, POINT_CUES
from midway_hub.tracking.points.network import MEMORY_DIM, UnfusedGRUCell, bundled_network


def test_unfused_cell_matches_torch():
    cell = UnfusedGRUCell(5, 7)
    inputs = torch.randn(3, 5), torch.randn(3, 7)
    torch.testing.assert_close(cell(*inputs), torch.nn.GRUCell.forward(cell, *inputs))


def test_invalid_candidates_are_ignored():
    candidates = 20 * torch.randn(4, len(CANDIDATES), 2)
    valid = torch.eye(4, len(CANDIDATES), dtype=torch.bool)
    cues = torch.randn(4, len(CANDIDATES), CANDIDATE_CUES), torch.randn(4, POINT_CUES)
    decision = bundled_network(torch.device("cpu"))(candidates, valid, *cues, torch.zeros(4, MEMORY_DIM))
    torch.testing.assert_close(decision.positions, candidates[valid])
