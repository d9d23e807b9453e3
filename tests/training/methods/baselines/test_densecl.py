"""Tests of DenseCL's losses and modules against reference formulas and worked examples."""

import math

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from small_methods import double, make
from torch import nn

from midway_hub.training.methods.baselines.densecl import FeatureQueue, contrast_loss, match_cells


def test_contrast_loss_matches_reference():
    query, positive, negatives = (F.normalize(double(n, 5, seed=n), dim=1) for n in (3, 4, 6))
    positive = positive[:3]
    terms = []
    for q, k in zip(query, positive, strict=True):
        scores = [math.exp(float(q @ key) / 0.2) for key in (k, *negatives)]
        terms.append(-math.log(scores[0] / sum(scores)))
    assert contrast_loss(query, positive, negatives, 0.2).item() == pytest.approx(np.mean(terms), rel=1e-9)


def test_match_cells_recovers_permutation():
    features = torch.randn(2, 8, 3, 3)
    order = torch.tensor([4, 2, 0, 1, 3, 5, 8, 7, 6])
    moved = 3 * features.flatten(2)[:, :, order].unflatten(2, (3, 3))
    assert torch.equal(match_cells(features, moved), order.argsort().expand(2, -1))


def test_key_encoder_frozen_and_queue_updated():
    method = make("densecl", queue=8, neck={"hidden": 16, "out": 8})
    before = method.network.whole_queue.keys.clone()
    method.network.train()
    sum(method.network({"views": torch.randn(4, 2, 3, 32, 32)}).losses.values()).backward()
    assert all(p.grad is None for p in method.network.teacher_backbone.parameters())
    assert torch.equal(method.network.whole_queue.keys, before)  # not before the step is taken
    method.after_update(0)
    assert (method.network.whole_queue.keys != before).any(dim=1).tolist() == [True] * 4 + [False] * 4
    with pytest.raises(ValueError, match=r"method\.queue=10 .*4 images"):
        make("densecl", queue=10)


def test_dense_mean_precedes_normalisation():
    neck = make("densecl", queue=8).network.neck
    neck.whole, neck.cells = nn.Identity(), nn.Identity()
    whole, cells, mean = neck(torch.tensor([[3.0, 0.0], [0.0, 4.0]]).view(1, 2, 1, 2))  # cells (3, 0) and (0, 4)
    assert cells[0].tolist() == [[1, 0], [0, 1]]
    torch.testing.assert_close(mean, torch.tensor([[0.6, 0.8]]))
    torch.testing.assert_close(whole, mean)


def test_dense_loss_warmup():
    method = make("densecl", queue=8, dense_warmup_steps=1, neck={"hidden": 16, "out": 8})
    batch = {"views": torch.randn(4, 2, 3, 32, 32)}
    assert method.network(batch).losses["cells"] == 0
    method.after_update(0)
    assert method.network(batch).losses["cells"] > 0


def test_queue_is_fifo_across_micro_batches():
    torch.manual_seed(0)
    queue = FeatureQueue(6, 4)
    assert torch.allclose(queue.keys.norm(dim=1), torch.ones(6))
    keys = F.normalize(torch.randn(9, 4), dim=1)
    for step in range(3):
        queue.gather(keys[3 * step : 3 * step + 1])
        queue.gather(keys[3 * step + 1 : 3 * step + 3])
        queue.push()
    assert torch.equal(queue.keys, torch.cat([keys[6:9], keys[3:6]]))
    assert queue.next == 3
    queue.gather(keys[:4])
    with pytest.raises(ValueError, match=r"\(6\).*multiple.*\(4\)"):
        queue.push()
