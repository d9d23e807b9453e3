"""Masked quadratic fits of flow: against motion that is known, and against an independent least-squares solver."""

import numpy as np
import torch

from midway_hub.tracking.moving.explained_flow import explained_flow, quadratic_terms, unexplained

HEIGHT, WIDTH = 24, 36


def parts():
    """Three parts of a frame as masks (1, 3, H, W) float64, of which the middle one is small."""
    numbers = torch.zeros(HEIGHT, WIDTH, dtype=torch.long)
    numbers[4:10, 5:12] = 1
    numbers[12:22, 18:34] = 2
    return torch.nn.functional.one_hot(numbers).permute(2, 0, 1)[None].double()


def quadratic_flow(masks, seed=0):
    """Flow that is another quadratic polynomial in every part."""
    factors = torch.from_numpy(np.random.default_rng(seed).normal(0, 4, (masks.shape[1], 2, 6)))
    rows, columns = np.mgrid[:HEIGHT, :WIDTH]
    x, y = torch.from_numpy(columns / WIDTH), torch.from_numpy(rows / HEIGHT)
    terms = torch.stack([x, y, x**2, y**2, x * y, torch.ones_like(x)])
    return torch.einsum("kct,thw,bkhw->bchw", factors, terms, masks)


def test_piecewise_quadratic_flow_is_recovered_exactly():
    masks = parts()
    flow = quadratic_flow(masks)
    torch.testing.assert_close(explained_flow(flow, masks, ridge=1e-16), flow, rtol=0, atol=1e-8)
    assert unexplained(flow, masks).item() < 1e-10
    assert unexplained(flow, torch.ones_like(masks[:, :1])).item() > 0.1


def test_soft_masks_are_fitted_as_a_solver_of_least_squares_does():
    generator = np.random.default_rng(1)
    masks = torch.from_numpy(generator.random((1, 3, HEIGHT, WIDTH)))
    flow = torch.from_numpy(generator.normal(0, 3, (1, 2, HEIGHT, WIDTH)))
    terms = quadratic_terms(HEIGHT, WIDTH).numpy()
    wanted = np.zeros((2, HEIGHT * WIDTH))
    for mask in masks[0].flatten(1).numpy():
        rows = (mask * terms).T
        wanted += (rows @ np.linalg.lstsq(rows, (mask * flow[0].flatten(1).numpy()).T, rcond=None)[0]).T
    found = explained_flow(flow, masks, ridge=1e-16)[0].flatten(1).numpy()
    np.testing.assert_allclose(found, wanted, atol=1e-8)


def test_empty_masks_and_unknown_flow_change_nothing():
    masks = parts()
    flow = quadratic_flow(masks)
    known = torch.ones(1, HEIGHT, WIDTH, dtype=torch.bool)
    known[:, :, 30:] = False
    broken = torch.where(known[:, None], flow, torch.nan)
    more = torch.cat([masks, torch.zeros_like(masks[:, :1])], dim=1).requires_grad_()
    left = unexplained(broken, more)
    assert left.item() < 1e-9
    left.sum().backward()
    assert more.grad.isfinite().all()
    assert unexplained(torch.full_like(flow, torch.nan), masks).item() == 0


def test_gradients_are_those_of_finite_differences():
    generator = torch.Generator().manual_seed(0)
    masks = torch.rand(1, 2, 5, 6, dtype=torch.float64, generator=generator).requires_grad_()
    flow = torch.randn(1, 2, 5, 6, dtype=torch.float64, generator=generator)
    assert torch.autograd.gradcheck(lambda m: unexplained(flow, m), masks)
