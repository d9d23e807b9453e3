import pytest
import torch

from midway_hub.models.layers.clip_pooling import join_sections, pool_frames

FRAMES = 4
GRID = (3, 5)
DIM = 8


def random_inputs(dtype=torch.float32, grid=GRID):
    pairs = (FRAMES - 1, grid[0] * grid[1], 2)
    shapes = [(FRAMES, DIM), (FRAMES, *grid, DIM), pairs, (FRAMES - 1, 2, 6)]
    return [torch.randn(shape, dtype=dtype) for shape in shapes]


def embed(*inputs):
    return join_sections([pool_frames(*inputs)])


def test_gradient_is_the_derivative(monkeypatch):
    monkeypatch.setattr("midway_hub.models.layers.clip_pooling.ROOT_EPSILON", 1e-14)
    inputs = [each.requires_grad_() for each in random_inputs(torch.float64)]
    assert torch.autograd.gradcheck(embed, inputs, fast_mode=True)


@pytest.mark.parametrize("grid", [GRID, (1, 1)])
@pytest.mark.parametrize("is_blank", [False, True])
def test_still_clips_have_finite_gradients(grid, is_blank):
    inputs = random_inputs(grid=grid)
    still = [each[:1].expand_as(each) * (not is_blank) for each in inputs[:2]]
    inputs = [each.clone().requires_grad_() for each in (*still, 0 * inputs[2], 0 * inputs[3])]
    embedding = embed(*inputs)
    embedding.backward(torch.randn_like(embedding))
    assert all(each.grad.isfinite().all() for each in inputs)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision_pools_in_float32(dtype):
    cls, patches, *motion = random_inputs()
    expected = embed(cls.to(dtype).float(), patches.to(dtype).float(), *motion)
    with torch.autocast("cpu", dtype):
        torch.testing.assert_close(embed(cls.to(dtype), patches.to(dtype), *motion), expected)
