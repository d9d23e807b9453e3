"""The affine flow head."""

import pytest
import torch
import torch.nn.functional as F

from midway_hub import MidwayNetwork
from midway_hub.models.heads import affine
from midway_hub.models.heads.base import build_head
from midway_hub.models.heads.global_update import SHARPNESS, match_all_pairs
from midway_hub.models.layers.affine_attention import AffineAttention
from midway_hub.models.layers.candidates import leaving
from midway_hub.models.layers.correlation import unit
from midway_hub.models.layers.flow import halved_antialiased, places, splat, warp
from midway_hub.models.layers.lucas_kanade import lucas_kanade
from midway_hub.models.running.flow import flow_sequence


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


def test_all_pairs_matching_finds_any_displacement_and_doubts_cells_without_a_partner():
    source = unit(noise(1, 32, 8, 20))
    target = source.roll((3, 11), (2, 3))
    target[..., 3, 11] = -source[..., 0, 0]
    matches = match_all_pairs(SHARPNESS * source, target)
    assert (matches.flow[0, :, 1:5, :9] - torch.tensor([11, 3]).view(2, 1, 1)).abs().max() < 1e-3
    assert (matches.flow[0, :, 5:, 9:] - torch.tensor([-9, -5]).view(2, 1, 1)).abs().max() < 1e-3
    assert matches.cues[0, 0, 0, 0] < 0.1 * matches.cues[0, 0, 1:].min()


def test_leaving_rises_from_the_outermost_cell_to_one_cell_beyond_it():
    candidates = torch.tensor([[0, 0], [1.5, 0], [0, -1]]).view(1, 3, 2, 1, 1).expand(-1, -1, -1, 2, 3)
    still, right, up = leaving(candidates)[0].tolist()
    assert still == [[0, 0, 0], [0, 0, 0]]
    assert right == [[0, 0.5, 1], [0, 0.5, 1]]
    assert up == [[1, 1, 1], [0, 0, 0]]


def test_antialiased_halving_is_torchs_away_from_the_border():
    maps = noise(1, 3, 12, 16)
    expected = F.interpolate(maps, scale_factor=0.5, mode="bilinear", antialias=True)
    torch.testing.assert_close(halved_antialiased(maps)[..., 1:-1, 1:-1], expected[..., 1:-1, 1:-1])
    torch.testing.assert_close(halved_antialiased(torch.ones(1, 3, 4, 6)), torch.ones(1, 3, 2, 3))


def test_splatting_is_the_transpose_of_warping_also_for_flow_that_leaves_the_frame():
    first, second, flow = noise(2, 6, 7, 9).split(2, 1)
    flow = 4 * flow
    torch.testing.assert_close((splat(first, flow) * second).sum((2, 3)), (first * warp(second, flow)).sum((2, 3)))


def test_splatting_drops_cells_whose_flow_is_not_finite():
    flow = torch.zeros(1, 2, 1, 4)
    flow[0, 0, 0, 1] = torch.nan
    flow[0, 1, 0, 2] = torch.inf
    assert splat(torch.ones(1, 1, 1, 4), flow).flatten().tolist() == [1, 0, 0, 1]


def test_lucas_kanade_on_larger_cells_finds_a_subpixel_shift():
    x, y = places(torch.empty(1, 1, 32, 48)).split(1, 1)
    source = (x / 2).sin() + (y / 2).cos()
    target = ((x - 0.3) / 2).sin() + ((y + 0.2) / 2).cos()
    step = lucas_kanade((source + target) / 2, target - source, reach=1, ridge=0, most=1, cell=4)
    assert step.shape == (1, 2, 8, 12)
    assert (step[0, :, 2:-2, 2:-2] - torch.tensor([0.3, -0.2]).view(2, 1, 1)).abs().max() < 0.02


# Estimates by the width of their grid: 6 per coarse iteration, 3 per local step, 1 for the detail step and 1 for the
# start of the finest level
@pytest.mark.whole
@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize(
    ("side", "networks", "updates", "estimates", "matched"),
    [
        (256, "both", 1, {8: 12, 16: 6, 32: 3, 64: 4}, [8, 16]),
        (256, "both", 2, {8: 12, 16: 12, 32: 3, 64: 4, 128: 4}, [8, 16]),
        (256, "both", 3, {8: 12, 16: 12, 32: 9, 64: 4, 128: 4}, [8, 16, 32]),
        (64, "both", 3, {8: 15, 16: 4, 32: 4}, [8]),
        (64, "coarse", 1, {8: 12, 16: 6}, [8, 16]),
        (256, "fine", 1, {8: 3, 16: 3, 32: 3, 64: 4}, []),
    ],
)
def test_updates_and_networks_decide_the_steps_at_each_level(side, networks, updates, estimates, matched):
    frames = noise(2, 3, side, side).split(1)
    with torch.no_grad():
        sequence = flow_sequence(untrained(networks=networks), *frames, updates=updates)[0]
    widths = [estimate.shape[-1] for estimate in sequence.coarse]
    assert widths == [width for width, count in estimates.items() for _ in range(count)]
    assert [matching.keys.shape[-1] for matching in sequence.matchings] == matched
    assert sequence.fine[-1].shape == (1, 3, side, side)


def test_levels_too_large_for_all_pairs_matching_go_without_it(monkeypatch):
    monkeypatch.setattr(affine, "MAX_MATCHED", 100)
    with torch.no_grad():
        sequence = flow_sequence(untrained(), *noise(2, 3, 264, 296).split(1))[0]
    assert [matching.keys.shape[-2:] for matching in sequence.matchings] == [(9, 10)]
    assert sequence.fine[-1].isfinite().all()


@pytest.mark.whole
@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize("updates", [1, 3])
@pytest.mark.parametrize("size", [(1, 1), (37, 61), (168, 88), (9, 2100)])
def test_a_batch_and_a_clip_of_any_size_give_the_same_flow(size, updates):
    torch.manual_seed(0)
    net = untrained(updates=updates).requires_grad_(False)
    frames = F.interpolate(noise(3, 3, 8, 8), size, mode="bilinear")
    batch = net.flow(frames[:2], frames[1:]).flow
    assert batch.shape == (2, 2, *size)
    clip = torch.cat([output.flow for output in net.flow_of_clip(frames.split(1))])
    torch.testing.assert_close(clip, batch, atol=0.05, rtol=0)
