"""The affine flow head."""

import pytest
import torch
import torch.nn.functional as F

from midway_hub import MidwayNetwork
from midway_hub.models.heads.affine import AffineAttention
from midway_hub.models.heads.base import build_head
from midway_hub.models.layers.flow import places


def noise(*shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(0))


def untrained(**settings):
    net = MidwayNetwork.from_pretrained("midway_pico_fast")
    net.set_head(build_head("flow", {"kind": "affine", **settings}, net.config.feature_info))
    return net


@pytest.mark.parametrize("size", [(12, 20), (40, 60)])
def test_attention_reproduces_an_affine_field_up_to_the_corners(size):
    torch.manual_seed(0)
    features = noise(1, 8, *size)
    x, y = places(features).unbind(1)
    flow = torch.stack([0.2 * x - 0.1 * y + 3, 0.3 * y - 5], 1)
    fitted, _ = AffineAttention(8)(0.1 * features, flow)
    assert (fitted[:, 1] - flow).abs().max() < 0.2  # the ridge flattens the slopes a little


def test_attention_fills_a_hole_from_the_confident_cells():
    attention = AffineAttention(1).requires_grad_(False)
    for parameter in attention.parameters():
        parameter.zero_()
    attention.key_value.weight.view(2, -1)[:, 12] = 1  # the one feature is the confidence
    confidence = torch.zeros(1, 1, 16, 24)
    confidence[..., 11:, :] = -20
    truth = 0.4 * places(confidence)
    fitted, _ = attention(confidence, torch.where(confidence < 0, 0, truth))
    assert (fitted[:, 1] - truth).abs().max() < 0.2


@pytest.mark.parametrize(
    ("side", "fine_levels", "updates", "cells"),
    [
        (256, 2, 1, [8] * 3 + [16] * 3 + [32, 64]),
        (256, 2, 2, [8] * 5 + [16] * 5 + [32] * 7 + [64] * 2),
        (64, 2, 2, [8] * 7 + [16] * 2),
        (64, 0, 1, [8] * 3 + [16] * 3),
    ],
)
def test_updates_and_fine_levels_decide_the_steps_at_each_level(side, fine_levels, updates, cells):
    frames = noise(2, 3, side, side).split(1)
    with torch.no_grad():
        sequence = untrained(fine_levels=fine_levels).flow_sequence(*frames, updates=updates)[0]
    assert [estimate.shape[-1] for estimate in sequence.coarse[::3]] == cells
    assert sequence.fine[-1].shape == (1, 3, side, side)


@pytest.mark.parametrize("size", [(1, 1), (37, 61), (168, 88), (9, 2100)])
def test_a_batch_and_a_clip_of_any_size_give_the_same_flow(size):
    net = untrained().requires_grad_(False)
    frames = F.interpolate(noise(3, 3, 8, 8), size, mode="bilinear")
    batch = net.flow(frames[:2], frames[1:]).flow
    assert batch.shape == (2, 2, *size)
    clip = torch.cat([output.flow for output in net.flow_of_clip(frames.split(1))])
    torch.testing.assert_close(clip, batch, atol=0.05, rtol=0)
