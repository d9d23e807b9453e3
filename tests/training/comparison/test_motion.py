"""The motion probe reads motion where a network has it, and nowhere else."""

import dataclasses
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from scipy import ndimage

from midway_hub.training.comparison.filters import FixedFilters
from midway_hub.training.comparison.motion import LATENTS, MATCHING, MotionProbe, describe_pairs, match_patches
from midway_hub.training.comparison.motion_pairs import CropPair, MotionPairs

SIDE = 64


@pytest.fixture(scope="module")
def crops():
    """Crops of a texture that moves by up to ten pixels."""
    generator = np.random.default_rng(0)
    texture = ndimage.gaussian_filter(generator.normal(size=(512, 512, 3)), (5, 5, 0))
    texture = (128 + 50 * texture / texture.std()).clip(0, 255).astype(np.uint8)
    pairs = []
    for _ in range(400):
        top, left = generator.integers(10, 512 - SIDE - 10, size=2)
        x, y = generator.integers(-10, 11, size=2)
        source, target = texture[top:, left:][:SIDE, :SIDE], texture[top - y :, left - x :][:SIDE, :SIDE]
        pairs.append(CropPair(source, target, flow=np.tile(np.array([x, y])[:, None, None] / SIDE, (1, 2, 2))))
    return pairs


def score(network, crops):
    return MotionProbe(MotionPairs(train=crops[:300], test=crops[300:], description=""))(network)


class FiltersWithLatents(FixedFilters):
    config = SimpleNamespace(patch_size=8, dynamics=True)

    def __init__(self, latents):
        self.latents = latents

    def encode_frame(self, images, heads):
        return images

    def infer_motion(self, source, target):
        return SimpleNamespace(latents=[self.latents(self.encode(source).last, self.encode(target).last)])


def test_matching_finds_the_flow(crops):
    scores = score(FixedFilters(), crops)
    assert scores.keys() == {MATCHING}
    assert scores[MATCHING] > 0.9


def test_latents_of_both_frames_give_the_flow(crops):
    assert score(FiltersWithLatents(match_patches), crops)[LATENTS] > 0.9


def test_latents_that_ignore_the_target_score_zero(crops):
    network = FiltersWithLatents(lambda source, target: F.adaptive_avg_pool2d(source, 2))
    assert abs(score(network, crops)[LATENTS]) < 0.05


def test_constant_latents_score_zero(crops):
    assert score(FiltersWithLatents(lambda source, target: torch.ones(len(source), 4)), crops)[LATENTS] == 0


def test_shuffled_pairs_score_zero(crops):
    shuffled = [dataclasses.replace(crop, target=crops[index - 1].target) for index, crop in enumerate(crops)]
    scores = score(FiltersWithLatents(match_patches), shuffled)
    assert scores == pytest.approx({MATCHING: 0, LATENTS: 0}, abs=0.05)


def test_outputs_that_are_not_finite_are_refused(crops):
    with pytest.raises(ValueError, match="NaN"):
        score(FiltersWithLatents(lambda source, target: source / 0), crops)


@torch.no_grad()
def test_latents_are_the_finest_levels_minus_their_reverse(tiny_net):
    pixels = torch.randint(256, (3, 2, 3, 128, 128), dtype=torch.uint8)
    first, second = tiny_net.image_processor.normalisation(pixels.flatten(0, 1) / 255).unflatten(0, (3, 2)).unbind(1)
    expected = tiny_net.infer_motion(first, second).latents[-1] - tiny_net.infer_motion(second, first).latents[-1]
    torch.testing.assert_close(describe_pairs(tiny_net, pixels)[LATENTS], expected.flatten(1), rtol=1e-3, atol=1e-5)
