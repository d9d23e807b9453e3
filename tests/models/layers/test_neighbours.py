"""Reading a cell's neighbours."""

import torch
import torch.nn.functional as F

from midway_hub.models.layers.neighbours import ADJACENT, box_mean, stacked


def test_adjacent_cells_repeat_the_border():
    left, right, up, down = stacked(torch.arange(6.0).view(1, 1, 2, 3), ADJACENT)[0, :, 0].tolist()
    assert left == [[0, 0, 1], [3, 3, 4]]
    assert right == [[1, 2, 2], [4, 5, 5]]
    assert up == [[0, 1, 2], [0, 1, 2]]
    assert down == [[3, 4, 5], [3, 4, 5]]


def test_box_mean_is_average_pooling():
    maps = torch.randn(2, 3, 5, 7)
    torch.testing.assert_close(box_mean(maps), F.avg_pool2d(F.pad(maps, (1,) * 4, mode="replicate"), 3, 1))
