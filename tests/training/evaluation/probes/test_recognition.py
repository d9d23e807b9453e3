"""The linear probe, against reference implementations and known scores."""

import shutil
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from labelled_scenes import write_labelled

from midway_hub.training.comparison.filters import FixedFilters
from midway_hub.training.data.segmentation.classes import CAMVID
from midway_hub.training.evaluation.probes import recognition
from midway_hub.training.evaluation.probes.labels import open_probe_labels
from midway_hub.training.evaluation.probes.masks import MaskProbe
from midway_hub.training.evaluation.probes.recognition import LinearProbe, resize_by_area, upsampled_argmax


def mean_colours(patch_size, scale=1.0):
    return SimpleNamespace(
        config=SimpleNamespace(patch_size=patch_size),
        device="cpu",
        encode=lambda images: SimpleNamespace(last=scale * F.avg_pool2d(images, patch_size)),
    )


@pytest.fixture
def probe(tmp_path):
    (tmp_path / "classes.txt").write_text("red\ngreen\nblue\nabsent")
    return LinearProbe(open_probe_labels(write_labelled(tmp_path, {"train": 3, "val": 3})))


def test_patch_size_is_no_advantage(probe):
    assert probe(mean_colours(3)).miou == probe(mean_colours(12)).miou > 95


def test_collapsed_features_score_chance(probe):
    assert probe(mean_colours(3, scale=0)).accuracy == pytest.approx(100 / 3)


def test_nan_features_are_refused(probe):
    with pytest.raises(ValueError, match="NaN"):
        probe(mean_colours(3, scale=torch.nan))


def test_upsampling_in_bands(monkeypatch):
    monkeypatch.setattr(recognition, "BAND_VALUES", 500)
    scores = torch.randn(4, 3, 5, generator=torch.Generator().manual_seed(0))
    expected = F.interpolate(scores[None], (20, 31), mode="bilinear")[0].argmax(0)
    np.testing.assert_array_equal(upsampled_argmax(scores.permute(1, 2, 0), 20, 31), expected)


def test_resize_averages_areas():
    image = np.random.default_rng(0).integers(256, size=(7, 5, 3), dtype=np.uint8)
    expected = image.repeat(3, 0).repeat(2, 1).reshape(3, 7, 2, 5, 3).mean((1, 3))
    np.testing.assert_allclose(resize_by_area(image, 3, 2).permute(1, 2, 0), expected, atol=0.51)


@pytest.mark.slow
def test_filters_on_real_data(real_data, tmp_path):
    """The expected scores are those of another implementation, which uses OpenCV."""
    for split in ("train_small", "val"):
        shutil.copytree(real_data("real/camvid") / split, tmp_path / split)
    (tmp_path / "classes.txt").write_text("\n".join(CAMVID.names))
    assert LinearProbe(open_probe_labels(tmp_path))(FixedFilters()).miou == pytest.approx(30.5, abs=0.3)
    assert MaskProbe(real_data("real/davis32"))(FixedFilters()) == pytest.approx(42.9, abs=0.3)
