"""Fitting a motion field to a video: bijections, sampling, resuming, tracks, and the commands."""

import json

import numpy as np
import pytest
import torch
from commands import run_cli
from processes import Python
from small_heads import CORRELATION
from tiny_networks import make_minimal_net

from midway_hub.experimental.fitting import FitSettings, FittedVideo, fit_frames
from midway_hub.experimental.fitting.field import FieldConfig, MotionField, Sampler, contract, pairwise_flows
from midway_hub.experimental.fitting.video import STATE, Fit, to_pixels, to_unit
from midway_hub.media.video.writer import write_video
from midway_hub.models.flow_peers import DIS
from midway_hub.training.evaluation.tapvid import Queries
from midway_hub.training.experimental.fitted_tracks import FitTracker

SMALL = FitSettings(steps=6, pairs=2, points=8, couplings=3, hidden=8, canonical=8, samples=4)


@pytest.fixture(scope="module")
def field():
    torch.manual_seed(0)
    made = MotionField(FieldConfig(frames=5, couplings=6, hidden=16, code=8, canonical=16, samples=4))
    with torch.no_grad():
        for coupling in made.couplings:
            coupling.body[-1].weight.normal_(std=0.3)
    return made


def moving(count=6, size=(48, 64)):
    """Frames of a texture that moves by two pixels a frame."""
    draw = np.random.default_rng(0)
    texture = draw.random((size[0] // 4 + 4, size[1] // 4 + 8, 3)).repeat(4, 0).repeat(4, 1)
    return [(255 * texture[: size[0], 2 * step : 2 * step + size[1]]).astype(np.uint8) for step in range(count)]


def test_canonical_mapping_is_invertible(field):
    points = torch.rand(40, 3, 3, dtype=torch.float64) * 2 - 1
    frames = torch.arange(40) % 5
    double = MotionField(field.config).double()
    double.load_state_dict(field.state_dict())
    codes = [double_code.double() for double_code in field.codes()]
    there = double.to_canonical(points, frames, codes)
    assert (there - points).abs().max() > 0.1
    torch.testing.assert_close(double.from_canonical(there, frames, codes), points, atol=1e-6, rtol=0)


def test_ray_weights_sum_to_at_most_one(field):
    ray = field.ray(torch.zeros(3, 2), torch.tensor([0, 1, 2]), field.codes())
    assert (ray.weights >= 0).all()
    assert (ray.weights.sum(1) <= 1 + 1e-5).all()


def test_far_points_are_contracted():
    assert torch.equal(contract(torch.tensor([0.1, 0.2, 0.3])), torch.tensor([0.1, 0.2, 0.3]))
    torch.testing.assert_close(contract(torch.tensor([0.0, 4.0, 0.0])), torch.tensor([0.0, 1.75, 0.0]))


def test_pixel_normalisation_round_trip():
    places = torch.tensor([[0.0, 0.0], [63.0, 47.0], [10.5, 3.0]])
    assert torch.equal(to_unit(places, (48, 64))[:2], torch.tensor([[-1.0, -1.0], [1.0, 1.0]]))
    torch.testing.assert_close(to_pixels(to_unit(places, (48, 64)), (48, 64)), places)


def shift(first, second, start):
    """Flow of `moving` between frames that say by their first pixel which they are."""
    steps = (first[:, 0, 0, 0] - second[:, 0, 0, 0]).round()
    return torch.stack([2 * steps, torch.zeros_like(steps)], 1)[..., None, None].expand(-1, -1, *first.shape[-2:])


def test_pairwise_flow_is_filtered_and_cached(tmp_path):
    frames = torch.arange(4.0).view(4, 1, 1, 1).expand(4, 3, 8, 12)
    asked = []

    def lying(first, second, start):
        asked.append(len(first))
        found = shift(first, second, start).clone()
        wrong = (first[:, 0, 0, 0] == 3) & (second[:, 0, 0, 0] == 1)
        found[wrong] += 5
        return found

    options = {"reach": 3, "within": 1.0, "alike": None, "progress": lambda *_: None}
    known = pairwise_flows(frames, lying, tmp_path / "flow", **options)
    assert [flow.shape for flow in known.flows] == [(2, 3, 2, 8, 12), (2, 2, 2, 8, 12), (2, 1, 2, 8, 12)]
    assert (known.flows[1][0, 0, 0] == -4).all()
    assert known.trusted[1][
        0, 0, :, 4:
    ].all()  # what moves by 4 to the left stays in the frame from the fifth column on
    assert not known.trusted[1][0, 0, :, :4].any()
    assert not known.trusted[1][:, 1].any()  # there and back again does not lead back
    count = len(asked)
    pairwise_flows(frames, lying, tmp_path / "flow", **options)
    assert len(asked) == count


def test_sampler_prefers_high_errors(tmp_path):
    frames = torch.arange(4.0).view(4, 1, 1, 1).expand(4, 3, 8, 12)
    known = pairwise_flows(
        frames, lambda *pair: torch.zeros(len(pair[0]), 2, 8, 12), tmp_path / "flow",
        reach=3, within=1.0, alike=None, progress=lambda *_: None,
    )  # fmt: skip
    sampler = Sampler(known, 4, (8, 12))
    sampler.errors[:] = 0.0
    sampler.errors[2, 5, 7] = 25.0
    sampler.refresh()
    drawn = sampler.draw(torch.Generator().manual_seed(0), pairs=50, count=20, reach=4)
    assert (drawn.source == 2).all()
    near = (drawn.places - torch.tensor([7.0, 5.0])).abs().max(1).values <= 2
    assert 0.5 < near.float().mean() < 0.8  # half by error, and of the other half 25 of 96 pixels
    assert (drawn.target != 2).all()


def test_sampler_skips_frames_without_reliable_flow(tmp_path):
    frames = torch.arange(4.0).view(4, 1, 1, 1).expand(4, 3, 8, 12)

    def cut(first, second, start):
        apart = ((first[:, 0, 0, 0] == 3) | (second[:, 0, 0, 0] == 3)).float()
        return (100 * apart).view(-1, 1, 1, 1).expand(-1, 2, 8, 12)

    known = pairwise_flows(frames, cut, tmp_path / "flow", reach=3, within=1.0, alike=None, progress=lambda *_: None)
    drawn = Sampler(known, 4, (8, 12)).draw(torch.Generator().manual_seed(0), pairs=50, count=2, reach=4)
    assert set(drawn.source.tolist()) == set(drawn.target.tolist()) == {0, 1, 2}


@pytest.mark.whole
def test_fit_tracks_a_shift(tmp_path):
    frames = moving()
    settings = FitSettings(steps=150, pairs=4, points=64, couplings=3, hidden=32, canonical=16, samples=4, lr=5e-3)
    facts = fit_frames(DIS(), frames, tmp_path / "fit", settings=settings, size=48)
    assert facts["off_the_flow_by_pixels"] < 2
    tracks = FittedVideo.load(tmp_path / "fit").track([(40, 20), (50, 30)], frame=2)
    np.testing.assert_allclose(tracks.positions[2], [(40, 20), (50, 30)], atol=1e-3)
    np.testing.assert_allclose(tracks.positions[4], [(36, 20), (46, 30)], atol=2)
    again = fit_frames(DIS(), frames, tmp_path / "fit", settings=settings, size=48)
    assert again["note"] == "already fitted"
    assert {path.name for path in (tmp_path / "fit").iterdir()} == {"field.safetensors", "fit.json", "preview.mp4"}


KILLED = """
import sys
from tests.experimental.fitting.test_video import SMALL, moving
from dataclasses import replace
from midway_hub.experimental.fitting import fit_frames
from midway_hub.models.flow_peers import DIS
fit_frames(DIS(), moving(), sys.argv[1], settings=replace(SMALL, steps=400), size=48)
"""


def test_resume_is_bit_exact(tmp_path):
    frames = torch.from_numpy(np.stack(moving())).movedim(-1, 1).float() / 255
    known = pairwise_flows(
        frames, lambda a, b, start: torch.ones(len(a), 2, 48, 64), tmp_path / "flow",
        reach=5, within=9.0, alike=None, progress=lambda *_: None,
    )  # fmt: skip
    whole, parts = tmp_path / "whole", tmp_path / "parts"
    for folder in (whole, parts):
        folder.mkdir()
    first = Fit(frames, known, SMALL, whole, "cpu")
    assert first.run(lambda *_: None, lambda *_: None)
    cut = Fit(frames, known, SMALL, parts, "cpu")
    for _ in range(3):
        cut._train_step()
        cut.step += 1
    cut.save()
    second = Fit(frames, known, SMALL, parts, "cpu")
    assert second.step == 3
    assert second.run(lambda *_: None, lambda *_: None)
    assert (parts / STATE).is_file()
    for name, value in first.field.state_dict().items():
        assert torch.equal(value, second.field.state_dict()[name]), name


@pytest.mark.whole
def test_killed_fit_leaves_a_saved_state(tmp_path):
    folder = tmp_path / "fit"
    process = Python("-c", KILLED, folder)
    process.wait_until((folder / "state.pt").is_file)
    process.kill()
    assert torch.load(folder / "state.pt", weights_only=True)["step"] in range(20, 400)


def test_fit_and_track_commands(tmp_path):
    write_video(tmp_path / "clip.mp4", moving(), fps=10)
    fit = ["fit-video", str(tmp_path / "clip.mp4"), "-o", str(tmp_path / "fit"), "--flow", "dis", "--size", "48"]
    ran = run_cli(*fit, "--steps", "3", "--json")
    assert ran.exit_code == 0, ran.output
    assert json.loads(ran.stdout)["frames"] == 6
    track = ["track", str(tmp_path / "clip.mp4"), "--from", str(tmp_path / "fit"), "--json"]
    ran = run_cli(*track, "--grid", "3", "-o", str(tmp_path / "out.mp4"), "--tracks", str(tmp_path / "t.npz"))
    assert ran.exit_code == 0, ran.output
    assert (tmp_path / "out.mp4").is_file()
    ran = run_cli(*track, "--grid", "3", "--points", "1,1")
    assert "mutually exclusive" in ran.output
    ran = run_cli(*fit, "--steps", "4")
    assert ran.exit_code != 0
    assert "different settings: steps was" in " ".join(ran.output.split())


@pytest.mark.parametrize(
    ("frames", "wanted"),
    [
        (moving()[:1], "needs 3 to 200 frames, .*got 1"),
        ([np.zeros((48, 64, 3), np.uint8)] * 2 + [np.zeros((40, 64, 3), np.uint8)], "different sizes"),
    ],
)
def test_invalid_frames_are_refused(tmp_path, frames, wanted):
    with pytest.raises(ValueError, match=wanted):
        fit_frames(DIS(), frames, tmp_path / "fit", settings=SMALL)


def test_nan_flow_is_unreliable(tmp_path):
    def broken(first, second):
        return np.full((2, *first.shape[:2]), np.nan, np.float32)

    broken.settings = {"kind": "broken"}
    with pytest.raises(ValueError, match="no reliable flow"):
        fit_frames(broken, moving(), tmp_path / "fit", settings=SMALL)


@pytest.mark.whole
def test_fit_tracker_handles_several_query_frames(tmp_path):
    net = make_minimal_net(flow_head=CORRELATION)
    tracker = FitTracker(net, SMALL, name="fit", size=48, folder=tmp_path)
    queries = Queries(np.array([2, 0, 2]), np.array([(40.0, 20.0), (50.0, 30.0), (-0.4, 3.0)]), both_ways=True)
    places, hidden = tracker(moving(), queries)
    assert (places.shape, hidden.shape) == ((3, 6, 2), (3, 6))
    np.testing.assert_allclose(places[[0, 1], [2, 0]], queries.points[:2], atol=1e-3)
    assert len(list(tmp_path.iterdir())) == 1
    np.testing.assert_array_equal(tracker(moving(), queries)[0], places)


def test_loading_a_missing_fit_fails(tmp_path):
    with pytest.raises(FileNotFoundError, match="no fitted video: create one"):
        FittedVideo.load(tmp_path)
