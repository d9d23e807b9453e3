"""Telling opacity from a measurement."""

import numpy as np
import pytest

from midway_hub.media.alpha import is_alpha


@pytest.mark.parametrize(
    "visible",
    [255, 254, 204, np.random.default_rng(0).integers(251, 256, (12, 20))],
    ids=["255", "254", "204", "matte"],
)
def test_cutout_is_alpha(visible):
    band = np.zeros((20, 20))
    band[8:] = visible
    assert is_alpha(band / 255)


@pytest.mark.parametrize("white", [1, 1 / 64])
def test_texture_is_not_alpha(white):
    assert not is_alpha(white * np.random.default_rng(0).random((20, 20)))
