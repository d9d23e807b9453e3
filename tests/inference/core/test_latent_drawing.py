"""Figures of motion latents."""

import numpy as np
import torch
from PIL import Image

from midway_hub.inference.core.latent_drawing import draw_latent_grids


def test_arrow_spans_the_displacement_in_pixels():
    frame = Image.new("RGB", (4 * 224, 2 * 224))  # a patch is 28 pixels
    grid = torch.zeros(4, 4, 4)
    grid[1, 2, 0] = 3  # the second row and third column move three patches to the right
    (image,) = draw_latent_grids([frame], grid.reshape(1, 16, 4), 14 / 224)

    cell = np.asarray(image)[frame.height // 4 : frame.height // 2, frame.width // 2 : 3 * frame.width // 4]
    rows, columns = np.nonzero((cell[..., :2] > 150).all(axis=-1))
    assert abs(np.median(rows) - cell.shape[0] / 2) <= 1
    assert abs(columns.min() - cell.shape[1] / 2) <= 2
    assert abs(np.ptp(columns) - 84) <= 3
