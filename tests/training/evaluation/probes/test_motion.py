"""The motion probe reads motion where a network has it, and nowhere else."""

import copy
import dataclasses
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from scipy import ndimage
from tiny_networks import make_tiny_net

from midway_hub.training.comparison.filters import FixedFilters
from midway_hub.training.evaluation.probes.motion import (
    LATENTS,
    MATCHING,
    CropPair,
    MotionPairs,
    MotionProbe,
    describe_pairs,
    encoder_outputs,
    match_patches,
)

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
    return MotionProbe(MotionPairs(train=crops[:300], test=crops[300:], description=""))([network])[0]


class Frame:
    grid = None

    def __init__(self, pixels):
        self.pixels = pixels

    def tokens(self, network, layers):
        return FixedFilters().encode(self.pixels).last


class FiltersWithLatents(FixedFilters):
    config = SimpleNamespace(patch_size=8, dynamics=True, feature_info=SimpleNamespace(dynamics_layers=()))

    def __init__(self, latents):
        self.latents = latents

    def encode_frame(self, images, **options):
        return Frame(images)

    def encode(self, images, **options):
        return super().encode(getattr(images, "pixels", images))

    def dynamics(self, source, target, grid):
        return SimpleNamespace(latents=[self.latents(source, target)])


@pytest.mark.whole
def test_matching_finds_the_flow(crops):
    scores = score(FixedFilters(), crops)
    assert scores.keys() == {MATCHING}
    assert scores[MATCHING] > 0.9


@pytest.mark.whole
def test_latents_of_both_frames_give_the_flow(crops):
    assert score(FiltersWithLatents(match_patches), crops)[LATENTS] > 0.9


@pytest.mark.whole
def test_latents_that_ignore_the_target_score_zero(crops):
    network = FiltersWithLatents(lambda source, target: F.adaptive_avg_pool2d(source, 2))
    assert abs(score(network, crops)[LATENTS]) < 0.05


@pytest.mark.whole
def test_constant_latents_score_zero(crops):
    assert score(FiltersWithLatents(lambda source, target: torch.ones(len(source), 4)), crops)[LATENTS] == 0


@pytest.mark.whole
def test_shuffled_pairs_score_zero(crops):
    shuffled = [dataclasses.replace(crop, target=crops[index - 1].target) for index, crop in enumerate(crops)]
    scores = score(FiltersWithLatents(match_patches), shuffled)
    assert scores == pytest.approx({MATCHING: 0, LATENTS: 0}, abs=0.05)


@pytest.mark.whole
def test_outputs_that_are_not_finite_are_refused(crops):
    with pytest.raises(ValueError, match="NaN"):
        score(FiltersWithLatents(lambda source, target: source / 0), crops)


@torch.no_grad()
def test_latents_are_the_finest_levels_minus_their_reverse(tiny_net):
    pixels = torch.randint(256, (3, 2, 3, 128, 128), dtype=torch.uint8)
    first, second = tiny_net.image_processor.normalisation(pixels.flatten(0, 1) / 255).unflatten(0, (3, 2)).unbind(1)
    expected = tiny_net.infer_motion(first, second).latents[-1] - tiny_net.infer_motion(second, first).latents[-1]
    torch.testing.assert_close(describe_pairs([tiny_net], pixels, False)[0], expected.flatten(1), rtol=1e-3, atol=1e-5)


@pytest.mark.whole
@torch.no_grad()
def test_networks_share_their_encoder(crops):
    first = make_tiny_net()
    second = copy.deepcopy(first)
    for parameter in second.dynamics.parameters():
        parameter.add_(0.1 * torch.randn_like(parameter))
    assert encoder_outputs(first) == encoder_outputs(second)

    probe = MotionProbe(MotionPairs(train=crops[:12], test=crops[12:16], description=""))
    alone = probe([first]) + probe([second])
    assert alone[0][LATENTS] != alone[1][LATENTS]
    second.encode_frame = None
    assert probe([first, second]) == alone


@torch.no_grad()
@pytest.mark.parametrize("side", ["student", "teacher"])
def test_other_encoders_are_told_apart(side):
    net = make_tiny_net()
    net.encoder("teacher").load_state_dict(net.encoder("student").state_dict())
    before = encoder_outputs(net)
    next(net.encoder(side).blocks[0].parameters()).mul_(1.01)
    assert (len(before), len(encoder_outputs(net))) == (1, 2)
