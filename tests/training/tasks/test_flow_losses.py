"""Supervised flow losses, compared with per-pixel float64 versions of the CroCo v2 and RAFT formulas."""

import math

import pytest
import torch

from midway_hub.training.tasks.supervised_losses import bounded_laplacian, sequence_l1

B, H, W = 2, 3, 5


def sigmoid(x):
    return 1 / (1 + math.exp(-x))


def written_bounded(error, s, a=0.25, b=4.0):
    d = (b - a) * sigmoid(s) + a
    return error / d + math.log(d)


def l1(estimate, flow, valid, **options):
    return sequence_l1([estimate[:, :2]], flow, valid, **options)


LOSSES = {"bounded_laplacian": bounded_laplacian, "l1": l1}
FORMULAS = {"bounded_laplacian": written_bounded, "l1": lambda error, s: error}


def written_out(name, estimate, flow, valid, max_flow=10_000.0):
    """Mean of the formula over the pixels that count, in Python's floats."""
    values = []
    for image in range(B):
        for y in range(H):
            for x in range(W):
                u, v, s = estimate[image, :, y, x].tolist()
                true_u, true_v = flow[image, :, y, x].tolist()
                known = valid[image, y, x] and math.isfinite(true_u) and math.isfinite(true_v)
                if known and math.hypot(true_u, true_v) < max_flow:
                    values.append(FORMULAS[name](abs(u - true_u) + abs(v - true_v), s))
    return math.fsum(values) / len(values)


def batch(seed=0):
    generator = torch.Generator().manual_seed(seed)
    estimate = 3 * torch.randn(B, 3, H, W, generator=generator)
    flow = 20 * torch.randn(B, 2, H, W, generator=generator)
    valid = torch.rand(B, H, W, generator=generator) < 0.7
    return estimate, flow, valid


@pytest.mark.parametrize("name", FORMULAS)
def test_loss_averages_over_valid_pixels(name):
    estimate, flow, valid = batch()
    valid[1] = False
    valid[1, 0, 0] = True  # a mean per image would count this pixel as much as all of the other image
    found = LOSSES[name](estimate, flow, valid)
    assert found.dtype == torch.float32
    assert float(found) == pytest.approx(written_out(name, estimate, flow, valid), rel=1e-5)


@pytest.mark.parametrize("name", FORMULAS)
def test_max_flow_excludes_large_motion(name):
    estimate, flow, valid = batch()
    flow[0, :, 0, 0] = torch.tensor([30.0, 40.0])  # 50 pixels, not below 50
    valid[0, 0, 0] = True
    found = LOSSES[name](estimate, flow, valid, max_flow=50.0)
    assert float(found) == pytest.approx(written_out(name, estimate, flow, valid, max_flow=50.0), rel=1e-5)


@pytest.mark.parametrize("name", FORMULAS)
@pytest.mark.parametrize("unknown", [float("nan"), float("inf"), -float("inf")])
@pytest.mark.parametrize("marked", [True, False])
def test_non_finite_flow_is_ignored(name, unknown, marked):
    estimate, flow, valid = batch()
    flow[0, 1, 1, 1], valid[0, 1, 1] = unknown, marked
    estimate.requires_grad_()
    found = LOSSES[name](estimate, flow, valid)
    found.backward()
    assert found.item() == pytest.approx(written_out(name, estimate, flow, valid), rel=1e-5)
    assert estimate.grad.isfinite().all()
    assert not estimate.grad[0, :, 1, 1].any()


@pytest.mark.parametrize("name", FORMULAS)
def test_no_valid_pixels_give_zero_loss(name):
    estimate, flow, valid = batch()
    estimate.requires_grad_()
    found = LOSSES[name](estimate, flow, torch.zeros_like(valid))
    found.backward()
    assert found == 0
    assert torch.equal(estimate.grad, torch.zeros_like(estimate))


@pytest.mark.parametrize("name", FORMULAS)
def test_invalid_pixels_keep_gradients_finite(name):
    estimate, flow, valid = batch()
    estimate[0, :, 0, 0], valid[0, 0, 0] = -1e30, False
    estimate.requires_grad_()
    LOSSES[name](estimate, flow, valid).backward()
    assert estimate.grad.isfinite().all()
    assert estimate.grad.any()


@pytest.mark.parametrize("name", FORMULAS)
def test_gradients_match_the_formula(name):
    estimate, flow, valid = batch()
    exact = estimate.double().requires_grad_()
    channels = exact.unbind(1)
    error = (channels[0] - flow[:, 0]).abs() + (channels[1] - flow[:, 1]).abs()
    s = channels[2]
    d = 3.75 / (1 + (-s).exp()) + 0.25
    terms = {"bounded_laplacian": error / d + d.log(), "l1": error}
    terms[name][valid].mean().backward()
    estimate.requires_grad_()
    LOSSES[name](estimate, flow, valid).backward()
    torch.testing.assert_close(estimate.grad, exact.grad.float(), rtol=1e-4, atol=1e-6)


def test_half_precision_is_computed_in_float32():
    estimate, flow, valid = batch()
    flow = flow * 500  # a mean of these overflows float16
    found = bounded_laplacian(estimate.half(), flow, valid)
    assert found.dtype == torch.float32
    assert float(found) == pytest.approx(written_out("bounded_laplacian", estimate.half(), flow, valid), rel=1e-5)


def test_custom_scale_bounds():
    estimate, flow, valid = batch()
    found = bounded_laplacian(estimate, flow, valid, bounds=(0.1, 9.0))
    expected = [
        written_bounded(
            float((estimate[i, :2, y, x] - flow[i, :, y, x]).abs().sum()), float(estimate[i, 2, y, x]), 0.1, 9
        )
        for i, y, x in valid.nonzero().tolist()
    ]
    assert float(found) == pytest.approx(math.fsum(expected) / len(expected), rel=1e-5)


def test_missing_scale_channel_is_rejected():
    estimate, flow, valid = batch()
    with pytest.raises(ValueError, match=r"expected an estimate \(B, 3, H, W\).* got \(2, 2, 3, 5\)"):
        bounded_laplacian(estimate[:, :2], flow, valid)


@pytest.mark.parametrize(
    "spoil",
    [
        lambda e, f, v: (e, f.movedim(1, -1), v),
        lambda e, f, v: (e, f[..., :-1], v),
        lambda e, f, v: (e, f, v[:, None]),
        lambda e, f, v: (e, f, v.float()),
        lambda e, f, v: (e, f[:1], v),
    ],
)
def test_mismatched_shapes_are_rejected(spoil):
    with pytest.raises(ValueError, match=r"expected an estimate .* and valid \(B, H, W\) bool, got"):
        bounded_laplacian(*spoil(*batch()))
