"""Tests of PooDLe's losses and modules against reference formulas and worked examples."""

import torch

from midway_hub.training.methods.baselines.poodle import crop_and_resize, plan_subcrops


def test_subcrops_do_not_cluster_at_edges():
    plan = plan_subcrops(torch.zeros(40, 2, 64, 128), count=6, area=(0.05, 0.1), aspect=(1, 1), jitter=0.0)
    assert (plan.source[..., 0] >= 63).float().mean() < 0.03
    assert (plan.source[..., 1] >= 127).float().mean() < 0.03


def test_subcrops_follow_flow():
    flow = torch.zeros(2, 2, 64, 96)
    flow[0, 0], flow[0, 1] = 5, -3
    flow[1] = 500
    options = {"count": 6, "area": (0.05, 0.3), "aspect": (3 / 4, 4 / 3)}
    plan = plan_subcrops(flow, **options, jitter=0.0, generator=torch.Generator().manual_seed(0))
    moved = (plan.target - plan.source)[..., :2]
    assert plan.same_frame.tolist() == [[False] * 6, [True] * 6]  # flow of 500 pixels leads nowhere
    edges = torch.stack([plan.target[..., k] - plan.target[..., k + 2] / 2 for k in (0, 1)], dim=-1)
    ends = torch.stack([plan.target[..., k] + plan.target[..., k + 2] / 2 for k in (0, 1)], dim=-1)
    whole = (edges[0] > 0).all(-1) & (ends[0] < torch.tensor([64.0, 96.0])).all(-1)  # not clipped
    assert whole.any()
    assert ((moved[0, whole] - torch.tensor([-3.0, 5.0])).abs() <= 0.51).all()
    assert (edges >= -1e-4).all()
    assert (ends <= torch.tensor([64.0, 96.0]) + 1e-4).all()
    areas = plan.source[..., 2] * plan.source[..., 3] / (64 * 96)
    assert ((areas > 0.049) & (areas < 0.301)).all()
    larger = plan.target[..., 2] * plan.target[..., 3] / (64 * 96)
    assert (larger[0, whole] >= areas[0, whole] - 1e-4).all()
    assert len({tuple(box) for box in plan.source[0, :, :2].tolist()}) == 6


def test_crop_and_resize_pads_with_zeros():
    images = torch.randn(1, 2, 16, 16)
    found = crop_and_resize(images, torch.tensor([[[8.0, 4.0, 8.0, 8.0], [16.0, 16.0, 8.0, 8.0]]]), 8)
    torch.testing.assert_close(found[0], images[0, :, 4:12, 0:8], atol=1e-5, rtol=0)
    assert (found[1, :, 4:, 4:] == 0).all()
