"""Tests of point tracks in synthetic clips against the exact flow between their frames."""

import numpy as np
import pytest
import torch
from scene_clips import render_clip

from midway_hub.training.data.synthetic import CLEAR, TextureSettings, WorldSettings
from midway_hub.training.data.synthetic.scenes import render_tracks

SIZE, FRAMES = (64, 80), 7
WORLD = WorldSettings(size=SIZE, textures=TextureSettings(tiles=6, tile_size=64), effects=CLEAR, objects=(2, 4))
SEEDS = range(6)


@pytest.fixture(scope="module")
def clips():
    return [(render_clip(WORLD, seed, FRAMES), render_tracks(WORLD, seed, FRAMES, points=40)) for seed in SEEDS]


def around(values, x, y):
    """The four values (..., 4) of a map (..., H, W) around a place, and how much each counts."""
    left, top = min(max(int(x), 0), SIZE[1] - 2), min(max(int(y), 0), SIZE[0] - 2)
    across, down = x - left, y - top
    weights = np.array([(1 - across) * (1 - down), across * (1 - down), (1 - across) * down, across * down])
    return values[..., top : top + 2, left : left + 2].reshape(*values.shape[:-2], 4), weights


@pytest.mark.whole
def test_track_frames_match_render_clip(clips):
    for clip, tracks in clips:
        assert torch.equal(clip.frames, tracks.frames)


def test_tracks_match_chained_flow(clips):
    """Each is carried on by bilinear flow, from frame to frame, as long as it is seen and no edge is near."""
    errors, moved = [], []
    for clip, tracks in clips:
        flow = clip.flow.double().numpy()
        for points, occluded in zip(tracks.points, tracks.occluded, strict=True):
            first = int(np.argmin(occluded))
            at = points[first]
            for frame in range(first, FRAMES - 1):
                near, weights = around(flow[frame], *at)
                if occluded[frame] or occluded[frame + 1] or np.ptp(near, axis=1).max() > 0.5:
                    break
                at = at + near @ weights
                errors.append(np.abs(at - points[frame + 1]).max())
                moved.append(np.linalg.norm(at - points[first]))
    assert len(errors) > 300
    assert max(moved) > 10
    assert max(errors) < 0.1


def test_track_occlusion_matches_flow_occlusion(clips):
    compared = {True: 0, False: 0}
    for clip, tracks in clips:
        for points, occluded in zip(tracks.points, tracks.occluded, strict=True):
            for frame in np.flatnonzero(~occluded[:-1]):
                hidden, weights = around(clip.occluded[frame].numpy(), *points[frame])
                labels, _ = around(clip.labels[frame].numpy(), *points[frame])
                if weights.min() >= 0 and np.ptp(labels) == 0 and hidden.all() == hidden.any():
                    assert occluded[frame + 1] == hidden[0]
                    compared[bool(hidden[0])] += 1
    assert compared[True] > 20
    assert compared[False] > 500


def test_points_reappear_after_occlusion(clips):
    tracks = [track for _, tracks in clips for track in tracks.occluded]
    assert any(np.diff(track.astype(int)).min() < 0 < np.diff(track.astype(int)).max() for track in tracks)
    assert all(np.isfinite(tracks.points).all() for _, tracks in clips)


def test_higher_rate_adds_intermediate_frames():
    coarse, fine = (render_tracks(WORLD, 3, 1 + 2 * rate, rate=rate) for rate in (1, 3))
    assert torch.equal(coarse.frames, fine.frames[::3])


def test_tracks_need_two_frames():
    with pytest.raises(ValueError, match=r"2 frames.*got 1, 24 and 1"):
        render_tracks(WORLD, 0, 1)
