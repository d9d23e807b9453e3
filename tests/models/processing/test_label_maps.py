"""The processor's `segmentation_maps`."""

import numpy as np
import pytest
import torch
from PIL import Image

from midway_hub import MidwayImageProcessor

LABELS = np.kron(np.array([[0, 1, 2], [3, 4, 0]], np.uint8), np.ones((20, 20), np.uint8))
IMAGE = np.repeat(50 * LABELS[..., None], 3, axis=2)


@pytest.mark.parametrize("fit", ["patches", "resize", "shortest", "contain", "crop"])
def test_labels_follow_their_image(fit):
    inputs = MidwayImageProcessor(fit=fit, size=64, image_mean=[0] * 3, image_std=[1] * 3)(IMAGE, LABELS)
    labels = inputs["labels"]
    from_image = (inputs["pixel_values"][:, 0] * 255 / 50).round()
    assert labels.dtype == torch.int64
    assert (labels == from_image)[labels != 255].float().mean() > 0.93
    assert (labels != 255).sum() == np.prod(inputs.geometry.placements[0].kept)


def test_kinds_of_maps(tmp_path):
    indexed = Image.fromarray(LABELS)
    indexed.putpalette(list(range(255, 0, -1)))
    indexed.save(tmp_path / "labels.png")
    expected = torch.full((48, 64), 255)
    expected[:40, :60] = torch.from_numpy(LABELS)

    maps = [LABELS, torch.from_numpy(LABELS).long(), indexed, tmp_path / "labels.png"]
    for given in (maps, np.stack([LABELS] * 4)):
        labels = MidwayImageProcessor()([IMAGE] * 4, segmentation_maps=given)["labels"]
        assert torch.equal(labels, expected.expand(4, -1, -1))


@pytest.mark.parametrize(
    ("maps", "offending"),
    [(LABELS.T, "60×40"), (IMAGE, "40, 60, 3"), (LABELS / 4, "float64"), (LABELS.astype(int) - 100, "-100")],
)
def test_invalid_maps(maps, offending):
    with pytest.raises(ValueError, match=offending):
        MidwayImageProcessor()(IMAGE, maps)
