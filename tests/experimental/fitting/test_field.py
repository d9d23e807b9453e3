"""The field, on training tracks that are given."""

import pytest
import torch

from midway_hub.experimental.fitting.field import NEIGHBOURS, TrackField, cue_maps
from midway_hub.experimental.fitting.optimization import Fit, FitSettings, objective

FRAMES = 4
SIDE = 32


def two_surfaces(*, with_cues=True):
    """The left half moves down by 3 pixels a frame. The right half is still, and lost in the last frame."""
    starts = torch.cartesian_prod(*2 * [torch.arange(1.0, SIDE, 4)])
    is_left = starts[:, 0] < SIDE / 2
    tracks = torch.cat([starts, torch.ones(len(starts), 1)], 1)[:, None].repeat(1, FRAMES, 1)
    tracks[is_left, :, 1] += 3 * torch.arange(FRAMES)
    tracks[~is_left, -1, 2] = 0

    frames = torch.zeros(FRAMES, 3, SIDE, SIDE)
    flows = torch.zeros(2, FRAMES - 1, 2, SIDE, SIDE)
    if with_cues:
        frames[..., : SIDE // 2] = 1
        flows[0, :, 1, :, : SIDE // 2] = 3
    torch.manual_seed(0)
    return TrackField(tracks, torch.zeros(len(starts), dtype=torch.long), cue_maps(frames, flows - flows.flip(0)), 8)


def test_cues_chain_the_flow_to_the_ends_of_the_clip():
    flows = torch.zeros(2, 5, 2, 6, 8)  # at half the size of the frames
    flows[0, :, 0] = 0.5
    flows[1, :, 0] = -0.5
    cues = cue_maps(torch.zeros(6, 3, 12, 16), flows)
    assert cues.shape == (6, 6, 8, 11)
    assert cues[:, 3, 4, 0:8:2].T.tolist() == [
        [1, 1, 1, 1, 1, 0],
        [4, 4, 3, 2, 1, 0],
        [0, -1, -1, -1, -1, -1],
        [0, -1, -2, -3, -4, -4],
    ]


@pytest.mark.parametrize("count", [3, 203])
def test_the_search_finds_the_nearest_visible_tracks(count):
    torch.manual_seed(0)
    tracks = SIDE * torch.rand(count, 1, 3)
    tracks[::3, :, 2] = 0
    points = SIDE * torch.rand(1, 20, 2)
    field = TrackField(tracks, torch.zeros(count, dtype=torch.long), torch.empty(0), 8)

    distances = torch.cdist(points, tracks[None, :, 0, :2]) + 1000 * (tracks[:, 0, 2] == 0)
    expected = distances.argsort()[..., : min(NEIGHBOURS, count - 1)]
    assert torch.equal(field._nearest_tracks(points, torch.tensor([0]), None).sort().values, expected.sort().values)


@torch.no_grad()
def test_a_pixel_follows_its_surface_rather_than_the_nearest_track():
    point = torch.tensor([[15.4, 9.0]])  # its surface reaches y = 15, and that of the nearest track stays at 9
    assert two_surfaces().look_up(point, 0)[0][2, 0, 1] > 13
    assert two_surfaces(with_cues=False).look_up(point, 0)[0][2, 0, 1] < 12


@torch.no_grad()
def test_an_outlying_track_is_ignored():
    field = two_surfaces()
    field.tracks[9, 2, 0] += 20  # it starts at (5, 5)
    positions, _ = field.look_up(torch.tensor([[7.0, 7.0]]), 0)
    assert positions[2, 0].tolist() == pytest.approx([7, 13], abs=0.3)


def test_training_leaves_out_the_track_that_it_predicts():
    field = two_surfaces()
    field.tracks[9, 1:, 0] += 20
    _, error = objective(field, torch.tensor([0]), torch.tensor([[9]]))
    assert float(error) == pytest.approx(20 * 3 / 4, abs=0.1)


def test_training_improves_positions_and_visibility(tmp_path):
    field = two_surfaces()
    batch = torch.tensor([0]), torch.arange(len(field.tracks))[None]
    before = objective(field, *batch)
    assert Fit(field, FitSettings(steps=20, pairs=2, lr=0.05), tmp_path / "state.pt").run(lambda *_: None)
    for value, initial in zip(objective(field, *batch), before, strict=True):
        assert value < initial / 2

    _, visibility = field.look_up(torch.tensor([[6.0, 10.0], [26.0, 10.0]]), 0)
    assert (visibility > 0.5).T.tolist() == [[True] * 4, [True, True, True, False]]


@torch.no_grad()
def test_a_frame_without_visible_tracks_can_be_queried():
    field = two_surfaces()
    field.tracks[:, 1, 2] = 0
    positions, visibility = field.look_up(torch.tensor([[6.0, 10.0]]), 1)
    assert positions.isfinite().all()
    assert (positions[1].tolist(), visibility[1].tolist()) == ([[6, 10]], [1])
