"""The projection that follows the teacher."""

import pytest
import torch

from midway_hub.models.dynamics.projected import FeatureProjection
from midway_hub.training.methods.running_projection import RunningStatistics


def fitted(tokens, micro_batch, **options):
    statistics = RunningStatistics(17, 6)
    projection = FeatureProjection(6, 4, 4)
    for _ in range(2):
        statistics.observe(torch.full_like(tokens, torch.nan))
        statistics.discard()
        for part in tokens.split(micro_batch):
            statistics.observe(part)
        statistics.update(projection, momentum=0.0, **options)
    return projection


def test_it_whitens_however_the_batch_is_divided():
    tokens = torch.randn(200, 17, 6) @ (torch.eye(6) + 0.3) + 3 * torch.randn(17, 6)
    projection = fitted(tokens, 200)
    features = projection(tokens, (4, 4))[:, 1:]
    torch.testing.assert_close(features.flatten(0, 1).T.cov(), torch.eye(4), atol=0.05, rtol=0)
    assert features.mean(0).abs().max() < 0.15
    torch.testing.assert_close(fitted(tokens, 70).state_dict(), projection.state_dict(), atol=1e-4, rtol=1e-4)


def test_a_floor_keeps_weak_components_weak():
    tokens = torch.randn(400, 17, 6) * torch.tensor([3, 0.1, 0.1, 0.1, 0.1, 0.1])
    strong, weak = fitted(tokens, 400, floor=1).weight.diagonal()[:2]
    assert float(weak / strong) == pytest.approx(((9 + 1.5) / 1.5) ** 0.5, rel=0.02)
