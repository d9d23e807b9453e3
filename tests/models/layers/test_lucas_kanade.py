"""The last fraction of a pixel: Gauss-Newton steps on the frames themselves."""

import pytest
import torch
import torch.nn.functional as F

from midway_hub.models.layers.lucas_kanade import MOST, _means, polish


def wave(x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    """A smooth texture (1, 3, H, W) that is known between pixels, too."""
    grey = torch.sin(0.7 * x + 0.2 * y) + torch.cos(0.3 * x - 0.6 * y) + torch.sin(0.45 * y)
    return grey.expand(1, 3, -1, -1).float()


def moved_waves(right: float, down: float) -> tuple[torch.Tensor, torch.Tensor]:
    y, x = torch.meshgrid(torch.arange(40.0), torch.arange(56.0), indexing="ij")
    return wave(x, y), wave(x - right, y - down)


def constant(right: float, down: float) -> torch.Tensor:
    return torch.tensor([right, down]).view(1, 2, 1, 1).expand(1, 2, 40, 56).clone()


def test_flow_that_is_nearly_right_becomes_right():
    true, start = constant(1.3, -0.6), constant(1.15, -0.5)
    found = polish(*moved_waves(1.3, -0.6), start, steps=3)
    inner = (slice(None), slice(6, -6), slice(6, -6))
    assert (start - true).norm(dim=1)[inner].mean() > 0.17
    assert (found - true).norm(dim=1)[inner].mean() < 0.05


def test_brightness_that_changes_alike_does_not_count():
    source, target = moved_waves(0.4, 0.2)
    brighter = polish(source, target + 0.5, constant(0.2, 0.2), steps=2)
    torch.testing.assert_close(brighter, polish(source, target, constant(0.2, 0.2), steps=2), rtol=0, atol=1e-3)


def test_a_step_is_short_and_none_is_taken_where_it_does_not_help():
    source, target = moved_waves(3.0, 0.0)
    start = constant(0.0, 0.0)
    assert (polish(source, target, start, steps=1) - start).norm(dim=1).max() <= MOST + 1e-5
    flat = torch.zeros(1, 3, 40, 56)
    assert torch.equal(polish(flat, flat, start, steps=2), start)
    assert polish(source, target, start, steps=0) is start


@pytest.mark.parametrize("size", [(8, 30), (2, 2), (40, 56)])
def test_windows_are_of_5_cells_of_2_pixels_with_borders_repeated(size):
    maps = torch.randn(2, 1, *size)
    cells = F.pad(F.avg_pool2d(maps, 2), (2, 2, 2, 2), mode="replicate")
    wanted = F.avg_pool2d(cells, 5, stride=1)
    for found, factor in zip(_means(maps, 3 * maps), (1, 3), strict=True):
        torch.testing.assert_close(found, factor * wanted, rtol=1e-4, atol=1e-5)


def test_frames_of_odd_sides_are_polished_whole():
    source, target = (frame[..., :39, :55] for frame in moved_waves(0.4, 0.2))
    found = polish(source, target, constant(0.2, 0.2)[..., :39, :55], steps=2)
    assert found.shape == (1, 2, 39, 55)
    assert (found[:, 0, -1] - 0.4).abs().mean() < 0.1
